"""The key layout of the index of workflows or threads.

    (prefix, "entry", id)                       what the index knows about an object
    (prefix, "time", -at, id)                   all objects, the newest first
    (prefix, "owner", owner, -at, id)           those of an owner
    (prefix, "outcome", outcome, -at, id)       those whose last run has ended so
    (prefix, "claimed", id)                     those that a worker has claimed
    (prefix, "due", ms, id)                     those with a `keep`, by their deadline
    (prefix, "checked")                         see `lists`

The rows of the lists follow from the entry, and hold the object's name. All of it can be rebuilt from the
objects. It is stored apart from them, because a new row among an object's own would restart its `keep`.
"""

from __future__ import annotations

from contextlib import suppress
from functools import lru_cache

import msgspec

from raftstate.models.base.arguments import owner_component
from raftstate.models.base.records import id_component
from raftstate.models.base.store import Row, Store
from raftstate.models.base.tuples import Element, pack, prefix_range

ENTRY = "entry"
TIME = "time"
OWNER = "owner"
OUTCOME = "outcome"
CLAIMED = "claimed"
DUE = "due"
CHECKED = "checked"
_ENTRIES = pack((ENTRY,))


class IndexEntry(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """What an index knows about an object.

    `at_us`: when it was last active, in microseconds since 1970; 0: unknown. `due_ms`: the end of its `keep`;
    0: it has none.
    """

    name: str
    at_us: int = 0
    owner: str | None = None
    due_ms: int = 0
    is_claimed: bool = False
    outcome: str | None = None


_decode = msgspec.msgpack.Decoder(IndexEntry).decode


def entry_in(row: Row | None) -> IndexEntry | None:
    """Return the entry in a row. A damaged one counts as missing, so that it is rebuilt."""
    if row is not None:
        with suppress(msgspec.DecodeError):
            return _decode(row.value)
    return None


class IndexRows:
    """The keys of the index in one prefix of a store."""

    def __init__(self, store: Store, prefix: str) -> None:
        self._store = store
        self.prefix = prefix
        self._start = pack((prefix,))

    def key(self, *elements: Element) -> bytes:
        """Return a key of the index."""
        return self._start + pack(elements)

    def span(self, *elements: Element) -> tuple[bytes, bytes]:
        """Return [start, end) for the keys that begin with these elements."""
        return prefix_range((self.prefix, *elements))

    def entry_key(self, name: str) -> bytes:
        """Return the key of an object's entry."""
        return self._start + _ENTRIES + _packed_id(name)

    def of_owner(self, owner: str) -> tuple[Element, ...]:
        """Return the name of an owner's list."""
        return OWNER, owner_component(owner, "workflow", self._store)

    def list_keys(self, entry: IndexEntry | None) -> list[bytes]:
        """Return the keys that list an object."""
        if entry is None:
            return []
        rows: list[tuple[Element, ...]] = [(TIME, -entry.at_us)]
        if entry.owner is not None:
            rows.append((*self.of_owner(entry.owner), -entry.at_us))
        if entry.outcome is not None:
            rows.append((OUTCOME, entry.outcome, -entry.at_us))
        if entry.is_claimed:
            rows.append((CLAIMED,))
        if entry.due_ms:
            rows.append((DUE, entry.due_ms))
        last = _packed_id(entry.name)
        return [self._start + pack(row) + last for row in rows]


def id_of(name: str) -> Element:
    """Return an object's name as it appears in the keys of an index. A thread's name may be empty."""
    return id_component(name, "workflow") if name else name


@lru_cache(maxsize=1_024)
def _packed_id(name: str) -> bytes:
    return pack((id_of(name),))
