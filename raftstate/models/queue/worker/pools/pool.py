"""A pool runs a worker's function in tasks, threads or processes. This module has `Pool` and `TaskPool`.

A pool lasts as long as its worker, through all its leases.
"""

from __future__ import annotations

import asyncio
import decimal
import inspect
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Generator
from typing import Any, NamedTuple

from typing_extensions import override

from raftstate.errors import FailedPreconditionError, InvalidArgumentError
from raftstate.models.base import telemetry
from raftstate.models.base.failures import Failure
from raftstate.models.base.steps.blocks import block
from raftstate.models.queue.definition import Definition
from raftstate.models.queue.job import AsyncJob
from raftstate.models.queue.run import ending
from raftstate.models.queue.run.calls import WorkerCalls
from raftstate.models.queue.run.introspection import is_from_signal
from raftstate.models.queue.run.kept_rows import KeptRows
from raftstate.models.queue.stored.failures import encode_error, encode_result
from raftstate.models.queue.stored.rows import log
from raftstate.models.queue.stored.wait_record import Ending
from raftstate.models.queue.worker.pools.forks import ForksEnd
from raftstate.protocol.clocks import on_refusal
from raftstate.protocol.sealed import acting_for
from raftstate.protocol.unawaited import AwaitCheck

STOP_S = 5.0
"""How long a worker that ends waits for `on_stop`."""

TryEnd = bytes | Failure | Ending
"""How a try has ended: with an encoded result, with a failure, or in another way."""
OnLateResult = Callable[[bytes], Coroutine[Any, Any, None]]
"""A callback for the result of a call that was cancelled, but has returned anyway."""


class ByQueue(dict[str, Callable[[Any], object]]):
    """Maps queue names to functions, for a worker with one function for each queue."""

    def __call__(self, job: Any) -> object:
        """Call the function of a job's queue."""
        return self[job.queue](job)


class Calls(NamedTuple):
    """The user's code in a worker: its function and its hooks; see `AsyncQueue.work`."""

    function: Callable[[Any], object]
    on_start: Callable[[], object] | None
    on_stop: Callable[[], object] | None
    on_end: Callable[[Any], object] | None

    def checked(self) -> Calls:
        """Return this object. Raises InvalidArgumentError."""
        for field, each in self._asdict().items():
            if not callable(each) and (each is not None or field == "function"):
                raise InvalidArgumentError(f"{field} must be callable, got {each!r:.80}", field=field)
        if isinstance(self.function, Definition):
            raise InvalidArgumentError(
                f"job {self.function.name!r} is a definition, which names its own queue; give it to"
                " store.work() or store.worker()",
                field="function",
            )
        return self

    def is_async(self, queue: str) -> bool:
        """Return whether the function for a queue's jobs is a coroutine function."""
        function = self.function
        return inspect.iscoroutinefunction(function[queue] if isinstance(function, ByQueue) else function)

    def for_job(self, job: Any, has_ended: bool) -> object:
        """Call the function with a job, or `on_end` with one that has ended."""
        return self.on_end(job) if has_ended and self.on_end else self.function(job)


