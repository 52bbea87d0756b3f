"""Keeps the index entry of one workflow or thread up to date.

Each write updates the entry in the same transaction. It adds no compare for that, so writers don't conflict.
Instead, the response shows which entry was replaced. If another writer had changed it, a second transaction
deletes that writer's list rows. If the process dies first, readers delete those rows, because they don't
match the entry.

A role may have the rights to an object, but not to the index. Such a client writes past the index, and the
checks in `lists` find its objects.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Sequence
from typing import Any, ClassVar
from weakref import WeakKeyDictionary

import msgspec
from typing_extensions import override

from raftstate._util.logs import hiding_logger
from raftstate.errors import PermissionDeniedError, RaftstateError
from raftstate.models.base.change import Change, unmoved
from raftstate.models.base.index.rows import IndexEntry, IndexRows, entry_in
from raftstate.models.base.middleware import send
from raftstate.models.base.scan import get_with_revision, read_keys
from raftstate.models.base.store import Committed, Store, Timeout, load_keys
from raftstate.models.base.ttl import Expiry, Interval, Stamp, not_after, unchanged_ranges
from raftstate.models.base.tuples import Element, prefix_range
from raftstate.models.codec.codec import encode_row
from raftstate.protocol.compare import where
from raftstate.protocol.operations import Delete, Put
from raftstate.protocol.types import DeleteResult, PutResult

log = hiding_logger(__name__)

_GUARDED_ATTEMPTS = 3
"""How many attempts of `repair` guard against concurrent writes. Later ones may miss the newest write."""
_ATTEMPTS_MAX = 20
_may_write: WeakKeyDictionary[Store, dict[str, bool]] = WeakKeyDictionary()
"""For each client and index, whether its role may write there, as far as is known."""


class Indexed(Expiry):
    """An object with a `keep` and an entry in an index. Subclasses say how to describe it."""

    PREFIX: ClassVar[str]

    def __init__(self, store: Store, prefix: tuple[Element, ...], name: str) -> None:
        super().__init__(store, prefix, name)
        self._index = IndexRows(store, self.PREFIX)
        self.entry: IndexEntry | None = None
        """The entry as it was last read or written."""

    async def describe(self, timeout: Timeout) -> IndexEntry:
        """Return the entry of the object, from its own rows."""
        raise NotImplementedError

    async def _source_intervals(self, timeout: Timeout) -> list[Interval]:
        """Return the key ranges that the result of `describe` depends on."""
        raise NotImplementedError

    @property
    def _rights(self) -> dict[str, bool]:
        return _may_write.setdefault(self._store.outside, {})

    async def prepare_write(self, timeout: Timeout) -> bool:
        """Prepare for a write: `clear` and `read_entry`, in one round trip. Return whether it had expired."""
        was_expired, _ = await asyncio.gather(self.clear(timeout), self.read_entry(timeout))
        return was_expired

    async def read_entry(self, timeout: Timeout) -> None:
        """Read the entry, so that the next write knows which rows to replace."""
        if await self._is_indexed(timeout):
            try:
                row = await self._store.get(self._index.entry_key(self._name), timeout=timeout)
            except PermissionDeniedError:
                self._rights[self.PREFIX] = False
            else:
                self.entry = entry_in(row)

    async def _is_indexed(self, timeout: Timeout) -> bool:
        """Return whether this client keeps the index."""
        if (known := self._rights.get(self.PREFIX)) is not None:
            return known
        if self._store.is_one_commit and getattr(self._store.outside, "_has_users", True):
            # Within `together`, a refusal would come only with the final commit. So probe with a no-op
            # delete.
            try:
                await send(self._store.outside, Change((), (Delete(self._index.key()),)), timeout)
            except PermissionDeniedError:
                self._rights[self.PREFIX] = False
        return self._rights.setdefault(self.PREFIX, True)

    def due_after(self, change: Change) -> int:
        """Return the end of the object's `keep` after a change; 0: it has none."""
        for each in change.operations:
            if type(each) is Put and each.key == self._key:
                return msgspec.msgpack.decode(each.value, type=Stamp).due_ms
        return 0 if self.seen is None else self.seen.due_ms

    async def commit(
        self,
        store: Store,
        change: Change,
        entry: IndexEntry | None,
        otherwise: Sequence[Any],
        timeout: Timeout,
    ) -> Committed:
        """Commit a change of the object through its store, with its new entry; None: it is deleted."""
        if not await self._is_indexed(timeout):
            return await send(store, change, timeout, otherwise)
        old, self.entry = self.entry, entry  # a write that is sent meanwhile replaces the new one
        before = self._index.list_keys(old)
        after = self._index.list_keys(entry)
        entry_key = self._index.entry_key(self._name)
        index_operations = (
            Delete(entry_key, prev_kv=True)
            if entry is None
            else Put(entry_key, encode_row(entry), prev_kv=True),
            *(Delete(key) for key in before if key not in after),
            *(Put(key, self._name.encode()) for key in after if key not in before),
        )
        done = None
        try:
            done = await send(store, change + Change((), index_operations), timeout, otherwise)
        except PermissionDeniedError:
            unindexed = await send(store, change, timeout, otherwise)
            self._rights[self.PREFIX] = False
            return unindexed
        finally:
            if self.entry is entry and not (done and done.succeeded):
                self.entry = old
        if not done.succeeded:
            return done
        found = _replaced_entry(done.responses[len(change.operations)])
        if found != old:
            try:
                await self._clean_up_after_race(found, before, entry, done.revision, timeout)
            except RaftstateError as error:  # the write itself is done, and must not look as if it had failed
                log.warning("the index of %r is repaired later: %s", self._name, error)
        return done

    async def _clean_up_after_race(
        self,
        found: IndexEntry | None,
        expected: list[bytes],
        entry: IndexEntry | None,
        revision: int,
        timeout: Timeout,
    ) -> None:
        """Clean up after a write that has replaced another writer's entry, `found`.

        `expected`: the list keys of the entry that this writer had expected to replace.
        """
        found_keys = self._index.list_keys(found)
        wanted = self._index.list_keys(entry)
        stale = [key for key in found_keys if key not in wanted]
        is_only_newer = (
            found is not None
            and entry is not None
            and msgspec.structs.replace(found, at_us=entry.at_us, due_ms=entry.due_ms) == entry
            and bool(found.due_ms) == bool(entry.due_ms)
            and all(key in found_keys for key in wanted if key in expected)
        )
        not_rewritten = tuple(where(key).mod_revision < revision for key in stale)
        if stale and (await send(self._store, _deletes(stale, not_rewritten), timeout)).succeeded:
            stale = []
        if stale or not is_only_newer:
            await self.repair(timeout, stale, always=True)

    async def update_entry(self, timeout: Timeout) -> None:
        """Rebuild the entry after a change that `commit` has not seen, if this client keeps the index."""
        if await self._is_indexed(timeout):
            try:
                await self.repair(timeout)
            except PermissionDeniedError:
                self._rights[self.PREFIX] = False

    async def repair(
        self, timeout: Timeout, stale_keys: Collection[bytes] = (), *, always: bool = False
    ) -> tuple[IndexEntry | None, IndexEntry | None]:
        """Rebuild the entry and its list rows from the object. Return the old entry and the new one.

        `stale_keys`: further list rows to delete, unless the new entry needs them. `always`: rewrite the
        entry even if it has not changed.
        """
        store = self._store
        key = self._index.entry_key(self._name)
        attempts = 0
        while True:
            attempts += 1
            row, revision = await get_with_revision(store, key, timeout)
            first = await read_keys(store, *prefix_range(self._prefix), 1, timeout)
            old = entry_in(row)
            new = await self.describe(timeout) if first.kvs else None
            self.entry = new
            if old == new and not stale_keys and not (always and new):
                return old, new
            await load_keys(store, timeout)
            after = self._index.list_keys(new)
            wanted = set() if new is None else {key, *after}
            obsolete = {key, *self._index.list_keys(old), *stale_keys} - wanted
            change = _deletes(obsolete, (unmoved(key, row),))
            if new is not None:
                puts = Put(key, encode_row(new)), *(Put(each, self._name.encode()) for each in after)
                change += Change((where(first.kvs[0].key).exists(),), puts)
            if attempts <= _GUARDED_ATTEMPTS:  # otherwise the entry could hide a write past the index
                sources = await self._source_intervals(timeout)
                intervals = await unchanged_ranges(store, sources, revision, timeout)
                if intervals is None:
                    continue
                change += Change(tuple(not_after(revision, intervals)))
            if (await send(store, change, timeout)).succeeded or attempts == _ATTEMPTS_MAX:
                return old, new

    @override
    async def clear(self, timeout: Timeout) -> bool:
        if was_expired := await super().clear(timeout):
            await self.update_entry(timeout)
        return was_expired


def _replaced_entry(response: PutResult | DeleteResult) -> IndexEntry | None:
    if isinstance(response, PutResult):
        return entry_in(response.prev_kv)
    return entry_in(response.prev_kvs[0]) if response.prev_kvs else None


def _deletes(keys: Collection[bytes], compares: tuple[Any, ...]) -> Change:
    return Change(compares, tuple(map(Delete, keys)))
