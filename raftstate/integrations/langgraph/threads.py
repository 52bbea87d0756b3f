"""Reads and writes the threads of LangGraph, and refuses a worker that has fallen behind.

A run reads the newest checkpoint, and each one that it stores follows the last. So a transaction checks that
no other worker has stored one since. If two workers run one thread, the second is refused with an error.

LangGraph computes a delta channel from the writes of tasks after the earlier checkpoints, no matter which
worker ran them. So in threads with such channels, these writes take part in that check; see `Turn`.

Each run of a graph counts as one worker. `rows` has the format.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple, TypeVar

import msgspec

import raftstate
from raftstate.client import AsyncClient
from raftstate.errors import ConflictError, DataLossError, InvalidArgumentError
from raftstate.integrations._shared.batches import in_batches
from raftstate.integrations._shared.retry import RetryingStore
from raftstate.integrations.langgraph.listing import Listings
from raftstate.integrations.langgraph.queued import Queued
from raftstate.integrations.langgraph.reading import Reader
from raftstate.integrations.langgraph.rows import (
    CHECKPOINT,
    CHUNK,
    TRANSCRIPT,
    WRITE,
    CheckpointEntry,
    Content,
    Namespace,
    content_of,
    pack_checkpoint,
    read_writes,
    run_digest,
    span,
    write_checkpoint,
)
from raftstate.integrations.langgraph.task_writes import Waiter, WaitingWrites, Within, Written
from raftstate.integrations.langgraph.transcripts import Addition, check_again, check_free, plan_additions
from raftstate.integrations.langgraph.turns import Turn, Worker
from raftstate.integrations.langgraph.unfinished import unfinished_of
from raftstate.integrations.langgraph.values import TXN_BYTES, Chunks, Splitter, names_in, shrink, size_of
from raftstate.models.base import telemetry
from raftstate.models.base.chain import Loaded
from raftstate.models.base.change import Change, unmoved
from raftstate.models.base.delta import in_thread
from raftstate.models.base.middleware import send
from raftstate.models.base.ownership import OwnedObjects, Prefix, hash_key
from raftstate.models.base.store import Store, compare_clocks
from raftstate.models.maintenance.langgraph_expiry import HEAD, KIND, ThreadExpiry, run_keys
from raftstate.models.maintenance.langgraph_markers import clear_few_markers, digest, put_marker

_SHARED_PUTS_MAX = 100
"""A checkpoint takes writes along only up to so many rows in all. An etcd takes 126 operations."""
_EARLY_S_MAX = 600
"""How long writes are kept for a checkpoint that is not stored yet. Normally it is stored or refused within
seconds.
"""


class Draft(NamedTuple):
    """A checkpoint to be stored.

    Attributes:
        id: of the checkpoint.
        parent: id of the one that it follows.
        heads: the newest checkpoint must be one of these when the draft is stored (None: there must be none);
            (): no check.
        within: checkpoints of the graphs that contain this one; these must not have ended.
        run: id of the run that stores it, if it has one.
        worker: who stores it.
        has_deltas: whether the graph has delta channels.
        content: packed.
        additions: to transcripts.
        owner: of a new thread.
        queued: restores values that the run has changed since; None: no run has queued it.
    """

    id: str
    parent: str | None
    heads: tuple[str | None, ...]
    within: Within
    run: str | None
    worker: Worker
    has_deltas: bool
    content: Content
    additions: Sequence[Addition]
    owner: str | None = None
    queued: Queued | None = None


class EarlyWrites(NamedTuple):
    """A task's writes that arrived before their checkpoint was stored."""

    since_s: float
    written: Written


class EarlyCheckpoint(NamedTuple):
    """A subgraph's checkpoint that was stored before the one of the graph that contains it."""

    since_s: float
    namespace: Namespace
    id: str
    run: str | None


