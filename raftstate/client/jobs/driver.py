"""Runs jobs in tests, and skips the time for which they wait. `raftstate.testing` offers it.

No clock moves, so nothing leaks into other tests or stores, and the program's `datetime.now()` agrees with
the library. Stored deadlines stay as they are. On the driver's clock, each is later by the time that had been
skipped when it was set. The driver ends a wait when its own clock gets there.
"""

from __future__ import annotations

import asyncio
import math
import warnings
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack, suppress
from datetime import timedelta
from typing import NamedTuple, cast

from raftstate.client.async_client import AsyncClient
from raftstate.client.jobs.clients import Clients
from raftstate.client.jobs.serving import Serving
from raftstate.client.sync_client import Client
from raftstate.errors import DataLossError, InvalidArgumentError
from raftstate.models.base.arguments import duration_s
from raftstate.models.base.change import Change
from raftstate.models.base.filters import ms_of
from raftstate.models.base.records import now_ms
from raftstate.models.codec import codec
from raftstate.models.codec.datetimes import is_datetime
from raftstate.models.queue import inbox
from raftstate.models.queue.definition import Definition
from raftstate.models.queue.diagnosis.hints import hints_for_hold
from raftstate.models.queue.job import AsyncJob
from raftstate.models.queue.queue import GRACE_S, TTL_S, AsyncQueue
from raftstate.models.queue.stored.limits import Usage, age_starts
from raftstate.models.queue.stored.record import WHOLE_QUEUE
from raftstate.models.queue.stored.rows import WAITING, JobRows
from raftstate.models.queue.stored.wait_record import HELD, NEVER_MS, WaitRecord
from raftstate.models.queue.sync import Job, Queue, Worker
from raftstate.models.queue.worker.lifecycle import AsyncWorker
from raftstate.protocol.operations import Put

_POLL_S = 0.005
_MINUTE_MS = 60_000


class _Timer(NamedTuple):
    """A deadline of a job: that of a wait, or else its delay or retry. `due_ms` is on the `_Clock`."""

    due_ms: int
    job: AsyncJob
    wait: WaitRecord | None

    async def end(self) -> None:
        """Let the job go on, unless it has moved since it was read."""
        rows = self.job._rows
        old = self.job._record
        job = await rows.get(old.id)
        if job is not None and (job.status, job.due_ms, job.waits) == ("waiting", old.due_ms, old.waits):
            end_of_wait = None if self.wait is None else inbox.end_of(rows, job, self.wait, None)
            await rows.move(job, job.as_ready(), end_of_wait)


class _Clock:
    """The time of day plus all the time that was skipped."""

    def __init__(self) -> None:
        self.skipped_ms = 0
        self._skips: list[tuple[int, int]] = []
        """The real time of each skip, and `skipped_ms` after it."""
        self._offsets_ms: dict[object, int] = {}
        """The offset of each deadline. It is computed only once, because a test may freeze the real clock."""
        self._datetimes_ms: dict[int, int] = {}
        """The same for datetimes, by their milliseconds within the minute. Datetimes that are whole minutes
        apart, such as an appointment and the day before it, stay that far apart. Any other datetime may come
        from `datetime.now()`, so it counts from the start of its wait.
        """

    async def skip_to(self, skipped_ms: int) -> None:
        """Raise `skipped_ms` to this."""
        if skipped_ms > self.skipped_ms:
            await asyncio.sleep(0.002)  # all that has begun so far gets an earlier millisecond than the skip
            self.skipped_ms = skipped_ms
            self._skips.append((now_ms(), skipped_ms))

    def timers(self, job: AsyncJob) -> Iterator[_Timer]:
        """Yield the deadlines of a job that is not due."""
        record = job._record
        with suppress(DataLossError):  # the job's function will get that error
            for moment_ms in _datetimes_in(codec.decode(job._data)):
                self._datetimes_ms.setdefault(moment_ms % _MINUTE_MS, self._skipped_until(record.added_ms))
        if not record.waits:
            failed_at = record.attempts[-1].ended_at if record.tries and record.attempts else None
            since_ms = record.added_ms if failed_at is None else ms_of(failed_at)
            yield _Timer(record.due_ms + self._offset_ms(job, record.tries, since_ms), job, None)
        for wait in record.waits:
            if wait.until_ms != NEVER_MS:
                offset_ms = self._offset_ms(job, wait.name, wait.since_ms)
                if wait.is_datetime:
                    offset_ms = self._datetimes_ms.setdefault(wait.until_ms % _MINUTE_MS, offset_ms)
                yield _Timer(wait.until_ms + offset_ms, job, wait)

    def _offset_ms(self, job: AsyncJob, name: str | int, since_ms: int) -> int:
        key = job.queue, job.id, job._record.generation, name, since_ms
        if key not in self._offsets_ms:
            self._offsets_ms[key] = self._skipped_until(since_ms)
        return self._offsets_ms[key]

    def _skipped_until(self, real_ms: int) -> int:
        return next((skipped_ms for at_ms, skipped_ms in reversed(self._skips) if at_ms <= real_ms), 0)


