"""Lists conversations: by name, or an owner's newest. `index` has the rows."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from datetime import datetime
from functools import partial
from typing import Any, cast

import msgspec

from raftstate.errors import ConflictError
from raftstate.models.base.arguments import check_whole, owner_component
from raftstate.models.base.filters import Period, Selection, moment_of
from raftstate.models.base.log.rows import OPEN, LogHead
from raftstate.models.base.merging import batched
from raftstate.models.base.names import map_in_batches
from raftstate.models.base.scan import PAGE_ROWS, ListReader, scan, scan_pages
from raftstate.models.base.store import Row, Store, Timeout, compare_clocks, is_moving, refuse_missing_keys
from raftstate.models.base.ttl import clear_all
from raftstate.models.base.tuples import Element, pack, prefix_range, unpack
from raftstate.models.codec.codec import decode_row
from raftstate.models.conversation.details import details_of
from raftstate.models.conversation.index import ConversationIndex, IndexRow, Label, last_entry
from raftstate.models.conversation.keys import INDEX_ROWS, OWNED, PENDING, RECENT, head_key
from raftstate.models.conversation.messages import Message, message_of

_CHECKED_AT_ONCE = 500


class ConversationSummary(msgspec.Struct, frozen=True):
    """A conversation in a list.

    Attributes:
        name: its name.
        title: see `AsyncConversation.set_title`; None: it has none.
        updated_at: when it last got a message, or was forked from another, on the writer's clock.
        last: its last message, as last edited, without migrations. Its position is the number of messages.
        metadata: see `AsyncConversation.update_metadata`.
        assigned: see `AsyncConversation.assign`.
    """

    name: str
    title: str | None
    updated_at: datetime
    last: Message
    metadata: dict[Any, Any] = {}
    assigned: str | None = None


async def conversations(store: Store, owner: str | None, pending: bool) -> AsyncIterator[str]:
    """Yield the names of conversations: those of `owner`, or all if it is None. `pending`: only those with
    unanswered messages.
    """
    prefix: tuple[Element, ...] = ("conversation",)
    if pending:
        prefix = (PENDING,)
    elif owner is not None and not await is_moving(store, None):
        prefix = (OWNED, owner_component(owner, "conversation", store))
    stored = _names(store, prefix, owner, None)
    store = batched(store)
    async for name, has_expired in map_in_batches(
        stored, lambda name: ConversationIndex(store, name).has_expired(None)
    ):
        if not has_expired:
            yield name


def selected(store: Store, named: AsyncIterator[str], selection: Selection) -> AsyncIterator[str]:
    """Return some of these conversations, by the times of their last messages."""
    store = batched(store)

    async def last_at(name: str) -> datetime | None:
        page = await ConversationIndex(store, name).log().page(before=OPEN, limit=1)
        return message_of(page[0]).created_at if page else None

    return selection.among(map_in_batches(named, last_at)) if selection.needs_times else named


async def _names(
    store: Store, prefix: tuple[Element, ...], owner: str | None, timeout: Timeout
) -> AsyncIterator[str]:
    last = None
    async for page in scan_pages(store, *prefix_range(prefix), PAGE_ROWS, timeout):
        for row in page:
            is_head = prefix == ("conversation",)
            raw = decode_row(row.value, LogHead, "a conversation").label if is_head else row.value
            label = decode_row(raw, Label, "the name of a conversation")
            if label.name != last and owner in (None, label.owner):
                last = label.name
                yield last
    if owner is not None and last is None:
        await refuse_missing_keys(store, timeout)


async def recent(
    store: Store, owner: str, limit: int, period: Period, timeout: Timeout
) -> list[ConversationSummary]:
    """Return the newest conversations of an owner; see `AsyncClient.recent_conversations`."""
    check_whole(limit, "limit", 1)
    prefixes = [(RECENT, owner_component(owner, "conversation"))] if await is_moving(store, timeout) else []
    prefixes.append((RECENT, owner_component(owner, "conversation", store)))
    found: list[ConversationSummary] = []
    for prefix in prefixes:
        found += await _recent(store, prefix, owner, limit, period, timeout)
    if not found:
        await refuse_missing_keys(store, timeout)
    if len(prefixes) > 1:
        newest = {each.name: each for each in sorted(found, key=lambda each: each.updated_at)}
        return sorted(newest.values(), key=lambda each: each.updated_at, reverse=True)[:limit]
    return found


async def _recent(
    store: Store, prefix: tuple[Element, ...], owner: str, limit: int, period: Period, timeout: Timeout
) -> list[ConversationSummary]:
    start, end = period.checked().span(pack(prefix))
    found: dict[str, ConversationSummary] = {}
    reader = ListReader(store, timeout)
    store = batched(store)
    more = start < end
    while more and len(found) < limit:
        page = await reader.page(start, end, min(limit - len(found), PAGE_ROWS))
        for summary in await asyncio.gather(*(_summary(store, owner, row, timeout) for row in page.kvs)):
            if summary is not None:
                found.setdefault(summary.name, summary)
        more = page.more
        start = page.kvs[-1].key + b"\x00" if more else end
    return [*found.values()]


async def _summary(store: Store, owner: str, row: Row, timeout: Timeout) -> ConversationSummary | None:
    """Return the conversation that a row lists; None: it is gone."""
    name = row.value.decode()
    index_rows = ConversationIndex(store, name)
    if await index_rows.has_expired(timeout):
        return None
    log = index_rows.log()
    head = await log.head(timeout=timeout)
    index_row = index_rows.row_of(head)
    if head is None or index_row is None or index_row.owner != owner:
        return None
    try:
        last = await last_entry(log, head, timeout)
    except ConflictError:
        return None  # it was erased just now
    if last is None:
        return None
    details = details_of(head)
    at = moment_of(-cast(int, unpack(row.key)[2]))
    return ConversationSummary(name, details.title, at, message_of(last), details.metadata, details.assigned)


async def clear_conversations(store: Store, timeout: Timeout) -> int:
    """Delete the expired conversations, and return how many there were. Repair the others' index rows."""
    await compare_clocks(store, timeout)
    return await clear_all(_due_or_outdated(store, timeout), partial(clear_or_repair, store, timeout))


