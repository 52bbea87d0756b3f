"""The stored order in which a function has got the outcomes of its calls; see `journal`.

    (StepRow.ORDER, scope, page)     up to `PAGE_ENTRIES` entries

The order is a list of entries, and a *page* is a row with some of them. The scope is the name of a step with
inner steps, or 0 for the job's function. A reader stops at the first page that is not full. So a shorter
order can replace a longer one without deleting the later pages.
"""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import blake2b
from typing import NamedTuple

import msgspec

from raftstate.errors import DataLossError
from raftstate.models.base.tuples import Element, pack
from raftstate.models.queue.run.claim import JobClaim
from raftstate.protocol.operations import Put

PAGE_ENTRIES = 16
"""Smaller pages would make a replay read more rows. Larger ones would slow each commit, which rewrites the
last page.
"""
_NAME_MAX = 60
"""The order holds only so many characters of a name, and a hash."""
_CALLS_MAX = 50
"""How many calls an entry lists. A page must fit into a transaction beside a large result."""

# How an entry lists a call.
OWN = 0
"""The function's own task has made the call."""
OTHER = 1
"""Another task has made the call."""
CUT = 2
"""The call has ended without an outcome, as when its task was cancelled, so a replay need not make it."""


class Entry(NamedTuple):
    """One outcome, and the calls that were made since the entry before it.

    A call's *key* is the number of earlier outcomes under its name, and that name: "0 charge", then "1
    charge".
    """

    key: str | None
    """The call whose outcome the function gets. None: the entry only lists calls."""
    calls: dict[str, int]
    """The keys of those calls, each with OWN, OTHER or CUT."""
    is_error: bool = False
    """Whether the outcome is an error that a failed try may forget."""


def short_name(name: str) -> str:
    """Return a name as keys have it."""
    return name if len(name) <= _NAME_MAX else name[:_NAME_MAX] + blake2b(name.encode()).hexdigest()[:32]


def name_in(key: str) -> str:
    """Return the `short_name` in a call's key."""
    return key.partition(" ")[2]


_decode_page = msgspec.msgpack.Decoder(list[Entry]).decode


class Order:
    """The entries of one scope. `prefix`: what the keys of its pages begin with."""

    def __init__(self, prefix: bytes = b"", entries: Iterable[Entry] = ()) -> None:
        self._prefix = prefix
        self.entries = list(entries)
        self.unsaved: set[int] = set()
        """The pages that differ from their rows."""

    def _key(self, page: int) -> bytes:
        return self._prefix + pack((page,))

    @classmethod
    async def read(cls, claim: JobClaim, kind: str, scope: Element) -> Order:
        """Return the stored order of a scope. `kind`: that of its rows."""
        order = cls(claim.keys.of_run(kind, scope))
        page = 0
        while len(order.entries) == page * PAGE_ENTRIES and (row := await claim.stored(order._key(page))):
            try:
                order.entries += _decode_page(row.value)
            except (msgspec.DecodeError, ValueError) as error:
                raise DataLossError(f"the order of {claim.what} is not readable: {error}") from error
            page += 1
        return order

    def append(self, key: str | None, calls: dict[str, int], is_error: bool) -> int:
        """Add an entry, and return its index. Surplus calls go into entries without outcomes before it."""
        start = len(self.entries)
        if len(calls) > _CALLS_MAX:
            listed = list(calls.items())
            *early, calls = (dict(listed[at : at + _CALLS_MAX]) for at in range(0, len(listed), _CALLS_MAX))
            self.entries += (Entry(None, each) for each in early)
        self.entries.append(Entry(key, calls, is_error))
        self.unsaved.update(range(start // PAGE_ENTRIES, len(self.entries) // PAGE_ENTRIES + 1))
        return len(self.entries) - 1

    def drop_outcome(self, index: int) -> None:
        """Remove the outcome from an entry. It still lists its calls."""
        self.replace(index, Entry(None, self.entries[index].calls))

    def replace(self, index: int, entry: Entry) -> None:
        """Replace an entry."""
        self.entries[index] = entry
        self.unsaved.add(index // PAGE_ENTRIES)

    def replace_all(self, entries: Iterable[Entry]) -> None:
        """Replace all entries."""
        self.truncate(0)
        for each in entries:
            self.append(*each)

    def truncate(self, length: int) -> None:
        """Keep only the first `length` entries."""
        del self.entries[length:]
        self.unsaved.add(length // PAGE_ENTRIES)

    def puts(self) -> list[Put]:
        """Return the rows of the unsaved pages."""
        spans = ((page, page * PAGE_ENTRIES) for page in sorted(self.unsaved))
        encode = msgspec.msgpack.encode
        return [Put(self._key(page), encode(self.entries[at : at + PAGE_ENTRIES])) for page, at in spans]
