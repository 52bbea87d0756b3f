"""Describes each model except jobs to the tools that work on all models.

An object's *path* is its name as it appears in keys. Its root is the row that makes it visible. `model.Model`
documents the methods.

The layout of the rows is documented in each model's own package.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from secrets import token_bytes

import msgspec
from msgspec.structs import replace

from raftstate.errors import DataLossError, PermissionDeniedError
from raftstate.models.agent.agent import agents
from raftstate.models.agent.rows import TIMEOUT, AgentRows, clear_agents
from raftstate.models.base.arguments import name_component, owner_component, plain_owner
from raftstate.models.base.change import Change, commit_all, unmoved
from raftstate.models.base.index.rows import CHECKED
from raftstate.models.base.log.rows import LogHead
from raftstate.models.base.names import names_in
from raftstate.models.base.ownership import owned
from raftstate.models.base.records import Records
from raftstate.models.base.scan import delete_in_batches, scan
from raftstate.models.base.store import Row, Store, Timeout
from raftstate.models.base.ttl import WRITTEN
from raftstate.models.base.tuples import pack, prefix_range, unpack
from raftstate.models.codec.codec import decode_row
from raftstate.models.conversation import index as chats
from raftstate.models.conversation import keys as chat_keys
from raftstate.models.conversation.conversation import AsyncConversation
from raftstate.models.conversation.lists import (
    clear_conversations,
    clear_due,
    clear_or_repair,
    conversations,
    stored_names,
)
from raftstate.models.files import files
from raftstate.models.maintenance import langgraph_expiry as threads
from raftstate.models.maintenance.cache_rows import CacheRows, clear_cache
from raftstate.models.maintenance.langgraph_markers import ended_key
from raftstate.models.memory import index as memory_index
from raftstate.models.memory.rows import MemoryHead, MemoryRecord, MemoryRows, head_of
from raftstate.models.memory.writes import clear_memories, delete_owner
from raftstate.models.objects.logs import LogRows
from raftstate.models.objects.model import Model, Names, RecordModel, span_of
from raftstate.models.web_session.rows import SessionRows, clear_sessions
from raftstate.models.workflow import expiry as workflows
from raftstate.models.workflow import lists as workflow_lists
from raftstate.models.workflow.owner import ABOUT, owner_named_in
from raftstate.models.workflow.payments import lives
from raftstate.models.workflow.rows import CheckpointRows
from raftstate.models.workflow.workflow import AsyncWorkflow
from raftstate.protocol.compare import where
from raftstate.protocol.operations import Delete, Put


class Conversations(Model):
    """Conversations. A fork is an object of its own."""

    KIND = "conversation"
    PREFIXES = (*chat_keys.OWN_PREFIXES, chat_keys.OWNED, chat_keys.RECENT)
    EXPIRING = {"conversations": clear_conversations}
    NAMES_OWNERS = True
    FORGETS_EXPIRED = True

    def path_of(self, names: Names) -> Names:
        return names[-1:] if self.is_list_row(names) else names[1:2]

    def path_named(self, name: str) -> Names:
        return (chat_keys.component(name, self.KIND),)

    def is_list_row(self, names: Names) -> bool:
        return names[0] not in chat_keys.OWN_PREFIXES

    def root(self, path: Names) -> bytes:
        return chat_keys.head_key(*path)

    def prefixes(self, path: Names) -> list[Names]:
        return [(prefix, *path) for prefix in chat_keys.OWN_PREFIXES]

    async def logs(self, path: Names) -> list[LogRows]:
        return [LogRows(self.store, (self.KIND, *path), what="a conversation", unit="message")]

    async def accept_loss(self, path: Names) -> None:
        [log] = await self.logs(path)
        await log.mark_lost()

    async def forget(self, owner: str, timeout: Timeout) -> int:
        # Only an expired fork may lead to the messages of a conversation that the owner has deleted.
        await clear_due(self.store, timeout)
        for name in await stored_names(self.store, owner, timeout):
            for each in (*await self.forks_of_others(name, owner, timeout), name):
                await clear_or_repair(self.store, timeout, each)  # an expired fork must not keep the messages
        names = [name async for name in conversations(self.store, owner, False)]
        deletable = [name for name in names if not await self.forks_of_others(name, owner, timeout)]
        for name in deletable:
            await AsyncConversation(self.store, name, owner).delete(timeout=timeout)
        return len(deletable)

    async def forks_of_others(self, name: str, owner: str, timeout: Timeout) -> list[str]:
        """Return the names of the forks that the owner doesn't own. They would keep the messages."""
        found = await chats.ConversationIndex(self.store, name).log().forks(timeout=timeout)
        labels = [decode_row(each, chats.Label, "the name of a conversation") for each in found]
        return [label.name for label in labels if label.owner != owner]

    async def _label(self, path: Names) -> chats.Label | None:
        row = await self.root_row(path)
        if row is None:
            return None
        return decode_row(decode_row(row.value, LogHead, "its head").label, chats.Label, "its label")

    async def owner(self, path: Names) -> str | None:
        label = await self._label(path)
        return None if label is None else label.owner

    async def lists(self, path: Names) -> list[Put]:
        label = await self._label(path)
        if label is None or label.owner is None:
            return []
        index = chats.ConversationIndex(self.store, label.name)
        await index.refresh(None)
        owned = Put(index.owned_key(label.owner), msgspec.msgpack.encode(label))
        recent = index.list_key(index.seen)
        return [owned] if recent is None else [owned, Put(recent, label.name.encode())]

    async def repair_lists(self, path: Names, listed: Collection[bytes]) -> None:
        await super().repair_lists(path, listed)
        label = await self._label(path)
        if label is not None and await self.store.get(chat_keys.index_key(*path)) is None:
            await chats.ConversationIndex(self.store, label.name).repair(None)