def _datetimes_in(data: object) -> Iterator[int]:
    """Yield the datetimes with a time zone in plain data, in ms since 1970."""
    if is_datetime(data) and data.tzinfo is not None:
        yield ms_of(data)
    elif isinstance(data, dict | list | tuple):
        for each in data.values() if isinstance(data, dict) else data:
            yield from _datetimes_in(each)


class JobDriver:
    """Runs the jobs of some queues until none can go on. Whenever all of them wait, it skips to the first
    moment at which one can. So sleeps, timeouts, delays, retries and rates take no time, and end in their
    true order.

    The clock stays as it is. Schedules, `keep` and waits in which a job keeps its worker are not skipped.

    Skipped time adds up over the runs of a test, but `datetime.now()` and `time.time()` don't include it.
    After an earlier wait, `sleep(name, at - now)` lasts too long, and `if now < at` may go another way. So
    give the wait the datetime itself: `sleep(name, at)`.

    A datetime counts as a fixed moment if it appears in the data or in an earlier wait of any job of the
    test. So does one that differs from such a datetime by whole minutes, such as the same time on the day
    before. Any other datetime counts from the start of its wait, as `datetime.now(UTC) + timedelta(days=1)`
    needs.

    While a function runs, time passes at its real speed. That includes waits of less than a second, and short
    waits between the attempts of a step. `skip` doesn't stop at them.

    If a run ends with a job on hold, a `RuntimeWarning` names the job and the reason.

    Args:
        replay: run each function again from its start after every step, wait or child. An effect outside a
            step then happens more than once, so your test can find it. You can also set the attribute.
    """

    def __init__(self, *, replay: bool = False) -> None:
        self.replay = replay
        self._clock = _Clock()
        self._applied_skip_ms: dict[str, int] = {}
        """How much of the skipped time was applied to the rate limits of each queue."""

    def run(
        self,
        functions: Client | Mapping[Queue, Callable[[Job], object]],
        *definitions: Definition,
        skip: float | timedelta = math.inf,
    ) -> None:
        """Run the jobs of definitions, as in `run(store, research, ask)`. Or run a function for each queue.

        Args:
            functions: the store of the definitions. Or the queues, each with the function for its jobs.
            definitions: plain or coroutine functions. Their schedules are left out.
            skip: how much time to skip at most. With 0, the jobs stop at their first waits.
        """
        if isinstance(functions, Client):
            serving = Serving(functions, definitions, has_schedules=False)
            if any(each._is_async for each in definitions):
                asyncio.run(self._run_with_async_client(functions, definitions, skip))
                _warn_of_holds(functions._run(_describe_holds(serving.queues)))
                return
            queues = serving.queues
            workers = [Worker(_worker(serving, 1), functions._run)]
        else:
            _require_queues(functions, Queue, definitions)
            queues = [queue._async for queue in functions]
            workers = [queue.worker(each) for queue, each in functions.items()]
        if not workers:
            return
        run = workers[0]._run
        async_workers = [worker._async for worker in workers]
        run(self._prepare(queues, async_workers))
        with ExitStack() as stack:
            for worker in workers:
                stack.enter_context(worker)
            run(self._drive(queues, async_workers, skip))
        _warn_of_holds(run(_describe_holds(queues)))

    async def _run_with_async_client(
        self, store: Client, definitions: Sequence[Definition], skip: float | timedelta
    ) -> None:
        async with cast(AsyncClient, Clients(store, store._async._connect_again).get(is_async=True)) as other:
            serving = Serving(other, definitions, has_schedules=False)
            await self._run_workers(serving.queues, [_worker(serving, 8)], skip)

    async def run_async(
        self,
        functions: AsyncClient | Mapping[AsyncQueue, Callable[[AsyncJob], Awaitable[object]]],
        *definitions: Definition,
        skip: float | timedelta = math.inf,
    ) -> None:
        """Do what `run` does, for a store or queues of `raftstate.connect_async`."""
        if isinstance(functions, AsyncClient):
            serving = Serving(functions, definitions, has_schedules=False)
            queues = serving.queues
            workers = [_worker(serving, 8)]
        else:
            _require_queues(functions, AsyncQueue, definitions)
            queues = list(functions)
            workers = [queue.worker(each) for queue, each in functions.items()]
        if not workers:
            return
        await self._run_workers(queues, workers, skip)
        _warn_of_holds(await _describe_holds(queues))

    async def _run_workers(
        self, queues: Sequence[AsyncQueue], workers: Sequence[AsyncWorker], skip: float | timedelta
    ) -> None:
        await self._prepare(queues, workers)
        async with AsyncExitStack() as stack:
            for worker in workers:
                await stack.enter_async_context(worker)
            await self._drive(queues, workers, skip)

    async def _prepare(self, queues: Sequence[AsyncQueue], workers: Sequence[AsyncWorker]) -> None:
        await self._age_rates(queues)
        for worker in workers:
            worker._pool.replays = self.replay

    async def _drive(
        self, queues: Sequence[AsyncQueue], workers: Sequence[AsyncWorker], skip: float | timedelta
    ) -> None:
        """Whenever no job can run, skip to the next deadline. Return when there is none within `skip`."""
        clock = self._clock
        end_ms = clock.skipped_ms + duration_s(skip, "skip") * 1_000
        while True:
            for worker in workers:
                if worker._task is not None and worker._task.done():
                    await worker.wait()  # raises its error
            is_busy = any(each._runners is not None and each._runners.replays_held_jobs for each in workers)
            delayed = None if is_busy else await all_delayed(queues)
            start_s = 0.0 if delayed is None else await _next_start_s(queues)
            if delayed is None or start_s <= 0:
                await asyncio.sleep(_POLL_S)
                continue
            timers = [timer for job in delayed for timer in clock.timers(job)]
            first = min(timers, key=lambda timer: timer.due_ms, default=None)
            timer_ms = math.inf if first is None else first.due_ms - now_ms()
            next_ms = min(timer_ms, clock.skipped_ms + start_s * 1_000)
            if math.isinf(next_ms) and math.isinf(end_ms):
                return
            await clock.skip_to(math.ceil(min(next_ms, end_ms)))
            if next_ms > end_ms:
                return
            await self._age_rates(queues)
            if first is not None and timer_ms == next_ms:
                await first.end()
            for rows in (queue._rows for queue in queues):
                if rows.limits.rate or rows.limits.rate_per_key:  # its worker waits for the rate in real time
                    await rows.commit(Change((), (Put(rows.look_key, b""),)))

    async def _age_rates(self, queues: Sequence[AsyncQueue]) -> None:
        """Pass the skipped time on to the rates. No job may begin meanwhile, or its start would age, too."""
        skipped_ms = self._clock.skipped_ms
        for queue in queues:
            if by_ms := skipped_ms - self._applied_skip_ms.get(queue.name, 0):
                await age_starts(queue._rows, by_ms)
            self._applied_skip_ms[queue.name] = skipped_ms