class Pool(ABC):
    """Calls a worker's function for up to `size` jobs at once."""

    def __init__(self, calls: Calls, size: int) -> None:
        self._calls = calls
        self._background: set[asyncio.Task[None]] = set()
        self.size = size
        self.kept_rows = KeptRows()
        self.has_on_end = calls.on_end is not None
        self.abandoned_calls: list[tuple[str, str]] = []
        """The queues and ids of jobs whose calls were cancelled, and still run."""
        self.abandoned_at_s: dict[tuple[str, str], float] = {}
        """Since when each of these calls has blocked its job in this worker, on the loop's clock."""
        self.is_stopping = False
        """Whether no new job or step may begin. A signal's handler sets it."""
        self.replays = False
        """Whether a function runs again from its start after each new outcome, as tests may ask."""
        self.error: Exception | None = None
        """Why the pool can't go on."""
        self.on_change: Callable[[], None] = lambda: None
        """Is called when there is new room, or an `error`."""

    @property
    @abstractmethod
    def idle(self) -> int:
        """How many calls could begin at once."""

    async def has_stopped(self) -> bool:
        """Return `is_stopping`. This is async because a child process has to ask its parent."""
        return self.is_stopping

    @abstractmethod
    async def start(self) -> None:
        """Get ready for calls. Call `close` afterwards, even if this fails."""

    async def ready(self) -> None:  # noqa: B027 - only processes take long to start
        """Wait for a child process that starts. That time must not count against the timeout of a call."""

    @abstractmethod
    async def call(self, job: AsyncJob, late: OnLateResult | None, has_ended: bool) -> TryEnd:
        """Return the encoded result of `Calls.for_job`, or why there is none. See `ending.outcome_of`."""

    @abstractmethod
    async def _stop(self) -> None: ...

    async def close(self) -> None:
        """Wait a while for what runs in the background, and end the threads or processes."""
        try:
            if self._background:
                await asyncio.wait(self._background, timeout=STOP_S)
        finally:
            self.kept_rows.clear()
            for task in self._background:
                task.cancel()
            await self._stop()

    async def report_end(self, job: AsyncJob, timeout_s: float | None) -> None:
        """Call `on_end`. The job is recorded, so a failure is only logged."""
        await self.ready()
        try:
            async with asyncio.timeout(timeout_s):
                outcome = await self.call(job, None, has_ended=True)
        except TimeoutError:
            outcome = Failure(f"it took longer than {timeout_s} s")
        if isinstance(outcome, Failure) and not outcome.is_final:  # final: it has returned no plain data
            log.error("on_end has failed for %r: %s", job, outcome.traceback.rstrip() or outcome.text)

    def in_background(self, work: Coroutine[Any, Any, None]) -> None:
        """Do work that may outlast a lease. Its error ends the worker."""
        task = asyncio.create_task(work, name="raftstate-worker")
        self._background.add(task)
        task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._background.discard(task)
        if not task.cancelled() and isinstance(error := task.exception(), Exception):
            self._fail(error)

    def _fail(self, error: Exception) -> None:
        self.error = self.error or error
        self.on_change()


@block
def observe_call(job: AsyncJob, has_ended: bool) -> Generator[None]:
    """Wrap `Calls.for_job`, in the task, thread or process of the call.

    It traces the function. If the store refuses one of its writes for a wrong clock, the function is left as
    after a lost lease. The call gets its own decimal context, because copied context variables share that.
    """
    if has_ended:
        with decimal.localcontext():
            yield
        return

    def leave() -> None:
        if is_running:  # a task that the function has started may outlive it
            job._run.claim.leave_for_clock()

    is_running, before = True, on_refusal.set(leave)
    try:
        with decimal.localcontext(), telemetry.trace_job(job.queue, job.id, job.tries, job._record.trace):
            yield
    finally:
        is_running = False
        on_refusal.reset(before)


def check_awaits(job: AsyncJob) -> AwaitCheck:
    """Return the block that logs a missing `await` in a plain job. A typed job fails its try instead."""
    check = AwaitCheck("it did nothing, and `if` takes it for true", only=WorkerCalls, allows_late=True)
    if job._rules.types is None:
        check.watch(job)
    return check


def cannot_start(what: str, failure: Failure) -> FailedPreconditionError:
    """Return the error for a thread or a process that has failed before its first job."""
    error = FailedPreconditionError(f"{what} can't start: {failure.text}")
    if failure.traceback:
        error.add_note(failure.traceback.rstrip())
    return error


class TaskPool(Pool):
    """Calls the function in the task of each job."""

    _has_started = False

    @property
    @override
    def idle(self) -> int:
        return self.size

    @override
    async def start(self) -> None:
        if self._calls.on_start is not None:
            await _await_if_needed(self._calls.on_start())
        self._has_started = True

    async def _stop(self) -> None:
        if self._has_started and self._calls.on_stop is not None:
            await _await_if_needed(self._calls.on_stop())

    @override
    async def call(self, job: AsyncJob, late: OnLateResult | None, has_ended: bool) -> bytes | Failure:
        acting_for.set(job._record.sealed_for)
        job._run.begin_task()
        try:
            with ForksEnd(), observe_call(job, has_ended), check_awaits(job):
                return encode_result(await _await_if_needed(self._calls.for_job(job, has_ended)))
        except (KeyboardInterrupt, GeneratorExit):
            raise
        except BaseException as error:
            # `cancelling` alone says nothing: before Python 3.13, a task group that fails leaves it set.
            task = asyncio.current_task()
            is_cancelled = isinstance(error, asyncio.CancelledError) and task and task.cancelling()
            if is_cancelled or (isinstance(error, SystemExit) and is_from_signal(error)):
                raise
            return encode_error(ending.left_with(job._run, error))


async def _await_if_needed(result: object) -> object:
    # A plain function has done its work by now, so refusing its result would only repeat that work.
    return await result if inspect.isawaitable(result) else result
