"""Pages of workflows and threads, which have an index by time; see `models.base.index`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

from raftstate.models.base.filters import Period
from raftstate.models.base.index.lists import Index
from raftstate.models.base.index.rows import CLAIMED, IndexEntry, entry_in
from raftstate.models.base.scan import ListReader
from raftstate.models.base.store import Row
from raftstate.models.base.tuples import Element
from raftstate.ui.logins import Visitor
from raftstate.ui.spans import Span
from raftstate.ui.views import lists
from raftstate.ui.views.lists import Page

T = TypeVar("T")

_STALE_MS = 60_000
"""How late a list of a large store may see an object that was written without its index entry."""

Shown = Callable[[str, IndexEntry | None], Awaitable[T | None]]
"""Takes an object's name, and its entry if that can be trusted. Returns None for what is left out."""


async def page(
    visitor: Visitor,
    by_name: Span,
    index: Index,
    listed: Sequence[tuple[Element, ...]],
    period: Period,
    shown: Shown[T],
    after: str,
    limit: int,
) -> Page[T]:
    """Return a page of some lists of an index, one list after the other. Each object appears once.

    Without `listed`, or if the visitor may not read the index, it is a page of the objects in `by_name`.
    """
    store = visitor.store
    index_span = index.rows.span()
    may_read = visitor.readable(index_span) == [index_span]

    async def entry_of(name: str) -> IndexEntry | None:
        return entry_in(await store.get(index.rows.entry_key(name)))

    if not (listed and may_read and await index.is_usable(_STALE_MS)):
        has_entries = may_read and await index.is_checked(_STALE_MS)  # an entry saves half of the reads

        async def show_by_name(row: Row) -> T | None:
            name = await lists.name_in(store, row)
            return None if name is None else await shown(name, await entry_of(name) if has_entries else None)

        return await lists.page(visitor, [by_name], lists.first_rows_of(store), show_by_name, after, limit)
    spans = [index.span(each, None if each == (CLAIMED,) else period) for each in listed]
    reader = ListReader(store)
    seen = set[str]()

    async def show_from_index(row: Row) -> T | None:
        name = row.value.decode(errors="replace")
        stored = await store.get(index.rows.entry_key(name))
        entry = entry_in(stored)
        keys = index.rows.list_keys(entry)
        first = next((key for start, end in spans for key in keys if start <= key < end), None)
        has_moved = first is not None and stored is not None and stored.mod_revision > reader.revision
        if name in seen or not (row.key == first or has_moved):
            return None
        seen.add(name)
        return await shown(name, entry)

    return await lists.page(visitor, spans, lists.rows_of(reader), show_from_index, after, limit)
