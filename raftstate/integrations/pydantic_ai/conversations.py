"""Conversations of Pydantic AI: a log of messages. Branches and forks share messages, so each is stored once.

    ("pydantic-ai conversation", id)          its record: title, usage, and the last entries of its branches
    ("pydantic-ai entry", entry)              a message, and the entry before it
    ("pydantic-ai shared", entry)             number of references after the first, from records and entries
    ("pydantic-ai left", revision, entry)     an entry without references, to be deleted
    ("pydantic-ai unsaved", entry)            this entry and others are stored, and their record is not

One transaction writes a record, its new entries, and the changed numbers of references. Entries that have no
room there are stored before, each part with a note that the record's transaction deletes. Entries without
references are deleted afterwards. If that is interrupted, the next call that deletes something continues it.

The last entry of a save also lists up to 32 entries before it, and so do some others in a long save. So one
request reads or deletes many entries.
"""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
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
from raftstate.integrations._shared.batches import ITEM_BYTES_MAX, parts
from raftstate.integrations._shared.clients import for_asyncio
from raftstate.models.base.arguments import name_component
from raftstate.models.base.change import Change, unmoved
from raftstate.models.base.middleware import send
from raftstate.models.base.ownership import is_anothers, refusing_others
from raftstate.models.base.scan import scan
from raftstate.models.base.store import Row
from raftstate.models.base.tuples import Element, pack, prefix_range

_DELETED_AT_ONCE = 50
_LISTED_MAX = 32


