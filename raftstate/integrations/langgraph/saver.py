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
from collections.abc import AsyncIterator, Callable, Collection, Coroutine, Iterator, Sequence
from contextvars import copy_context
from datetime import datetime
from functools import partial
from secrets import token_hex
from types import TracebackType
from typing import Any, Self, TypeVar
from uuid import uuid4

from langgraph.checkpoint.base import (
    WRITES_IDX_MAP,
    BaseCheckpointSaver,
    CheckpointTuple,
    get_checkpoint_metadata,
)
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer

from raftstate._connect import connect_async
from raftstate._util.threads import to_thread
from raftstate.client import AsyncClient, Client
from raftstate.errors import ConflictError, FailedPreconditionError, InvalidArgumentError
from raftstate.integrations._shared.clients import WithClient
from raftstate.integrations.langgraph.configs import (
    WORKER,
    Config,
    config_of,
    is_replay,
    is_run,
    may_writes_wait,
    owner_of,
    place_of,
    within_of,
    worker_of,
)
from raftstate.integrations.langgraph.deltas import has_deltas, history, needed
from raftstate.integrations.langgraph.queued import Queued
from raftstate.integrations.langgraph.reading import ThreadSummary
from raftstate.integrations.langgraph.removal import copy_thread, forget_runs, remove, threads_of
from raftstate.integrations.langgraph.rows import (
    CheckpointEntry,
    Content,
    Namespace,
    TaskWrites,
    Write,
    namespace_of,
    pack_time,
    unpack_time,
)
from raftstate.integrations.langgraph.task_writes import Written
from raftstate.integrations.langgraph.threads import Draft, Threads
from raftstate.integrations.langgraph.transcripts import additions_of, pointers_of, transcript_of
from raftstate.integrations.langgraph.turns import Worker
from raftstate.integrations.langgraph.values import (
    Tree,
    detached,
    pack_channels,
    pack_leaf,
    pack_tree,
    plain_name,
    rough_size,
    size_of,
    unpack_tree,
)
from raftstate.models.base.delta import THREAD_BYTES_MIN, in_thread
from raftstate.models.base.filters import Selection
from raftstate.models.base.ttl import Keep, keep_ms_of
from raftstate.models.maintenance.langgraph_expiry import delete_thread

T = TypeVar("T")

_TURNS = 20
"""Within so many turns of the event loop, a run that was left or cancelled begins to store its next step, if
there is one. LangGraph 1.3 needs up to 7.
"""


class _WrongThreadError(NotImplementedError, asyncio.InvalidStateError):
    """A sync call would wait for ever. LangGraph's own async savers raise the second of these classes."""