def _worker(serving: Serving, size: int) -> AsyncWorker:
    return serving.worker(serving.pool(size, None, None), TTL_S, GRACE_S, False)


async def _describe_holds(queues: Sequence[AsyncQueue]) -> list[str]:
    """Return a text for each job that is on hold."""
    return [
        f"{hint.found}. To let it go on, answer it, as in job.send({HELD!r}, True)"
        for rows in (queue._rows for queue in queues)
        async for job in rows.listed(*rows.held)
        for hint in hints_for_hold(rows, job, rows.name_of(job.id))
    ]


def _warn_of_holds(texts: list[str]) -> None:
    for text in texts:
        warnings.warn(text, RuntimeWarning, stacklevel=3)  # the test's call of `run`


def _require_queues(queues: object, kind: type, definitions: Sequence[object]) -> None:
    if definitions or not isinstance(queues, Iterable):
        raise InvalidArgumentError(
            f"the store comes before the definitions, as in run(store, research); got {queues!r:.80}. `run`"
            " takes a store of `connect`, and `run_async` one of `connect_async`",
            field="functions",
        )
    for queue in queues:
        if not isinstance(queue, kind):
            raise InvalidArgumentError(
                f'functions must be a dict like {{store.queue("mail"): send}}, got the key {queue!r:.80}; '
                "`run` takes queues of `connect`, and `run_async` those of `connect_async`",
                field="functions",
            )


async def all_delayed(queues: Sequence[AsyncQueue]) -> list[AsyncJob] | None:
    """Return the jobs that are not due; None: others can go on, or something has changed meanwhile."""
    before = await _revision(queues[0]._rows)
    if await _next_start_s(queues) <= 0:
        return None
    delayed = [job for queue in queues async for job in queue.jobs(status="delayed")]
    return None if await _next_start_s(queues) <= 0 or await _revision(queues[0]._rows) != before else delayed


async def _revision(rows: JobRows) -> int:
    return (await rows.page(*rows.span("workers"), 1)).revision


async def _next_start_s(queues: Sequence[AsyncQueue]) -> float:
    """Return how long rates hold back the jobs that are due. 0: one runs or may begin; infinite: none can."""
    return min(await asyncio.gather(*(_held_back_s(queue._rows) for queue in queues)))


async def _held_back_s(rows: JobRows) -> float:
    """Return `_next_start_s` for one queue."""
    running = await asyncio.gather(*(rows.page(*span, 1) for span in rows.spans_of("running")))
    if any(page.kvs for page in running):
        return 0
    if (limits := await rows.read_limits()).paused:
        return math.inf
    spans = [rows.span(name, "now") for name in WAITING]
    spans += [(rows.key(name, "later"), rows.key(name, "later", now_ms() + 1)) for name in WAITING]
    waits_s: dict[bytes, float] = {}
    least_s = math.inf
    for span in spans:
        async for job in rows.listed(*span):
            hashes = {WHOLE_QUEUE, job.key_hash}
            for each in hashes - waits_s.keys():
                wait_s = (await Usage(rows, limits, each).read()).wait_s
                waits_s[each] = 0 if math.isinf(wait_s) else wait_s
            least_s = min(least_s, max(waits_s[each] for each in hashes))
            if least_s <= 0:
                return 0
    return least_s