class ThreadChange(NamedTuple):
    """The compares and rows that store a checkpoint.

    Attributes:
        compares: that the checkpoints and transcripts it builds on are as expected.
        puts: rows, without those of the chunks.
        behind: [start, end) of keys with later entries of its transcripts, which must not be there.
        made: the checkpoint.
        chunks: of its values.
    """

    compares: list[raftstate.Compare]
    puts: list[raftstate.Put]
    must_be_empty: list[tuple[bytes, bytes]]
    made: Loaded
    chunks: Chunks


E = TypeVar("E", EarlyWrites, EarlyCheckpoint)


class Expected:
    """The state that a checkpoint's transaction expects. `_check_refusal` updates it after a refusal.

    Attributes:
        namespace: where it is stored.
        draft: the checkpoint.
        head: the newest one of the namespace, if the draft must follow that.
        turn: of the worker.
        is_early: whether the parent graph has not stored its own checkpoint yet.
    """

    def __init__(self, namespace: Namespace, draft: Draft) -> None:
        self.namespace = namespace
        self.draft = draft
        self.head = draft.heads[0] if draft.heads else None
        self.turn = Turn(namespace, draft.worker, draft.has_deltas and draft.parent != draft.worker.first)
        self.is_early = False
        self._key = namespace.checkpoint_key(draft.id)
        self._ends = [outer.ended_key(each) for outer, each in draft.within]
        self._outer_keys = [outer.checkpoint_key(each) for outer, each in draft.within]

    def compares(self) -> list[raftstate.Compare]:
        """Return compares that hold if everything is as expected."""
        compares = [raftstate.where(each).missing() for each in (self._key, *self._ends)]
        if not self.is_early:
            compares += (raftstate.where(each).exists() for each in self._outer_keys)
        if self.draft.heads:
            head = raftstate.where(self.namespace.head_key())
            compares += (
                (head.value == self.head.encode(), self.turn.compare()) if self.head else (head.missing(),)
            )
        return compares

    def reads(self) -> list[raftstate.Get]:
        """Return gets for the rows that `compares` checks."""
        keys = (
            self._key,
            self.namespace.head_key(),
            self.namespace.worker_key(),
            *self._ends,
            *self._outer_keys,
        )
        return [raftstate.Get(key) for key in keys]


