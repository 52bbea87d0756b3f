"""`AsyncWorker`: starts and stops the work on one or more queues, and resumes it after a lost lease."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from types import TracebackType
from typing import Self

from raftstate.errors import (
    ClockOffsetError,
    FailedPreconditionError,
    LeaseNotFoundError,
    RaftstateError,
    WrongClusterError,
)
from raftstate.models.base.outages import AGAIN_S, OUTAGES
from raftstate.models.base.sigterm import Sigterm, listeners
from raftstate.models.base.store import new_lease, release_lease
from raftstate.models.queue.run import introspection
from raftstate.models.queue.stored.record import Rules
from raftstate.models.queue.stored.rows import JobRows, are_empty, log
from raftstate.models.queue.worker.pools.pool import Pool
from raftstate.models.queue.worker.queue_loop import Chore, JobRunner
from raftstate.models.queue.worker.slots import Slots

_WRONG_CLOCK_S = 1.0
"""How often a worker whose clock is over the limit tries to join again."""
_WAIT_S_MAX = 5.0
"""While a worker waits for its store at the start, its pauses double up to this."""
_REMIND_S = 60.0
"""How often it says that it still waits."""


class _StoppedError(Exception):
    """A worker was stopped while it waited for its store."""


class Runners:
    """Works on queues until it is ended, or its lease is.

    Args:
        queues: each with the rules for its jobs.
        pool: runs the jobs.
        ttl_s: the time to live of the lease.
        chore: a background task of another model, which fires the timeouts of agents.
    """

    def __init__(
        self,
        queues: Sequence[tuple[JobRows, Rules]],
        pool: Pool,
        ttl_s: float,
        chore: Chore,
    ) -> None:
        self._queues = [rows for rows, _ in queues]
        self._chore = chore
        self._lease = new_lease(self._queues[0].store, ttl_s)
        self._slots = Slots(pool)
        self.over: asyncio.Future[Exception | None] = asyncio.get_running_loop().create_future()
        """Gets the error after which the work can't continue; None: the queues are empty."""
        self.each = [JobRunner(*queue, self._slots, self._lease, ttl_s, self.over) for queue in queues]

    async def check_store(self) -> None:
        """Raise unless the store answers a read that each worker may make."""
        await self._queues[0].read_limits()

    async def begin(self, until_empty: bool) -> None:
        """Join the queues' workers, and begin to take jobs. Call `end` afterwards, even if this fails."""
        await self._lease.__aenter__()
        for runner in self.each:
            await runner.join()
        self._slots.pool.on_change = self._wake
        first, *others = self.each
        first.begin(self._is_done if until_empty else None, self._chore)
        for runner in others:
            runner.begin(None)

    @property
    def replays_held_jobs(self) -> bool:
        """Whether a runner is about to claim held jobs."""
        return any(runner.held.is_busy for runner in self.each)

    async def _is_done(self) -> bool:
        return not self.replays_held_jobs and await are_empty(self._queues)

    def _wake(self) -> None:
        self._slots.wake()
        for runner in self.each:
            runner.wake()

    async def end(self, grace_s: float) -> None:
        """Take no more jobs, give those that run `grace_s` seconds, and put the rest back."""
        try:
            await asyncio.gather(*(runner.end(grace_s) for runner in self.each))
        finally:
            for runner in self.each:
                runner.cancel()
            await release_lease(self._lease)


