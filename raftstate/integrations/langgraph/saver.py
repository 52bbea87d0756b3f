"""LangGraph's checkpoints in raftstate. This needs the extra `langgraph`: in a clone,
`pip install '.[langgraph]'`.

    from raftstate.integrations.langgraph import RaftSaver

    with RaftSaver("embedded:./state") as saver:
        graph = builder.compile(checkpointer=saver)

`RaftSaver` serves `invoke` and `ainvoke`. `AsyncRaftSaver` works on the program's own event loop, and serves
`invoke` only from other threads.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from contextvars import copy_context
from datetime import datetime
from functools import partial
from importlib.util import find_spec
from secrets import token_hex
from types import TracebackType
from typing import Any, Self, TypeVar

from langgraph.checkpoint.base import BaseCheckpointSaver

from raftstate._connect import connect_async
from raftstate._util.private_names import PrivateNames, require
from raftstate._util.threads import to_thread
from raftstate.client import AsyncClient, Client
from raftstate.client.runtime.pickling import HoldsClient
from raftstate.integrations._shared.clients import WithClient
from raftstate.integrations.langgraph import removal
from raftstate.integrations.langgraph.configs import (
    Config,
    config_of,
    is_replay,
    is_run,
    may_writes_wait,
    namespace_in,
    owner_of,
)
from raftstate.integrations.langgraph.conversion import check_same, to_draft, to_tuple, to_written
from raftstate.integrations.langgraph.deltas import DELTAS, history
from raftstate.integrations.langgraph.reading import Reader, ThreadSummary
from raftstate.integrations.langgraph.rows import CheckpointEntry, Namespace
from raftstate.integrations.langgraph.threads import Draft, Threads
from raftstate.integrations.langgraph.transcripts import TRANSCRIPTS, transcript_of
from raftstate.integrations.langgraph.values import detached, rough_size, size_of, unpack_tree
from raftstate.models.base.delta import THREAD_BYTES_MIN, in_thread
from raftstate.models.base.filters import Selection
from raftstate.models.base.ttl import Keep, keep_ms_of

T = TypeVar("T")

_LOOP_TURNS_MAX = 20
"""A run that was abandoned or cancelled begins to store its next step, if it has one, within this many turns
of the event loop. LangGraph 1.3 needs up to 7.
"""

_OF_CHECKPOINTS = (
    TRANSCRIPTS,
    DELTAS,
    PrivateNames(
        "langgraph-checkpoint", "langgraph.checkpoint.serde.types", words="__pregel_tasks __interrupt__"
    ),
    PrivateNames(
        "langgraph-checkpoint",
        "langgraph.checkpoint.base",
        words="counters_since_delta_snapshot",
        since="4.1.0",
    ),
)
_OF_GRAPHS = (
    PrivateNames(
        "langgraph",
        "langgraph._internal._constants",
        words="__pregel_durability __pregel_push __error__ __resume__ __return__ checkpoint_map",
    ),
    PrivateNames("langgraph", "langgraph._internal._constants", words="__pregel_replay_state", since="1.1.0"),
    PrivateNames("langgraph", "langgraph.graph.state", words="join: branch:to:{}"),
)


class _WrongThreadError(NotImplementedError, asyncio.InvalidStateError):
    """A sync call would wait for ever. LangGraph's own async savers raise the second of these classes."""