async def clear_or_repair(store: Store, timeout: Timeout, name: str) -> bool:
    """Do the same for one conversation. Return whether it was deleted."""
    index_rows = ConversationIndex(store, name)
    is_cleared = await index_rows.clear(timeout)
    if index_rows.seen is not None:
        await index_rows.repair(timeout)
    return is_cleared


async def clear_due(store: Store, timeout: Timeout) -> None:
    """Delete the conversations whose index rows have run out. This reads no other's log."""
    await compare_clocks(store, timeout)
    async for row in scan(store, *prefix_range((INDEX_ROWS,)), timeout=timeout):
        index_row = decode_row(row.value, IndexRow, "the index row of a conversation")
        if index_row.is_due_in(store):
            await clear_or_repair(store, timeout, index_row.name)


async def _due_or_outdated(store: Store, timeout: Timeout) -> AsyncIterator[str]:
    """Yield the conversations whose index rows have run out, or don't fit their logs."""
    async for page in scan_pages(store, *prefix_range((INDEX_ROWS,)), _CHECKED_AT_ONCE, timeout):
        keys = [head_key(unpack(row.key)[1]) for row in page]
        for row, head in zip(page, await store.get_many(keys, timeout=timeout), strict=True):
            index_row = decode_row(row.value, IndexRow, "the index row of a conversation")
            if index_row.is_due_in(store) or head is None or not _describes(row, index_row, head):
                yield index_row.name


def _describes(row: Row, index_row: IndexRow, head: Row) -> bool:
    branch = decode_row(head.value, LogHead, f"conversation {index_row.name!r}").branch
    return head.mod_revision <= row.mod_revision and branch == index_row.branch


async def stored_names(store: Store, owner: str, timeout: Timeout) -> list[str]:
    """Return an owner's conversations, also those that have expired or are half deleted."""
    component = owner_component(owner, "conversation", store)
    names = [name async for name in _names(store, (OWNED, component), owner, timeout)]
    rows = scan(store, *prefix_range((RECENT, component)), timeout=timeout)
    return [*dict.fromkeys(names + [row.value.decode() async for row in rows])]