class AsyncRaftSaver(BaseCheckpointSaver):
    """A checkpointer for graphs that run on an event loop.

        async with AsyncRaftSaver("raftstate://host1:7001,host2:7001") as saver:
            graph = builder.compile(checkpointer=saver)
            await graph.ainvoke(inputs, {"configurable": {"thread_id": "1"}})

    Sync calls work from other threads, such as those of plain nodes. On the event loop's own thread, they
    raise NotImplementedError.

    If two workers run the same thread, the second one's run raises `ConflictError`. So does a run whose
    thread is deleted meanwhile.

    With keys, `{"configurable": {"thread_id": "1", "owner": "ann"}}` encrypts a new thread under that owner's
    key, so that `forget` takes it along. Later runs need not name the owner.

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
        super().__init__(serde=serde)
        keep_ms = keep_ms_of(keep)
        client = store if isinstance(store, AsyncClient) else connect_async(store)
        self._owned = None if client is store else client
        self._threads = Threads(client, keep_ms)
        self._threads.loop = _running_loop()

    @classmethod
    def from_conn_string(cls, conn_string: str, *, serde: Any = None, keep: Keep = None) -> Self:
        """Return a saver for a URL, to be entered by `with`, as LangGraph's own savers are made."""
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
        if loop is None or not loop.is_running() or loop is _running_loop():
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
            for _ in range(_TURNS):
                await asyncio.sleep(0)
            is_storing = await self._do(self._threads.unfinished.finish(place_of(config)))
        entry = await self._do(self._get(config))
        if entry is None:
            return None
        return await _serializing(
            size_of(entry.content.values), partial(self._tuple, entry, begins=is_run(config))
        )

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
                yield self._tuple(entry, begins=is_replay(config))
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
        make = partial(self._draft, config, checkpoint, metadata, new_versions)
        if rough_size(checkpoint["channel_values"]) < THREAD_BYTES_MIN:
            place, draft = make()
            stored = await self._do(self._threads.put(place, draft))
        else:
            place = place_of(config)
            draft, stored = await self._do(self._put_large(place, partial(copy_context().run, make)))
        self._check_same(draft, stored)
        return config_of(place, draft.id)

    async def _put_large(
        self, place: Namespace, make: Callable[[], tuple[Namespace, Draft]]
    ) -> tuple[Draft, CheckpointEntry | None]:
        """Serialize a checkpoint on a thread, and store it. A run that begins meanwhile waits for both."""
        with self._threads.unfinished.storing(place):
            _, draft = await to_thread(make)
            return draft, await self._threads.put(place, draft)

    async def aput_writes(
        self, config: Config, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        """Store what a task has written after the checkpoint in `config`. Raises as `aput`."""
        await self._do(self._put_writes(config, writes, task_id, task_path))

    async def aget_transcript(self, *, config: Config, ref: Any) -> Any:
        """Return the first `ref.head` messages of a `TranscriptChannel`.

        Raises `raftstate.InvalidArgumentError`, a ValueError, if there are fewer.
        """
        found = await self._do(self._threads.transcript(place_of(config), tuple(ref)))
        return transcript_of(ref, *found, self.serde)

    async def aget_delta_channel_history(self, *, config: Config, channels: Sequence[str]) -> dict[str, Any]:
        """Return what delta channels of a checkpoint are made of: the last whole value, and later writes."""
        return await self._do(self._history(config, channels))

    async def adelete_thread(self, thread_id: str) -> None:
        """Delete a thread. A run that works on it can't store anything from then on, and raises."""
        await self._do(self._delete(thread_id))

    async def adelete_for_runs(self, run_ids: Sequence[str]) -> None:
        """Delete the checkpoints of some runs, and what tasks wrote after them.

        Raises `raftstate.FailedPreconditionError` if a delta channel of later checkpoints needs them.
        """
        await self._do(self._delete_for_runs(run_ids))

    async def acopy_thread(self, source_thread_id: str, target_thread_id: str) -> None:
        """Copy a thread. Raises `raftstate.ConflictError` if the target exists."""
        await self._do(copy_thread(self._threads, str(source_thread_id), str(target_thread_id)))

    async def aprune(self, thread_ids: Sequence[str], *, strategy: str = "keep_latest") -> None:
        """Remove old checkpoints.

        Args:
            thread_ids: the threads.
            strategy: "keep_latest" keeps the newest of each namespace, and what its delta channels need;
                "delete" deletes the threads.
        """
        await self._do(self._prune(thread_ids, strategy))

    def get_next_version(self, current: Any, channel: None) -> Any:
        """Return the version of a channel after `current`: text, as in other savers, which can then go on.

        PostgresSaver stores one value for each version, so random digits tell forks apart. Threads of older
        releases have numbers, and keep them.
        """
        if isinstance(current, int):
            return current + 1
        number = 0 if current is None else int(current.partition(".")[0])
        return f"{number + 1:032}.{token_hex(4)}"

    # ---- between LangGraph's values and what is stored

    def _draft(
        self, config: Config, checkpoint: Any, metadata: Any, new_versions: Any
    ) -> tuple[Namespace, Draft]:
        place, names = place_of(config), config["configurable"]
        parent = names.get("checkpoint_id") or None
        worker = worker_of(names)
        heads: tuple[str | None, ...] = (parent,)
        if worker.newest != worker.first:
            heads += (worker.newest,)
        # Tools that copy threads name the place of each checkpoint.
        if not is_run(config) or (parent is None and is_replay(config)):
            heads = ()
        additions = additions_of(checkpoint["channel_values"], new_versions, self.serde)
        pointers = {each.channel: each.pointer for each in additions}
        values = {
            channel: value
            for channel, value in checkpoint["channel_values"].items()
            if channel not in pointers
        }
        metadata = get_checkpoint_metadata(config, metadata)
        frame = {key: value for key, value in checkpoint.items() if key not in ("id", "channel_values")}
        frame["ts"] = pack_time(checkpoint["id"], frame.get("ts"))
        content = Content(
            pack_leaf(frame, self.serde),
            pack_leaf(metadata, self.serde),
            pack_channels(values, self.serde, whole=self._is_encrypted()),
            pointers,
        )
        run = metadata.get("run_id")
        run = None if run is None else str(run)
        is_queued = is_run(config) and metadata.get("source") in ("input", "loop", "fork")
        return place, Draft(
            checkpoint["id"],
            parent,
            heads,
            within_of(names),
            run,
            worker,
            has_deltas(parent, metadata, values),
            content,
            additions,
            owner_of(names),
            Queued(checkpoint, metadata, new_versions, self.serde) if is_queued else None,
        )

    def _check_same(self, draft: Draft, stored: CheckpointEntry | None) -> None:
        """Raise ConflictError unless the checkpoint stored under the draft's id is the same one."""
        if stored is None:
            return
        # Equal values may have different bytes: sets, and everything encrypted.
        new, old = draft.content, stored.content
        values = new.values
        if draft.queued is not None and isinstance(old.values, dict):
            values = values | {each: old.values[each] for each in draft.queued.channels & old.values.keys()}
        pairs = [(new.checkpoint, old.checkpoint), (new.metadata, old.metadata), (values, old.values)]
        if any(a != b and unpack_tree(a, self.serde) != unpack_tree(b, self.serde) for a, b in pairs):
            raise ConflictError(
                f"checkpoint {draft.id} of thread {stored.place.thread!r} is stored already, with another"
                " content or metadata; give the new one an id of its own"
            )

    def _pack(self, value: Any) -> Tree:
        # Encrypted values have different bytes each time, so cutting them into chunks saves nothing.
        return pack_leaf(value, self.serde) if self._is_encrypted() else pack_tree(value, self.serde)

    def _is_encrypted(self) -> bool:
        # `isinstance` would take longer than packing, because the class is a protocol.
        return EncryptedSerializer in type(self.serde).__mro__

    def _tuple(self, entry: CheckpointEntry, *, begins: bool = False) -> Any:
        """Return a checkpoint. `begins`: a run starts from the result."""
        config = config_of(entry.place, entry.id)
        content = entry.content
        frame, metadata, values = (
            unpack_tree(tree, self.serde) for tree in (content.checkpoint, content.metadata, content.values)
        )
        if begins:
            config["configurable"][WORKER] = Worker(
                uuid4().hex,
                entry.id,
                entry.head or entry.id,
                entry.turn,
                has_deltas(entry.parent, metadata, values),
            )
        frame |= {"id": entry.id, "ts": unpack_time(entry.id, frame["ts"]), "channel_values": values}
        values |= pointers_of(content.transcripts)
        return CheckpointTuple(
            config=config,
            checkpoint=frame,
            metadata=metadata,
            parent_config=None if entry.parent is None else config_of(entry.place, entry.parent),
            pending_writes=[
                (task, write.channel, unpack_tree(write.value, self.serde)) for task, _, write in entry.writes
            ],
        )

    def _get(self, config: Config) -> Coroutine[Any, Any, CheckpointEntry | None]:
        place, checkpoint_id = place_of(config), config["configurable"].get("checkpoint_id") or None
        return self._threads.found(
            place, checkpoint_id, owner_of(config["configurable"]), begins=is_run(config)
        )

    def _put_writes(
        self, config: Config, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str
    ) -> Coroutine[Any, Any, None]:
        packed = tuple(
            Write(WRITES_IDX_MAP.get(channel, index), plain_name(channel), self._pack(value))
            for index, (channel, value) in enumerate(writes)
        )
        place, names = place_of(config), config["configurable"]
        new = TaskWrites(task_path, packed)
        worker = worker_of(names) if is_run(config) else None
        written = Written(
            place, names["checkpoint_id"], within_of(names), task_id, new, worker, owner_of(names)
        )
        return self._threads.put_writes(written, may_wait=may_writes_wait(config))

    async def _configs(self) -> list[Config]:
        """Return a config for each thread."""
        return [{"configurable": {"thread_id": thread}} for thread in await self._threads.names()]

    async def _list(
        self,
        config: Config,
        filter: dict[str, Any] | None,
        before: Config | None,
        limit: int | None,
    ) -> list[CheckpointEntry]:
        wanted = self._matches(filter) if filter else None
        older_than = before["configurable"].get("checkpoint_id") if before else None
        place, names = place_of(config), config["configurable"]
        if names.get("checkpoint_id"):
            entry = await self._get(config)
            is_wanted = entry is not None and (wanted is None or wanted(entry.content.metadata))
            is_older = entry is not None and (older_than is None or entry.id < older_than)
            return [entry] if entry is not None and is_wanted and is_older and limit != 0 else []
        namespace = place.namespace if names.get("checkpoint_ns") is not None else None
        return await self._threads.checkpoints(place.thread, namespace, older_than, limit, wanted)

    def _matches(self, filter: dict[str, Any]) -> Callable[[bytes], bool]:
        def matches(packed: bytes) -> bool:
            metadata = unpack_tree(packed, self.serde)
            return all(metadata.get(key) == value for key, value in filter.items())

        return matches

    async def _delete(self, thread_id: str) -> None:
        await delete_thread(self._threads.store, namespace_of(thread_id, "").thread)

    async def _delete_for_runs(self, run_ids: Collection[str]) -> None:
        runs = set(map(str, run_ids))
        found = await threads_of(self._threads, runs)
        for thread in found:
            for place, stored in (await self._threads.metadata(thread)).items():
                gone = {each for each, packed in stored.items() if self._run(packed) in runs}
                newest = next((each for each in stored if each not in gone), None)
                if (
                    gone
                    and newest is not None
                    and not gone.isdisjoint(await needed(self._threads, place, newest, self.serde))
                ):
                    raise FailedPreconditionError(
                        f"can't delete these runs of thread {thread!r}: later checkpoints have delta channels"
                        " that are made of what the runs wrote; delete the thread, or the later runs, too"
                    )
                await remove(self._threads, place, gone)
        for thread, rows in found.items():
            await forget_runs(self._threads, thread, rows)

    def _run(self, packed: bytes) -> str | None:
        run = unpack_tree(packed, self.serde).get("run_id")
        return None if run is None else str(run)

    async def _prune(self, thread_ids: Sequence[str], strategy: str) -> None:
        if strategy not in ("keep_latest", "delete"):
            raise InvalidArgumentError(
                f"strategy must be 'keep_latest' or 'delete', got {strategy!r:.80}", field="strategy"
            )
        for thread in map(str, thread_ids):
            if strategy == "delete":
                await self._delete(thread)
                continue
            for place, stored in (await self._threads.metadata(thread)).items():
                newest = (await self._threads.head(place)).id
                if newest in stored:
                    await remove(
                        self._threads,
                        place,
                        stored.keys() - await needed(self._threads, place, newest, self.serde),
                    )

    async def _history(self, config: Config, channels: Sequence[str]) -> dict[str, Any]:
        place = place_of(config)
        checkpoint_id = config["configurable"].get("checkpoint_id") or (await self._threads.head(place)).id
        if checkpoint_id is None:
            return {channel: {"writes": []} for channel in channels}
        return await history(self._threads, place, checkpoint_id, channels, self.serde)

    # ---- the same calls for threads

    def get_tuple(self, config: Config) -> Any:
        """See `AsyncRaftSaver.aget_tuple`."""
        entry = self._wait(self._get(config))
        return None if entry is None else self._tuple(entry, begins=is_run(config))

    def list(
        self,
        config: Config | None,
        *,
        filter: dict[str, Any] | None = None,
        before: Config | None = None,
        limit: int | None = None,
    ) -> Iterator[Any]:
        """See `AsyncRaftSaver.alist`."""
        for each in [config] if config is not None else self._wait(self._configs()):
            if limit == 0:
                return
            entries = self._wait(self._list(each, filter, before, limit))
            for entry in entries:
                yield self._tuple(entry, begins=is_replay(config))
            limit = None if limit is None else limit - len(entries)

    def threads(
        self,
        *,
        since: datetime | None = None,
        until: datetime | None = None,
        newest_first: bool = False,
        owner: str | None = None,
    ) -> Iterator[ThreadSummary]:
        """See `AsyncRaftSaver.athreads`."""
        found = self._threads.summaries(Selection.of(since, until, newest_first), owner)
        while (thread := self._wait(_next(found))) is not None:
            yield thread

    def put(self, config: Config, checkpoint: Any, metadata: Any, new_versions: Any) -> Config:
        """See `AsyncRaftSaver.aput`."""
        place, draft = self._draft(config, checkpoint, metadata, new_versions)
        self._check_same(draft, self._wait(self._threads.put(place, draft)))
        return config_of(place, draft.id)

    def put_writes(
        self, config: Config, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        """See `AsyncRaftSaver.aput_writes`."""
        self._wait(self._put_writes(config, writes, task_id, task_path))

    def get_transcript(self, *, config: Config, ref: Any) -> Any:
        """See `AsyncRaftSaver.aget_transcript`."""
        found = self._wait(self._threads.transcript(place_of(config), tuple(ref)))
        return transcript_of(ref, *found, self.serde)

    def get_delta_channel_history(self, *, config: Config, channels: Sequence[str]) -> dict[str, Any]:
        """See `AsyncRaftSaver.aget_delta_channel_history`."""
        return self._wait(self._history(config, channels))

    def delete_thread(self, thread_id: str) -> None:
        """See `AsyncRaftSaver.adelete_thread`."""
        self._wait(self._delete(thread_id))

    def delete_for_runs(self, run_ids: Sequence[str]) -> None:
        """See `AsyncRaftSaver.adelete_for_runs`."""
        self._wait(self._delete_for_runs(run_ids))

    def copy_thread(self, source_thread_id: str, target_thread_id: str) -> None:
        """See `AsyncRaftSaver.acopy_thread`."""
        self._wait(copy_thread(self._threads, str(source_thread_id), str(target_thread_id)))

    def prune(self, thread_ids: Sequence[str], *, strategy: str = "keep_latest") -> None:
        """See `AsyncRaftSaver.aprune`."""
        self._wait(self._prune(thread_ids, strategy))


class RaftSaver(WithClient, AsyncRaftSaver):
    """A checkpointer for any graph. Threads and event loops may share it.

        with RaftSaver("embedded:./state") as saver:
            graph = builder.compile(checkpointer=saver)
            graph.invoke(inputs, {"configurable": {"thread_id": "1"}})

    Arguments, results and errors are those of `AsyncRaftSaver`; the client is one of `raftstate.connect`.
    """

    def __init__(self, store: str | Client | None = None, *, serde: Any = None, keep: Keep = None) -> None:
        keep_ms_of(keep)  # before a client is opened
        self._open(store)
        super().__init__(self.client._async, serde=serde, keep=keep)

    def setup(self) -> None:  # type: ignore[override]  # as PostgresSaver and AsyncPostgresSaver have it
        """Do nothing: there are no tables to create. Programs that used PostgresSaver call this."""

    async def aclose(self) -> None:
        """See `close`."""
        await asyncio.to_thread(self.close)

    def _wait(self, work: Coroutine[Any, Any, T]) -> T:
        return self.client._run(work)


def _running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


async def _serializing(size_bytes: int, function: Callable[..., T], *args: Any) -> T:
    """Call a function that uses the program's serializer, which may read context variables."""
    return await in_thread(size_bytes, partial(copy_context().run, function), *args)


async def _next(items: AsyncIterator[T]) -> T | None:
    return await anext(items, None)
