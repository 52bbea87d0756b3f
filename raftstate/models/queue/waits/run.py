"""One run of a job's function: its claim, its stored rows, and how it ends."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cached_property
from itertools import count
from typing import Any, NoReturn, Protocol

import msgspec

from raftstate._util.loop_lock import LoopLock
from raftstate.errors import (
    ConflictError,
    DataLossError,
    FailedPreconditionError,
    InvalidArgumentError,
    JobCancelledError,
    RaftstateError,
)
from raftstate.models.base.change import Change, unmoved
from raftstate.models.base.failures import Failure
from raftstate.models.base.outages import OutageProofStore
from raftstate.models.base.records import now_ms
from raftstate.models.base.scan import PART_KEYS
from raftstate.models.base.steps.running import RunningSteps
from raftstate.models.base.steps.stored import StoredRows
from raftstate.models.base.store import Row
from raftstate.models.codec import codec
from raftstate.models.queue.record import JobRecord
from raftstate.models.queue.rows import JobRows, log
from raftstate.models.queue.waits.caught import Caught
from raftstate.models.queue.waits.keys import JobKeys
from raftstate.models.queue.waits.raised import Causes, Raised, RaisedErrors
from raftstate.models.queue.waits.record import Ending, Parked, Requeued, Tidied
from raftstate.models.queue.waits.tasks import LINGER_S, JobTasks
from raftstate.models.queue.waits.timeline import Entry
from raftstate.protocol.compare import where
from raftstate.protocol.operations import Delete, Put

_ERRORS_AT_ONCE = 3
"""An etcd takes 1.5 MB in a transaction."""
_TURN_S = 2.0
"""How long a stored error waits for an earlier one. New code may never make the earlier call."""


class Suspended(BaseException):
    """Leaves the function of a job that goes on later. It is no `Exception`, so handlers let it pass."""

    outcome = "suspended"
    """For the span of the function."""


class Worker(Protocol):
    """What a run knows of its worker."""

    @property
    def is_stopping(self) -> bool:
        """Whether no new step may begin."""


class _Calls:
    """What only a run with named calls needs."""

    def __init__(self, run: JobRun) -> None:
        job = run.record
        identity = "job", run.queue_name, job.id, job.created_ms, job.generation
        self.steps = RunningSteps(run.what, identity)
        self.tasks = JobTasks(run.task)
        self.errors = RaisedErrors()
        self.open_waits: dict[str, Parked] = {}
        """The waits that can't end yet, by their names."""
        self.told: set[str] = set()
        """The calls that have raised `JobCancelledError`."""