class Agents(RecordModel):
    """Agents with their histories."""

    KIND = "agent"
    PREFIXES = ("agent",)
    LISTS = ("by", "until", TIMEOUT)
    EXPIRING = {"agents": clear_agents}
    NAMES_OWNERS = True
    OWNER_LIST = "by"

    def records(self, path: Names) -> AgentRows:
        return AgentRows(self.store)

    def prefixes(self, path: Names) -> list[Names]:
        return [("agent", kind, *path) for kind in ("record", "history")]

    async def logs(self, path: Names) -> list[LogRows]:
        return [LogRows(self.store, ("agent", "history", *path), what="an agent", unit="event")]

    async def check(self, path: Names) -> None:
        [log] = await self.logs(path)
        if (await self.record(path)).position and await log.head() is None:
            raise DataLossError("its history is missing")
        await log.check()

    async def forget(self, owner: str, timeout: Timeout) -> int:
        found = agents(self.store, None, None, owner, timeout)
        return sum([await each.delete(timeout=timeout) async for each in found])


class Files(RecordModel):
    """Files with their contents."""

    KIND = "file"
    PREFIXES = ("file",)
    LISTS = ("name", "owner", "until")
    EXPIRING = {"files": files.clear_files}
    NAMES_OWNERS = True
    OWNER_LIST = "owner"

    def records(self, path: Names) -> Records[files.FileRecord]:
        return files.Files(self.store, None).heads

    def path_of(self, names: Names) -> Names | None:
        return () if names[1] in ("piece", "note") else super().path_of(names)

    async def held(self, path: Names) -> list[Names]:
        head = await self.record(path)
        return [] if head is None else [("file", "piece", head.content)]

    async def held_keys(self, path: Names) -> list[bytes]:
        return await self.keys_under(await self.held(path))

    async def check(self, path: Names) -> None:
        if len(await self.held_keys(path)) < (await self.record(path)).count:
            raise DataLossError("a part of its content is missing")

    async def forget(self, owner: str, timeout: Timeout) -> int:
        owned = files.Files(self.store, timeout, owner)
        # The owner's list may be late, and a forget must not be. Its stale rows still have the owner's name.
        every = files.Files(self.store, timeout).listed("", in_order=False)
        count = sum([await owned.delete(each.name) async for each in every if each.owner == owner])
        await owned.delete_stale_rows()
        return count

    async def delete(self, path: Names) -> None:
        contents = await self.held(path)
        await super().delete(path)
        for prefix in contents:
            await delete_in_batches(self.store, *span_of(prefix))
        # An unfinished delete would otherwise take the content of a file that comes back.
        await files.Files(self.store, None).chunks.collect_garbage(None)


class WebSessions(RecordModel):
    """Web sessions, by their handles."""

    KIND = "session"
    PREFIXES = ("web session",)
    LISTS = ("owner", "until")
    EXPIRING = {"sessions": clear_sessions}
    NAMES_OWNERS = True
    OWNER_LIST = "owner"

    def records(self, path: Names) -> SessionRows:
        return SessionRows(self.store, None)

    async def forget(self, owner: str, timeout: Timeout) -> int:
        rows = SessionRows(self.store, timeout)
        return sum([await rows.end(each.id) async for each in rows.living(owner)])


