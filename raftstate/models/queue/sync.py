"""The blocking API of queues: `Queue`, `Job` and `Worker` wrap their async counterparts."""

from __future__ import annotations

import inspect
import sys
import threading
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping
from datetime import datetime, timedelta
from functools import partial
from typing import Any, ParamSpec, TypeVar, overload

from raftstate._util.sync_wrapper import Run, SyncIterator, SyncWrapper, blocking, opening, same_arguments
from raftstate.errors import InvalidArgumentError
from raftstate.models.base.arguments import check_whole
from raftstate.models.base.follow import Follower
from raftstate.models.base.sigterm import SyncBlock
from raftstate.models.base.steps.sync import run_step
from raftstate.models.base.store import Timeout
from raftstate.models.queue.definition import Definition, In, Out, Topic
from raftstate.models.queue.job import AsyncJob
from raftstate.models.queue.queue import GRACE_S, TTL_S, AsyncQueue, process_pool
from raftstate.models.queue.run.calls import Time
from raftstate.models.queue.run.raised import calling_thread
from raftstate.models.queue.stored.adding import in_order
from raftstate.models.queue.stored.record import Overlap, Status
from raftstate.models.queue.stored.wait_record import JobLink, Wait
from raftstate.models.queue.stream.follow import StreamEvent
from raftstate.models.queue.worker.lifecycle import AsyncWorker
from raftstate.models.queue.worker.pools.pool import Calls, Pool
from raftstate.models.queue.worker.pools.threads import ThreadPool

P = ParamSpec("P")
T = TypeVar("T")


class Job(SyncWrapper[AsyncJob[In, Out]]):
    """A job for threads; see `AsyncJob`, whose attributes it has."""

    id: str
    new: bool
    cursor: str | None
    queue: str
    token: int
    is_stopped: bool
    data: In
    status: Status
    tries: int
    error: str | None
    error_type: str | None
    traceback: str | None
    priority: int
    group: str | None
    owner: str | None
    key: str | None
    cron: str | None
    overlap: Overlap
    round: int
    created_at: datetime
    due_at: datetime | None
    started_at: datetime | None
    ended_at: datetime | None
    waiting_for: tuple[Wait, ...]
    parent: JobLink | None

    def __getattr__(self, name: str) -> Any:
        if name not in Job.__annotations__:
            raise AttributeError(f"a job has no attribute {name!r}", name=name, obj=self)
        return getattr(self._async, name)

    def __repr__(self) -> str:
        return repr(self._async)

    @staticmethod
    def _for_worker(job: AsyncJob, run: Run) -> Job:
        """Return a job as its function gets it. Its calls know which thread has made them."""

        def run_for_thread(coroutine: Coroutine[Any, Any, T], /) -> T:
            token = calling_thread.set((threading.current_thread(), sys.exception()))
            try:
                return run(coroutine)
            finally:
                calling_thread.reset(token)

        return Job(job, run_for_thread)

    refresh = blocking(AsyncJob.refresh)
    cancel = blocking(AsyncJob.cancel)
    retry = blocking(AsyncJob.retry)
    retry_plan = blocking(AsyncJob.retry_plan)
    failed_step = blocking(AsyncJob.failed_step)
    wake = blocking(AsyncJob.wake)
    run_now = blocking(AsyncJob.run_now)
    attempts = blocking(AsyncJob.attempts)
    timeline = blocking(AsyncJob.timeline)
    rounds = blocking(AsyncJob.rounds)
    runs = blocking(AsyncJob.runs)
    labels = blocking(AsyncJob.labels)
    children = blocking(AsyncJob.children)
    delete = blocking(AsyncJob.delete)
    logs = blocking(AsyncJob.logs)
    follow = opening(AsyncJob.follow, Follower)
    last_progress = blocking(AsyncJob.last_progress)
    log = blocking(AsyncJob.log)
    progress = blocking(AsyncJob.progress)
    set_labels = blocking(AsyncJob.set_labels)
    sleep = blocking(AsyncJob.sleep)
    receive = blocking(AsyncJob.receive)
    again = blocking(AsyncJob.again)

    def result(self, timeout: float | timedelta | None = None) -> Out:
        """Wait until the job has ended, and return its result; see `AsyncJob.result`."""
        return self._run(self._async.result(timeout))

    @overload
    def send(self, topic: Topic[T], data: T, *, id: str | None = None, timeout: Timeout = None) -> bool: ...
    @overload
    def send(
        self, topic: str, data: object = None, *, id: str | None = None, timeout: Timeout = None
    ) -> bool: ...
    def send(
        self, topic: Topic | str, data: object = None, *, id: str | None = None, timeout: Timeout = None
    ) -> bool:
        """Store a message for the job's `receive`; see `AsyncJob.send`."""
        return self._run(self._async.send(topic, data, id=id, timeout=timeout))

    def events(self, *, after: str | None = None) -> Follower[StreamEvent]:
        """Return the stream of the job and its children; see `AsyncJob.events`."""
        return Follower(self._async.events(after=after), self._run)

    @same_arguments(AsyncJob.with_options)
    def with_options(self, **options: Any) -> Job:
        """Return this job with other options for its steps; see `AsyncJob.with_options`."""
        return Job(self._async.with_options(**options), self._run)

    def start(
        self,
        name: str,
        queue: str | Queue | Definition,
        data: object = None,
        *,
        delay: float | timedelta = 0,
        priority: int = 0,
        group: str | None = None,
        key: str | None = None,
    ) -> Job:
        """Add a child once, and return it; see `AsyncJob.start`."""
        starting = self._async.start(name, queue, data, delay=delay, priority=priority, group=group, key=key)
        return Job(self._run(starting), self._run)

    def join(
        self, name: str, children: Iterable[Job], *, first: bool = False, timeout: Time | None = None
    ) -> Any:
        """Wait until children have ended, and return their results; see `AsyncJob.join`."""
        inner: Any = children  # anything but jobs stays as it is, and is refused by `AsyncJob.join`
        if isinstance(children, Iterable):
            inner = [each._async if isinstance(each, Job) else each for each in children]
        return self._run(self._async.join(name, inner, first=first, timeout=timeout))

    def step(self, name: str, function: Callable[P, Any], /, *args: P.args, **kwargs: P.kwargs) -> Any:
        """Call a function once for this job, on the calling thread; see `AsyncJob.step`."""
        _require_plain(function)
        return run_step(self._async._steps, self._run, name, function, *args, **kwargs)