class Threads(Reader):
    """All threads of a store. Its methods raise the store's errors.

    Args:
        client: of the store.
        keep_ms: for the threads that it writes to; None: it leaves that as it is.
    """

    def __init__(self, client: AsyncClient, keep_ms: int | None = None) -> None:
        super().__init__(RetryingStore(client))
        self._objects = OwnedObjects(self.store, "thread")
        self._listings = Listings(self.store)
        self._keep_ms = keep_ms
        self.loop: asyncio.AbstractEventLoop | None = None  # of an async saver and all its copies
        self.unfinished = unfinished_of(client)
        self._early: dict[tuple[Namespace, str], list[EarlyWrites]] = {}
        self._early_inner: dict[str, list[EarlyCheckpoint]] = {}
        self._stored_count = 0
        self._waiting = WaitingWrites()

    async def begin(
        self, namespace: Namespace, checkpoint_id: str | None, through: Store, owner: str | None
    ) -> CheckpointEntry | None:
        """Return the checkpoint at which a run begins. Unlike `get`, wait for this client's unfinished writes
        from earlier runs. A thread that has expired is deleted, and starts over.
        """

        async def get() -> CheckpointEntry | None:
            if namespace.name:  # the parent graph has checked the thread's expiry
                head_read = await self.read_head(namespace, checkpoint_id)
                return await self._entry_at(namespace, checkpoint_id, head_read, owner)
            expiry = self._listings.of(namespace.thread)
            # An entry in memory is mostly right if the checkpoint in memory is, and a wrong one is repaired.
            is_listed = expiry.entry is not None and self.recent.get(namespace) is not None
            head_read, has_expired = await asyncio.gather(
                self.read_head(namespace, checkpoint_id, through),
                (expiry.clear if is_listed else expiry.prepare_write)(None),
            )
            if self._keep_ms is not None and expiry.seen is None:
                await expiry.clear_others()
            if has_expired:  # the delete has updated the entry, too
                self.recent.drop_thread(namespace.thread)
                return None
            reading = self._entry_at(namespace, checkpoint_id, head_read, owner)
            if is_listed and head_read.known is None:
                return (await asyncio.gather(reading, expiry.read_entry(None)))[0]
            return await reading

        return await self.unfinished.read_when_idle(namespace, get)

    async def load_entry(
        self, namespace: Namespace, checkpoint_id: str | None, owner: str | None, *, begins: bool
    ) -> CheckpointEntry | None:
        """Call `begin` or `get`. The thread's next writes use the encryption key that this finds. If a run
        finds nothing, they may start the thread again, also after a forget.
        """
        named = self._object_and_owner(namespace, owner)
        obj = self.store if namespace.name else self._objects.new(*named)
        with telemetry.trace_checkpoint("restore", "thread", namespace.thread):
            entry = await (self.begin if begins else self.get)(namespace, checkpoint_id, obj, owner)
        if not namespace.name and (entry is not None or begins):
            self._objects.keep(*named, None if entry is None else obj)
        return entry

    def _object_and_owner(self, namespace: Namespace, owner: str | None) -> tuple[Prefix, str | None]:
        """Return the arguments for `OwnedObjects`. Without encryption, a config's `owner` is ignored."""
        return (KIND, namespace.thread), None if self.store.encryption is None else owner

    def stamp(self, thread: str) -> list[raftstate.Put]:
        """Return the change that restarts a thread's TTL, to go with a write."""
        return [] if self._keep_ms is None else [ThreadExpiry(self.store, thread).stamp(self._keep_ms)]

    async def put(self, namespace: Namespace, draft: Draft) -> CheckpointEntry | None:
        """Store a checkpoint as the newest, and return None. If one with this id exists, return that instead.

        Raises ConflictError, and stores nothing, if another worker has gone on, or the thread was deleted.
        Raises InvalidArgumentError or TranscriptConflictError when additions to transcripts don't fit.
        """
        named = self._object_and_owner(namespace, draft.owner)
        with (
            self.unfinished.storing(namespace),
            telemetry.trace_checkpoint("save", "thread", namespace.thread),
        ):
            if not draft.heads and draft.parent is None:  # no run, so nobody has called `begin`
                self.recent.drop(namespace)  # it may be of a deleted thread with this id
                await self._listings.of(namespace.thread).prepare_write(None)
                if not draft.within:
                    self._objects.keep(*named)
            steps = (draft.parent, draft.worker), (draft.id, draft.worker)
            with self._waiting.storing(namespace, *steps, has_deltas=draft.has_deltas) as waiter:
                is_new = await self._put(self._objects.of(*named), namespace, draft, waiter)
            self._stored_count += 1
            self._early_inner.pop(draft.id, None)
            for early in self._early.pop((namespace, draft.id), ()):
                await self._put_writes(early.written)
        stored = None if is_new else await self.get(namespace, draft.id, owner=draft.owner)
        if stored is not None:
            await check_again(self.store, namespace, draft.additions, stored.content.transcripts)
        return stored

    async def _put(self, store: Store, namespace: Namespace, draft: Draft, waiter: Waiter | None) -> bool:
        """Store a checkpoint through the store of its thread, and return whether it is new. The first attempt
        also stores the writes that wait for it.
        """
        expected = Expected(namespace, draft)
        # Reads that explain a refusal cost every node time, and only subgraphs are refused often.
        reads_on_refusal = bool(draft.within)
        while True:
            last = None if draft.parent is None else await self._load(namespace, draft.parent)
            try:
                secret = await _chunk_secret(store, namespace)
                change = await self._prepare_change(namespace, draft, last, secret)
            except (InvalidArgumentError, DataLossError):  # perhaps because what it follows is gone
                now = await self.store.txn().then(*expected.reads()).commit()
                if await self._check_refusal(expected, last, now.responses):
                    return False  # so are its additions
                raise
            expectations = expected.compares()
            chunks_exist, chunk_puts = await self._put_chunks(store, namespace, change, expectations)
            operations = (
                *change.puts,
                *chunk_puts,
                raftstate.Put(namespace.head_key(), draft.id.encode()),
                raftstate.Delete(namespace.ended_key(draft.id)),
                *expected.turn.change(draft.has_deltas),
                *self.stamp(namespace.thread),
            )
            whole = Change((*expectations, *change.compares, *chunks_exist), operations)
            shared = (
                None if waiter is None else _add_writes(waiter.written, draft, change, chunk_puts, secret)
            )
            done = await send(
                self._listings.with_index_update(store, namespace, draft.id),
                whole if shared is None else whole + shared,
                None,
                expected.reads() if reads_on_refusal else (),
            )
            if waiter is not None:
                waiter.release(is_stored=done.succeeded and shared is not None)
                waiter = None
            if done.succeeded:
                self.recent.keep(namespace, change.made, done.revision, change.chunks)
                return True
            if not reads_on_refusal:
                reads_on_refusal = True
                continue
            if await self._check_refusal(expected, last, done.responses):
                return False
            await check_free(self.store, change.must_be_empty)
            self.recent.drop(namespace)  # the checkpoint that it is a difference to may have been removed

    async def _check_refusal(self, expected: Expected, last: Loaded | None, rows: Sequence[Any]) -> bool:
        """Return whether a refused checkpoint is stored already. If not, update `expected` for a retry.

        Raises ConflictError if it can't be stored any more.

        Args:
            expected: the state that the transaction expected.
            last: the checkpoint that it follows.
            rows: the results of `Expected.reads`.
        """
        namespace = expected.namespace
        draft = expected.draft
        same, head, worker, *others = rows
        ends = others[: len(draft.within)]
        outer_rows = others[len(draft.within) :]
        newest = None if head is None else head.value.decode()
        if same is not None:
            return True
        if any(end is not None for end in ends):
            raise await self._refuse(namespace, draft.id, _ended_error(namespace))
        if draft.heads and newest not in draft.heads:
            raise await self._refuse(namespace, draft.id, _behind_error(namespace, draft, last, newest))
        if draft.heads and newest and expected.turn.is_overtaken(worker):
            raise await self._refuse(namespace, draft.id, _overtaken_error(namespace))
        expected.head = newest
        if not expected.is_early and None in outer_rows:
            expected.is_early = True
            early = EarlyCheckpoint(time.monotonic(), namespace, draft.id, draft.run)
            for _, outer in draft.within:
                _keep_early(self._early_inner, outer, early)
        return False

    async def _prepare_change(
        self, namespace: Namespace, draft: Draft, last: Loaded | None, secret: bytes
    ) -> ThreadChange:
        """Return the change that stores a checkpoint. `last`: the one that it follows."""
        before = None if last is None else content_of(last)
        known = () if before is None else set(names_in(before.values))
        splitter = Splitter(known, secret=secret)
        values = draft.content.values
        if before is not None and draft.queued is not None:
            values = await draft.queued.restore(draft.content, before, partial(self.fill_chunks, namespace))
        values = await in_thread(size_of(draft.content.values), splitter.cut, values)
        content = msgspec.structs.replace(draft.content, values=values)
        pointers = {} if before is None else before.transcripts
        added = await plan_additions(self.store, namespace, draft.additions, pointers, splitter)
        made = await pack_checkpoint(namespace, draft.id, draft.parent, msgspec.msgpack.encode(content), last)
        # The parent, too, since it keeps the chunks that it names, and its transcripts.
        bases = {*(link.id for link in made.chain[-2:-1]), *([] if last is None else [last.id])}
        compares = [raftstate.where(namespace.checkpoint_key(each)).exists() for each in bases]
        puts = [
            raftstate.Put(namespace.checkpoint_key(draft.id), write_checkpoint(made.chain[-1])),
            *(raftstate.Put(key, b"") for key in _run_index_keys(draft.run, namespace)),
            *added.puts,
        ]
        return ThreadChange([*compares, *added.compares], puts, added.must_be_empty, made, splitter.made)

    async def _put_chunks(
        self,
        store: Store,
        namespace: Namespace,
        change: ThreadChange,
        expectations: Sequence[raftstate.Compare],
    ) -> tuple[list[raftstate.Compare], list[raftstate.Put]]:
        """Return the compares and puts that store the chunks of a checkpoint together with it.

        Chunks that don't fit are stored now, if `expectations` hold, and the checkpoint compares that they
        exist. A sweep that takes them for unused either comes before the checkpoint, or is refused.
        """
        size_bytes = sum(put.size_bytes for put in change.puts)
        chunk_puts: list[raftstate.Put] = []
        before: list[raftstate.Put] = []
        for name, chunk in change.chunks.items():
            put = raftstate.Put(namespace.chunk_key(name), await in_thread(len(chunk), shrink, chunk))
            size_bytes += put.size_bytes
            if size_bytes <= TXN_BYTES:
                chunk_puts.append(put)
            else:
                before.append(put)
        for part in in_batches(before, lambda put: put.size_bytes):
            await store.txn().when(*expectations).then(*part).commit()
        return [raftstate.where(put.key).exists() for put in before], chunk_puts

    async def _refuse(self, namespace: Namespace, checkpoint_id: str, error: ConflictError) -> ConflictError:
        """Delete what tasks wrote after a refused checkpoint, make sure that they write no more, and return
        the error.
        """
        start, end = namespace.writes_span(checkpoint_id)
        mark_ended = put_marker(self.store, namespace.ended_key(checkpoint_id))
        await self.store.txn().then(mark_ended, raftstate.Delete(start, range_end=end)).commit()
        # If the thread was deleted, subgraphs may have stored checkpoints since.
        for _, inner, inner_id, run in self._early_inner.pop(checkpoint_id, ()):
            is_deleted = raftstate.where(Namespace(namespace.thread, "").head_key()).missing()
            is_last = raftstate.where(inner.head_key()).value == inner_id.encode()
            deletes = [raftstate.Delete(key) for key in (inner.head_key(), *_run_index_keys(run, namespace))]
            for kind in (CHECKPOINT, HEAD, CHUNK, TRANSCRIPT, WRITE):
                start, end = span(namespace.thread, kind, inner.name)
                deletes.append(raftstate.Delete(start, range_end=end))
            await self.store.txn().when(is_deleted, is_last).then(*deletes).commit()
        await clear_few_markers(self.store, None)
        return error

    async def put_writes(self, written: Written, *, may_wait: bool) -> None:
        """Store what a task wrote. Existing writes with numbers from 0 up are its result, and stay as they
        are: if two workers run a task, their results are not mixed. A replay may add to them.

        LangGraph stores a checkpoint while the tasks after it run, so a task may end first. Its writes are
        then kept in memory, and stored together with the checkpoint. So a refused checkpoint leaves no writes
        behind.

        `may_wait`: the next checkpoint can come while this call waits for it; see `task_writes`.

        Raises ConflictError if the thread was deleted, or another worker has gone on.
        """
        with self.unfinished.storing(written.namespace):
            if not (may_wait and await self._waiting.wait(written)):
                await self._put_writes(written)

    async def _put_writes(self, written: Written) -> None:
        namespace, checkpoint_id, within, _, new, worker, owner = written
        store = self._objects.of(*self._object_and_owner(namespace, owner))
        await compare_clocks(store, None)  # for the stamp
        key = written.key
        ends = [outer.ended_key(each) for outer, each in ((namespace, checkpoint_id), *within)]
        checkpoint_key = namespace.checkpoint_key(checkpoint_id)
        row = None
        turn = None
        if worker is not None and any(write.number >= 0 for write in new.writes):  # else no channel has them
            turn = Turn(namespace, worker, worker.has_deltas and checkpoint_id != worker.first)
        while True:
            stored_count = self._stored_count
            stored = None if row is None else read_writes(row)[1]
            puts = written.puts(stored, await _chunk_secret(store, namespace))
            expectations = [raftstate.where(end).missing() for end in ends]
            expectations += (raftstate.where(checkpoint_key).exists(), unmoved(key, row))
            txn = store.txn().when(*expectations).then(*puts, *self.stamp(namespace.thread))
            if turn is not None:
                txn = txn.when(turn.compare()).then(*turn.change())
            txn = txn.otherwise(*map(raftstate.Get, (key, checkpoint_key, namespace.worker_key(), *ends)))
            done = await txn.commit()
            if done.succeeded:
                return
            row, checkpoint, last, *ended = done.responses
            if any(end is not None for end in ended):
                raise _ended_error(namespace)
            if checkpoint is None:
                if self._stored_count == stored_count:  # else it may have been stored just now
                    _keep_early(
                        self._early, (namespace, checkpoint_id), EarlyWrites(time.monotonic(), written)
                    )
                    return
                continue
            if turn is not None and turn.is_overtaken(last):
                raise _overtaken_error(namespace)