class CacheEntries(RecordModel):
    """The entries of Django's cache."""

    KIND = "cache entry"
    PREFIXES = ("django cache",)
    LISTS = ("until",)
    EXPIRING = {"cache": clear_cache}

    def records(self, path: Names) -> CacheRows:
        return CacheRows(self.store)


class Memories(Model):
    """All memories of an owner are one object, because their commits form a chain."""

    KIND = "memory"
    PREFIXES = ("memory",)
    EXPIRING = {"memories": clear_memories}
    NAMES_OWNERS = True
    FORGETS_EXPIRED = True

    def path_named(self, name: str) -> Names:
        return (owner_component(name, self.KIND, self.store),)

    def is_list_row(self, names: Names) -> bool:
        return names[2:3] in (("newest",), ("kind",), ("until",), ("same",))

    def root(self, path: Names) -> bytes:
        return pack((self.KIND, *path, "about"))

    async def owner(self, path: Names) -> str | None:
        head = head_of(await self.root_row(path))
        return None if head is None else head.owner

    async def clear_leftover_root(self, path: Names, backup: Model) -> None:
        """Delete an empty head, which `memory.delete()` keeps for the notes of `learn_from`."""
        row = await self.root_row(path)
        head = head_of(row)
        saved = head_of(await backup.root_row(path))
        if row is None or head is None or saved is None or head.count != 0 or saved.count <= 0:
            return
        await backup.check(path)
        await self.store.txn().when(unmoved(row.key, row)).then(Delete(row.key)).commit()

    async def _record_rows(self, path: Names) -> list[Row]:
        return [row async for row in scan(self.store, *span_of((self.KIND, *path, "record")))]

    async def check(self, path: Names) -> None:
        head = head_of(await self.root_row(path))
        count = len(await self.keys_under([(self.KIND, *path, "record")]))
        if head is not None and count < head.count:
            raise DataLossError(f"it lacks {head.count - count:,} of {head.count:,} memories")

    async def lists(self, path: Names) -> list[Put]:
        head = head_of(await self.root_row(path))
        if head is None:
            return []
        rows = MemoryRows(self.store, head.owner, None)
        puts = []
        if rows.head_key != self.root(path):
            rows.use_hashed_prefix()
        separate = await rows.separate_ids(head)
        for row in await self._record_rows(path):
            record = replace(rows.decode(row.value, 0), is_separate=rows.id_in(row) in separate)
            puts += [each for each in rows.change(None, record).operations if each.key != row.key]
            puts.append(Put(rows.same_key(record, head), record.id.encode()))
        return puts

    async def forget(self, owner: str, timeout: Timeout) -> int:
        try:
            return await delete_owner(MemoryRows(self.store, owner, timeout))
        finally:
            memory_index.drop(owner)

    async def delete(self, path: Names) -> None:
        await delete_in_batches(self.store, *span_of((self.KIND, *path)))  # the head sorts first

    async def repair_lists(self, path: Names, listed: Collection[bytes]) -> None:
        root = await self.root_row(path)
        rows = await self._record_rows(path)
        head = head_of(root)
        sealed_for = next((row.owner for row in (root, *rows) if row is not None), None)
        owner = sealed_for or path[0]
        if head is None and rows and isinstance(owner, str):
            time_us = max(decode_row(row.value, MemoryRecord, "a memory").updated_us for row in rows)
            head = MemoryHead(str(owner), token_bytes(16), time_us=time_us)
        if head is not None and head.count != len(rows):
            # With a gap in the chain of commits, processes build their indexes anew.
            head = replace(head, count=len(rows), serial=head.serial + 1, mark=token_bytes(8))
            put = Put(self.root(path), msgspec.msgpack.encode(head), owner=sealed_for)
            await commit_all(self.store, [Change((), (put,))])
        await super().repair_lists(path, listed)


