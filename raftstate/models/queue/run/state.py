"""The state of one run of a job's function, from its replay to its suspension or its end.

A job's function runs again from its start after each wait. The terms:

- A *call* is a named step, wait or child.
- A run is a *replay* for as long as it only repeats calls whose results are stored.
- To *suspend* the function is to leave it by raising `Suspended`. If a wait did that, the worker then *parks*
  the job: it stays in the store without a worker until the wait can end.
- A *tidy* cancel raises `JobCancelledError` in the function, so that it can undo its work.
- A step is *cut* if the function itself cancels it halfway, as `asyncio.timeout` does.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Generator
from contextlib import suppress
from contextvars import ContextVar
from functools import cached_property
from typing import Any, NoReturn, Protocol

import msgspec

from raftstate._util.loop_lock import LoopLock
from raftstate.errors import ConflictError, DataLossError, JobCancelledError
from raftstate.models.base.change import Change, unmoved
from raftstate.models.base.failures import Failure
from raftstate.models.base.scan import DELETED_KEYS_MAX, read_keys
from raftstate.models.base.steps.blocks import block
from raftstate.models.base.steps.kept import is_final
from raftstate.models.base.steps.running import RunningSteps
from raftstate.models.base.store import Row
from raftstate.models.codec import codec
from raftstate.models.queue.run.claim import JobClaim, Suspended
from raftstate.models.queue.run.raised import Causes, Raised, RaisedErrors
from raftstate.models.queue.run.replay import Replay
from raftstate.models.queue.run.slow_steps import SlowSteps
from raftstate.models.queue.run.tasks import LINGER_S, JobTasks, tasks_in_groups
from raftstate.models.queue.stored.caught import Caught
from raftstate.models.queue.stored.failures import encode_error
from raftstate.models.queue.stored.record import JobRecord
from raftstate.models.queue.stored.rows import JobRows, log
from raftstate.models.queue.stored.wait_keys import NAME_LENGTH_MAX
from raftstate.models.queue.stored.wait_record import Ending, Parked, Requeued, Tidied
from raftstate.models.queue.timeline.events import TimelineRow
from raftstate.models.queue.timeline.notes import CallOrder
from raftstate.protocol.operations import Delete, Put

_ERRORS_AT_ONCE = 3
"""How many caught errors are stored in one transaction. etcd limits a transaction to 1.5 MB."""
_CUT_MARGIN_S = 2.0
"""Extra time in `repeat_cut`. A replay reaches the step sooner, so more of the function's timeout is left."""
_REFUSED_MAX = 30
"""The maximum number of names from `_Calls.refused` that are stored in the job's record."""

_started_by: ContextVar[JobRun | None] = ContextVar("raftstate_job_run", default=None)
"""The run whose coroutine function has started the current task."""


class Worker(Protocol):
    """The part of a worker that a run uses."""

    async def has_stopped(self) -> bool:
        """Return whether no new step may begin."""


class _Calls:
    """The state of a run's calls. It is created at the first call, because many jobs make none."""

    def __init__(self, run: JobRun) -> None:
        job = run.record
        identity = "job", run.queue_name, job.id, job.created_ms, job.generation
        self.steps = RunningSteps(run.what, identity)
        self.slow = SlowSteps(run)
        self.tasks = JobTasks(run.task)
        self.errors = RaisedErrors()
        self.order = CallOrder(run.numbers)
        self.open_waits: dict[str, Parked] = {}
        """The waits that can't end yet, by their names."""
        self.pauses: set[str] = set()
        """The names of the waits between attempts."""
        self.refused: list[str] = []
        """The steps that did not begin, because the worker is stopping."""
        self.cut: dict[str, float] = {}
        """The steps that the function has cancelled halfway, and after how many seconds."""
        self.storing = asyncio.Lock()
        self.replay = Replay(job.resumes_after)
        self.cancelled_calls: set[str] = set()
        """The calls that have raised `JobCancelledError`."""