@dataclass(frozen=True, kw_only=True)
class _Entry(ConversationEntry):
    """An entry as it is stored."""

    earlier: tuple[str, ...] = ()
    """The entries before this one, the nearest first; empty: only `parent_id` names one."""

    def before(self) -> tuple[str, ...]:
        """Return the entries before this one, as far as it names them."""
        return self.earlier or (() if self.parent_id is None else (self.parent_id,))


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

    async def read_record(self, conversation_id: str) -> Any:
        """Return the record of a conversation, or None."""
        return _record(await self._read("conversation", conversation_id))

    async def read_records(self, *, scope: str | None = None, limit: int | None = None) -> Sequence[Any]:
        """Return all records, or those of a scope, the last saved ones first."""
        rows = scan(self._store, *prefix_range(("pydantic-ai conversation",)))
        records = [_record(row) async for row in rows if not is_anothers(row.owner, self._owner)]
        chosen = [record for record in records if scope is None or record.scope == scope]
        return sorted(chosen, key=lambda record: record.updated_at, reverse=True)[:limit]

    async def read_entry(self, entry_id: str) -> Any:
        """Return an entry. Raises `LookupError` if there is none."""
        return _public_entry(await self._read_entry(entry_id))

    async def read_history(self, head_id: str | None, *, limit: int | None = None) -> list[Any]:
        """Return the entries up to this one, or the last `limit`. Raises `LookupError` if one is missing."""
        entries: list[_Entry] = []
        ids: tuple[str, ...] = () if head_id is None else (head_id,)
        while ids and (limit is None or len(entries) < limit):
            wanted = ids if limit is None else ids[: limit - len(entries)]
            entries += await asyncio.gather(*map(self._read_entry, wanted))
            ids = entries[-1].before()
        return [_public_entry(entry) for entry in reversed(entries)]

    async def write_record(
        self, record: Any, *, new_entries: Sequence[Any] = (), expected_revision: str | None
    ) -> None:
        """Store a record with its new entries, if the stored one has the expected revision."""
        await self._write(record.conversation_id, expected_revision, record, new_entries)

    async def delete_record(self, conversation_id: str, *, expected_revision: str) -> None:
        """Delete a record that has the expected revision, and the entries that no other record needs."""
        await self._write(conversation_id, expected_revision, None, ())
        await self._delete_unreferenced()

    async def write_details(
        self,
        conversation_id: str,
        details: ConversationDetails,
        *,
        expected_revision: str,
        expected: ConversationDetails | None = None,
    ) -> Any:
        """Change title or metadata if the stored record has the expected revision, and return it."""
        key = _key("conversation", conversation_id)
        while True:
            row = await self._read("conversation", conversation_id)
            record = _record(row)
            wanted = {**(expected or {}), "revision": expected_revision}
            if record is None or any(getattr(record, name) != value for name, value in wanted.items()):
                raise ConversationConflict(conversation_id)
            record = replace(record, **details)
            put = raftstate.Put(key, _RECORD.dump_json([record]), owner=None if row is None else row.owner)
            if (await self._store.txn().when(unmoved(key, row)).then(put).commit()).succeeded:
                return record

    async def _read(self, kind: str, id: str) -> Row | None:
        return await refusing_others(self._store, self._owner, f"{kind} {id!r:.80}").get(_key(kind, id))

    async def _read_entry(self, entry_id: str) -> _Entry:
        row = await self._read("entry", entry_id)
        if row is None:
            raise LookupError(f"there is no entry {entry_id!r:.80}; its conversation may have been deleted")
        return _entry(row)

    async def _write(self, id: str, revision: str | None, record: Any, entries: Sequence[Any]) -> None:
        """Replace the record with this revision by another, or delete it."""
        key = _key("conversation", id)
        while True:
            row = await self._store.get(key)
            old = _record(row)
            if (None if old is None else old.revision) != revision:
                raise ConversationConflict(id)
            compares = [unmoved(key, row)]
            operations: list[Any] = []
            lists: dict[str, tuple[str, ...]] = {}
            read_rows = [] if row is None else [row]
            # Count how the references to stored entries change, and compare that these entries still exist.
            references = Counter([*_branch_ends(record), *(entry.parent_id for entry in entries)])
            references.subtract(_branch_ends(old))
            for entry_id in references.keys() - {None, *(entry.id for entry in entries)}:
                entry_key = _key("entry", entry_id)
                found = await self._store.get(entry_key)
                if found is None:
                    raise ConversationConflict(id)
                read_rows.append(found)
                lists[entry_id] = _ids_to_carry(_entry(found).earlier, found.value)
                compares.append(raftstate.where(entry_key).exists())
                if references[entry_id]:
                    shared = _key("shared", entry_id)
                    count = await self._store.get(shared)
                    compares.append(unmoved(shared, count))
                    new_count = _count_in(count) + references[entry_id]
                    operations.append(_set_count(entry_id, new_count, str(revision)))
            owner = self._owner_of(id, read_rows)
            groups = list(parts(list(_entry_puts(entries, lists)), lambda each: each[1].size_bytes))
            if len(groups) == 1:  # they fit the record's transaction
                operations += [put for _, put in groups.pop()]
            for group in groups:  # otherwise they are stored first, each part with an "unsaved" note
                ids, puts = zip(*group, strict=True)
                note = raftstate.Put(_key("unsaved", ids[0]), json.dumps(ids).encode())
                # Only while the record can still be written: a note of saved entries would delete them.
                await send(self._store, Change((unmoved(key, row),), (note, *puts)).owned_by(owner), None)
                compares.append(raftstate.where(note.key).exists())
                operations.append(raftstate.Delete(note.key))
            if record is None:
                operations.append(raftstate.Delete(key))
            else:
                if old is not None:
                    record = replace(record, title=old.title, metadata=old.metadata)
                operations.append(raftstate.Put(key, _RECORD.dump_json([record])))
            change = Change(tuple(compares), tuple(operations)).owned_by(owner)
            if (await send(self._store, change, None)).succeeded:
                return

    def _owner_of(self, id: str, rows: Sequence[Row]) -> str | None:
        """Return the owner of a conversation with this record and these entries. Forks count their references
        in shared rows, so all of them must have one owner.
        """
        owners = [row.owner for row in rows] + ([] if self._owner is None else [self._owner])
        if len(set(owners)) > 1:
            names = " and ".join(sorted("nobody" if each is None else repr(each) for each in set(owners)))
            raise raftstate.InvalidArgumentError(
                f"conversation {id!r:.80} can't belong to both {names}; nothing was stored", field="owner"
            )
        return owners[0] if owners else None

    async def _delete_unreferenced(self) -> None:
        """Delete entries without references, and those before them, up to one that is still shared. Delete
        the entries of unfinished saves, too. A save that is still running then starts over.
        """
        async for row in scan(self._store, *prefix_range(("pydantic-ai unsaved",))):
            deletes = (raftstate.Delete(_key("entry", entry_id)) for entry_id in json.loads(row.value))
            same = unmoved(row.key, row)
            await self._store.txn().when(same).then(raftstate.Delete(row.key), *deletes).commit()
        async for row in scan(self._store, *prefix_range(("pydantic-ai left",))):
            note: Row | None = row
            while note is not None:
                await self._delete_part(note)
                note = await self._store.get(note.key)

    async def _delete_part(self, note: Row) -> None:
        ids: tuple[str, ...] = (note.value.decode(),)
        compares: list[Any] = [unmoved(note.key, note)]
        operations: list[Any] = []
        while ids and len(operations) < _DELETED_AT_ONCE:
            keys = [_key("entry", ids[-1]), *(_key("shared", entry_id) for entry_id in ids)]
            last, *counts = await asyncio.gather(*map(self._store.get, keys))
            for entry_id, key, count in zip(ids, keys[1:], counts, strict=True):
                compares.append(unmoved(key, count))
                if count is not None:
                    operations.append(_set_count(entry_id, _count_in(count) - 1, ""))
                    ids = ()
                    break
                operations.append(raftstate.Delete(_key("entry", entry_id)))
            else:
                # If the row is gone, another client has deleted the entry and moved the note on.
                ids = () if last is None else _entry(last).before()
        move_note = raftstate.Put(note.key, ids[0].encode()) if ids else raftstate.Delete(note.key)
        await send(self._store, Change(tuple(compares), (*operations, move_note)).owned_by(note.owner), None)