class Workflows(Model):
    """Workflows with their steps and events."""

    KIND = "workflow"
    PREFIXES = ("workflow", "workflow events")
    EXPIRING = {"workflows": workflows.clear_workflows}
    NAMES_OWNERS = True
    FORGETS_EXPIRED = True

    def path_named(self, name: str) -> Names:
        return (name_component(name),)

    def order_of(self, row: Row) -> int:
        """Order rows by their original revisions. That order shows which steps and events came before a
        checkpoint, and whether the workflow has expired.
        """
        kind = (*unpack(row.key), None)[2]
        revision = row.create_revision if kind in ("step", "entry", "checkpoint") else row.mod_revision
        return 2 * revision + (kind in ("checkpoint", WRITTEN))  # these come last within a revision

    async def logs(self, path: Names) -> list[LogRows]:
        return [LogRows(self.store, ("workflow events", *path), what="a workflow", unit="event")]

    async def owner(self, path: Names) -> str | None:
        about = await self.store.get(pack((self.KIND, *path, ABOUT)))
        return await super().owner(path) if about is None else owner_named_in(about)

    async def check(self, path: Names) -> None:
        await super().check(path)
        async for name, _ in names_in(self.store, *span_of((self.KIND, *path)), None):
            rows = CheckpointRows(self.store, name)
            newest = await rows.newest(None, None)
            if newest is not None:
                await rows.load(newest, None)

    async def forget(self, owner: str, timeout: Timeout) -> int:
        # A list may be late, and a forget must not be.
        await workflows.workflow_index(self.store).clear(timeout, checks=True)
        listed = workflow_lists.workflows(self.store, workflow_lists.Wanted(owner=owner), None, None, False)
        names = [name async for name in listed]
        for name in names:
            store = workflows.owned_workflow(self.store, name, owner)
            expiry = workflows.WorkflowExpiry(store, name, owner=owner)
            await AsyncWorkflow(store, name, expiry=expiry).delete(timeout=timeout)
        # A workflow's name may tell of its owner.
        await lives.delete_left(self.store, lambda life: life.owner == owner, timeout)
        return len(names)

    async def delete(self, path: Names) -> None:
        name = path[0] if isinstance(path[0], str) else ""
        prefix = (self.KIND, *path)
        with suppress(DataLossError):  # a damaged workflow must go in any case
            owner = plain_owner(await self.owner(path))
            life, leave_number = await lives.prepare_end(self.store, prefix, name, owner, None)
            if life is not None:
                await commit_all(owned(self.store, prefix_range(prefix), follows=True), [leave_number])
        await super().delete(path)

    async def repair_shared(self, paths: Collection[Names]) -> None:
        await _force_index_check(self.store, workflows.INDEX)


class Threads(Model):
    """Threads of LangGraph."""

    KIND = "thread"
    PREFIXES = (threads.KIND, threads.RUNS)
    EXPIRING = {"threads": threads.clear_threads}

    def path_of(self, names: Names) -> Names:
        return names[-1:] if self.is_list_row(names) else names[1:2]

    def path_named(self, name: str) -> Names:
        return (name,)

    def is_list_row(self, names: Names) -> bool:
        return names[0] == threads.RUNS

    def prefixes(self, path: Names) -> list[Names]:
        return [(threads.KIND, *path)]

    def order_of(self, row: Row) -> int:
        return row.mod_revision if unpack(row.key)[2:3] in ((threads.HEAD,), (WRITTEN,)) else 0

    async def owner(self, path: Names) -> str | None:
        return (await threads.ThreadExpiry(self.store, str(path[0])).describe(None)).owner

    async def lists(self, path: Names) -> list[Put]:
        runs = scan(self.store, *span_of((threads.KIND, *path, threads.RUN)))
        return [
            Put(threads.run_keys(unpack(row.key)[-1], str(path[0]))[0], row.value, owner=row.owner)
            async for row in runs
        ]

    async def delete(self, path: Names) -> None:
        await threads.delete_thread(self.store, str(path[0]))

    async def repair_shared(self, paths: Collection[Names]) -> None:
        for [name] in paths:  # remove a delete's marker, which blocks continuing from the last checkpoint
            head = await self.store.get(pack((threads.KIND, name, threads.HEAD, "")))
            if head is not None:
                ended = ended_key(str(name), "", head.value.decode())
                is_not_deleted_again = where(head.key).create_revision == head.create_revision
                await self.store.txn().when(is_not_deleted_again).then(Delete(ended)).commit()
        await _force_index_check(self.store, threads.INDEX)


class OpenAISessions(Model):
    """Sessions of the OpenAI Agents SDK."""

    KIND = "OpenAI session"
    PREFIXES = ("openai session",)


class ClaudeSessions(Model):
    """Sessions of the Claude Agent SDK, with the transcripts of their subagents."""

    KIND = "Claude session"
    PREFIXES = ("claude transcript", "claude session", "claude part")

    def path_of(self, names: Names) -> Names:
        return names[1:3]

    async def logs(self, path: Names) -> list[LogRows]:
        prefixes = {unpack(key)[:4] for key in await self.keys_under(self.prefixes(path)[:1])}
        return [LogRows(self.store, prefix, what="a transcript") for prefix in prefixes]


async def _force_index_check(store: Store, prefix: str) -> None:
    """Make the next list check an index against its objects; see `base.index.lists`."""
    with suppress(PermissionDeniedError):  # then `upkeep` checks the index
        await store.txn().then(Delete(pack((prefix, CHECKED)))).commit()
