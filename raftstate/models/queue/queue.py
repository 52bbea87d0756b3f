"""Queues of jobs.

`rows` defines the layout in the store. `worker` runs jobs, in one `runner` for each lease, and
`finder` chooses them.
"""

from __future__ import annotations

import asyncio
import inspect
import statistics
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from datetime import timedelta
from functools import partial
from secrets import token_hex
from typing import get_args
from weakref import WeakValueDictionary

import msgspec
from msgspec.structs import replace

from raftstate.errors import ConflictError, InvalidArgumentError
from raftstate.models.base.arguments import check_seconds, check_whole
from raftstate.models.base.change import Change
from raftstate.models.base.records import ID_BYTES_MAX, id_component, now_ms
from raftstate.models.base.store import Store
from raftstate.models.base.tuples import pack, prefix_range, unpack
from raftstate.models.codec import codec
from raftstate.models.queue.cron import next_ms
from raftstate.models.queue.job import AsyncJob, Rules
from raftstate.models.queue.rows import ENDED, INLINE_BYTES_MAX, JobRecord, JobRows, Status, queued_us
from raftstate.models.queue.runner import JobRunner
from raftstate.models.queue.worker import AsyncWorker
from raftstate.protocol.limits import check_count
from raftstate.protocol.operations import Delete

TTL_S = 10.0
"""How long the jobs of a dead worker wait for it."""
GRACE_S = 5.0
"""How long jobs may still run when their worker ends. Docker kills a container 10 s after SIGTERM."""
DATA_BYTES_MAX = 1_000_000
"""A job must fit into a transaction of any store."""
_SECONDS_MAX = 100 * 365 * 86_400
"""Longer times count as this long."""
_PRIORITY_MAX = 1 << 31
_MEAN_OF = 100


class QueueStats(msgspec.Struct, frozen=True):
    """The figures of a queue. They are read one after the other, so a job that moves may count twice.

    `waiting`: jobs that wait for a worker or for their turn. `delayed`: those that are not due yet, retries
    included. `done`, `dead`, `cancelled`: those that are still kept. `oldest_s`: for how long a job that
    could run has waited at most. `mean_s`: the mean time of the last try, over the last 100 jobs that are
    done.
    """

    waiting: int
    delayed: int
    running: int
    done: int
    dead: int
    cancelled: int
    schedules: int
    workers: int
    oldest_s: float
    mean_s: float | None


async def queues(store: Store, timeout: float | None = None) -> AsyncIterator[str]:
    """Yield the names of all queues that have jobs or workers."""
    start, end = prefix_range(("queue",))
    while rows := (
        await store.range(start, end, limit=1, keys_only=True, skip_count=True, timeout=timeout)
    ).kvs:
        name = unpack(rows[0].key)[1]
        start = pack(("queue", name)) + b"\xff"
        yield str(name)


async def clear_queues(store: Store, timeout: float | None) -> int:
    """Delete the expired jobs of all queues, and return how many."""
    return sum([await JobRows(store, name).clear(timeout) async for name in queues(store, timeout)])


