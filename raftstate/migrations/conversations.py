"""Repairs what 0.1.0 has left of conversations, whose first commits knew neither index rows nor notes.

Without this, `recent_conversations` misses their conversations, and the notes of those that they have erased
take space. All other calls read both correctly.
"""

from __future__ import annotations

from raftstate.models.base.log.rows import LogHead
from raftstate.models.base.store import Store, Timeout
from raftstate.models.base.ttl import clear_all
from raftstate.models.base.tuples import prefix_range, unpack
from raftstate.models.codec.codec import decode_row
from raftstate.models.conversation.index import ConversationIndex
from raftstate.models.conversation.keys import NOTES, head_key
from raftstate.models.conversation.lists import owned_names
from raftstate.protocol.operations import Delete


async def migrate_conversations(store: Store, timeout: Timeout) -> None:
    """Delete the notes of erased conversations, and give each conversation with an owner its index row."""

    async def add_index_row(name: str) -> bool:
        index = ConversationIndex(store, name)
        if await index.refresh(timeout) is None:
            await index.repair(timeout)
        return False

    await _delete_left_notes(store, timeout)
    await clear_all(owned_names(store, timeout), add_index_row)


async def _delete_left_notes(store: Store, timeout: Timeout) -> None:
    """Delete the notes whose branch is gone. A branch never comes back, so this needs no compare."""
    start, end = prefix_range((NOTES,))
    while True:
        page = await store.range(start, end, limit=1, keys_only=True, skip_count=True, timeout=timeout)
        if not page.kvs:
            return
        _, name, branch, *_ = unpack(page.kvs[0].key)
        first, start = prefix_range((NOTES, name, branch))
        row = await store.get(head_key(name), timeout=timeout)
        if row is None or decode_row(row.value, LogHead, "a conversation").branch != branch:
            await store.txn().then(Delete(first, range_end=start)).commit(timeout=timeout)
