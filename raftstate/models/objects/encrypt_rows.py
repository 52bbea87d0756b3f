"""Decides how each row of the models is rewritten when a store moves to encryption; see
`encryption.migration`.

Most rows are only written again, which encrypts them. Rows of an object with an owner are encrypted under
that owner's key. Index rows that have an owner's name in their key are replaced by rows with the owner's
hash.

`registry.MODELS` says whose a row is. Only jobs and memories need more, because their values change, too.

A row is *in clear* if its value is not encrypted. `names` always means the elements of a row's key.
"""

from __future__ import annotations

import asyncio
from secrets import token_bytes
from typing import Any, cast

import msgspec
from msgspec.structs import replace

from raftstate.errors import ConflictError, InvalidArgumentError
from raftstate.models.base import records
from raftstate.models.base.arguments import name_component, owner_component
from raftstate.models.base.change import Change, commit_all, unmoved
from raftstate.models.base.index.rows import CHECKED, ENTRY, OWNER, IndexEntry, IndexRows, entry_in
from raftstate.models.base.log.rows import LogHead
from raftstate.models.base.names import gather_in_batches
from raftstate.models.base.records import Records
from raftstate.models.base.scan import delete_in_batches, scan
from raftstate.models.base.store import HASHED_OWNER_BYTES, Row, Store
from raftstate.models.base.ttl import WRITTEN, Stamp
from raftstate.models.base.tuples import Element, pack, prefix_range, unpack
from raftstate.models.codec.codec import decode_row
from raftstate.models.conversation import keys as chat_keys
from raftstate.models.conversation.index import ConversationIndex, IndexRow, owner_named_in
from raftstate.models.memory.rows import KIND as MEMORY
from raftstate.models.memory.rows import MemoryRows, head_of
from raftstate.models.objects.jobs import Jobs
from raftstate.models.objects.kinds import Conversations, Workflows
from raftstate.models.objects.model import Names, ObjectId, RecordModel
from raftstate.models.objects.registry import Objects
from raftstate.models.queue.stored.labels import label_index_rows
from raftstate.models.queue.stored.record import JobRecord, group_component, lists_of, with_owner
from raftstate.models.queue.stored.rows import COPIED, RUNNING, JobRows
from raftstate.models.workflow.expiry import INDEX as WORKFLOW_INDEX
from raftstate.models.workflow.payments import lives
from raftstate.protocol.compare import where
from raftstate.protocol.operations import Delete, Put

_COPIED_AT_ONCE = 10
"""How many rows of memories are copied per transaction, to stay within etcd's limits."""


