"""Reads the lists of an index, and keeps it complete.

Earlier releases don't know the index, and some roles may not write to it. A *check* finds what they wrote. It
reads the keys of all things, and repairs each entry that is older than a row of its thing.

- A small store is checked before each list.
- So is a large one, until nothing was written past the index for a day. That covers an upgrade.
- After that, lists trust the index for a day, and `upkeep` checks it twice a day.

A list may still name a thing that an earlier release has changed or deleted, so readers look at each thing.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable, Collection, Mapping
from contextlib import aclosing, suppress
from typing import NamedTuple
from weakref import WeakKeyDictionary

import msgspec

from raftstate.errors import DataLossError, InvalidArgumentError, PermissionDeniedError
from raftstate.models.base import records
from raftstate.models.base.change import Change
from raftstate.models.base.filters import Period, microseconds
from raftstate.models.base.index.rows import CHECKED, DUE, ENTRY, Entry, IndexRows, entry_in, id_of
from raftstate.models.base.index.things import Indexed
from raftstate.models.base.middleware import send
from raftstate.models.base.names import asked, each_of, names_in
from raftstate.models.base.scan import scan
from raftstate.models.base.store import Row, Store, is_moving, load_keys
from raftstate.models.base.ttl import clear_all
from raftstate.models.base.tuples import Element, pack, prefix_range, unpack
from raftstate.models.codec.codec import encode_row
from raftstate.protocol.operations import Delete

log = logging.getLogger("raftstate.models.index")

SMALL_KEYS_MAX = 2_000
"""A check of so many keys takes a few requests."""
DAY_MS = 86_400_000
_PAGE_ROWS = 100


class Checked(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """The last check of a large store. `unlisted_ms`: the time of the newest write that a check has found
    missing. `swept_ms`: when a check last looked at the rows of the lists, too.
    """

    at_ms: int = 0
    unlisted_ms: int = 0
    swept_ms: int = 0


_unsaved: WeakKeyDictionary[Store, dict[str, Checked]] = WeakKeyDictionary()
"""The last checks of clients that may only read."""


class _Found(NamedTuple):
    prefix: bytes
    revision: int


class Index:
    """The index of one kind of things.

    Args:
        store: the store that holds them.
        place: the first element of the index's keys.
        kinds: the first elements of the things' keys. A thing exists while it has rows of the first kind.
        open: returns the thing with a name.
        counts: whether a write of a row moves the entry. It gets the part of the key behind the name.
    """

    def __init__(
        self,
        store: Store,
        place: str,
        kinds: tuple[str, ...],
        open: Callable[[Store, str], Indexed],
        counts: Callable[[bytes], bool] = lambda _: True,
    ) -> None:
        self._store = store
        self.rows = IndexRows(store, place)
        self._kinds = kinds
        self._open = open
        self._counts = counts

    async def is_usable(self, stale_ms: int = 0) -> bool:
        """Check the index if that is due. Return False if a list must look at all things instead.

        `stale_ms`: the age up to which a check will do, even while others write past the index.
        """
        if self._store.is_one_commit or await is_moving(self._store, None):
            return False
        try:
            if not _is_trusted(checked := await self._checked(None), stale_ms):
                await self._check(checked, None, sweeps=False)
        except PermissionDeniedError:
            return False
        return True

    async def is_checked(self, stale_ms: int) -> bool:
        """Return whether the entries can be trusted without a check; see `is_usable`."""
        return not await is_moving(self._store, None) and _is_trusted(await self._checked(None), stale_ms)

    def span(self, name: tuple[Element, ...], period: Period | None) -> tuple[bytes, bytes]:
        """Return [start, end) of a list; see `entries`."""
        start, end = self.rows.span(*name)
        if period is not None and period.until is not None:
            start = self.rows.key(*name, 1 - microseconds(period.until))
        if period is not None and period.since is not None:
            end = self.rows.key(*name, 1 - microseconds(period.since))
        return start, end

    async def entries(
        self, name: tuple[Element, ...], period: Period | None = None, first_page: int = _PAGE_ROWS
    ) -> AsyncGenerator[list[Entry]]:
        """Yield the entries of a list, in pages. `period`: of a list by time, which has the newest first."""
        start, end = self.span(name, period)
        seen: set[str] = set()
        limit = min(first_page, _PAGE_ROWS)
        while start < end:
            page = await self._store.range(start, end, limit=limit, skip_count=True)
            found = filter(None, await asyncio.gather(*map(self._entry_of, page.kvs)))
            new = {entry.name: entry for entry in found if entry.name not in seen}
            seen.update(new)
            yield [*new.values()]
            start, limit = page.kvs[-1].key + b"\x00" if page.more else end, _PAGE_ROWS

    async def _entry_of(self, row: Row) -> Entry | None:
        """Return the entry that a row of a list stands for. None: the row is left over, and is dropped."""
        name = row.value.decode(errors="replace")
        entry = entry_in(await self._store.get(self.rows.entry_key(name)))
        if row.key in self.rows.list_keys(entry) or (now := await self._store.get(row.key)) is None:
            return entry  # it may have moved since the page was read, and must not be missed for that
        with suppress(PermissionDeniedError):
            await self._repair(name, (now.key,), None)
        return None

    async def clear(self, timeout: float | None, *, checks: bool = False) -> int:
        """Delete the things that have expired, and return their number. `checks`: even if no check is due."""
        checked = await self._checked(timeout)
        if checks or not _is_trusted(checked, 0) or records.now_ms() - checked.swept_ms > DAY_MS // 2:
            await self._check(checked, timeout, sweeps=True)
        due: dict[str, list[bytes]] = {}
        end = self.rows.key(DUE, records.now_ms() + 1)
        async for row in scan(self._store, self.rows.key(DUE), end, timeout=timeout):
            due.setdefault(row.value.decode(errors="replace"), []).append(row.key)

        async def clear(name: str) -> bool:
            thing = self._open(self._store, name)
            was_expired = await thing.clear(timeout)
            if not was_expired:  # its deadline has moved, or it is claimed
                await thing.repair(timeout, due[name])
            return was_expired

        return await clear_all(each_of(due), clear)

    async def _checked(self, timeout: float | None) -> Checked:
        """Return the last check; all zero: there was none, or the store was small."""
        row = await self._store.get(self.rows.key(CHECKED), timeout=timeout)
        stored = Checked()
        with suppress(msgspec.DecodeError):
            stored = stored if row is None else msgspec.msgpack.decode(row.value, type=Checked)
        own = _unsaved.get(self._store.outside, {}).get(self.rows.place, stored)
        return max(stored, own, key=lambda each: each.at_ms)

    async def _check(self, last: Checked, timeout: float | None, *, sweeps: bool) -> None:
        """Repair the entries that writers have left behind. `sweeps`: also rows that fit no entry."""
        begun_ms = records.now_ms()
        things, count = await self._things(timeout)
        wrong: dict[Element, list[bytes]] = {id: [] for id in things}
        async for row in scan(self._store, *self.rows.span(ENTRY), keys_only=True, timeout=timeout):
            id = unpack(row.key)[-1]
            if id in things and things[id].revision <= row.mod_revision:
                del wrong[id]
            else:
                wrong[id] = []
        if sweeps:
            wrong |= await self._misfits(timeout)

        async def repair(id: Element) -> int:
            name = await self._name_of(id, things, wrong[id], timeout)
            return 0 if name is None else await self._repair(name, wrong[id], timeout)

        unlisted_ms = max([last.unlisted_ms, *[ms async for _, ms in asked(each_of(wrong), repair)]])
        log.debug("checked %d keys for the %s, and repaired %d entries", count, self.rows.place, len(wrong))
        checked = Checked(begun_ms, min(unlisted_ms, begun_ms), begun_ms if sweeps else last.swept_ms)
        try:
            if count > SMALL_KEYS_MAX:
                await self._store.put(self.rows.key(CHECKED), encode_row(checked), timeout=timeout)
            elif last.at_ms:
                await send(self._store, Change((), (Delete(self.rows.key(CHECKED)),)), timeout)
        except PermissionDeniedError:
            _unsaved.setdefault(self._store.outside, {})[self.rows.place] = checked

    async def _things(self, timeout: float | None) -> tuple[dict[Element, _Found], int]:
        """Return all things by their ids in the index, each with its last write; and the number of keys."""
        things: dict[Element, _Found] = {}
        count = 0
        for kind in self._kinds:
            prefix = behind = b""
            id: Element = None
            async for row in scan(self._store, *prefix_range((kind,)), keys_only=True, timeout=timeout):
                count += 1
                if row.key >= behind:
                    try:
                        _, name = unpack(row.key)[:2]
                    except (InvalidArgumentError, ValueError):
                        continue  # a program's own key that only begins alike
                    prefix = pack((kind, name))
                    id, behind = id_of(name) if isinstance(name, str) else name, prefix + b"\xff"
                    if kind == self._kinds[0]:
                        things[id] = _Found(prefix, 0)
                found = things.get(id)
                if found and found.revision < row.mod_revision and self._counts(row.key[len(prefix) :]):
                    things[id] = _Found(found.prefix, row.mod_revision)
        return things, count

    async def _misfits(self, timeout: float | None) -> dict[Element, list[bytes]]:
        """Return the keys of the lists that are missing or left over, by the ids of their things."""
        await load_keys(self._store, timeout)
        keys: set[bytes] = set()
        entries = self.rows.span(ENTRY)
        async for row in scan(self._store, *self.rows.span(), timeout=timeout):
            if entries[0] <= row.key < entries[1]:
                keys.symmetric_difference_update(self.rows.list_keys(entry_in(row)))
            elif row.key != self.rows.key(CHECKED):
                keys.symmetric_difference_update([row.key])
        misfits: dict[Element, list[bytes]] = {}
        for key in keys:
            misfits.setdefault(unpack(key)[-1], []).append(key)
        return misfits

    async def _name_of(
        self, id: Element, things: Mapping[Element, _Found], keys: Collection[bytes], timeout: float | None
    ) -> str | None:
        """Return the name behind an id; None: it is a hash, and no row has the name."""
        if isinstance(id, str):
            return id
        if entry := entry_in(await self._store.get(self.rows.key(ENTRY, id), timeout=timeout)):
            return entry.name
        if (found := things.get(id)) is not None:
            async with aclosing(
                names_in(self._store, found.prefix, found.prefix + b"\xff", timeout)
            ) as names:
                async for name, _ in names:
                    return name
        for key in keys:
            if (row := await self._store.get(key, timeout=timeout)) is not None:
                return row.value.decode(errors="replace")
        return None

    async def _repair(self, name: str, strays: Collection[bytes], timeout: float | None) -> int:
        """Repair an entry. Return when its thing was written past the index, in ms; 0: it was not."""
        try:
            old, new = await self._open(self._store, name).repair(timeout, strays, always=True)
        except (DataLossError, InvalidArgumentError) as error:
            log.warning("%r is left out of the %s: %s", name, self.rows.place, error)
            return 0
        if new is None:
            return 0
        if new.is_claimed and not (old and old.is_claimed):
            return records.now_ms()
        return new.at_us // 1_000 if old is None or old.at_us < new.at_us else 0


def _is_trusted(checked: Checked, stale_ms: int) -> bool:
    is_quiet = checked.at_ms - checked.unlisted_ms >= DAY_MS
    return checked.at_ms > 0 and 0 <= records.now_ms() - checked.at_ms < (DAY_MS if is_quiet else stale_ms)
