"""Finds the newest items and the namespaces of LangGraph's store, without reading all items."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from heapq import nlargest
from itertools import takewhile
from typing import Any

from langgraph.store.base import PutOp
from langgraph.store.memory import InMemoryStore

from raftstate.errors import PermissionDeniedError
from raftstate.integrations._shared.refusals import note_refusal, was_refused
from raftstate.migrations.langgraph_items import check_list
from raftstate.models.base.change import Change, commit_all
from raftstate.models.base.index.lists import REFUSED_REPAIR
from raftstate.models.base.middleware import MiddlewareStore, send
from raftstate.models.base.scan import ListReader, read_keys
from raftstate.models.base.store import Committed, Row, Store, Timeout, range_many
from raftstate.models.base.tuples import prefix_range
from raftstate.models.maintenance import langgraph_lists as lists
from raftstate.models.maintenance.langgraph_items import KIND, namespace_of, own_items
from raftstate.protocol.types import RangeResult

SMALL_ITEMS_MAX = 200
"""Up to so many items are read in full. That is as quick, and misses nothing whoever has put them."""
_LISTED_SHARE = 5
"""An item takes about this many times as long to read by a list as in a scan."""
_PAGE_ROWS_MAX = 500
_KEYS_PER_NAMESPACE = 16
_READING = "reading the lists of LangGraph's store"
_CHECKING = "checking the lists of LangGraph's store"
_WRITING = "writing the lists of LangGraph's store"


def keeping_lists(store: Store) -> Store:
    """Return a store that leaves the lists out of its transactions if its role has no right to them."""

    async def commit(change: Change, otherwise: Sequence[Any], timeout: Timeout) -> Committed:
        unlisted = tuple(each for each in change.operations if not each.key.startswith(lists.PREFIX))
        is_known = was_refused(store, _WRITING)
        if not is_known:
            with suppress(PermissionDeniedError):
                return await send(store, change, timeout, otherwise)
        done = await send(store, Change(change.compares, unlisted), timeout, otherwise)
        if not is_known:
            note_refusal(store, _WRITING)
        return done

    return MiddlewareStore(store, commit)


class Newest:
    """One search in the list of a namespace.

    Args:
        store: the store that holds the items.
        namespace: search in and below this one.
        count: how many items are needed.
        is_wanted: selects items by their rows.
    """

    def __init__(
        self, store: Store, namespace: lists.Namespace, count: int, is_wanted: Callable[[Row], bool]
    ) -> None:
        self._store = store
        self._namespace = namespace
        self._count = count
        self._is_wanted = is_wanted
        self._needs_check = False
        self._found: dict[bytes, tuple[int, Row]] = {}

    async def read(self) -> list[Row] | None:
        """Return items among which are the newest wanted ones. None: read all, and then call `check`."""
        store = self._store
        has_list = len(self._namespace) <= lists.DEPTH_MAX and self._count > 0
        if not has_list or was_refused(store, _READING) or was_refused(store, _WRITING):
            return None
        key = lists.checked_key(self._namespace)
        _, end = lists.list_span(self._namespace)
        try:
            # The check comes first. One more item shows that no other has the time of the last.
            page = await store.range(key, end, limit=min(self._count + 2, _PAGE_ROWS_MAX), skip_count=True)
        except PermissionDeniedError:
            note_refusal(store, _READING)
            return None
        checked = lists.valid_check(page.kvs[0] if page.kvs and page.kvs[0].key == key else None)
        self._needs_check = checked is None
        if checked is None or not checked.is_kept:
            return None
        return await self._read_on(page, page.kvs[1:], checked.count // _LISTED_SHARE)

    async def _read_on(self, page: RangeResult, rows: Sequence[Row], rows_left: int) -> list[Row] | None:
        """Read the list from the `rows` of its first page on. After `rows_left` rows, a scan is quicker."""
        reader = ListReader(self._store)
        reader.revision = page.revision
        _, end = lists.list_span(self._namespace)
        while self._count - len(self._found) <= rows_left and await self._take(rows, reader.revision):
            if not page.more or (rows and self._has_newest(lists.listed_in(rows[-1]).time_us)):
                return [row for _, row in self._found.values()]
            rows_left -= len(page.kvs)
            if rows_left <= 0:
                break
            size = min(4 * len(page.kvs), _PAGE_ROWS_MAX, rows_left)
            page = await reader.page(page.kvs[-1].key + b"\x00", end, size)
            rows = page.kvs
        return None

    def _has_newest(self, reached_us: int) -> bool:
        """Return whether later rows can't matter. Items of the same time are not listed in their order."""
        newest = nlargest(self._count, (time_us for time_us, _ in self._found.values()))
        return len(newest) == self._count and newest[-1] > reached_us

    async def _take(self, rows: Sequence[Row], revision: int) -> bool:
        """Read the items of some list rows. Return False if the list turns out to be incomplete."""
        entries = [*map(lists.listed_in, rows)]
        items = await self._store.get_many([entry.key for entry in entries])
        stale = []
        for entry, item in zip(entries, items, strict=True):
            time_us = lists.item_time(item)
            if item is not None and self._is_wanted(item):
                self._found[entry.key] = time_us or 0, item
            if time_us != entry.time_us and (item is None or item.mod_revision <= revision):
                stale.append((entry.key, item, entry.time_us))
        return all(await asyncio.gather(*(self._repair(*each) for each in stale)))

    async def _repair(self, key: bytes, item: Row | None, stale_us: int) -> bool:
        """Delete a stale row, as two concurrent puts leave it. Return False if its item has no other."""
        time_us = lists.item_time(item)
        times_us = [stale_us]
        if time_us is not None and await self._store.get(lists.list_key(self._namespace, key, time_us)):
            times_us.append(time_us)
        await self._if_allowed(lambda: commit_all(self._store, lists.repairs(key, item, times_us)))
        return time_us is None or time_us in times_us

    async def check(self, item_count: int) -> None:
        """Check the list for later searches, if that is due, and if the namespace has that many items."""

        async def check() -> None:
            checked = await check_list(self._store, self._namespace, None)
            await send(self._store, lists.store_check(self._namespace, checked), None)

        if self._needs_check and item_count > SMALL_ITEMS_MAX:
            await self._if_allowed(check)

    async def _if_allowed(self, write: Callable[[], Any]) -> None:
        if not was_refused(self._store, _CHECKING):
            try:
                await write()
            except REFUSED_REPAIR:
                note_refusal(self._store, _CHECKING)


