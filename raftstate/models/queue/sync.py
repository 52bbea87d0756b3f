"""Queues for threads."""

from __future__ import annotations

import asyncio
import contextvars
import inspect
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import datetime, timedelta
from queue import Empty, SimpleQueue
from typing import Any, ParamSpec, TypeVar

from raftstate._util.sync_wrapper import Run, SyncIterator, SyncWrapper, blocking, opening
from raftstate.errors import InvalidArgumentError, JobFailedError
from raftstate.models.base.arguments import check_whole
from raftstate.models.base.follow import Follower
from raftstate.models.base.sigterm import SyncBlock
from raftstate.models.queue.job import AsyncJob
from raftstate.models.queue.queue import GRACE_S, TTL_S, AsyncQueue
from raftstate.models.queue.rows import Status
from raftstate.models.queue.worker import AsyncWorker

P = ParamSpec("P")
T = TypeVar("T")

_IDLE_S = 5.0
"""A thread ends after this long without a job."""


class Job(SyncWrapper[AsyncJob]):
    """A job for threads; see `AsyncJob`, whose attributes it has."""

    id: str
    new: bool
    token: int
    is_stopped: bool
    data: Any
    status: Status
    tries: int
    error: str | None
    error_type: str | None
    traceback: str | None
    priority: int
    group: str | None
    cron: str | None
    created_at: datetime
    due_at: datetime | None
    started_at: datetime | None
    ended_at: datetime | None

    def __getattr__(self, name: str) -> Any:
        if name not in Job.__annotations__:
            raise AttributeError(f"a job has no attribute {name!r}", name=name, obj=self)
        return getattr(self._async, name)

    def __repr__(self) -> str:
        return repr(self._async)

    refresh = blocking(AsyncJob.refresh)
    result = blocking(AsyncJob.result)
    cancel = blocking(AsyncJob.cancel)
    retry = blocking(AsyncJob.retry)
    delete = blocking(AsyncJob.delete)
    logs = blocking(AsyncJob.logs)
    follow = opening(AsyncJob.follow, Follower)
    last_progress = blocking(AsyncJob.last_progress)
    log = blocking(AsyncJob.log)
    progress = blocking(AsyncJob.progress)

    def step(self, name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a function once for this job, on the calling thread; see `AsyncJob.step`."""
        _require_plain(function)
        kept: list[T] = self._run(self._async.begin_step(name))
        try:
            return kept[0] if kept else self._run(self._async.end_step(name, function(*args, **kwargs)))
        except BaseException:
            self._async.forget_step(name)
            raise


class Worker(SyncBlock[AsyncWorker]):
    """Runs jobs on threads, within `with`; see `AsyncWorker`. `Queue.worker` makes it."""

    def wait(self) -> None:
        """See `AsyncWorker.wait`."""
        self._run(self._async.wait())


class Queue(SyncWrapper[AsyncQueue]):
    """A queue for threads; see `AsyncQueue`. `Client.queue` makes it. Threads may share it."""

    def __init__(self, inner: AsyncQueue, run: Run) -> None:
        super().__init__(inner, run)
        self.name = inner.name

    stats = blocking(AsyncQueue.stats)

    def add(
        self,
        data: object = None,
        *,
        id: str | None = None,
        delay: float | timedelta = 0,
        priority: int = 0,
        group: str | None = None,
        cron: str | None = None,
        zone: str = "UTC",
        timeout: float | None = None,
    ) -> Job:
        """Add a job; see `AsyncQueue.add`."""
        adding = self._async.add(
            data, id=id, delay=delay, priority=priority, group=group, cron=cron, zone=zone, timeout=timeout
        )
        return Job(self._run(adding), self._run)

    def job(self, id: str, *, timeout: float | None = None) -> Job | None:
        """Return the job with this id; None: there is none, or it has expired."""
        found = self._run(self._async.job(id, timeout=timeout))
        return None if found is None else Job(found, self._run)

    def jobs(self, *, status: Status | None = None, timeout: float | None = None) -> Iterator[Job]:
        """Return the jobs, as an iterator; see `AsyncQueue.jobs`."""
        jobs = SyncIterator(self._async.jobs(status=status, timeout=timeout), self._run)
        return (Job(job, self._run) for job in jobs)

    def worker(
        self,
        function: Callable[[Job], object],
        *,
        threads: int = 1,
        ttl: float = TTL_S,
        grace: float = GRACE_S,
        until_empty: bool = False,
    ) -> Worker:
        """Return a worker that runs jobs in the background, within `with`. See `work`."""
        _require_plain(function)
        check_whole(threads, "threads", 1)
        pool, context = _Threads(), contextvars.copy_context()

        async def call(job: AsyncJob) -> object:
            return await pool.call(lambda: context.copy().run(function, Job(job, self._run)))

        inner = self._async.worker(call, tasks=threads, ttl=ttl, grace=grace, until_empty=until_empty)
        return Worker(inner, self._run)

    def work(
        self,
        function: Callable[[Job], object],
        *,
        threads: int = 1,
        ttl: float = TTL_S,
        grace: float = GRACE_S,
        until_empty: bool = False,
    ) -> None:
        """Run jobs until Ctrl-C or SIGTERM; see `AsyncQueue.work`. `threads`: how many run at once.

        A thread can't be interrupted. If its job is cancelled or takes too long, it runs on beside the
        others, and what it returns is ignored; see `AsyncJob.is_stopped`.
        """
        with self.worker(function, threads=threads, ttl=ttl, grace=grace, until_empty=until_empty) as worker:
            worker.wait()


def _require_plain(function: Callable[..., object]) -> None:
    if not callable(function):
        raise InvalidArgumentError(f"function must be callable, got {function!r:.80}", field="function")
    if inspect.iscoroutinefunction(function):
        raise InvalidArgumentError(
            f"function must be a plain function, got {function!r:.80}; only queues of"
            " `raftstate.connect_async` take coroutine functions",
            field="function",
        )


class _Threads:
    """Calls functions on threads, as many as are needed. A thread that hangs does not keep the process alive,
    unlike those of `concurrent.futures`.
    """

    def __init__(self) -> None:
        self._calls: SimpleQueue[Callable[[], None]] = SimpleQueue()
        self._idle = threading.Semaphore(0)

    async def call(self, function: Callable[[], object]) -> object:
        """Return what a function returns; raise what it raises."""
        loop = asyncio.get_running_loop()
        ended: asyncio.Future[tuple[object, BaseException | None]] = loop.create_future()

        def tell(result: object, error: BaseException | None) -> None:
            if not ended.done():
                ended.set_result((result, error))

        def run() -> None:
            result, error = None, None
            try:
                result = function()
            except BaseException as raised:  # noqa: BLE001 - raised again below
                error = raised
            self._idle.release()
            with suppress(RuntimeError):  # the loop is closed, so nobody waits
                loop.call_soon_threadsafe(tell, result, error)

        if not self._idle.acquire(blocking=False):
            threading.Thread(target=self._serve, name="job", daemon=True).start()
        self._calls.put(run)
        result, error = await ended
        if error is None:
            return result
        if isinstance(error, Exception) and not isinstance(error, StopIteration):
            raise error
        raise JobFailedError(f"the function raised {error!r}") from error  # SystemExit would end the loop

    def _serve(self) -> None:
        while True:
            try:
                self._calls.get(timeout=_IDLE_S)()
            except Empty:
                if self._idle.acquire(blocking=False):  # otherwise a call counts on this thread
                    return