class AsyncRaftSaver(HoldsClient, BaseCheckpointSaver):
    """A checkpointer for graphs that run on an event loop.

        async with AsyncRaftSaver("raftstate://host1:7001,host2:7001") as saver:
            graph = builder.compile(checkpointer=saver)
            await graph.ainvoke(inputs, {"configurable": {"thread_id": "1"}})

    Sync calls work from other threads, such as those of plain nodes. On the event loop's own thread, they
    raise NotImplementedError.

    If two workers run the same thread, the second one's run raises `ConflictError`. So does a run whose
    thread is deleted meanwhile. But a run with `durability="exit"` stores a new thread only at its end, so
    delete the thread again after such a run.

    If you stop a run, its last step may still be in flight. The next run on the same client waits for it. On
    another client it can raise `ConflictError`; run it again with the same message `id`.

    The beta types `DeltaChannel` and `TranscriptChannel` work. With a `DeltaChannel`, two concurrent runs
    conflict even if they answer different interrupts.

    A checkpoint, or the writes of one task, can have 8 MiB after compression, or 1.5 MiB on etcd. Each
    checkpoint stores up to 100 new messages and other list items separately, and those don't count. With
    `durability="exit"`, a whole run stores one checkpoint. With an `EncryptedSerializer`, everything counts.
    A `thread_id` and a subgraph's `checkpoint_ns` can have 360 bytes together.

    Existing threads get `keep` with their next write. If a saver without `keep` writes to a thread, upkeep
    notices at the deadline, and restarts `keep`. Upkeep doesn't need LangGraph installed.

    With keys, `{"configurable": {"thread_id": "1", "owner": "ann"}}` encrypts a new thread under that owner's
    key, so that `forget` takes it along. Later runs need not name the owner. A call whose config names
    another owner raises `InvalidArgumentError`. Calls without a config, such as `delete_thread`, check none.

    Args:
        store: a URL as `raftstate.connect` takes it, or a client, which stays open when this is closed. None:
            the environment variable RAFTSTATE_URL, else the nodes of `raftstate dev`.
        serde: turns values into bytes; None: LangGraph's own, without pickle.
        keep: how long a thread lives after this saver last wrote to it, in seconds or as a timedelta;
            `math.inf`: for ever. None: as other savers have set it, or else for ever.
    """

    def __init__(
        self, store: str | AsyncClient | None = None, *, serde: Any = None, keep: Keep = None
    ) -> None:
        _require_private_names()
        super().__init__(serde=serde)
        keep_ms = keep_ms_of(keep)
        client = store if isinstance(store, AsyncClient) else connect_async(store)
        self._owned = None if client is store else client
        self._threads = Threads(client, keep_ms)
        self._threads.loop = asyncio._get_running_loop()

    @classmethod
    def from_conn_string(cls, conn_string: str, *, serde: Any = None, keep: Keep = None) -> Self:
        """Return a saver for a URL, as LangGraph's own savers do."""
        return cls(conn_string, serde=serde, keep=keep)

    async def __aenter__(self) -> Self:
        self._threads.loop = asyncio.get_running_loop()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.aclose()

    async def setup(self) -> None:
        """Do nothing: there are no tables to create. Programs that used AsyncPostgresSaver call this."""

    async def aclose(self) -> None:
        """Close the client, if this saver has opened it."""
        if self._owned is not None:
            await self._owned.close()

    async def _do(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine that uses the store."""
        self._threads.loop = asyncio.get_running_loop()
        return await work

    def _wait(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine that uses the store, and block until it ends."""
        loop = self._threads.loop
        if loop is None or not loop.is_running() or loop is asyncio._get_running_loop():
            work.close()
            raise _WrongThreadError(
                "AsyncRaftSaver serves sync calls only from other threads, while its event loop runs. Use"
                " ainvoke, aget_state and so on; or for invoke and get_state, take RaftSaver"
            )
        return asyncio.run_coroutine_threadsafe(work, loop).result()

    async def aget_tuple(self, config: Config) -> Any:
        """Return the checkpoint that `config` names, or the newest of its thread, or None.

        A run begins with this call. It waits for what this client is still storing in the thread, such as the
        last step of a run that was stopped.
        """
        is_storing = is_run(config)
        while is_storing:
            for _ in range(_LOOP_TURNS_MAX):
                await asyncio.sleep(0)
            is_storing = await self._do(self._threads.unfinished.finish(namespace_in(config)))
        entry = await self._do(self._get(config))
        if entry is None:
            return None
        # The program's serializer may read context variables.
        convert = partial(copy_context().run, to_tuple, self.serde, entry, begins=is_run(config))
        return await in_thread(size_of(entry.content.values), convert)

    async def alist(
        self,
        config: Config | None,
        *,
        filter: dict[str, Any] | None = None,
        before: Config | None = None,
        limit: int | None = None,
    ) -> AsyncIterator[Any]:
        """Yield checkpoints, the newest of a thread first.

        Args:
            config: of the thread; None: of all threads, one after the other.
            filter: what their metadata must hold.
            before: of a checkpoint; only older ones are yielded.
            limit: how many, at most.
        """
        for each in [config] if config is not None else await self._do(self._configs()):
            if limit == 0:
                return
            entries = await self._do(self._list(each, filter, before, limit))
            for entry in entries:
                yield to_tuple(self.serde, entry, begins=is_replay(config))
            limit = None if limit is None else limit - len(entries)

    async def athreads(
        self,
        *,
        since: datetime | None = None,
        until: datetime | None = None,
        newest_first: bool = False,
        owner: str | None = None,
    ) -> AsyncIterator[ThreadSummary]:
        """Yield threads in the order of their ids, each with the time of its newest checkpoint. Unlike
        `alist`, this reads no checkpoints, and an index serves the filters.

        Args:
            since: only those whose newest checkpoint is from this moment on.
            until: only those whose newest checkpoint is from before this moment.
            newest_first: sort them by that time.
            owner: only this owner's. Threads have owners only with keys.
        """
        found = self._threads.summaries(Selection.of(since, until, newest_first), owner)
        while (thread := await self._do(_next(found))) is not None:
            yield thread

    async def aput(self, config: Config, checkpoint: Any, metadata: Any, new_versions: Any) -> Config:
        """Store a checkpoint that follows the one in `config`, and return the config of the new one.

        Raises `raftstate.ConflictError`, and stores nothing, if another worker has gone on with the thread,
        or it was deleted.
        """
        # The graph goes on meanwhile, and a node may append to a list of its state.
        checkpoint = {**checkpoint, "channel_values": detached(checkpoint["channel_values"])}
        make = partial(to_draft, self.serde, config, checkpoint, metadata, new_versions)
        if rough_size(checkpoint["channel_values"]) < THREAD_BYTES_MIN:
            namespace, draft = make()
            stored = await self._do(self._threads.put(namespace, draft))
        else:
            namespace = namespace_in(config)
            draft, stored = await self._do(self._put_large(namespace, partial(copy_context().run, make)))
        check_same(self.serde, draft, stored)
        return config_of(namespace, draft.id)

    async def _put_large(
        self, namespace: Namespace, make: Callable[[], tuple[Namespace, Draft]]
    ) -> tuple[Draft, CheckpointEntry | None]:
        """Serialize a checkpoint on a thread, and store it. A run that begins meanwhile waits for both."""
        with self._threads.unfinished.storing(namespace):
            _, draft = await to_thread(make)
            return draft, await self._threads.put(namespace, draft)

    async def aput_writes(
        self, config: Config, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        """Store what a task has written after the checkpoint in `config`. Raises as `aput`."""
        await self._do(self._put_writes(config, writes, task_id, task_path))

    async def aget_transcript(self, *, config: Config, ref: Any) -> Any:
        """Return the first `ref.head` messages of a `TranscriptChannel`.

        Raises `raftstate.InvalidArgumentError`, a ValueError, if there are fewer.
        """
        found = await self._do(self._reader(config).transcript(namespace_in(config), tuple(ref)))
        return transcript_of(ref, *found, self.serde)

    async def aget_delta_channel_history(self, *, config: Config, channels: Sequence[str]) -> dict[str, Any]:
        """Return what delta channels of a checkpoint are made of: the last whole value, and later writes."""
        return await self._do(self._history(config, channels))

    async def adelete_thread(self, thread_id: str) -> None:
        """Delete a thread. A run that works on it can't store anything from then on, and raises."""
        await self._do(removal.delete(self._threads, thread_id))

    async def adelete_for_runs(self, run_ids: Sequence[str]) -> None:
        """Delete the checkpoints of some runs, and what tasks wrote after them.

        Raises `raftstate.FailedPreconditionError` if a delta channel of later checkpoints needs them.
        """
        await self._do(removal.delete_runs(self._threads, run_ids, self.serde))

    async def acopy_thread(self, source_thread_id: str, target_thread_id: str) -> None:
        """Copy a thread. Raises `raftstate.ConflictError` if the target exists."""
        await self._do(removal.copy_thread(self._threads, str(source_thread_id), str(target_thread_id)))

    async def aprune(self, thread_ids: Sequence[str], *, strategy: str = "keep_latest") -> None:
        """Remove old checkpoints.

        Args:
            thread_ids: the threads.
            strategy: "keep_latest" keeps the newest of each namespace, and what its delta channels need;
                "delete" deletes the threads.
        """
        await self._do(removal.prune(self._threads, thread_ids, strategy, self.serde))

    def get_next_version(self, current: Any, channel: None) -> Any:
        """Return the version of a channel after `current`. It is text, so other savers can continue a copy.

        PostgresSaver stores one value for each version, so random digits tell forks apart. A thread whose
        versions are numbers keeps them.
        """
        if isinstance(current, int):
            return current + 1
        number = 0 if current is None else int(current.partition(".")[0])
        return f"{number + 1:032}.{token_hex(4)}"

    # ---- shared by the async and the sync calls

    def _reader(self, config: Config) -> Reader:
        return self._threads.for_owner(namespace_in(config).thread, owner_of(config["configurable"]))

    def _get(self, config: Config) -> Coroutine[Any, Any, CheckpointEntry | None]:
        namespace = namespace_in(config)
        checkpoint_id = config["configurable"].get("checkpoint_id") or None
        return self._threads.load_entry(
            namespace, checkpoint_id, owner_of(config["configurable"]), begins=is_run(config)
        )

    def _put_writes(
        self, config: Config, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str
    ) -> Coroutine[Any, Any, None]:
        written = to_written(self.serde, config, writes, task_id, task_path)
        return self._threads.put_writes(written, may_wait=may_writes_wait(config))

    async def _configs(self) -> list[Config]:
        """Return a config for each thread."""
        return [{"configurable": {"thread_id": thread}} for thread in await self._threads.names()]

    async def _list(
        self, config: Config, filter: dict[str, Any] | None, before: Config | None, limit: int | None
    ) -> list[CheckpointEntry]:
        wanted = partial(self._matches, filter) if filter else None
        older_than = before["configurable"].get("checkpoint_id") if before else None
        ns = namespace_in(config)
        names = config["configurable"]
        if names.get("checkpoint_id"):
            entry = await self._get(config)
            if entry is None or (wanted is not None and not wanted(entry.content.metadata)):
                return []
            return [entry] if (older_than is None or entry.id < older_than) and limit != 0 else []
        namespace = ns.name if names.get("checkpoint_ns") is not None else None
        return await self._threads.checkpoints(
            ns.thread, namespace, older_than, limit, wanted, owner_of(names)
        )

    def _matches(self, filter: dict[str, Any], packed: bytes) -> bool:
        metadata = unpack_tree(packed, self.serde)
        return all(metadata.get(key) == value for key, value in filter.items())

    async def _history(self, config: Config, channels: Sequence[str]) -> dict[str, Any]:
        namespace = namespace_in(config)
        reader = self._reader(config)
        checkpoint_id = config["configurable"].get("checkpoint_id") or (await reader.head(namespace)).id
        if checkpoint_id is None:
            return {channel: {"writes": []} for channel in channels}
        return await history(reader, namespace, checkpoint_id, channels, self.serde)

    # ---- the same calls for threads

    def get_tuple(self, config: Config) -> Any:
        """Return a checkpoint, as `AsyncRaftSaver.aget_tuple` does."""
        entry = self._wait(self._get(config))
        return None if entry is None else to_tuple(self.serde, entry, begins=is_run(config))

    def list(
        self,
        config: Config | None,
        *,
        filter: dict[str, Any] | None = None,
        before: Config | None = None,
        limit: int | None = None,
    ) -> Iterator[Any]:
        """Yield checkpoints, as `AsyncRaftSaver.alist` does."""
        for each in [config] if config is not None else self._wait(self._configs()):
            if limit == 0:
                return
            entries = self._wait(self._list(each, filter, before, limit))
            for entry in entries:
                yield to_tuple(self.serde, entry, begins=is_replay(config))
            limit = None if limit is None else limit - len(entries)

    def threads(
        self,
        *,
        since: datetime | None = None,
        until: datetime | None = None,
        newest_first: bool = False,
        owner: str | None = None,
    ) -> Iterator[ThreadSummary]:
        """Yield threads, as `AsyncRaftSaver.athreads` does."""
        found = self._threads.summaries(Selection.of(since, until, newest_first), owner)
        while (thread := self._wait(_next(found))) is not None:
            yield thread

    def put(self, config: Config, checkpoint: Any, metadata: Any, new_versions: Any) -> Config:
        """Store a checkpoint, as `AsyncRaftSaver.aput` does."""
        namespace, draft = to_draft(self.serde, config, checkpoint, metadata, new_versions)
        check_same(self.serde, draft, self._wait(self._threads.put(namespace, draft)))
        return config_of(namespace, draft.id)

    def put_writes(
        self, config: Config, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        """Store what a task has written, as `AsyncRaftSaver.aput_writes` does."""
        self._wait(self._put_writes(config, writes, task_id, task_path))

    def get_transcript(self, *, config: Config, ref: Any) -> Any:
        """Return the messages of a transcript, as `AsyncRaftSaver.aget_transcript` does."""
        found = self._wait(self._reader(config).transcript(namespace_in(config), tuple(ref)))
        return transcript_of(ref, *found, self.serde)

    def get_delta_channel_history(self, *, config: Config, channels: Sequence[str]) -> dict[str, Any]:
        """Return the history of delta channels, as `AsyncRaftSaver.aget_delta_channel_history` does."""
        return self._wait(self._history(config, channels))

    def delete_thread(self, thread_id: str) -> None:
        """Delete a thread, as `AsyncRaftSaver.adelete_thread` does."""
        self._wait(removal.delete(self._threads, thread_id))

    def delete_for_runs(self, run_ids: Sequence[str]) -> None:
        """Delete the checkpoints of some runs, as `AsyncRaftSaver.adelete_for_runs` does."""
        self._wait(removal.delete_runs(self._threads, run_ids, self.serde))

    def copy_thread(self, source_thread_id: str, target_thread_id: str) -> None:
        """Copy a thread, as `AsyncRaftSaver.acopy_thread` does."""
        self._wait(removal.copy_thread(self._threads, str(source_thread_id), str(target_thread_id)))

    def prune(self, thread_ids: Sequence[str], *, strategy: str = "keep_latest") -> None:
        """Remove old checkpoints, as `AsyncRaftSaver.aprune` does."""
        self._wait(removal.prune(self._threads, thread_ids, strategy, self.serde))


class RaftSaver(WithClient, AsyncRaftSaver):
    """A checkpointer for any graph. Threads and event loops may share it.

        with RaftSaver("embedded:./state") as saver:
            graph = builder.compile(checkpointer=saver)
            graph.invoke(inputs, {"configurable": {"thread_id": "1"}})

    Arguments, results and errors are those of `AsyncRaftSaver`; the client is one of `raftstate.connect`.
    """

    def __init__(self, store: str | Client | None = None, *, serde: Any = None, keep: Keep = None) -> None:
        _require_private_names()  # these two raise before a client is opened
        keep_ms_of(keep)
        self._open(store)
        super().__init__(self.client._async, serde=serde, keep=keep)

    def setup(self) -> None:  # type: ignore[override]  # as PostgresSaver and AsyncPostgresSaver have it
        """Do nothing: there are no tables to create. Programs that used PostgresSaver call this."""

    async def aclose(self) -> None:
        """Close the client, if this saver has opened it. Sync code calls `close`."""
        await asyncio.to_thread(self.close)

    def _wait(self, work: Coroutine[Any, Any, T]) -> T:
        return self.client._run(work)


def _require_private_names() -> None:
    """Check all of LangGraph's names at once. Without one, we couldn't tell whether a graph needs it."""
    has_graphs = find_spec("langgraph.graph") is not None  # langgraph-checkpoint may be installed alone
    for names in _OF_CHECKPOINTS + (_OF_GRAPHS if has_graphs else ()):
        require(names)


async def _next(items: AsyncIterator[T]) -> T | None:
    return await anext(items, None)