async def namespaces(store: Store, operation: Any) -> Any:
    """Answer a `ListNamespacesOp`. LangGraph's `InMemoryStore` applies the conditions to those that are read.

    Items sort after the deeper namespaces. So the first item of a namespace is followed only by its others,
    which the next read skips.
    """
    view = InMemoryStore()
    conditions = operation.match_conditions or ()
    prefixes = [each.path for each in conditions if each.match_type == "prefix"]
    path = (*takewhile(lambda name: name != "*", prefixes[0] if prefixes else ()),)
    depth = operation.max_depth
    if depth and not all(each.match_type == "prefix" and len(each.path) <= depth for each in conditions):
        depth = None  # the parts below `max_depth` decide whether a namespace counts
    start, end = prefix_range((KIND, *path))
    size = _KEYS_PER_NAMESPACE
    while True:
        page = await read_keys(store, start, end, size)
        found = []
        for row in page.kvs:
            if row.key >= start:
                found.append(namespace_of(row.key))
                _, start = prefix_range((KIND, *found[-1][: depth or None]))
        listed = _with_namespaces(view, found, operation)
        if not page.more or start >= end:
            return listed
        if len(listed) >= operation.limit:
            break
        size = min(_KEYS_PER_NAMESPACE * len(found), 1_000)
    # Of the rest, only the namespaces above the last one sort before it.
    above = [found[-1][:length] for length in range(len(path), len(found[-1]))]
    pages = await range_many(store, [*map(own_items, above)], limit=1, keys_only=True)
    return _with_namespaces(
        view, [each for each, page in zip(above, pages, strict=True) if page.kvs], operation
    )


def _with_namespaces(view: InMemoryStore, found: list[lists.Namespace], operation: Any) -> Any:
    view.batch([PutOp(namespace, "any key", {}) for namespace in found])
    return view.batch([operation])[0]