class AsyncWorker:
    """Runs jobs in the background, in a `with` block. `AsyncQueue.worker` and `AsyncClient.worker` make it.

    It outlasts outages of the store. Leaving the block ends it tidily: it takes no more jobs, gives those
    that run some time, and puts the rest back without counting their try. SIGTERM, Ctrl-C and a cancel also
    `stop` it, so that no new step begins.

    Args:
        name: the names of its queues.
        prepare: stores their limits and schedules.
        finish: is called after its end.
        pool: runs the jobs.
        new_runners: returns the runners for a new lease.
        grace_s: how long jobs may still run when the worker ends, in seconds.
        until_empty: end when no job waits or runs.
        wait_for_store: outlast an outage at the start, too.
    """

    def __init__(
        self,
        name: str,
        prepare: Callable[[], Awaitable[None]],
        finish: Callable[[], Awaitable[None]] | None,
        pool: Pool,
        new_runners: Callable[[], Runners],
        grace_s: float,
        until_empty: bool,
        wait_for_store: bool = False,
    ) -> None:
        self._name = name
        self._prepare = prepare
        self._finish = finish
        self._pool = pool
        self._new_runners = new_runners
        self._grace_s = grace_s
        self._until_empty = until_empty
        self._waits_for_store = wait_for_store
        self._sigterm = Sigterm()
        self._runners: Runners | None = None
        self._task: asyncio.Task[None] | None = None
        self._waiting: asyncio.Task[None] | None = None
        """Waits for the store at the start."""
        self._has_reported_error = False
        self._stopped_s: float | None = None

    async def __aenter__(self) -> Self:
        if self._runners is not None:
            raise FailedPreconditionError("this worker has begun before; make a new one")
        self._runners = self._new_runners()
        self._sigterm.begin(asyncio.current_task())
        listeners.add(self.stop)
        try:
            if failure := await introspection.self_test():
                log.error("queue %r: this worker runs no job with several tasks: %s", self._name, failure)
            with suppress(_StoppedError):
                await self._start(self._runners)
        except BaseException:
            async with self._sigterm.closing_task():
                await self._end(self._runners, 0)
                raise
        self._task = asyncio.create_task(self._work(self._runners), name="raftstate-worker")
        if self._stopped_s is not None:
            self._task.cancel()
        return self

    async def _start(self, runners: Runners) -> None:
        if self._waits_for_store:
            await self._wait_for(runners.check_store)  # before the pool starts, because `on_start` may use it
            await self._wait_for(self._prepare)
            await self._pool.start()
            await self._wait_for(self._begin_anew)
        else:  # a wrong URL should show at once
            await self._prepare()
            await self._pool.start()
            await runners.begin(self._until_empty)

    async def _wait_for(self, attempt: Callable[[], Awaitable[object]]) -> None:
        """Repeat a part of the start until the store answers. Raises `_StoppedError` after `stop`."""
        task = asyncio.create_task(_until_answered(self._name, attempt))
        self._waiting = task
        try:
            if self._stopped_s is None:
                await asyncio.wait([task])
        finally:
            task.cancel()
            await asyncio.wait([task])
        if task.cancelled():
            raise _StoppedError
        task.result()

    def stop(self) -> None:
        """Take no more jobs, and let no new step begin. Steps that run have `grace` seconds to finish.

        `wait` then returns; leave the block to end the worker. SIGTERM does this to all workers of a process.
        Call it yourself if your program has its own handler, or enters no worker on the main thread. Any
        thread or signal handler may call it.
        """
        if self._stopped_s is None:
            self._stopped_s, self._pool.is_stopping = time.monotonic(), True
            if (task := self._task or self._waiting) is not None:
                with suppress(RuntimeError):  # its loop is closed, so it has ended
                    task.get_loop().call_soon_threadsafe(task.cancel)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        async with self._sigterm.closing_task():
            if self._task is None or self._runners is None:
                return
            task, self._task = self._task, None
            if kind is not None and not issubclass(kind, Exception):
                self.stop()
            task.cancel()
            await asyncio.wait([task])
            used_s = 0 if self._stopped_s is None else time.monotonic() - self._stopped_s
            await self._end(self._runners, max(0, self._grace_s - used_s))
            failure = None if task.cancelled() else task.exception()
            if failure is not None and error is None and not self._has_reported_error:
                raise failure

    async def _end(self, runners: Runners, grace_s: float) -> None:
        try:
            await runners.end(grace_s)
        finally:
            listeners.discard(self.stop)
            try:
                await self._pool.close()
            finally:
                if self._finish is not None:
                    await self._finish()

    async def wait(self) -> None:
        """Wait until the worker ends by itself: with `until_empty`, by `stop`, or by an error that waiting
        can't fix, such as a missing right. That error is raised.
        """
        if (task := self._task) is None:
            raise FailedPreconditionError("this worker does not run; use it in a `with` block")
        await asyncio.wait([task])
        if not task.cancelled():
            self._has_reported_error = True
            task.result()

    async def _work(self, runners: Runners) -> None:
        while (error := await asyncio.shield(runners.over)) is not None:
            # With a wrong clock the lease still holds, so running steps can finish before others take over.
            await runners.end(self._grace_s if isinstance(error, ClockOffsetError) else 0)
            if not _has_lost_lease(error):
                log.error("queue %r: the worker has ended: %s", self._name, error)
                raise error
            log.warning("queue %r: the worker has lost its lease, and its jobs: %s", self._name, error)
            runners = await self._restart()
            log.info("queue %r: the worker has a new lease, and takes jobs again", self._name)

    async def _restart(self) -> Runners:
        while True:
            try:
                return await self._begin_anew()
            except RaftstateError as error:
                if not _may_pass(error):
                    raise
                await asyncio.sleep(_WRONG_CLOCK_S if isinstance(error, ClockOffsetError) else AGAIN_S)

    async def _begin_anew(self) -> Runners:
        """Begin with a new lease. After an error that may pass, this can be called again."""
        runners = self._new_runners()
        self._runners = runners
        try:
            await runners.begin(self._until_empty)
        except RaftstateError as error:
            if _may_pass(error):
                await runners.end(0)
            raise
        return runners


async def _until_answered(name: str, attempt: Callable[[], Awaitable[object]]) -> None:
    """Repeat an attempt during an outage, with backoff and jitter. Log the outage, but not each attempt."""
    task = asyncio.current_task()
    now = asyncio.get_running_loop().time
    assert task is not None
    began_s = now()
    pause_s = AGAIN_S
    told_s: float | None = None
    while True:
        try:
            await attempt()
            break
        except RaftstateError as error:
            if task.cancelling():  # the error has taken the cancel's place; see `through_outages`
                raise asyncio.CancelledError from error
            if not _may_pass(error) or isinstance(error, ClockOffsetError):
                raise
            if told_s is None or now() - told_s >= _REMIND_S:
                told_s = now()
                log.warning("queue %r: the worker waits for its store: %s", name, error)
        await asyncio.sleep(random.uniform(pause_s / 2, pause_s))
        pause_s = min(2 * pause_s, _WAIT_S_MAX)
    if told_s is not None:  # a warning, so that each log which shows the wait also shows its end
        log.warning("queue %r: the store answers after %.0f s", name, now() - began_s)


def _may_pass(error: RaftstateError) -> bool:
    return isinstance(error, OUTAGES) or _has_lost_lease(error)


def _has_lost_lease(error: BaseException) -> bool:
    """Return whether a worker may go on with a new lease."""
    is_reconnected = isinstance(error, WrongClusterError) and error.detail.get("reconnected")
    return bool(is_reconnected) or isinstance(error, LeaseNotFoundError | ClockOffsetError)