class JobRun:
    """A job while its function runs. Without a `token`, the job is not this process's to write to."""

    token = 0
    worker: Worker | None = None
    is_stopped = False
    knows_of_stop = False
    """Whether the function may have ended early, because it has seen `is_stopped`."""
    task: asyncio.Task[Any] | None = None
    """That of the function."""
    ending: Ending | None = None
    """Is set when `Suspended` is raised."""
    is_cancelled = False
    """Whether this run or an earlier one has got `JobCancelledError`."""
    looks = 0
    """How many open waits are looking at the store again."""
    _error: BaseException | None = None
    _has_met_outage = False
    """Since its last write."""
    _is_loaded = False
    _is_leaving = False
    _cancelled_at: str | None = None

    def __init__(self, rows: JobRows, record: JobRecord) -> None:
        self._queue = rows
        self.record = record
        self.numbers = count(1)
        """Orders the lines of the log, and the timeline."""
        self.is_replaying = record.resumes_after is not None
        """Whether the function repeats a part whose log and progress an earlier run has written."""
        self._calls: list[_Calls] = []
        """Its first item is made at the first named call. Threads may race for that."""

    @property
    def queue_name(self) -> str:
        """The name of the job's queue."""
        return str(self._queue.name)

    @property
    def what(self) -> str:
        """The job's name in messages."""
        return f"job {self.record.id!r:.80} of queue {self._queue.name!r:.80}"

    @property
    def has_calls(self) -> bool:
        """Whether the function has made a named call."""
        return bool(self._calls)

    @property
    def calls(self) -> _Calls:
        """The state of its named calls."""
        if not self._calls:
            self._calls.append(_Calls(self))
        return self._calls[0]

    @cached_property
    def rows(self) -> JobRows:
        """The queue. Its requests outlast an outage, until the try is stopped."""
        return self._queue.on(OutageProofStore(self._queue.store, self._leave_if_stopped))

    @cached_property
    def _lasting_rows(self) -> JobRows:
        """The same, but they go on after that."""
        return self._queue.on(OutageProofStore(self._queue.store, self._note_outage))

    @cached_property
    def keys(self) -> JobKeys:
        """The keys of its rows."""
        return self._queue.keys_of(self.record)

    @cached_property
    def _stored(self) -> StoredRows:
        return StoredRows(self.keys.steps, is_only_writer=True)

    @cached_property
    def _loading(self) -> LoopLock:
        return LoopLock()

    # ---- the claim

    def require_claim(self) -> None:
        """Raise unless this is the job's worker, as far as it knows."""
        if not self.token:
            raise FailedPreconditionError(f"only the worker that runs {self.what} can write to it")
        if self.is_stopped:
            self.knows_of_stop = True
            if self._has_met_outage:  # that may have cost the claim, and no handler may act on an outage
                self.suspend(Requeued())
            raise ConflictError(f"{self.what} is no longer with this worker; nothing was written")

    def _note_outage(self, error: RaftstateError) -> None:
        if not self._has_met_outage:
            log.warning("%s waits for the store: %s", self.what, error)
        self._has_met_outage = True

    def _leave_if_stopped(self, error: RaftstateError) -> None:
        self._note_outage(error)
        self.require_claim()

    def _held(self, change: Change) -> Change:
        held = where(self._queue.key_of(self.record.id)).mod_revision == self.token
        return Change((held,)) + change.owned_by(self.record.sealed_for)

    async def commit(self, change: Change) -> bool:
        """Apply a change under the claim. Return False if one of its own compares has failed.

        That may be the doing of this change itself, if its first answer was lost.
        """
        self.require_claim()
        if await self.rows.commit(self._held(change)):
            self._has_met_outage = False
            return True
        row = await self.rows.store.get(self.rows.key_of(self.record.id)) if change.compares else None
        self.is_stopped |= row is None or row.mod_revision != self.token
        self.require_claim()
        return False

    async def write(self, *puts: Put) -> None:
        """Store rows under the claim."""
        await self.commit(Change((), puts))

    async def write_result(self, *puts: Put) -> None:
        """Store the result of a step, however long an outage lasts.

        That also works after the try has ended, until the next one begins. Otherwise that would repeat it.
        """
        if not self.token:
            self.require_claim()
        rows, mine = self._lasting_rows, self.record
        if await rows.commit(self._held(Change((), puts))):
            self._has_met_outage &= self.is_stopped
        else:
            self.is_stopped, tried = True, 0
            while (now := await rows.stored(mine.id)) and now.revision != tried and now.follows(mine):
                tried, late = now.revision, Change((rows.unmoved(now),), puts)
                if await rows.commit(late.owned_by(mine.sealed_for)):
                    break
        self.require_claim()

    async def send_again(self, commits: list[Change]) -> None:
        """Finish the commits of a child process that was killed in an outage, such as a step's result."""
        held = self._held(Change()).compares[0]
        for change in commits:
            if held in change.compares:  # other commits may do harm twice
                with suppress(InvalidArgumentError):  # the child has got this refusal already
                    await self._lasting_rows.commit(change)

    def entry(self, entry: Entry) -> Put:
        """Return the row that adds something to the timeline."""
        key = self.keys.of_run("timeline", now_ms(), self.token, next(self.numbers))
        return Put(key, msgspec.msgpack.encode(entry))

    # ---- what earlier runs have stored

    async def stored(self, key: bytes) -> Row | None:
        """Return a row that only this run can write while it lasts."""
        return await self._stored.get(self.rows.store, key)

    async def read_ahead(self) -> dict[bytes, Row]:
        """Return rows as they were when the run began. Some may be left out."""
        return await self._stored.ahead(self.rows.store)

    async def replay(self, name: str, children: tuple[str, ...] = ()) -> None:
        """Raise what this call has raised in an earlier run, if the function has gone on from there."""
        if not self._is_loaded:
            await self._load()
        errors = self.calls.errors
        key = self.keys.named("step caught", name, errors.counts[name])
        if (row := await self.stored(key)) is not None:
            caught = codec.decode_row(row.value, Caught, f"an error of {self.what}")
            if name in (self.record.resumes_after or ()):
                await self.end_replay()
            if caught.is_held:
                await self.commit(Change((), (Delete(key),)))
            await self._until_turn_of(caught.order)
            raised = errors.add(name, caught.replayed(), self.calls.tasks.current())
            raised.children, raised.order = children, caught.order
            errors.unstored += [raised] if caught.is_held else []
            if isinstance(raised.error, JobCancelledError):
                self.calls.told.add(name)
            raise raised.error
        if name == self._cancelled_at:
            self._cancelled_at = None
            raise self._cancellation(name)

    async def _until_turn_of(self, order: int) -> None:
        """Let the errors of other tasks come first, if they did so in the first run."""
        due, end_s = self.calls.errors.orders_due, time.monotonic() + _TURN_S
        while self.calls.tasks.is_shared and min(due, default=order) < order and time.monotonic() < end_s:
            await asyncio.sleep(LINGER_S)
            if min(due, default=order) >= order:
                await asyncio.sleep(LINGER_S)  # the earlier one is on its way out of its task
        due -= {each for each in due if each <= order}

    async def _load(self) -> None:
        async with self._loading.here():
            if self._is_loaded:
                return
            ahead, prefix, orders = await self.read_ahead(), self.keys.of_run("step caught"), []
            if self.record.generation and not ahead:
                await self._delete_earlier()
            for value in (row.value for key, row in ahead.items() if key.startswith(prefix)):
                with suppress(DataLossError):  # the call that needs this row reports that
                    orders.append(codec.decode_row(value, Caught, "an error").order)
            self.calls.errors.expect(orders)
            row = await self.stored(self.keys.of_run("step cancelled"))
            if row is not None:
                self.is_cancelled, self._cancelled_at = True, codec.decode(row.value)
            self._is_loaded = True

    async def _delete_earlier(self) -> None:
        """Delete the rows from before `again`. They may be too many for the commit that began anew."""
        for start, end in self.keys.earlier:
            read = self.rows.store.range
            while rows := (await read(start, end, limit=PART_KEYS, keys_only=True, skip_count=True)).kvs:
                await self.commit(Change((), (Delete(start, range_end=rows[-1].key + b"\x00"),)))

    async def end_replay(self) -> None:
        """Call this before anything that no earlier run has done. Other tasks finish their replay first."""
        if self.is_replaying:
            await self.calls.tasks.until_still()
            self.is_replaying = False

    # ---- errors that the function catches

    def note_error(self, name: str, error: Exception, children: tuple[str, ...] = ()) -> None:
        """Remember the error of a call. If the function gets to a wait afterwards, it has caught it."""
        raised = self.calls.errors.add(name, error, self.calls.tasks.current())
        raised.children = children
        self.calls.errors.unstored.append(raised)

    @property
    def caught(self) -> list[Raised]:
        """The errors that are not stored yet."""
        return list(self.calls.errors.unstored)

    async def store_caught(self, caught: list[Raised], *, is_held: bool = False) -> None:
        """Store some of `caught`; see `Caught.is_held`."""
        unstored = self.calls.errors.unstored
        for at in range(0, len(caught), _ERRORS_AT_ONCE):
            some = caught[at : at + _ERRORS_AT_ONCE]
            await self.write(*(self._row_of(each, is_held) for each in some))
            for each in some:
                with suppress(ValueError):  # another wait has stored it, too
                    unstored.remove(each)

    def _row_of(self, raised: Raised, is_held: bool) -> Put:
        key = self.keys.named("step caught", raised.name, raised.number or 0)
        return Put(key, msgspec.msgpack.encode(raised.caught(is_held)))

    # ---- cancel(tidy=True)

    async def check_cancel(self, name: str) -> Change:
        """Raise `JobCancelledError` in a new call if that is due. Return compares that hold until it is."""
        if self.is_cancelled:
            return Change()
        if await self.rows.store.get(self.keys.tidy) is None:
            return Change((unmoved(self.keys.tidy, None),))
        await self.end_replay()
        key, mine = self.keys.of_run("step cancelled"), codec.encode(name)
        await self.store_caught(self.caught)
        puts = Put(key, mine), self.entry(Entry("cancel", name))
        is_first = await self.commit(Change((unmoved(key, None),), puts))
        if not is_first:
            is_first = (row := await self.rows.store.get(key)) is not None and row.value == mine
        self.is_cancelled = True
        if is_first:
            raise self._cancellation(name)
        return Change()

    async def cancel_earlier_wait(self, name: str, wait: Row) -> None:
        """Raise `JobCancelledError` in a wait that was open when another call got it. It might never end."""
        if not self.is_cancelled or name in self.calls.told:
            return
        cancel = await self.rows.store.get(self.keys.of_run("step cancelled"))
        if cancel is not None and wait.create_revision < cancel.create_revision:
            await self.end_replay()
            self.note_error(name, error := self._cancellation(name))
            await self.store_caught(self.caught)
            raise error

    def _cancellation(self, name: str) -> JobCancelledError:
        self.calls.told.add(name)
        return JobCancelledError(f"{self.what} was cancelled; it may still run steps that undo its work")

    # ---- suspending

    @contextmanager
    def calling(self) -> Iterator[None]:
        """Return the block around a named call. The job does not park while one is under way."""
        is_in_step = self.calls.steps.is_in_step()
        if self.ending is not None:
            raise Suspended
        self.require_claim()
        if self.calls.steps.is_closed and not is_in_step:
            raise Suspended
        with self.calls.tasks.calling(is_in_step):
            yield

    def require_function(self) -> None:
        """Raise unless the function still runs, and has its claim. Tasks that it has left must not go on."""
        self.require_claim()
        if self.calls.steps.is_closed:
            raise Suspended

    async def until_quiet(self, due_s: float = math.inf, poll_s: float = math.inf) -> bool:
        """Within a call, wait until the job's other tasks have got as far as they can.

        Return False if they have not by `due_s`, or if they are busy at `poll_s`; both of `time.monotonic`.
        """
        tasks = self.calls.tasks
        with tasks.idle():
            await asyncio.sleep(0)  # lets tasks begin that the function has just made
            seen = None
            while self.ending is None:
                self.require_function()
                is_busy = tasks.is_busy
                if is_busy or self.looks or (tasks.is_shared and seen != tasks.changes):
                    if time.monotonic() >= (min(due_s, poll_s) if is_busy else due_s):
                        return False
                    seen = None if is_busy or self.looks else tasks.changes
                    await asyncio.sleep(LINGER_S)
                elif caught := self.caught:
                    await self.store_caught(caught, is_held=self._is_leaving)
                else:
                    break
        return True

    async def leave_if_stopping(self) -> None:
        """In place of a new step, give the job back if its worker is stopping.

        Other steps end first, because a task group would cancel them halfway.
        """
        if self.worker is not None and self.worker.is_stopping:
            self._is_leaving = True
            await self.until_quiet()
            self.suspend(Requeued())

    def suspend(self, ending: Ending) -> NoReturn:
        """Leave the function. From now on, all its named calls do the same."""
        if self.ending is None:
            # A step that was refused must not wait for the end of its sibling's wait.
            self.ending = Requeued(tuple(self.calls.open_waits)) if self._is_leaving else ending
        raise Suspended

    # ---- the end

    def left_with(self, error: BaseException) -> BaseException:
        """Note what the function has raised, and return the exception that counts."""
        if isinstance(self.ending, Parked) and any(error is each for each in self.calls.tasks.errors):
            self.ending = None  # only a task that the function has left behind waits
        if isinstance(error, ExceptionGroup) and error.split(JobCancelledError)[1] is None:
            return self.left_with(error.exceptions[0])
        self._error = error
        return error

    async def finish(self, has_timeout: bool) -> None:
        """After the function's end, let its steps finish. `has_timeout`: the worker limits that."""
        await self.calls.steps.finish(lambda: not self.is_stopped, has_timeout=has_timeout)
        causes = [] if self._error is None else self.calls.errors.causes_of(self._error)
        if causes and self.ending is None:
            row = msgspec.msgpack.encode(Causes(self.record.started_ms, causes))
            with suppress(ConflictError, Suspended):  # the job was taken, so this try does not count
                await self.write(Put(self.keys.of_run("step causes"), row))

    async def close(self) -> None:
        """Cancel the function's other tasks, and wait until the results of its steps are stored."""
        self.calls.steps.is_closed = True
        await self.calls.tasks.cancel()
        await self.calls.steps.flush()

    def outcome(self, of_function: bytes | Failure | Ending) -> bytes | Failure | Ending:
        """Return how the try has ended, given what the function has returned or raised."""
        if self.ending is not None:
            if isinstance(of_function, bytes):
                log.warning(
                    "%s has returned after a wait had suspended it; don't catch BaseException", self.what
                )
            return self.ending
        is_told = isinstance(of_function, Failure) and of_function.name == JobCancelledError.__name__
        return Tidied() if self.is_cancelled and (is_told or isinstance(of_function, bytes)) else of_function
