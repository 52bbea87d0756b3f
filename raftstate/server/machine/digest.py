"""Two checks of the machine's contents: a running digest of everything it has done, and sums over all live
keys.

The digest chains each entry to the one before. So if nodes have the same digest at one index, they agree on
everything up to there. The bucket sums cover only the live state. A hash assigns each key to one of 256
buckets, and a bucket's sum is the sum of its keys' change checksums, modulo 2^64. Sums can be updated with
each write, and also be recomputed from the rows. A difference means that a key has vanished or reappeared,
which no row's own checksum can show.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from struct import Struct, pack

import msgspec
from xxhash import xxh3_64

from raftstate.server.machine.limits import total_weight
from raftstate.server.machine.types import ItemResult

BUCKETS = 256
BUCKET_MASK = BUCKETS - 1
SUM_MASK = (1 << 64) - 1

_HEADER = Struct("<QQQIQQII")
_encode = msgspec.msgpack.Encoder().encode


class SumChanges:
    """Records changes of the bucket sums while a scrub recomputes them, one part of the keys at a time.

    One thread adds changes, and takes them back if a transaction did not commit. Another thread takes only
    committed changes. So the two never touch the same items.
    """

    KEYS_MAX = 1_000_000
    """About 100 MB. A scrub that is so slow should start over when there is less load."""

    def __init__(self) -> None:
        self._changes: deque[tuple[int, list[tuple[bytes, int]]]] = deque()
        self._keys = 0
        self.is_lost = False
        """Whether the record is useless: it grew too large, or the state was replaced."""

    def add(self, applied_index: int, changes: list[tuple[bytes, int]]) -> None:
        """Add the changes of one call of apply, up to and including this entry: (key, difference)."""
        self._keys += _weight(changes)
        if self.is_lost or self._keys > self.KEYS_MAX:
            self.is_lost = True
            self._changes.clear()
        else:
            self._changes.append((applied_index, changes))

    def go_back_to(self, applied_index: int) -> None:
        """Forget the changes after an entry, because they were not committed."""
        while self._changes and self._changes[-1][0] > applied_index:
            self._changes.pop()

    def take(self, applied_index: int) -> Iterator[tuple[bytes, int]]:
        """Yield the changes up to and including a committed entry, each once."""
        while self._changes and self._changes[0][0] <= applied_index:
            _, changes = self._changes.popleft()
            self._keys -= _weight(changes)
            yield from changes


def _weight(changes: list[tuple[bytes, int]]) -> int:
    return total_weight([key for key, _ in changes])


def digest_head(
    previous: int,
    *,
    index: int,
    term: int,
    machine_version: int,
    clocks_ms: tuple[int, int],
    changes: Sequence[int],
    facts: bytes,
) -> bytes:
    """Return all that the digest after one entry covers, except for the entry's results.

    Args:
        previous: the digest after the entry before.
        index: the entry's index.
        term: the entry's term.
        machine_version: the version of the rules that applied it.
        clocks_ms: the lease clock and the wall clock at the entry.
        changes: checksums of the changes that it made, in order.
        facts: its effects on sessions, leases, membership, history and the machine version.
    """
    header = _HEADER.pack(previous, index, term, machine_version, *clocks_ms, len(changes), len(facts))
    return b"".join((header, pack(f"<{len(changes)}Q", *changes), facts))


class EntryDigest:
    """The digest after one entry: the checksum of its `digest_head`, and of the MessagePack list of its
    `count` results. It takes one result at a time, because all together may not fit into memory.
    """

    def __init__(self, head: bytes, count: int) -> None:
        self._hash = xxh3_64(head)
        nils = _encode([None] * count)
        self._hash.update(nils[: len(nils) - count])  # the list's header, because each nil has one byte
        self.value = self._hash.intdigest
        """Returns the digest, once all results are added."""

    def add(self, result: ItemResult) -> None:
        """Add the next result."""
        self._hash.update(_encode(result))