class JobRun(JobClaim):
    """A job while its function runs."""

    worker: Worker | None = None
    task: asyncio.Task[Any] | None = None
    """The task of the function."""
    ending: Ending | None = None
    """Why the function was suspended; None: it was not."""
    is_cancelled = False
    """Whether this run or an earlier one has got `JobCancelledError`."""
    polls_in_flight = 0
    """How many open waits are polling the store."""
    thread = 0
    """The id of the function's thread, if it is no coroutine."""
    own_steps = 0
    """How many nested steps the function's thread is currently running."""
    not_before_ms = 0
    """The end of the last pause that a step's `wait` function has asked for."""
    early_outcome: bytes | Failure | Ending | None = None
    """The outcome of a function in a child process, while its steps still run."""
    _error: BaseException | None = None
    _late_failure: Failure | None = None
    _has_finished = False
    _is_loaded = False
    _cancelled_at: str | None = None

    def __init__(self, rows: JobRows, record: JobRecord) -> None:
        super().__init__(rows, record)
        self._calls: list[_Calls] = []
        """Holds the state once the first named call creates it. If threads race, the first item wins."""

    def begin_task(self) -> None:
        """Take note that the function runs in the current task."""
        self.task = asyncio.current_task()
        _started_by.set(self)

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
    def _loading(self) -> LoopLock:
        return LoopLock()

    def entry(self, entry: TimelineRow) -> Put:
        """Return the row that adds something to the timeline, with notes on the order of the calls."""
        return super().entry(self.calls.order.with_notes(entry))

    # ---- what earlier runs have stored

    async def replay(self, name: str, children: tuple[str, ...] = ()) -> None:
        """Raise the error that this call has raised in an earlier run, if the function caught it then."""
        if not self._is_loaded:
            await self._load()
        errors = self.calls.errors
        key = self.keys.named("step caught", name, errors.counts[name])
        if (row := await self.stored(key)) is not None:
            caught = codec.decode_row(row.value, Caught, f"an error of {self.what}")
            if self.calls.replay.was_open(name):
                await self.end_replay(name)
            if caught.is_held:
                await self.commit(Change((), (Delete(key),)))
            await errors.take_turn(caught.order, self.calls.tasks.is_shared)
            raised = errors.add(name, caught.for_replay(), self.calls.tasks.current())
            raised.children, raised.order = children, caught.order
            if caught.is_held:
                errors.unstored.append(raised)
            if isinstance(raised.error, JobCancelledError):
                self.calls.cancelled_calls.add(name)
            raise raised.error
        if name == self._cancelled_at:
            self._cancelled_at = None
            raise self._cancellation(name)

    async def _load(self) -> None:
        async with self._loading.here():
            if self._is_loaded:
                return
            cached_rows, prefix, orders = await self.read_ahead(), self.keys.of_run("step caught"), []
            if self.record.generation and not cached_rows:
                await self._delete_earlier()
            for value in (row.value for key, row in cached_rows.items() if key.startswith(prefix)):
                with suppress(DataLossError):  # the call that needs this row reports that
                    orders.append(codec.decode_row(value, Caught, "an error").order)
            self.calls.errors.expect(orders)
            row = await self.stored(self.keys.of_run("step cancelled"))
            if row is not None:
                self.is_cancelled, self._cancelled_at = True, codec.decode(row.value)
            self._is_loaded = True

    async def _delete_earlier(self) -> None:
        """Delete the rows from before the last `again`. They may be too many for that call's own commit."""
        for start, end in self.keys.earlier:
            while rows := (await read_keys(self.rows.store, start, end, DELETED_KEYS_MAX)).kvs:
                await self.commit(Change((), (Delete(start, range_end=rows[-1].key + b"\x00"),)))

    # ---- the log and the progress

    async def report(self, row: Put) -> None:
        """Write a line of the log, or the progress, unless this is a replay."""
        is_other_task = self.task is not None and asyncio.current_task() is not self.task
        if is_other_task:
            self._end_stray_task()
        self.require_claim()
        if not (is_other_task or self.has_calls or self.record.resumes_after is not None):
            await self.write(row)
            return
        with self._track_call(self.calls.steps.is_in_step()):  # the job must not park in between
            if self.calls.replay.is_on:
                self.calls.replay.hold(self.calls.tasks.current(), row)
            else:
                await self.write(row)

    async def end_replay(self, name: str) -> None:
        """Call this when a call gets further than in earlier runs. Other tasks finish their replay first."""
        replay, tasks = self.calls.replay, self.calls.tasks
        if replay.is_on:
            await tasks.until_still()
            replay.is_on = False
            for row in replay.rows_before(tasks.current(), name):
                await self.write(row)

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
        """Store those of the errors that are not stored yet. For `is_held`, see `Caught.is_held`."""
        unstored = self.calls.errors.unstored
        async with self.calls.storing:  # many waits may want to store the same ones
            pending = [each for each in caught if each in unstored]
            for at in range(0, len(pending), _ERRORS_AT_ONCE):
                batch = pending[at : at + _ERRORS_AT_ONCE]
                await self.write(*(self._row_of(each, is_held) for each in batch))
                for each in batch:
                    unstored.remove(each)

    def _row_of(self, raised: Raised, is_held: bool) -> Put:
        key = self.keys.named("step caught", raised.name, raised.number or 0)
        return Put(key, msgspec.msgpack.encode(raised.to_stored(is_held)))

    # ---- cancel(tidy=True)

    async def check_cancel(self, name: str) -> Change:
        """Raise `JobCancelledError` in a new call, if a tidy cancel was requested and no call has raised it.

        If none was requested, return compares that hold until one is.
        """
        if self.is_cancelled:
            return Change()
        if await self.rows.store.get(self.keys.tidy) is None:
            return Change((unmoved(self.keys.tidy, None),))
        await self.end_replay(name)
        key, encoded_name = self.keys.of_run("step cancelled"), codec.encode(name)
        await self.store_caught(self.caught)
        puts = Put(key, encoded_name), self.entry(TimelineRow("cancel", name))
        is_first = await self.commit(Change((unmoved(key, None),), puts))
        if not is_first:
            row = await self.rows.store.get(key)  # only the answer may have been lost
            is_first = row is not None and row.value == encoded_name
        self.is_cancelled = True
        if is_first:
            raise self._cancellation(name)
        return Change()

    async def cancel_earlier_wait(self, name: str, wait: Row) -> None:
        """Raise `JobCancelledError` in a wait that was already open when another call raised that error.

        Otherwise the wait might never end.
        """
        if not self.is_cancelled or name in self.calls.cancelled_calls:
            return
        cancel = await self.rows.store.get(self.keys.of_run("step cancelled"))
        if cancel is not None and wait.create_revision < cancel.create_revision:
            await self.end_replay(name)
            error = self._cancellation(name)
            self.note_error(name, error)
            await self.store_caught(self.caught)
            raise error

    def _cancellation(self, name: str) -> JobCancelledError:
        self.calls.cancelled_calls.add(name)
        return JobCancelledError(f"{self.what} was cancelled; it may still run steps that undo its work")

    # ---- suspending

    @block
    def calling(self) -> Generator[None]:
        """Wrap a named call. The job does not park while one is in progress."""
        is_in_step = self.calls.steps.is_in_step()
        if self.ending is not None:
            raise Suspended
        self._end_stray_task()
        self.require_claim()
        if self.calls.replay.is_on:
            self.calls.replay.note_call(self.calls.tasks.current())
        with self._track_call(is_in_step):
            yield

    @block
    def _track_call(self, is_in_step: bool) -> Generator[None]:
        with self.calls.tasks.calling(is_in_step):
            try:
                yield
            except asyncio.CancelledError:
                if self.calls.tasks.current() in self.calls.tasks.grouped:
                    raise Suspended from None
                raise

    def _end_stray_task(self) -> None:
        """End a task of the function that makes a call after the try's end."""
        if self._has_finished and self.is_stopped and _started_by.get() is self:
            raise Suspended if asyncio.current_task() in tasks_in_groups() else asyncio.CancelledError

    async def require_function(self) -> None:
        """Raise unless the function still runs and holds its claim. This stops tasks that outlive it."""
        self.require_claim()
        if self.calls.steps.is_closed:
            if self.calls.tasks.current() is not None:
                await asyncio.Future()  # until `close`: an error would make a task group cancel its steps
            raise Suspended

    async def until_quiet(self, due_s: float = math.inf, poll_s: float = math.inf) -> bool:
        """Within a call, wait until the job's other tasks have got as far as they can.

        Return False if they have not by `due_s`, or are busy at `poll_s`. Both are `time.monotonic` times.
        """
        tasks = self.calls.tasks
        with tasks.idle():
            await asyncio.sleep(0)  # lets tasks begin that the function has just made
            seen = None  # `tasks.changes` before the last pause; if it stays the same, all tasks are idle
            while self.ending is None:
                await self.require_function()
                is_busy = tasks.is_busy
                if is_busy or self.polls_in_flight or (tasks.is_shared and seen != tasks.changes):
                    if time.monotonic() >= (min(due_s, poll_s) if is_busy else due_s):
                        return False
                    seen = None if is_busy or self.polls_in_flight else tasks.changes
                    await asyncio.sleep(LINGER_S)
                elif caught := self.caught:
                    await self.store_caught(caught, is_held=bool(self.calls.refused))
                elif self.calls.refused and self.calls.cut:
                    await self._store_cut()
                else:
                    break
        return True

    async def _store_cut(self) -> None:
        async with self.calls.storing:
            for name, seconds in list(self.calls.cut.items()):
                await self.write(Put(self.keys.named("step cut", name), codec.encode(seconds)))
                self.calls.cut.pop(name, None)

    async def repeat_cut(self, name: str) -> None:
        """Give the function the time to cancel a step again, if it did so before its worker stopped.

        Otherwise a stop in the handler of a timeout would run both the handler and the step.
        """
        self.calls.cut.pop(name, None)
        key = self.keys.named("step cut", name)
        if (row := await self.stored(key)) is not None:
            self.calls.cut[name] = seconds = codec.decode_row(row.value, float, "a cancelled step")
            await self.commit(Change((), (Delete(key),)))
            await asyncio.sleep(seconds + _CUT_MARGIN_S)
            del self.calls.cut[name]

    async def leave_if_stopping(self, name: str) -> None:
        """In place of a new step, give the job back if its worker is stopping.

        Other steps end first, because a task group would cancel them halfway.
        """
        if self.worker is not None and await self.worker.has_stopped():
            self.calls.refused.append(name)
            await self.until_quiet()
            self.suspend(Requeued())

    def suspend(self, ending: Ending) -> NoReturn:
        """Leave the function by raising `Suspended`. All its later named calls raise that, too."""
        if self.ending is None:
            self.ending = ending
            if refused := self.calls.refused:  # they must not wait for the end of a sibling's wait
                names = *self.calls.open_waits, *(name[:NAME_LENGTH_MAX] for name in refused[:_REFUSED_MAX])
                self.ending = Requeued(names, self.not_before_ms)
        raise Suspended

    # ---- the end

    def left_with(self, error: BaseException) -> BaseException:
        """Note what the function has raised, and return the exception that counts."""
        if isinstance(self.ending, Parked) and any(error is each for each in self.calls.tasks.errors):
            self.ending = None  # the wait belongs to a task that the function has abandoned
        if isinstance(error, ExceptionGroup) and error.split(JobCancelledError)[1] is None:
            return self.left_with(error.exceptions[0])
        self._error = error
        return error

    async def finish(self, has_timeout: bool) -> None:
        """Let the running steps finish after the function has ended.

        `has_timeout`: whether the job has a timeout, with which the worker limits this wait.
        """
        self._has_finished = True
        if not self.has_calls:
            return
        calls, known = self.calls, len(self.calls.tasks.errors)
        await calls.steps.finish(lambda: not self.is_stopped, has_timeout=has_timeout)
        if self.ending is not None:
            return
        rows = calls.replay.last_rows(None)
        if self._error is not None:
            await calls.tasks.until_still()
            # A non-retryable error wins even if another task failed first. Otherwise its step would rerun.
            final = next(filter(is_final, calls.tasks.errors_after(self._error, known)), None)
            if final is not None:
                self._error, self._late_failure = final, encode_error(final)
            if causes := calls.errors.causes_of(self._error):
                row = msgspec.msgpack.encode(Causes(self.record.started_ms, causes))
                rows.append(Put(self.keys.of_run("step causes"), row))
        with suppress(ConflictError, Suspended):  # the job was taken, so this try does not count
            for each in rows:
                await self.write(each)

    async def close(self) -> None:
        """Cancel the function's other tasks, and wait until the results of its steps are stored."""
        self.calls.steps.is_closed = self.is_stopped = True
        self.calls.slow.close()
        await self.calls.tasks.cancel()
        await self.calls.steps.flush()

    def outcome(self, result: bytes | Failure | Ending) -> bytes | Failure | Ending:
        """Return how the try has ended, given what the function has returned or raised."""
        if self.ending is not None:
            if isinstance(result, bytes):
                log.warning(
                    "%s has returned after a wait had suspended it; don't catch BaseException", self.what
                )
            return self.ending
        ended_by_cancel = isinstance(result, Failure) and result.name == JobCancelledError.__name__
        if self.is_cancelled and (ended_by_cancel or isinstance(result, bytes)):
            return Tidied()
        if isinstance(result, Failure) and self.not_before_ms:
            result = msgspec.structs.replace(result, not_before_ms=self.not_before_ms)
        return self._late_failure or result
