"""Stores the conversations of Pydantic AI. `_shared.chats.pydantic_rows` has the layout."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from pydantic import ConfigDict, TypeAdapter
from pydantic_ai.conversation_store import (
    ConversationConflict,
    ConversationDetails,
    ConversationEntry,
    ConversationRecord,
    ConversationStore,
)

import raftstate
from raftstate.integrations._shared.chats.pydantic_rows import (
    ConversationRows,
    EntryLinks,
    NewEntry,
    NewRecord,
    RecordLinks,
    key_of,
)
from raftstate.integrations._shared.clients import for_asyncio
from raftstate.models.base.change import unmoved
from raftstate.models.base.merging import batched
from raftstate.models.base.ownership import is_anothers, refusing_others
from raftstate.models.base.scan import scan
from raftstate.models.base.store import Row, Store
from raftstate.models.base.tuples import prefix_range
from raftstate.protocol.effects import whole_call


@dataclass(frozen=True, kw_only=True)
class _Entry(ConversationEntry):
    """An entry as it is stored."""

    earlier: tuple[str, ...] = ()
    """The entries before this one, the nearest first; empty: only `parent_id` names one."""


_BYTES = ConfigDict(ser_json_bytes="base64", val_json_bytes="base64")
_RECORD = TypeAdapter(list[ConversationRecord], config=_BYTES)
_ENTRY = TypeAdapter(list[_Entry], config=_BYTES)


class RaftConversationStore(ConversationStore):
    """Stores conversations for all workers; see `ConversationStore` of Pydantic AI.

    A save stores all new messages or none. Each can have 8 MB, or 1.5 MB on etcd. A save raises
    `ConversationConflict` if another worker has saved the conversation since it was loaded. Deleting a
    conversation deletes its messages, except those that forks share.

    A workflow may load a conversation that has the run already, if a worker died after the save. So give the
    run an id, and look for it:

        conversation = await conversations.load("chat 1") or Conversation(conversation_id="chat 1")
        if all(message.run_id != "turn 7" for message in conversation.messages):
            result = await agent.run(prompt, conversation=conversation, run_id="turn 7")
            await conversations.save(result)

    Args:
        store: an asyncio client, as `raftstate.connect_async` returns it. Its errors are raised unchanged.
        owner: encrypt new conversations under this owner's key, so that `forget` takes them along. This needs
            a client with keys. Lists leave out other owners' conversations, and calls on one of those raise
            `InvalidArgumentError`. None: a conversation keeps its owner, and a fork gets that of its
            messages.
    """

    def __init__(self, store: raftstate.AsyncClient, *, owner: str | None = None) -> None:
        self._store = for_asyncio(store)
        self._owner = owner
        self._rows = ConversationRows(self._store, owner)

    async def read_record(self, conversation_id: str) -> Any:
        """Return the record of a conversation, or None."""
        return _record(await self._read_row(self._store, "conversation", conversation_id))

    async def read_records(self, *, scope: str | None = None, limit: int | None = None) -> Sequence[Any]:
        """Return all records, or those of a scope, the last saved ones first."""
        rows = scan(self._store, *prefix_range(("pydantic-ai conversation",)))
        records = [_record(row) async for row in rows if not is_anothers(row.owner, self._owner)]
        chosen = [record for record in records if scope is None or record.scope == scope]
        return sorted(chosen, key=lambda record: record.updated_at, reverse=True)[:limit]

    async def read_entry(self, entry_id: str) -> Any:
        """Return an entry. Raises `LookupError` if there is none."""
        return _public_entry(await self._read_entry(self._store, entry_id))

    async def read_history(self, head_id: str | None, *, limit: int | None = None) -> list[Any]:
        """Return the entries up to this one, or the last `limit`. Raises `LookupError` if one is missing."""
        entries: list[_Entry] = []
        store = batched(self._store)
        ids: tuple[str, ...] = () if head_id is None else (head_id,)
        while ids and (limit is None or len(entries) < limit):
            wanted = ids if limit is None else ids[: limit - len(entries)]
            entries += await asyncio.gather(*(self._read_entry(store, each) for each in wanted))
            ids = EntryLinks(entries[-1].parent_id, entries[-1].earlier).before()
        return [_public_entry(entry) for entry in reversed(entries)]

    @whole_call
    async def write_record(
        self, record: Any, *, new_entries: Sequence[Any] = (), expected_revision: str | None
    ) -> None:
        """Store a record with its new entries, if the stored one has the expected revision."""

        def encode(row: Row | None) -> bytes:
            old = _record(row) or record
            return _RECORD.dump_json([replace(record, title=old.title, metadata=old.metadata)])

        new = NewRecord(RecordLinks(record.revision, record.head_id, record.branches).ends(), encode)
        entries = [NewEntry(each.id, each.parent_id, partial(_encode_entry, each)) for each in new_entries]
        if not await self._rows.write(record.conversation_id, expected_revision, new, entries):
            raise ConversationConflict(record.conversation_id)

    @whole_call
    async def delete_record(self, conversation_id: str, *, expected_revision: str) -> None:
        """Delete a record that has the expected revision, and the entries that no other record needs."""
        if not await self._rows.write(conversation_id, expected_revision, None, ()):
            raise ConversationConflict(conversation_id)
        await self._rows.delete_unreferenced()

    async def write_details(
        self,
        conversation_id: str,
        details: ConversationDetails,
        *,
        expected_revision: str,
        expected: ConversationDetails | None = None,
    ) -> Any:
        """Change title or metadata if the stored record has the expected revision, and return it."""
        key = key_of("conversation", conversation_id)
        while True:
            row = await self._read_row(self._store, "conversation", conversation_id)
            record = _record(row)
            wanted = {**(expected or {}), "revision": expected_revision}
            if record is None or any(getattr(record, name) != value for name, value in wanted.items()):
                raise ConversationConflict(conversation_id)
            record = replace(record, **details)
            put = raftstate.Put(key, _RECORD.dump_json([record]), owner=None if row is None else row.owner)
            if (await self._store.txn().when(unmoved(key, row)).then(put).commit()).succeeded:
                return record

    async def _read_row(self, store: Store, kind: str, id: str) -> Row | None:
        return await refusing_others(store, self._owner, f"{kind} {id!r:.80}").get(key_of(kind, id))

    async def _read_entry(self, store: Store, entry_id: str) -> _Entry:
        row = await self._read_row(store, "entry", entry_id)
        if row is None:
            raise LookupError(f"there is no entry {entry_id!r:.80}; its conversation may have been deleted")
        return _entry(row)


def _encode_entry(entry: Any, earlier: tuple[str, ...]) -> bytes:
    return _ENTRY.dump_json([_Entry(**vars(entry), earlier=earlier)])


def _entry(row: Row) -> _Entry:
    return _ENTRY.validate_json(row.value)[0]


def _public_entry(entry: _Entry) -> Any:
    return ConversationEntry(**{name: value for name, value in vars(entry).items() if name != "earlier"})


def _record(row: Row | None) -> Any:
    return None if row is None else _RECORD.validate_json(row.value)[0]