def _add_writes(
    written: Written, draft: Draft, change: ThreadChange, chunk_puts: Sequence[raftstate.Put], secret: bytes
) -> Change | None:
    """Return the change that adds the waiting writes to a checkpoint's transaction; None: they don't fit.

    The checkpoint itself compares that its parent is the newest, the `Turn`, and the graphs that contain it.
    """
    is_alike = (written.within, written.owner) == (draft.within, draft.owner)
    if not is_alike or draft.has_deltas or written.id not in draft.heads[:1]:
        return None
    puts = written.puts(None, secret, change.chunks)
    rows = [*change.puts, *chunk_puts, *puts]
    if len(rows) > _SHARED_PUTS_MAX or sum(put.size_bytes for put in rows) > TXN_BYTES:
        return None
    keys = (written.key, written.namespace.ended_key(written.id))
    return Change(tuple(raftstate.where(key).missing() for key in keys), tuple(puts))


async def _chunk_secret(store: Store, namespace: Namespace) -> bytes:
    """Return the key for the names of a thread's chunks."""
    key = await hash_key(store)
    return key + digest(namespace.thread.encode()) if key else b""


def _keep_early(kept: dict[Any, list[E]], key: Any, new: E) -> None:
    """Keep something for a checkpoint that is not stored yet. Drop what has waited for too long: after one
    refused checkpoint, LangGraph does not store the next ones.
    """
    while kept and next(iter(kept.values()))[-1].since_s < new.since_s - _EARLY_S_MAX:
        del kept[next(iter(kept))]
    kept.setdefault(key, []).append(new)