class Mover:
    """One pass over all rows, in the order of their keys.

    Args:
        store: a client with master keys, whose store is in the phase "moving".
        holds_lock: a compare that holds while no other process is encrypting the store.
    """

    def __init__(self, store: Store, holds_lock: Any) -> None:
        self._store = store
        self._holds_lock = holds_lock
        self._objects = Objects(store)
        models = self._objects.models.values()
        self._owner_lists: dict[Names, Records[Any]] = {
            (model.PREFIXES[0], model.OWNER_LIST): model.records(())
            for model in models
            if isinstance(model, RecordModel) and model.OWNER_LIST
        }
        self._owned_kinds = {model.KIND for model in models if model.NAMES_OWNERS} - {Jobs.KIND, MEMORY}
        self._held_owners: dict[Names, str | None] | None = None
        """The owners of rows that are keyed by a random id, by their prefixes; None: not read yet."""
        self._reading_held = asyncio.Lock()

    async def prepare(self, row: Row, is_clear: bool) -> Change | None:
        """Return what is to be done for a row. None: that must wait for a later pass.

        `is_clear`: the row is in clear, or under a secret that is retired, so it must be written again.
        """
        try:
            names = (*unpack(row.key), None, None, None)  # padded, so that short keys can be indexed, too
        except (InvalidArgumentError, IndexError):
            names = (None,)  # no key of a model
        kind = names[0]
        # Rows with an owner's name in their key get a new key.
        if kind in (chat_keys.OWNED, chat_keys.RECENT) and _is_clear_owner(names[1]):
            return await self._rehash_conversation_row(row)
        if names[:2] in self._owner_lists and _is_clear_owner(names[2]):
            return await self._rehash_record_row(self._owner_lists[names[:2]], row)
        if names[:2] == (WORKFLOW_INDEX, OWNER) and _is_clear_owner(names[2]):
            return await self._rehash_workflow_row(row, names)
        if kind == MEMORY and _is_clear_owner(names[1]):
            return await self._move_memories(row, names[1])
        if kind == "queue" and (names[2] == "label" or names[2:4] == ("newest", "label")):
            return await self._rehash_label_row(JobRows(self._store, names[1]), row, is_clear)
        # Other rows are written again if they are in clear, or lack their owner.
        if kind == "queue" and (is_clear or row.owner is None):
            # During the move, workers seal an owner's older job under the store's key.
            jobs = JobRows(self._store, names[1])
            if names[2] in ("record", *COPIED):
                needs_rewrite = is_clear or jobs.decode(row.value, 0).owner is not None
                return await self._rewrite_job(jobs, row) if needs_rewrite else Change()
            if is_clear and names[2] in RUNNING and await self._is_alive(jobs, names[3]):
                return None
            if (change := await self._rewrite_job_row(jobs, row)) is not None:
                return change
        if kind in ("workflow", "graph") and names[2:4] == (WRITTEN, None) and is_clear:
            # The new revisions hide whether a row is newer than the stamp; see `base.ttl`.
            stamp = replace(
                decode_row(row.value, Stamp, "a time to keep"), written_ms=records.later_ms(self._store)
            )
            row = replace(row, value=msgspec.msgpack.encode(stamp))
        found_owner = await self._find_owner(row, names) if row.owner is None else None
        if is_clear or (row.owner is None and found_owner is not None):
            put = Put(row.key, row.value, lease=row.lease, owner=row.owner or found_owner)
            return Change((unmoved(row.key, row),), (put,))
        return Change()

    async def _find_owner(self, row: Row, names: tuple[Element, ...]) -> str | None:
        """Return the owner of the object that a row belongs to. `names`: the elements of the row's key."""
        kind, second, third = (*names, None, None)[:3]
        if kind == chat_keys.NOTES and names[3] == "summary":
            head = await self._store.get(chat_keys.head_key(second))
            if head is not None and (owner := await self._summary_owner(head, row)):
                return owner
        if kind == WORKFLOW_INDEX and second != CHECKED:
            return await self._index_row_owner(row, second)
        if kind == lives.PREFIX:
            return lives.life_in(row).owner
        if kind == "log" and third in ("entry", "id", "reads"):
            return await self._branch_owner(second, names[3])
        obj = self._objects.object_of(row.key)
        if obj is not None and obj.kind in self._owned_kinds:
            return await self._objects.models[obj.kind].owner(obj.path)
        is_held = obj is None and not self._objects.stands_alone(row.key)
        return (await self._read_held_owners()).get(names[:3]) if is_held else None

    async def _read_held_owners(self) -> dict[Names, str | None]:
        """Return `_held_owners`. It leaves out conversations, because their logs name the owner."""
        async with self._reading_held:
            if self._held_owners is None:
                owners: dict[Names, str | None] = {}

                async def read(obj: ObjectId) -> None:
                    model = self._objects.models[obj.kind]
                    if prefixes := await model.held(obj.path):
                        owners.update(dict.fromkeys(prefixes, await model.owner(obj.path)))

                await gather_in_batches(
                    read, [*await self._objects.all(self._owned_kinds - {Conversations.KIND})]
                )
                self._held_owners = owners
        return self._held_owners

    async def _index_row_owner(self, row: Row, list_name: Element) -> str | None:
        """Return the owner of the workflow that a row of the index stands for."""
        entry = entry_in(row) if list_name == ENTRY else IndexEntry(row.value.decode(errors="replace"))
        if entry is None or not entry.name:
            return None
        return await Workflows(self._store).owner((name_component(entry.name),))

    async def _rehash_workflow_row(self, row: Row, names: tuple[Element, ...]) -> Change:
        """Replace a row that lists a workflow under its owner's name by one under the hash."""
        change = Change((unmoved(row.key, row),), (Delete(row.key),))
        if (owner := await self._index_row_owner(row, OWNER)) is None:
            return change
        index = IndexRows(self._store, WORKFLOW_INDEX)
        hashed_key = index.key(*index.of_owner(owner), *names[3:5])
        return change + Change((), (Put(hashed_key, row.value, owner=owner),))

    async def _log_owner(self, reads: Row) -> str | None:
        if decode_row(reads.value, LogHead, "a log").label:
            return owner_named_in(reads)
        return (await self._read_held_owners()).get(unpack(reads.key))

    async def _branch_owner(self, family: Element, branch: Element) -> str | None:
        reads = await self._store.get(pack(("log", family, "reads", branch)))
        if reads is not None:
            return await self._log_owner(reads)
        # The conversation was erased, and forks have kept these messages. One owner's forget must not take
        # them from another.
        owners = {
            await self._log_owner(each)
            async for each in scan(self._store, *prefix_range(("log", family, "reads")))
            if branch in dict(decode_row(each.value, LogHead, "a fork").past)
        }
        return owners.pop() if len(owners) == 1 else None

    async def _summary_owner(self, head_row: Row, row: Row) -> str | None:
        """Return the owner of the last message that a summary covers. A fork may have copied the summary."""
        head = decode_row(head_row.value, LogHead, "a conversation")
        last_position = -cast(int, unpack(row.key)[-1])
        branch, _ = head.past_until(last_position)[-1]
        return await self._branch_owner(head.family, branch)

    async def _rehash_conversation_row(self, row: Row) -> Change:
        """Replace a row that lists a conversation by the row that lists it now."""
        kind, *_, name = unpack(row.key)
        key = chat_keys.index_key(name) if kind == chat_keys.RECENT else chat_keys.head_key(name)
        found = await self._store.get(key)
        puts = []
        if found is not None and kind == chat_keys.RECENT:
            index_row = decode_row(found.value, IndexRow, "the index row of a conversation")
            if list_key := ConversationIndex(self._store, index_row.name).list_key(index_row):
                puts.append(Put(list_key, index_row.name.encode(), owner=index_row.owner))
        elif found is not None and (owner := owner_named_in(found)) is not None:
            list_key = pack((chat_keys.OWNED, owner_component(owner, "conversation", self._store), name))
            label = msgspec.msgpack.decode(decode_row(found.value, LogHead, "a conversation").label)[:2]
            puts.append(Put(list_key, msgspec.msgpack.encode(label), owner=owner))
        return Change((unmoved(key, found),), (Delete(row.key), *puts))

    async def _rehash_record_row(self, rows: Records[Any], row: Row) -> Change:
        """Replace a row that lists a record by its owner with the rows that list the record now."""
        key = rows.key("record", unpack(row.key)[-1])
        found = await self._store.get(key)
        change = Change((unmoved(key, found),), (Delete(row.key),))
        if found is None:
            return change
        record = rows.decode(found.value, 0)
        lists = tuple(each for each in rows.change(None, record).operations if each.key != key)
        return change + Change((), lists).owned_by(record.owner)

    async def _rehash_label_row(self, rows: JobRows, row: Row, is_clear: bool) -> Change:
        """Replace a row that lists a job by a label with the rows that list the job now, unless it is one."""
        key = rows.key("record", unpack(row.key)[-1])
        found = await self._store.get(key)
        listed = []
        change = Change((unmoved(row.key, row), unmoved(key, found)))
        if found is not None:
            job = rows.decode(found.value, 0)
            listed = await label_index_rows(rows, job)
        if all(each.key != row.key for each in listed):
            change += Change((), (Delete(row.key),))
        elif not is_clear and row.owner == job.owner:
            return Change()
        return change + Change((), tuple(listed)).owned_by(job.owner if listed else None)

    async def _rewrite_job(self, rows: JobRows, row: Row) -> Change | None:
        """Write a job together with its copy in a list, because workers assume that both have one
        revision.
        """
        job = await rows.stored(rows.decode(row.value, 0).id)
        listed = rows.elements(row.key)[:-1]
        if listed != ("record",) and (job is None or listed not in lists_of(job)):
            return Change((unmoved(row.key, row),), (Delete(row.key),))  # see `JobRows.repair`
        if job is None or (job.status == "running" and await self._is_alive(rows, job.worker)):
            return None  # a new revision would make its worker believe that it has lost the job
        if job.owner is None:
            return rows.change(job, job)
        owned = await with_owner(self._store, job, job.sealed_for or job.owner, None)
        all_rows = rows.change(None, owned).operations  # all its rows, also those that stay in their place
        moved = rows.change(job, owned)
        deletes = [each for each in moved.operations if isinstance(each, Delete)]
        return Change(moved.compares, (*deletes, *all_rows)) + await self._rewrite_group(rows, owned)

    async def _rewrite_group(self, rows: JobRows, job: JobRecord) -> Change:
        """Write the row of a job's group for its owner, whose hash has changed."""
        if job.group is None or not job.is_under_way:
            return Change()
        key = rows.key("group", group_component(job.group))
        if (row := await self._store.get(key)) is None:
            return Change()
        value = b"%b %b" % (row.value.partition(b" ")[0], job.owner_hash.hex().encode())
        return Change((unmoved(key, row),), (Put(key, value, owner=job.sealed_for),))

    async def _rewrite_job_row(self, rows: JobRows, row: Row) -> Change | None:
        """Write the data, a log line or a step of a job for its owner. None: this is no such row."""
        names = rows.elements(row.key)
        found = await self._store.get(rows.key("record", names[1])) if names[0] == "of" else None
        job = None if found is None else rows.decode(found.value, 0)
        if job is None or job.owner is None:
            return None
        put = Put(row.key, row.value, owner=job.sealed_for or job.owner)
        return Change((unmoved(row.key, row),), (put,))

    async def _is_alive(self, rows: JobRows, worker: Element) -> bool:
        return await self._store.get(rows.key("workers", worker)) is not None

    async def _move_memories(self, row: Row, name: Element) -> Change | None:
        """Copy an owner's memories to keys with the owner's hash. Return the change that switches over."""
        head_key = pack((MEMORY, name, "about"))
        if row.key != head_key:
            is_copied = await self._store.get(head_key) is None
            return Change((where(head_key).missing(),), (Delete(row.key),)) if is_copied else None
        found = await self._store.get(head_key)
        if (head := head_of(found)) is None:
            return None
        # A new `birth` makes processes drop their search indexes. It is also the key for the hashes of
        # facts, which old backups must not contain.
        head = replace(head, birth=token_bytes(16))
        old = MemoryRows(self._store, head.owner, None)
        new = MemoryRows(self._store, head.owner, None)
        new.use_hashed_prefix()
        if await self._store.get(new.head_key) is not None:
            if not head.count:  # erased, as advised below; the notes of `learn_from` have kept the head
                await self._copy_notes(old, new)
                return Change((unmoved(head_key, found),), (Delete(head_key),))
            raise ConflictError(
                f"{head.owner!r:.80} has memories both in clear and encrypted; erase the memory once, which"
                " deletes those in clear"
            )
        guards = self._holds_lock, unmoved(head_key, found)
        await delete_in_batches(self._store, *new.span())  # what an earlier attempt has left
        separate = await old.separate_ids(head)
        copies: list[Change] = []
        async for each in scan(self._store, *old.span()):
            names = old.elements(each.key)
            puts = [] if names[0] in ("about", "same") else [Put(new.key(*names), each.value)]
            if names[0] == "record":
                record = replace(old.decode(each.value, 0), is_separate=old.id_in(each) in separate)
                puts.append(Put(new.same_key(record, head), record.id.encode()))
            copies.append(Change((), tuple(puts)).owned_by(head.owner))
            if len(copies) == _COPIED_AT_ONCE:
                if not await commit_all(self._store, copies, *guards):
                    return None
                copies = []
        switch = Put(new.head_key, msgspec.msgpack.encode(head), owner=head.owner), Delete(head_key)
        return sum(copies, Change(guards, switch))

    async def _copy_notes(self, old: MemoryRows, new: MemoryRows) -> None:
        """Copy missing notes of what `learn_from` has read, so that it can't bring erased memories back."""
        async for row in scan(self._store, *old.span("learned")):
            key = new.key(*old.elements(row.key))
            guards = self._holds_lock, where(new.head_key).exists(), where(key).missing()
            await commit_all(self._store, [Change((), (Put(key, row.value, owner=new.owner),))], *guards)


def _is_clear_owner(element: Element) -> bool:
    """Return whether a key's element is an owner as a store without encryption writes it."""
    return isinstance(element, str) or (isinstance(element, bytes) and len(element) != HASHED_OWNER_BYTES)