class AsyncQueue:
    """A queue of jobs. `AsyncClient.queue` makes it, and explains its arguments."""

    def __init__(
        self,
        store: Store,
        name: str,
        *,
        retries: int,
        wait: float | timedelta,
        timeout: float | timedelta | None,
        keep: float | timedelta,
        keep_dead: float | timedelta,
    ) -> None:
        if id_component(name, "queue", "name") != name:
            raise InvalidArgumentError(
                f"the queue's name has at most {ID_BYTES_MAX} bytes, got {name!r:.80}", field="name"
            )
        check_whole(retries, "retries", 0)
        limit_s = None if timeout is None else _seconds(timeout, "timeout")
        self.name = name
        self._rules = Rules(
            name,
            retries,
            _seconds(wait, "wait"),
            limit_s,
            _seconds(keep, "keep"),
            _seconds(keep_dead, "keep_dead"),
        )
        self._rows = JobRows(store, name)
        self._groups: WeakValueDictionary[object, asyncio.Lock] = WeakValueDictionary()
        """Held while a job is added to a group. Otherwise all but one of several would have to try again."""

    async def add(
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
    ) -> AsyncJob:
        """Add a job. When this returns, a majority of the nodes has it on disk.

        Args:
            data: what its worker needs: plain data of up to 1 MB; see "Plain data" in the manual.
            id: its id. While a job with this id is kept, nothing is added, and `new` is False in the result.
                So with an id, you can repeat the call after any error. None: a new id.
            delay: how long to wait before it may begin: seconds, or a `timedelta`.
            priority: jobs with a higher one begin first.
            group: the jobs of a group run one at a time, in the order in which they were added.
            cron: make it a schedule, which adds a job at each of these times, such as "0 7 * * 1". It needs
                an id. Adding that id again replaces the schedule.
            zone: the time zone of `cron`, such as "Europe/Berlin".
            timeout: seconds for each request to the store.

        Returns:
            The job. If the id existed already, that is the first job with this id.

        Raises:
            InvalidArgumentError: an argument is wrong, or the data can't be saved.
            ConflictError: a schedule's id belongs to a job that has not ended.
        """
        encoded = codec.encode(data, "data")
        if len(encoded) > DATA_BYTES_MAX:
            raise InvalidArgumentError(
                f"the data take {len(encoded):,} bytes; the limit is {DATA_BYTES_MAX:,}. Write them to"
                " store.file(), and give the job its name",
                field="data",
            )
        now, delay_s = now_ms(), _seconds(delay, "delay")
        job = JobRecord(
            token_hex(8) if id is None else id,
            data=encoded if len(encoded) <= INLINE_BYTES_MAX else None,
            created_ms=now,
            queued_us=queued_us(),
            due_ms=now + int(delay_s * 1e3) if delay_s else 0,
            priority=check_count(priority, "priority", -_PRIORITY_MAX, _PRIORITY_MAX),
            group=group,
        )
        turn: AbstractAsyncContextManager[object] = nullcontext()
        if group is not None:
            id_component(group, "job", "group")
            turn = self._groups.setdefault((asyncio.get_running_loop(), group), asyncio.Lock())
        if cron is not None:
            if id is None or delay_s:
                raise InvalidArgumentError("a job with `cron` needs an id, and no delay", field="cron")
            job = replace(job, status="scheduled", cron=cron, zone=zone, due_ms=next_ms(cron, zone, now))
            return await self._schedule(job, encoded, timeout)
        async with turn:
            return await self._add(job, encoded, timeout)

    async def _add(self, job: JobRecord, data: bytes, timeout: float | None) -> AsyncJob:
        rows = self._rows
        while not await rows.commit(
            await rows.prepare(None, job, timeout) + rows.put_data(job, data), timeout
        ):
            there = await rows.stored(job.id, timeout=timeout)
            if there is not None and there.has_expired:
                await rows.move(there, None, None, timeout)
            elif there is not None and (found := await self._opened(there, timeout)) is not None:
                return found
        added = AsyncJob(rows, self._rules, job, data)
        added.new = True
        return added

    async def _schedule(self, schedule: JobRecord, data: bytes, timeout: float | None) -> AsyncJob:
        rows = self._rows
        while True:
            old, new = await rows.stored(schedule.id, timeout=timeout), schedule
            if old is not None and old.is_under_way:
                raise ConflictError(
                    f"the id {old.id!r:.80} belongs to a job of queue {self.name!r}; choose another one"
                )
            is_replaced = old is not None and old.status == "scheduled"
            if old is not None and is_replaced and (old.cron, old.zone) == (new.cron, new.zone):
                new = replace(new, due_ms=old.due_ms)  # a program that starts again must not skip a time
            change = rows.change(old, new) + rows.put_data(new, data)
            if new.data is not None:
                change += Change((), (Delete(rows.key_in(new.id, "data")),))
            if await rows.commit(change, timeout):
                added = AsyncJob(rows, self._rules, new, data)
                added.new = not is_replaced
                return added

    async def job(self, id: str, *, timeout: float | None = None) -> AsyncJob | None:
        """Return the job with this id; None: there is none, or it has expired."""
        record = await self._rows.get(id, timeout=timeout)
        return None if record is None else await self._opened(record, timeout)

    async def _opened(self, record: JobRecord, timeout: float | None) -> AsyncJob | None:
        data = await self._rows.data_of(record, timeout)
        return None if data is None else AsyncJob(self._rows, self._rules, record, data)

    def jobs(self, *, status: Status | None = None, timeout: float | None = None) -> AsyncIterator[AsyncJob]:
        """Return the jobs, as an async iterator. It reads a hundred at a time.

        Waiting jobs come roughly in the order in which they will run, and ended ones newest first.

        Args:
            status: only jobs with this status; None: all.
            timeout: seconds for each request to the store.
        """
        known = get_args(Status)
        if status is not None and status not in known:
            raise InvalidArgumentError(
                f"status must be one of {', '.join(known)}, got {status!r:.80}", field="status"
            )
        return self._jobs(known if status is None else (status,), timeout)

    async def _jobs(self, statuses: tuple[Status, ...], timeout: float | None) -> AsyncIterator[AsyncJob]:
        rows = self._rows
        for status in statuses:
            for span in rows.spans_of(status):
                async for record in rows.listed(*span, timeout=timeout):
                    if not record.has_expired and (job := await self._opened(record, timeout)) is not None:
                        yield job

    async def stats(self, *, timeout: float | None = None) -> QueueStats:
        """Return how many jobs there are of each status, and how long they wait and take."""
        rows = self._rows
        later, soon = rows.span("waiting", "later"), rows.key("waiting", "later", now_ms() + 1)

        async def count(start: bytes, end: bytes) -> int:
            return (await rows.store.range(start, end, limit=1, keys_only=True, timeout=timeout)).count

        at_once, due, behind, *counts = await asyncio.gather(
            count(*rows.span("waiting", "now")),
            count(later[0], soon),
            count(*rows.span("waiting turn")),
            count(soon, later[1]),
            count(*rows.span("with")),
            *(count(*rows.kept(status)) for status in ENDED),
            count(*rows.span("waiting", "cron")),
            count(rows.key("workers", 0), rows.span("workers")[1]),  # numbers sort after "look"
        )
        delayed, running, done, dead, cancelled, schedules, workers = counts
        last = await rows.store.range(*rows.kept("done"), limit=_MEAN_OF, skip_count=True, timeout=timeout)
        took_s = [(job.ended_ms - job.started_ms) / 1_000 for job in await rows.of(last.kvs, timeout=timeout)]
        return QueueStats(
            *(at_once + due + behind, delayed, running, done, dead, cancelled, schedules, workers),
            oldest_s=await self._oldest_s(timeout),
            mean_s=statistics.fmean(took_s) if took_s else None,
        )

    async def _oldest_s(self, timeout: float | None) -> float:
        """Look at the first schedule, the first delayed job, and the first job of each priority."""
        rows, now = self._rows, now_ms()
        since_ms = now
        start, end = rows.span("waiting")
        while found := (await rows.store.range(start, end, limit=1, skip_count=True, timeout=timeout)).kvs:
            [job] = await rows.of(found)
            since_ms = min(since_ms, job.due_ms or job.queued_us // 1_000)
            start = rows.span(*rows.elements(found[0].key)[: 2 if job.due_ms else 3])[1]
        return (now - since_ms) / 1_000

    def worker(
        self,
        function: Callable[[AsyncJob], Awaitable[object]],
        *,
        tasks: int = 8,
        ttl: float = TTL_S,
        grace: float = GRACE_S,
        until_empty: bool = False,
    ) -> AsyncWorker:
        """Return a worker that runs jobs in the background, within `async with`. See `work`."""
        if not callable(function):
            raise InvalidArgumentError(f"function must be callable, got {function!r:.80}", field="function")
        check_whole(tasks, "tasks", 1)
        check_seconds(grace, "grace")

        async def call(job: AsyncJob) -> object:
            running = function(job)
            # A plain function has done its work by now. It must not be done again for that reason.
            return await running if inspect.isawaitable(running) else running

        return AsyncWorker(
            self.name, partial(JobRunner, self._rows, self._rules, call, tasks, ttl), grace, until_empty
        )

    async def work(
        self,
        function: Callable[[AsyncJob], Awaitable[object]],
        *,
        tasks: int = 8,
        ttl: float = TTL_S,
        grace: float = GRACE_S,
        until_empty: bool = False,
    ) -> None:
        """Run jobs until this call is cancelled, or the process gets SIGTERM.

        A job can run twice: if its worker dies after the work and before that is recorded. Its result is
        recorded once.

        Args:
            function: is called with each job. If it returns, the job is done, and the result is stored. If it
                raises an exception, the job runs again later, and is dead after its last try.
            tasks: how many jobs run at once.
            ttl: if this process dies, its jobs begin again elsewhere after so many seconds; at least 1.
            grace: how many seconds jobs may still run when the work ends. The rest goes back to the queue.
            until_empty: return when no job waits or runs, delayed ones included.

        Raises:
            RaftstateError: the store can't be used at the beginning, or refuses this worker for good.
        """
        async with self.worker(
            function, tasks=tasks, ttl=ttl, grace=grace, until_empty=until_empty
        ) as worker:
            await worker.wait()


def _seconds(time: float | timedelta, field: str) -> float:
    seconds = time.total_seconds() if isinstance(time, timedelta) else time
    check_seconds(seconds, field)
    return min(seconds, _SECONDS_MAX)