def _run_index_keys(run: str | None, namespace: Namespace) -> tuple[bytes, ...]:
    """Return the keys by which a run's threads are found."""
    return () if run is None else run_keys(run_digest(run), namespace.thread)


def _behind_error(
    namespace: Namespace, draft: Draft, last: Loaded | None, newest: str | None
) -> ConflictError:
    """Return the error for a checkpoint that does not follow the newest. `last`: the one that it follows."""
    if newest is None:
        return _ended_error(namespace)
    if draft.parent is not None and last is None:
        return ConflictError(
            f"thread {namespace.thread!r} has no checkpoint {draft.parent}, or not any more, so this run"
            " can't go on from there. Nothing was stored; run without checkpoint_id to go on from the newest"
        )
    return ConflictError(
        f"another worker has gone on with thread {namespace.thread!r}: its newest checkpoint is {newest}, and"
        f" this run follows {draft.parent or 'none'}. Nothing was stored; run again to go on from the newest"
    )


def _ended_error(namespace: Namespace) -> ConflictError:
    return ConflictError(
        f"thread {namespace.thread!r} was deleted while this run worked on it, or another worker has gone on."
        " Nothing was stored; run again to go on from what is there"
    )


def _overtaken_error(namespace: Namespace) -> ConflictError:
    return ConflictError(
        f"another worker has gone on with thread {namespace.thread!r}: it has stored something since this run"
        " began. Nothing was stored; run again to go on from there"
    )