class Worker(SyncBlock[AsyncWorker]):
    """Runs jobs on threads or in processes, within `with`; see `AsyncWorker`. `Queue.worker` makes it."""

    wait = blocking(AsyncWorker.wait)

    def stop(self) -> None:
        """Tell the worker to stop, as `AsyncWorker.stop` does."""
        self._async.stop()


class Queue(SyncWrapper[AsyncQueue[In, Out]]):
    """A queue for threads; see `AsyncQueue`. `Client.queue` makes it. Threads may share it."""

    def __init__(self, inner: AsyncQueue[In, Out], run: Run) -> None:
        super().__init__(inner, run)
        self.name = inner.name

    stats = blocking(AsyncQueue.stats)
    retry_all = blocking(AsyncQueue.retry_all)
    cancel_all = blocking(AsyncQueue.cancel_all)
    limits = blocking(AsyncQueue.limits)
    set_limits = blocking(AsyncQueue.set_limits)
    reset_limits = blocking(AsyncQueue.reset_limits)
    pause = blocking(AsyncQueue.pause)
    resume = blocking(AsyncQueue.resume)

    def add(
        self,
        data: In = None,  # type: ignore[assignment]
        *,
        id: str | None = None,
        delay: float | timedelta = 0,
        priority: int = 0,
        group: str | None = None,
        cron: str | None = None,
        zone: str = "UTC",
        owner: str | None = None,
        key: str | None = None,
        replace: bool = False,
        labels: Mapping[str, str] | None = None,
        overlap: Overlap = "allow",
        timeout: Timeout = None,
    ) -> Job[In, Out]:
        """Add a job; see `AsyncQueue.add`."""
        adding = self._async.add(
            data,
            id=id,
            delay=delay,
            priority=priority,
            group=group,
            cron=cron,
            zone=zone,
            owner=owner,
            key=key,
            replace=replace,
            labels=labels,
            overlap=overlap,
            timeout=timeout,
        )
        return Job(self._run(adding), self._run)

    def add_many(
        self,
        data: Iterable[In],
        *,
        ids: Iterable[str] | None = None,
        delay: float | timedelta = 0,
        priority: int = 0,
        group: str | None = None,
        owner: str | None = None,
        key: str | None = None,
        labels: Mapping[str, str] | None = None,
        timeout: Timeout = None,
    ) -> list[Job[In, Out]]:
        """Add a job for each item; see `AsyncQueue.add_many`."""
        # A generator may block, or use the client, so it must run on the caller's thread.
        items = list(in_order(data, "add_many", "data"))
        chosen = None if ids is None else list(in_order(ids, "ids", "ids"))
        add = partial(self._async.add_many, items, ids=chosen, delay=delay, priority=priority, group=group)
        jobs = self._run(add(owner=owner, key=key, labels=labels, timeout=timeout))
        return [Job(job, self._run) for job in jobs]

    def send_or_add(
        self,
        id: str,
        topic: Topic[T] | str,
        message: T = None,  # type: ignore[assignment]
        *,
        data: In = None,  # type: ignore[assignment]
        message_id: str | None = None,
        owner: str | None = None,
        labels: Mapping[str, str] | None = None,
        priority: int = 0,
        key: str | None = None,
        timeout: Timeout = None,
    ) -> bool:
        """Send a message to a job, and add the job if need be; see `AsyncQueue.send_or_add`."""
        send = partial(self._async.send_or_add, id, topic, message, data=data, message_id=message_id)
        return self._run(send(owner=owner, labels=labels, priority=priority, key=key, timeout=timeout))

    def job(self, id: str, *, timeout: Timeout = None) -> Job[In, Out] | None:
        """Return the job with this id; None: there is none, or it has expired."""
        found = self._run(self._async.job(id, timeout=timeout))
        return None if found is None else Job(found, self._run)

    @same_arguments(AsyncQueue.jobs)
    def jobs(self, **filters: Any) -> Iterator[Job[In, Out]]:
        """Return the jobs, as an iterator; see `AsyncQueue.jobs`."""
        jobs = SyncIterator(self._async.jobs(**filters), self._run)
        return (Job(job, self._run) for job in jobs)

    def worker(
        self,
        function: Callable[[Job], object],
        *,
        threads: int = 1,
        processes: int | None = None,
        renew_after: int | None = None,
        ttl: float | timedelta = TTL_S,
        grace: float | timedelta = GRACE_S,
        until_empty: bool = False,
        wait_for_store: bool = False,
        on_start: Callable[[], object] | None = None,
        on_stop: Callable[[], object] | None = None,
        on_end: Callable[[Job], object] | None = None,
    ) -> Worker:
        """Return a worker that runs jobs in the background, within `with`. See `work`."""
        calls = Calls(function, on_start, on_stop, on_end).checked()
        pool = pool_for_threads(calls, self._run, threads, processes, renew_after)
        return Worker(self._async._worker(pool, ttl, grace, until_empty, wait_for_store), self._run)

    @same_arguments(worker)
    def work(self, *args: Any, **options: Any) -> None:
        """Run jobs until Ctrl-C or SIGTERM; see `AsyncQueue.work`. `threads`: how many run at once.

        A thread can't be interrupted. If its job is cancelled or takes too long, it runs on beside the
        others, and what it returns is ignored; see `AsyncJob.is_stopped`. After a cancel or a timeout, up to
        twice `threads` may keep running in the background. Any more than that reduce the number of new jobs
        that can start. `processes` doesn't have this problem.
        """
        with self.worker(*args, **options) as worker:
            worker.wait()


def pool_for_threads(
    calls: Calls, run: Run, threads: int, processes: int | None, renew_after: int | None
) -> Pool:
    """Return the pool for the arguments of `Queue.worker`. Raises InvalidArgumentError."""
    check_whole(threads, "threads", 1)
    if (pool := process_pool(calls, processes, renew_after, "threads" if threads != 1 else None)) is not None:
        return pool
    for each in calls:
        if each is not None:
            _require_plain(each)
    return ThreadPool(calls, threads, lambda job: Job._for_worker(job, run))


def _require_plain(function: Callable[..., object]) -> None:
    if not callable(function):
        raise InvalidArgumentError(f"function must be callable, got {function!r:.80}", field="function")
    if inspect.iscoroutinefunction(function):
        raise InvalidArgumentError(
            f"function must be a plain function, got {function!r:.80}; only queues of"
            " `raftstate.connect_async` take coroutine functions",
            field="function",
        )
