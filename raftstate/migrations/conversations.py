"""Repairs what 0.1.0 has left of conversations, whose first commits knew neither index rows nor notes.

Without this, `recent_conversations` misses their conversations, and the notes of those that they have erased
take space. All other calls read both correctly.
"""

from __future__ import annotations

from collections.abc import AsyncIterator

from raftstate.models.base.log.rows import LogHead
from raftstate.models.base.scan import read_keys, scan
from raftstate.models.base.store import Store, Timeout
from raftstate.models.base.ttl import clear_all
from raftstate.models.base.tuples import prefix_range, unpack
from raftstate.models.codec.codec import decode_row
from raftstate.models.conversation.index import ConversationIndex, Label
from raftstate.models.conversation.keys import INDEX_ROWS, NOTES, OWNED, head_key
from raftstate.protocol.operations import Delete

_NOTES_AT_ONCE = 500


async def migrate_conversations(store: Store, timeout: Timeout) -> None:
    """Delete the notes of erased conversations, and give each conversation with an owner its index row."""

    async def add_index_row(name: str) -> bool:
        index = ConversationIndex(store, name)
        if await index.refresh(timeout) is None:
            await index.repair(timeout)
        return False

    await delete_left_notes(store, timeout)
    await clear_all(_without_index_rows(store, timeout), add_index_row)


async def _without_index_rows(store: Store, timeout: Timeout) -> AsyncIterator[str]:
    index_rows = scan(store, *prefix_range((INDEX_ROWS,)), keys_only=True, timeout=timeout)
    indexed = {unpack(row.key)[-1] async for row in index_rows}
    async for row in scan(store, *prefix_range((OWNED,)), timeout=timeout):
        if unpack(row.key)[-1] not in indexed:
            yield decode_row(row.value, Label, "the name of a conversation").name


async def delete_left_notes(store: Store, timeout: Timeout) -> None:
    """Delete the notes whose branch is gone. A branch never comes back, so this needs no compare."""
    start, end = prefix_range((NOTES,))
    while (page := await read_keys(store, start, end, _NOTES_AT_ONCE, timeout)).kvs:
        prefixes = [*dict.fromkeys(unpack(row.key)[1:3] for row in page.kvs)]
        heads = await store.get_many([head_key(name) for name, _ in prefixes], timeout=timeout)
        for (name, branch), head in zip(prefixes, heads, strict=True):
            first, start = prefix_range((NOTES, name, branch))
            if head is None or decode_row(head.value, LogHead, "a conversation").branch != branch:
                await store.txn().then(Delete(first, range_end=start)).commit(timeout=timeout)
