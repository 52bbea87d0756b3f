"""The calls of `AsyncWorkflow` that save and restore its state."""

from __future__ import annotations

import secrets
import time
from collections.abc import Awaitable, Callable, Collection, Coroutine, Sequence
from datetime import UTC, datetime, timedelta
from itertools import dropwhile
from typing import Any, Generic, TypeVar, overload

import msgspec

from raftstate._util.logs import hiding_logger
from raftstate._util.loop_lock import LoopLock
from raftstate.errors import DataLossError, InvalidArgumentError, OutOfRangeError
from raftstate.models.base.arguments import Choice, name_component
from raftstate.models.base.change import Change
from raftstate.models.base.store import Store, Timeout
from raftstate.models.codec import codec
from raftstate.models.codec.codec import Key
from raftstate.models.codec.migrations import Migrations
from raftstate.models.workflow.autosave import AsyncAutosave
from raftstate.models.workflow.checkpoints import Checkpoint, parse_id
from raftstate.models.workflow.events import AsyncEvents, NewEvent
from raftstate.models.workflow.expiry import WorkflowExpiry
from raftstate.models.workflow.lists import find
from raftstate.models.workflow.migrations import state_in
from raftstate.models.workflow.reports import Listener, Reporter
from raftstate.models.workflow.rows import CheckpointRows, Loaded
from raftstate.models.workflow.saving import Saver, encode_state
from raftstate.protocol.limits import as_seconds

log = hiding_logger("raftstate.models")

T = TypeVar("T")


class Restored(msgspec.Struct, Generic[T], frozen=True):
    """A restored state and its checkpoint.

    With `restore(type=)`, the state is an instance of your class. Annotations must tell the class of each
    part: `checkpoint` refuses a `Payment(Task)` in a `list[Task]`, so write `list[Task | Payment]`. After a
    `restore()` without `type`, the same workflow object skips this check, because your program reads plain
    data. A tuple comes back as a list unless it is annotated as `tuple`.

    `restore(type=)` refuses a state with a field that your class lacks, since the next checkpoint would lose
    it. If you have removed the field, drop it in a migration. To read only some fields, use `keys`.

    A Pydantic model is saved as its `model_dump()`, by field names, and validated on restore. Private
    attributes and excluded fields are not saved, and all saved fields count as set. `checkpoint` refuses a
    model that its validators would change again, and every call refuses a `SecretStr`. A model that sets
    `extra` handles unknown fields itself.
    """

    state: T
    checkpoint: Checkpoint


