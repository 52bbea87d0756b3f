"""The core's read access to the durable log.

May live here: the `Storage` protocol, and the way in which byte limits count sizes.

The core only reads; the code that handles `Ready` writes. A storage holds one contiguous run of entries after
a boundary. The boundary is the last entry removed by a snapshot or a compaction, and its term is still known:

      boundary = first_index - 1   first_index  ...  last_index
      (term known)                 (entries)
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

from raftstate.server.raft.errors import Damaged
from raftstate.server.raft.types import ConfState, Entry, HardState, Snapshot

NO_LIMIT = (1 << 64) - 1
"""A byte limit with this value is no limit."""


def entry_bytes(entry: Entry) -> int:
    """The size of `entry` as byte limits count it: its data, and what etcd's encoding adds to it."""
    size = 2 + (entry.term.bit_length() + 6) // 7 + (entry.index.bit_length() + 6) // 7
    if entry.type:
        size += 2
    data = len(entry.data)
    if data:
        size += 1 + (data.bit_length() + 6) // 7 + data
    return size


def entries_bytes(entries: Sequence[Entry]) -> int:
    """The sum of `entry_bytes` over `entries`."""
    return sum(map(entry_bytes, entries))


def payload_bytes(entries: Sequence[Entry]) -> int:
    """The bytes of data in `entries`; an entry without data counts as nothing."""
    size = 0
    for entry in entries:  # usually one, for which a generator takes three times as long
        size += len(entry.data)
    return size


def limit_entries(entries: list[Entry], max_bytes: int) -> list[Entry]:
    """The longest prefix of `entries` of at most `max_bytes`, but never less than the first entry."""
    if max_bytes >= NO_LIMIT or len(entries) <= 1:
        return entries
    size = 0
    for count, entry in enumerate(entries):
        size += entry_bytes(entry)
        if size > max_bytes and count:
            return entries[:count]
    return entries


class Storage(Protocol):
    """The durable log, as the core reads it.

    Other exceptions of these methods pass through the core unchanged.
    """

    def initial_state(self) -> tuple[HardState, ConfState]:
        """Return the saved hard state (all zero: none) and the configuration as of `Config.applied`.

        Without `Config.applied`, it is the configuration at the boundary, because the entries after it are
        applied again.
        """

    def entries(self, lo: int, hi: int, max_bytes: int) -> list[Entry]:
        """Return the entries from `lo` up to, not including, `hi`.

        Args:
            lo: an index after the boundary.
            hi: at most the last index + 1.
            max_bytes: how many bytes of entries to return; the first one is returned whatever its size.

        Returns:
            A list that belongs to the caller.

        Raises:
            Compacted: `lo` lies at or before the boundary.
            Unavailable: an entry in the range is not there.
            Damaged: an entry in the range can't be read.
        """

    def term(self, index: int) -> int:
        """Return the term of the entry at `index`, which may be the boundary.

        Raises:
            Compacted: `index` lies before the boundary.
            Unavailable: `index` lies after the last entry.
            Damaged: the entry can't be read. The last entry's term is always readable, because votes depend
                on it.
        """

    def first_index(self) -> int:
        """The index after the boundary, whether there is an entry or not."""

    def last_index(self) -> int:
        """The index of the last entry; the boundary if there is none."""

    def snapshot(self) -> Snapshot:
        """The newest snapshot. Raises `SnapshotTemporarilyUnavailable` while one is being made."""


def next_readable_term(term_at: Callable[[int], int], index: int) -> int:
    """Return the term of the first entry from `index` on that is not damaged."""
    while True:
        try:
            return term_at(index)  # the last entry's term is always readable
        except Damaged:
            index += 1