def _entry_puts(
    entries: Sequence[Any], lists: dict[str, tuple[str, ...]]
) -> Iterator[tuple[str, raftstate.Put]]:
    """Return the operations that store new entries, with their ids.

    `lists`: what `_ids_to_carry` returns for the stored entries that new ones follow. The new ones are added.
    """
    for entry in entries:
        parent = entry.parent_id
        earlier = () if parent is None else (parent, *lists.get(parent, ()))
        is_listing = entry is entries[-1] or len(earlier) == _LISTED_MAX
        stored = _Entry(**vars(entry), earlier=earlier if is_listing else ())
        put = raftstate.Put(_key("entry", entry.id), _ENTRY.dump_json([stored]))
        lists[entry.id] = _ids_to_carry(earlier, put.value)
        yield entry.id, put


def _ids_to_carry(earlier: tuple[str, ...], value: bytes) -> tuple[str, ...]:
    """Return which of the entries before this one the next entry lists, too.

    There are none if the list is full, or if this entry is large. The entries of a list are read at once, and
    several large ones could take longer than a request may.
    """
    return earlier if len(earlier) < _LISTED_MAX and len(value) <= ITEM_BYTES_MAX // _LISTED_MAX else ()


def _entry(row: Row) -> _Entry:
    return _ENTRY.validate_json(row.value)[0]


def _public_entry(entry: _Entry) -> Any:
    return ConversationEntry(**{name: value for name, value in vars(entry).items() if name != "earlier"})


def _set_count(entry_id: str, number: int, revision: str) -> Any:
    """Return the operation that stores how many references an entry has after the first; -1: it has none."""
    shared = _key("shared", entry_id)
    if number < 0:
        return raftstate.Put(_key("left", revision, entry_id), entry_id.encode())
    return raftstate.Put(shared, str(number).encode()) if number else raftstate.Delete(shared)


def _count_in(row: Row | None) -> int:
    return 0 if row is None else int(row.value)


def _branch_ends(record: Any) -> list[str]:
    """Return the last entry of each branch of a conversation."""
    return [] if record is None else [tip for tip in (record.head_id, *record.branches) if tip is not None]


def _record(row: Row | None) -> Any:
    return None if row is None else _RECORD.validate_json(row.value)[0]


def _key(kind: str, *names: str) -> bytes:
    parts: list[Element] = [name_component(name, kind, 100, field="id") for name in names]
    return pack((f"pydantic-ai {kind}", *parts))
