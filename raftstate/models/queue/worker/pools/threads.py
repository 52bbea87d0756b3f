"""The pools that run a worker's jobs on threads.

Threads last as long as the worker, so they keep their connections. A thread can't be interrupted. If its call
is cancelled, the thread is abandoned and a new one replaces it, up to a limit; see `_THREADS_PER_SLOT`.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from queue import SimpleQueue

from typing_extensions import override

from raftstate.models.base.failures import Failure
from raftstate.models.queue.job import AsyncJob
from raftstate.models.queue.run import ending
from raftstate.models.queue.stored.failures import encode_error, encode_result
from raftstate.models.queue.stored.rows import log
from raftstate.models.queue.worker.pools.forks import ForksEnd
from raftstate.models.queue.worker.pools.pool import (
    STOP_S,
    Calls,
    OnLateResult,
    Pool,
    TaskPool,
    cannot_start,
    observe_call,
)
from raftstate.protocol.sealed import acting_for

_THREADS_PER_SLOT = 3
"""The limit on threads, as a multiple of the pool's size. Up to twice the size can be abandoned before the
pool runs fewer jobs at once.
"""

_Outcome = asyncio.Future[bytes | Failure]


class _Thread:
    """Makes calls in order. If it hangs, it does not keep the process alive."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._calls: SimpleQueue[tuple[Callable[[], object], _Outcome] | None] = SimpleQueue()
        threading.Thread(target=self._serve, name="job", daemon=True).start()

    def call(self, function: Callable[[], object]) -> _Outcome:
        outcome: _Outcome = self._loop.create_future()
        self._calls.put((function, outcome))
        return outcome

    def end(self) -> None:
        self._calls.put(None)

    def _serve(self) -> None:
        while (call := self._calls.get()) is not None:
            function, future = call
            try:
                with ForksEnd():
                    outcome = encode_result(function())
            except BaseException as error:  # noqa: BLE001 - it is recorded
                outcome = encode_error(error)
            with suppress(RuntimeError):  # the loop is closed, so nobody waits
                self._loop.call_soon_threadsafe(future.set_result, outcome)
            del call, function, future, outcome  # an idle thread should not hold a job's data


class ThreadPool(Pool):
    """Calls the function on threads.

    Args:
        calls: the function and the hooks.
        size: how many jobs run at once.
        for_threads: returns a job as the function gets it.
    """

    def __init__(self, calls: Calls, size: int, for_threads: Callable[[AsyncJob], object]) -> None:
        super().__init__(calls, size)
        self._for_threads = for_threads
        self._context = copy_context()
        """Each call gets a copy of it."""
        self._idle: asyncio.LifoQueue[_Thread] = asyncio.LifoQueue()
        self._slots = 0
        """How many threads start, are idle, or make a call that somebody waits for."""
        self._is_closed = False

    @property
    @override
    def idle(self) -> int:
        return self._idle.qsize()

    @override
    async def start(self) -> None:
        self._slots = self.size
        starts = [self._add_thread() for _ in range(self.size)]
        for error in await asyncio.gather(*starts, return_exceptions=True):
            if error is not None:
                raise error

    async def _add_thread(self) -> None:
        thread = _Thread()
        try:
            if (on_start := self._calls.on_start) is not None:
                outcome = await asyncio.shield(thread.call(partial(self._context.copy().run, on_start)))
                if isinstance(outcome, Failure) and not outcome.is_final:
                    raise cannot_start("a thread of the worker", outcome)
        except BaseException:
            thread.end()
            raise
        self._idle.put_nowait(thread)
        self.on_change()

    @override
    async def call(self, job: AsyncJob, late: OnLateResult | None, has_ended: bool) -> bytes | Failure:
        thread = await self._idle.get()
        context = self._context.copy()
        context.run(acting_for.set, job._record.sealed_for)
        running = thread.call(partial(context.run, self._for_job, job, has_ended))
        try:
            outcome = await asyncio.shield(running)
        except asyncio.CancelledError:
            queue_and_id = job.queue, job.id
            self.abandoned_calls.append(queue_and_id)
            self.abandoned_at_s[queue_and_id] = asyncio.get_running_loop().time()
            self._slots -= 1
            running.add_done_callback(partial(self._on_late_return, thread, queue_and_id, late))
            if self._slots + len(self.abandoned_calls) < _THREADS_PER_SLOT * self.size:
                self._slots += 1
                self.in_background(self._add_thread())
            raise
        self._idle.put_nowait(thread)
        return outcome

    def _for_job(self, job: AsyncJob, has_ended: bool) -> object:
        job._run.thread = threading.current_thread()
        try:
            with observe_call(job, has_ended):
                return self._calls.for_job(self._for_threads(job), has_ended)
        except Exception as error:
            ending.left_with(job._run, error)
            raise

    def _on_late_return(
        self, thread: _Thread, left: tuple[str, str], late: OnLateResult | None, running: _Outcome
    ) -> None:
        self.abandoned_calls.remove(left)
        if left not in self.abandoned_calls:
            del self.abandoned_at_s[left]
        if self._is_closed or self._slots >= self.size:
            self._end(thread)
        else:
            self._slots += 1
            self._idle.put_nowait(thread)
        if not self._is_closed and late is not None and isinstance(result := running.result(), bytes):
            self.in_background(late(result))
        self.on_change()

    def _end(self, thread: _Thread) -> _Outcome:
        ending = thread.call(partial(self._context.copy().run, self._on_stop))
        thread.end()
        return ending

    def _on_stop(self) -> None:
        try:
            if self._calls.on_stop is not None:
                self._calls.on_stop()
        except Exception:  # noqa: BLE001 - nobody waits for this thread any more
            log.exception("on_stop has failed")

    async def _stop(self) -> None:
        self._is_closed = True
        if ending := [self._end(self._idle.get_nowait()) for _ in range(self.idle)]:
            await asyncio.wait(ending, timeout=STOP_S)


class MixedPool(ThreadPool):
    """The pool of an asyncio worker that has plain functions, too.

    It calls these on threads, and coroutine functions and the hooks on the event loop.
    """

    def __init__(self, calls: Calls, size: int, for_threads: Callable[[AsyncJob], object]) -> None:
        super().__init__(Calls(calls.function, None, None, None), size, for_threads)
        self._tasks = TaskPool(calls, size)
        self.has_on_end = self._tasks.has_on_end

    @override
    async def start(self) -> None:
        await self._tasks.start()
        await super().start()

    @override
    async def call(self, job: AsyncJob, late: OnLateResult | None, has_ended: bool) -> bytes | Failure:
        if has_ended or self._calls.is_async(job.queue):
            return await self._tasks.call(job, late, has_ended)
        return await super().call(job, late, has_ended)

    async def _stop(self) -> None:
        await super()._stop()
        await self._tasks.close()
