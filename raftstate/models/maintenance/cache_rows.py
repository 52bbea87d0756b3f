"""The entries of Django's cache. They are here, so that `upkeep` clears them without Django.

    ("django cache", "record", key)
    ("django cache", "until", time, key)    the entry may have expired by then

A `set` reads nothing, so it can't delete the list row of the entry that it replaces. That row stays until it
is due. The times are rounded up to slots, so a key that is set again and again has only a few such rows.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Collection, Iterable, Sequence

from msgspec.structs import replace

from raftstate.models.base import records
from raftstate.models.base.change import Change, commit, unmoved
from raftstate.models.base.merging import Merger
from raftstate.models.base.middleware import send
from raftstate.models.base.records import ListRow, Record, Records
from raftstate.models.base.scan import PAGE_ROWS, delete_in_batches, scan_pages
from raftstate.models.base.store import Row, Store, Timeout, compare_clocks
from raftstate.protocol.operations import Delete

_SLOTS_PER_TIMEOUT = 10
"""A slot is at most this part of an entry's timeout, and more than half of that."""
_WRITES_PER_SWEEP = 32
"""On average, a page of due rows is deleted for so many written entries. A page has more rows than that, so a
backlog shrinks.
"""


class CacheEntry(Record, frozen=True, omit_defaults=True):
    """A cached value. `id` is its key."""

    value: bytes = b""
    types: bytes = b""
    """What a plain value lacks to be the one that was given; see `integrations.django_values`."""
    slot_ms: int = 1
    """Its list row has the deadline, rounded up to a multiple of this."""


def _lists(entry: CacheEntry) -> list[ListRow]:
    return [("until", entry.until_ms + -entry.until_ms % entry.slot_ms)] if entry.until_ms else []


def _with_slot(entry: CacheEntry) -> CacheEntry:
    # Powers of two, so that entries with similar timeouts agree on the slots.
    longest_ms = max(1, (entry.until_ms - records.now_ms()) // _SLOTS_PER_TIMEOUT)
    return replace(entry, slot_ms=1 << (longest_ms.bit_length() - 1))


class CacheRows(Records[CacheEntry]):
    """All entries of a store. `timeout` is for each request.

    An entry is *valid* until its deadline by this machine's clock.
    """

    def __init__(self, store: Store, timeout: Timeout = None) -> None:
        super().__init__(store, ("django cache",), CacheEntry, _lists, what="django cache")
        self.store = store
        self.timeout = timeout

    async def get_many(self, keys: Iterable[str]) -> list[CacheEntry | None]:
        """Return the entry of each key; None: it has no valid one."""
        found = await self._stored_entries([*map(self.key_of, keys)])
        return [None if entry is None or entry.is_overdue else entry for entry in found]

    async def set_many(self, entries: Collection[CacheEntry]) -> None:
        """Store entries, whatever their keys have now."""
        await self._sweep_for(entries)
        puts = (self.change(None, _with_slot(entry)).operations for entry in entries)
        await self._commit_each(Change((), each) for each in puts)

    async def update(
        self, key: str, make: Callable[[CacheEntry | None], CacheEntry | None]
    ) -> CacheEntry | None:
        """Replace an entry by what `make` returns for it, in one step. Return the old one, if valid."""
        old: CacheEntry | None = None

        async def prepare() -> Change:
            nonlocal old
            stored = await self.stored(key, timeout=self.timeout)
            old = None if stored is None or stored.is_overdue else stored
            new = make(old)
            if new is old:
                return Change()
            if stored is None and new is not None:
                await self._sweep_for([new])
            return self.change(stored, new and _with_slot(new))

        await commit(self.store, prepare, timeout=self.timeout)
        return old

    async def delete_many(self, keys: Iterable[str]) -> int:
        """Delete entries, valid or not. Return the number of valid ones."""
        count = 0
        left = [*{*keys}]
        while left:
            found = [*filter(None, await self._stored_entries([*map(self.key_of, left)]))]
            revisions = await self._commit_each(self.change(entry, None) for entry in found)
            outcomes = [*zip(found, revisions, strict=True)]
            count += sum(not entry.is_overdue for entry, revision in outcomes if revision)
            left = [entry.id for entry, revision in outcomes if not revision]
        return count

    async def clear(self) -> None:
        """Delete all entries."""
        # The list goes first. Otherwise an entry that is set meanwhile could lose its row, and stay for ever.
        for part in ("until", "record"):
            await delete_in_batches(self.store, *self.span(part), self.timeout)

    async def clear_expired(self, pages_max: int | None = None) -> int:
        """Delete the due rows, or their first pages, with the expired entries. Return the number of those."""
        await compare_clocks(self.store, self.timeout)
        count = 0
        pages = 0
        async for page in scan_pages(self.store, *self.due(), PAGE_ROWS, self.timeout):
            count += await self._clear_rows(page)
            pages += 1
            if pages == pages_max:
                break
        return count

    async def _sweep_for(self, written: Collection[CacheEntry]) -> None:
        """Delete as many due rows as these entries call for. Chance decides about a part of a page, so that
        programs that write only once do their share, too.
        """
        pages = int(len(written) / _WRITES_PER_SWEEP + random.random())
        if pages:
            await self.clear_expired(pages)

    async def _clear_rows(self, rows: Sequence[Row]) -> int:
        keys = [self.key("record", self.elements(row.key)[-1]) for row in rows]
        found = filter(None, await self._stored_entries(keys))
        expired = {entry.id: entry for entry in found if entry.is_expired(self.store)}
        removals = [self.change(entry, None) for entry in expired.values()]
        removed = {operation.key for removal in removals for operation in removal.operations}
        stale = (
            Change((unmoved(row.key, row),), (Delete(row.key),)) for row in rows if row.key not in removed
        )
        revisions = await self._commit_each([*removals, *stale])
        return sum(map(bool, revisions[: len(removals)]))

    async def _stored_entries(self, keys: Sequence[bytes]) -> list[CacheEntry | None]:
        rows = await self.store.get_many(keys, timeout=self.timeout)
        return [None if row is None else self.decode(row.value, row.mod_revision) for row in rows]

    async def _commit_each(self, changes: Iterable[Change]) -> list[int]:
        """Apply changes in shared transactions. Return the revision of each; 0: it was refused."""
        return await asyncio.gather(*map(Merger(self._send).commit, changes))

    async def _send(self, change: Change) -> int:
        done = await send(self.store, change, self.timeout)
        return done.revision if done.succeeded else 0


async def clear_cache(store: Store, timeout: Timeout) -> int:
    """Delete all expired entries, and return their number."""
    return await CacheRows(store, timeout).clear_expired()