class StateCalls:
    """The part of a workflow that saves and restores states. It remembers the last one, which is the parent
    of the next checkpoint. See `AsyncWorkflow` for the arguments.
    """

    def __init__(
        self,
        store: Store,
        name: str,
        *,
        now: Callable[[], datetime] = lambda: datetime.now(UTC),
        writer: bytes | None = None,
        migrations: Migrations | None = None,
        on_checkpoint: Listener | None = None,
        expiry: WorkflowExpiry | None = None,
    ) -> None:
        self.name = name
        self._store = store
        self._clock = now
        self._expiry = expiry or WorkflowExpiry(store, name)
        now = self._expiry.recording_clock(now)
        self._now = now
        self._rows = CheckpointRows(self._expiry.with_stamp(store), name)
        self._migrations = migrations
        writer = writer or secrets.token_bytes(8)
        self._saver = Saver(self._rows, self._expiry, now, writer, len(migrations or ()))
        self._reporter = Reporter(name, on_checkpoint)
        self._lock = LoopLock()
        self._reads_plain = False
        """Whether the last `restore` was for plain data. Then states need not fit their annotations."""
        self.events = AsyncEvents(self._rows, now, self._expiry)
        """The workflow's events; see `AsyncEvents`."""

    async def checkpoint(
        self,
        state: object,
        metadata: object = None,
        *,
        tag: str | None = None,
        events: Sequence[NewEvent] = (),
        timeout: Timeout = None,
    ) -> Checkpoint:
        """Save a state. When this returns, it is on disk; in a cluster, on a majority.

        If this object has not restored anything, its first call continues from the newest existing
        checkpoint. If that can't be read, the new checkpoint has no parent.

        Most checkpoints are stored as deltas, but a restore reads at most three times the state's size. A
        checkpoint or a step's result above 8 MiB compressed, or 1.5 MiB on etcd, is stored in chunks, and
        still appears atomically. Results `with_checkpoint` must stay below that size. A later large save,
        `prune` or `delete` removes a dead worker's chunks.

        The state is encoded on the event loop or the calling thread, so it can't change meanwhile.

        Args:
            state: the state to save; see "Plain data" in the manual for the types.
            metadata: a small amount of data of the same types, which `list` returns.
            tag: a name for this checkpoint. If an earlier checkpoint has it, the tag moves to this one.
            events: up to 50 events to store in the same transaction. Each is a dict of arguments for
                `events.append`.
            timeout: seconds for each request to the store.

        Raises:
            InvalidArgumentError: the state contains something that can't be saved, or is too large (64 MiB
                encoded).
            FailedPreconditionError: the last state has been through migrations, and this program has none.
            IndefiniteError: the answer was lost. If the checkpoint was saved, `list` shows it. The next call
                saves its state under another id.
        """
        return await self._begin_checkpoint(state, metadata, tag=tag, events=events, timeout=timeout)

    def _begin_checkpoint(
        self,
        state: object,
        metadata: object = None,
        *,
        tag: str | None = None,
        events: Sequence[NewEvent] = (),
        timeout: Timeout = None,
    ) -> Coroutine[Any, Any, Checkpoint]:
        """Encode a state, and return the coroutine that saves it.

        The state is encoded here, on the caller's thread, so that the caller can't change it meanwhile.
        For a sync client, this also keeps a large state from blocking the store's event loop. All later work
        on a large state runs on other threads.
        """
        begun_s = time.perf_counter()
        encoded: bytes | Exception
        try:
            encoded = self._encode(state)
        except Exception as error:  # noqa: BLE001 - `save` raises it, so that it is reported
            encoded = error

        async def save() -> Loaded:
            if isinstance(encoded, Exception):
                raise encoded
            raw_metadata = codec.encode(metadata, "metadata")
            if tag is not None:
                name_component(tag, "tag")
            items = [self.events._encode(event) for event in events]

            async def extra() -> Change:
                return await self.events._prepare_append(items, timeout) if items else Change()

            return await self._save(encoded, raw_metadata, tag, timeout, extra)

        async def reported() -> Checkpoint:
            return (await self._reporter.watch("save", save(), begun_s=begun_s)).checkpoint

        return reported()

    def _encode(self, state: object) -> bytes:
        return encode_state(state, is_typed=not self._reads_plain)

    async def _save(
        self,
        encoded: bytes,
        metadata: bytes,
        tag: str | None,
        timeout: Timeout,
        extra: Callable[[], Awaitable[Change]],
    ) -> Loaded:
        async with self._lock.here():
            return await self._saver.save(encoded, metadata, tag, timeout, extra=extra)

    def autosave(self, *, every: float | timedelta = 10.0, timeout: Timeout = None) -> AsyncAutosave:
        """Return a context manager that saves a state at regular intervals.

            async with run.autosave(every=5) as autosave:
                for number in range(1_000_000):
                    state = work_on(state, number)
                    autosave.set(state)

        It saves the latest state every few seconds and at the end of the block. If the program is killed, the
        changes since the last save are lost: those of the last `every` seconds, plus the duration of a save.
        A failed save is retried at the next interval. The end of the block raises the last save's error, if
        it failed.

        Args:
            every: seconds from the end of one save to the next.
            timeout: seconds for each request to the store.
        """

        async def save(encoded: bytes) -> Loaded:
            async with self._lock.here():
                return await self._saver.save(encoded, codec.encode(None), None, timeout)

        watch = self._reporter.watch
        return AsyncAutosave(
            self._encode, lambda encoded: watch("save", save(encoded), autosave=True), as_seconds(every)
        )

    @overload
    async def restore(
        self,
        id: str | None = None,
        *,
        type: type[T],
        revision: int | None = None,
        tag: str | None = None,
        at: datetime | None = None,
        keys: Collection[Key] | None = None,
        skip_damaged: bool = False,
        timeout: Timeout = None,
    ) -> Restored[T] | None: ...
    @overload
    async def restore(
        self,
        id: str | None = None,
        *,
        type: object = Any,
        revision: int | None = None,
        tag: str | None = None,
        at: datetime | None = None,
        keys: Collection[Key] | None = None,
        skip_damaged: bool = False,
        timeout: Timeout = None,
    ) -> Restored[Any] | None: ...
    async def restore(
        self,
        id: str | None = None,
        *,
        type: Any = Any,
        revision: int | None = None,
        tag: str | None = None,
        at: datetime | None = None,
        keys: Collection[Key] | None = None,
        skip_damaged: bool = False,
        timeout: Timeout = None,
    ) -> Restored[Any] | None:
        """Return the newest saved state, or the one selected by an argument.

        It becomes the parent of the next checkpoint. If a fork has several newest checkpoints, the last one
        written is used.

        Args:
            id: a `Checkpoint.id` of this workflow.
            type: return an instance of this type (a dataclass, a Struct, ...); None: return plain data.
            revision: the newest checkpoint at this revision of the store.
            tag: the checkpoint that has this tag.
            at: the newest checkpoint at this moment, by the writers' clocks. Needs a time zone.
            keys: return only these keys of the state, which is a dict. For a large state, this is much faster
                to decode. To continue from the state, restore all of it (None).
            skip_damaged: if the checkpoint is damaged, log a warning and return the next older whole one.
            timeout: seconds for each request to the store.

        Returns:
            None if the workflow has no checkpoint (at that revision or moment).

        Raises:
            NotFoundError: no checkpoint has that id or tag.
            InvalidArgumentError: more than one of id, revision, tag and at was given, one of them is
                malformed, or the state does not fit `type`.
            DataLossError: the stored data does not match its checksum, or a checkpoint that it depends on was
                deleted.
            FailedPreconditionError: the state has been through more migrations than this program has.
        """
        choice = Choice(id, revision, tag, at).checked()
        if isinstance(keys, str | bytes):
            raise InvalidArgumentError(f"keys must be a list of keys, got {keys!r:.80}", field="keys")
        self._reads_plain = type in (Any, None)
        restore = self._restore_or_older if skip_damaged else self._restore
        return await self._reporter.watch("restore", restore(choice, type, keys, timeout))

    async def _restore_or_older(
        self, choice: Choice, type: Any, keys: Collection[Key] | None, timeout: Timeout
    ) -> Restored[Any] | None:
        try:
            return await self._restore(choice, type, keys, timeout)
        except DataLossError as error:
            damaged = await find(self._rows, self._expiry, choice, timeout)
            for id in dropwhile(lambda each: each != damaged, await self._rows.ids(timeout)):
                try:
                    restored = await self._restore(Choice(id), type, keys, timeout)
                except (DataLossError, OutOfRangeError):
                    continue  # it is damaged too, or was just pruned
                log.warning("%s; restored checkpoint %s instead", error.message, id)
                return restored
            raise

    async def _restore(
        self, choice: Choice, type: Any, keys: Collection[Key] | None, timeout: Timeout
    ) -> Restored[Any] | None:
        async with self._lock.here():
            wants_newest = choice == Choice()
            checkpoint_id = await find(self._rows, self._expiry, choice, timeout)
            if checkpoint_id is None:
                return None
            while True:
                try:
                    loaded = await self._rows.load(checkpoint_id, timeout, self._saver.last)
                    break
                except (DataLossError, OutOfRangeError):
                    # Another worker may have saved and pruned meanwhile.
                    newest_id = await self._rows.newest(None, timeout) if wants_newest else checkpoint_id
                    if newest_id is None:
                        return None
                    if newest_id == checkpoint_id:
                        raise
                    checkpoint_id = newest_id
            state = state_in(loaded, self._migrations, type, keys)
            self._saver.last = loaded
            # After restoring an old checkpoint, the newest sequence is unknown, but the next checkpoint must
            # still come after it.
            self._saver.sequence = parse_id(checkpoint_id)[0] if wants_newest else None
            return Restored(state, loaded.checkpoint)
