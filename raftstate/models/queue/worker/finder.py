"""Polls a queue for the jobs that a worker should claim next, and waits for more.

The waiting jobs are divided among the workers by a hash of their keys. A worker takes a job of another's
share only after a short delay. Otherwise ten idle workers would race for each job. Only a worker without
anything to claim watches the queue. It polls only if the watch doesn't show that another worker has taken the
job (`agenda`). In a crowd, the delay grows with a worker's *rank* for the job, so that few poll at once.

To find its share, a worker has to read the other shares, too. So in a long queue it keeps the rest of its
share for the next polls. The claim of such a prefetched job succeeds only if no job with a higher priority is
ready.

Delayed jobs and schedules are in *timed* lists, sorted by when they are due. If one read returns all delayed
jobs that are due, and the queue has no limits, the worker merges them with the ready jobs in memory.
Otherwise it moves them to the list of ready jobs, so that priorities hold among them.

The list "waiting" has the sections "now" (ready jobs), "later" (delayed jobs) and "cron" (schedules);
`stored.rows` has the layout. A worker watches only that list. While limits hold jobs back, it also watches
the slots and the rates.
"""

from __future__ import annotations

import asyncio
import math
import random
from bisect import bisect_left
from collections.abc import Collection
from contextlib import suppress
from itertools import islice, takewhile
from zlib import crc32

from raftstate._util.tasks import cancel_all
from raftstate.errors import DataLossError, OutOfRangeError
from raftstate.models.base.change import Change
from raftstate.models.base.records import id_component, now_ms
from raftstate.models.base.scan import has_keys, read_keys
from raftstate.models.base.store import Event, Row, Watch
from raftstate.models.base.tuples import Element
from raftstate.models.queue.stored.limits import NO_LIMITS, QueueLimits, Usage, takes_turns
from raftstate.models.queue.stored.record import WHOLE_QUEUE, JobRecord
from raftstate.models.queue.stored.rows import JOBS_AT_ONCE, JobRows, in_batches
from raftstate.models.queue.worker.agenda import Agenda
from raftstate.models.queue.worker.store_speed import Pace
from raftstate.models.queue.worker.turns import Turns
from raftstate.protocol.compare import where
from raftstate.protocol.types import RangeResult

OTHERS_S = 0.05
"""How long a worker leaves a job in another worker's share alone, counted from when it first sees it."""
CROWD = 16
"""So many workers look for a job after `OTHERS_S`. Then their number doubles again and again; see `Pace`."""
ON_DUTY = 4
"""So many workers of a queue do its periodic work; see `peers`."""
OWN_FIRST_S = 1.0
"""How long a worker prefers its own share to an earlier job in another worker's share."""
TIMED_S = 0.25
"""How often a busy worker looks for new delayed jobs and schedules."""
_ROWS_MAX = 1_000
_TIMED_AHEAD = 100
"""How many rows of a timed list an idle worker in a crowd reads, so that it seldom has to read again."""
_POLLS_AHEAD = 4
"""A busy worker reads the jobs for about this many polls at once. It reads again after `TIMED_S`."""
_NO_COMPARES = Change()
_MOVED_MAX = 5_000
"""How many due jobs a worker moves before it claims some."""


class JobFinder:
    """Finds jobs for one worker. `worker`: its id."""

    def __init__(self, rows: JobRows, worker: int) -> None:
        self._rows = rows
        self.worker = worker
        self._now_s = asyncio.get_running_loop().time
        self.pace = Pace(self._now_s)
        self.workers = [worker]
        """The ids of all live workers, in order."""
        self.has_more = False
        """Whether the last poll has left jobs behind in a queue without limits, and no wait has followed."""
        self._prefetched: list[JobRecord] = []
        """The next jobs of this worker's share, as the last read has found them."""
        self._prefetch_from_s = -math.inf
        """Prefetching is off until this time."""
        self.still_next = _NO_COMPARES
        """Extra compares for claiming prefetched jobs: no job with a higher priority is ready."""
        self._seen_at_s: dict[bytes, float] = {}
        """When each row of another worker's share was first seen."""
        self._revision = 0
        """The store's revision at the last poll."""
        self._read_timed_at_s = -math.inf
        """When to read the timed lists again."""
        self._next_due_s = math.inf
        """When the next delayed job or schedule is due, as far as known."""
        self._poll_at_s = math.inf
        """When to look again, even if nothing is added."""
        self.schedules_s = -math.inf
        """When a worker with no room for another job must next call `due_schedules`."""
        self._left_out: set[Element] = set()
        """The ids of the jobs that the last poll had to skip, as they appear in keys."""
        self.turns = Turns(rows, self._room, self._claimable_rows)
        self._upcoming: list[tuple[list[bytes], bool]] | None = None
        """For each timed list, the keys that were not due at the last poll, and whether more follow. None:
        that poll has not read these lists.
        """
        self._is_blocked = False
        """Whether the last poll has found ready jobs under limits."""
        self._blocked: dict[bytes, None] = {}
        """The keys of those that still wait, in order."""
        self._is_full = False
        """Whether a limit of the whole queue has let none of them start."""
        self._used_rates: dict[bytes, Usage] = {}
        """The rates that were used up at the last poll, by the keys of their rows."""
        self._has_no_holds = False
        """Whether the present wait knows that no job is on hold."""
        self._left_at = 0
        """The revision at which a worker has last left."""
        self._polled_offset_s = self._clock_offset_s()
        self._is_woken = False
        self._wait_timeout: asyncio.Timeout | None = None

    @property
    def is_on_duty(self) -> bool:
        """Whether this worker does the queue's periodic work."""
        return self.worker in self.workers[:ON_DUTY]

    @property
    def must_poll(self) -> bool:
        """Whether this worker should poll now and then, although it watches. No event tells it that the clock
        was set, or that a `forget` has freed a slot.
        """
        has_jumped = abs(self._clock_offset_s() - self._polled_offset_s) > TIMED_S
        may_get_slot = self._is_blocked and self._rows.store.encryption is not None
        return has_jumped or may_get_slot

    def _clock_offset_s(self) -> float:
        return now_ms() / 1_000 - self._now_s()

    async def read_limits(self) -> None:
        """Read the queue's limits, and look for jobs again."""
        await self._rows.read_limits()
        self.wake()

    async def poll(self, count: int, left_out: Collection[str] = ()) -> list[JobRecord]:
        """Return up to `count` jobs and schedules that are due, the most urgent first.

        Args:
            count: how many the worker has room for.
            left_out: the ids of the jobs that it can't take now.
        """
        rows = self._rows
        now_s = self._now_s()
        limits = self._rows.limits
        self._is_woken = False
        self._left_out = {id_component(id, "job") for id in left_out}
        reads_timed = now_s >= min(self._read_timed_at_s, self._next_due_s)
        is_busy = self.has_more and len(self.workers) > 1 and now_s >= self._prefetch_from_s
        prefetches = is_busy and limits == NO_LIMITS and not left_out
        if prefetches and not reads_timed and len(self._prefetched) >= count:
            return self._take_prefetched(count)
        self._prefetched = []
        self.still_next = _NO_COMPARES

        # Read the list of ready jobs, and the timed lists if their turn has come.
        page_size = min(_ROWS_MAX, (_POLLS_AHEAD if prefetches else 2) * count * len(self.workers))
        page_size += len(left_out)
        timed = ("cron", "later") if reads_timed else ()
        if reads_timed:
            self._read_timed_at_s = now_s + TIMED_S
            self._next_due_s = math.inf
            self.schedules_s = now_s + 2 * TIMED_S
            self._polled_offset_s = self._clock_offset_s()
        with self.pace.measure():
            ready_page, *timed_pages = await asyncio.gather(
                rows.page(*rows.span("waiting", "now"), page_size),
                *(self._read_timed(section, page_size) for section in timed),
            )
        self._revision = min(page.revision for page in (ready_page, *timed_pages))
        self._poll_at_s = math.inf if reads_timed else self._read_timed_at_s

        # Collect the timed rows that are due. Move delayed jobs to the ready list instead if the page may
        # not hold all that are due, or if the queue has limits.
        due = []
        upcoming = []
        has_moved = False
        for section, page in zip(timed, timed_pages, strict=True):
            found = list(takewhile(lambda row: self._check_due(row.key), page.kvs))
            upcoming.append(([row.key for row in page.kvs[len(found) :]], page.more))
            is_partial = page.more and len(found) == len(page.kvs)
            if found and section == "later" and (is_partial or limits != NO_LIMITS):
                await self._move_due()
                self._read_timed_at_s = now_s
                self._poll_at_s = now_s
                has_moved = True
            else:
                due += found
        if has_moved:
            ready_page = await rows.page(*rows.span("waiting", "now"), page_size)
        ready = list(ready_page.kvs)
        if self._without_left_out(due):
            self._read_timed_at_s = now_s  # there may be more behind them
        self._upcoming = upcoming if reads_timed else None
        self._blocked = {} if limits == NO_LIMITS else dict.fromkeys(row.key for row in ready)
        self._is_blocked = bool(self._blocked)
        self._is_full = False
        self._used_rates = {}

        # Choose among them.
        self.has_more = False
        if limits != NO_LIMITS:
            return await self._jobs_within_limits(limits, count, page_size, due, ready_page)
        ready = self._claimable_rows([*due, *ready])
        jobs = await self._decode_jobs(ready)
        self.has_more = len(jobs) > count or ready_page.more
        if prefetches and ready_page.more and not due:
            # Keep the rest of this worker's share, but only if all rows were readable and have one priority.
            own_share = list(takewhile(lambda row: row.key not in self._seen_at_s, ready))
            if len(jobs) == len(ready) and len({job.priority for job in jobs}) == 1:
                self._prefetched = jobs[count : len(own_share)]
        if due:
            jobs.sort(key=lambda job: (job.as_ready() if job.due_ms else job).order)
        return sorted(jobs, key=lambda job: (job.cron is None, -job.priority))[:count]

    async def due_schedules(self, left_out: Collection[str]) -> list[JobRecord]:
        """Return the schedules that are due. A worker without room can add their jobs, too."""
        self.schedules_s = self._now_s() + TIMED_S * (1 if self.is_on_duty else len(self.workers) / ON_DUTY)
        page = await self._read_timed("cron", _ROWS_MAX)
        due = await self._decode_jobs([row for row in page.kvs if self._check_due(row.key)])
        return [each for each in due if each.id not in left_out]

    def _take_prefetched(self, count: int) -> list[JobRecord]:
        jobs = self._prefetched[:count]
        self._prefetched = self._prefetched[count:]
        start, _ = self._rows.span("waiting", "now")
        end = self._rows.key("waiting", "now", -jobs[0].priority)
        self.still_next = Change((where(start, range_end=end).missing(),))
        return jobs

    def stop_looking_ahead(self) -> None:
        """Stop prefetching for a while, because a job of the last poll was not claimed."""
        self._prefetched = []
        self._prefetch_from_s = self._now_s() + TIMED_S

    async def _read_timed(self, section: str, page_size: int) -> RangeResult:
        """Read the first rows of a timed list. If the first row is not due, read only that row."""
        span = self._rows.span("waiting", section)
        first = await self._rows.page(*span, 1)
        if first.more and self._check_due(first.kvs[0].key):
            return await self._rows.page(*span, page_size)
        return first

    async def _move_due(self) -> None:
        """Move the delayed jobs that are due to the list of ready jobs."""
        rows = self._rows
        size = 8 * JOBS_AT_ONCE
        start = rows.span("waiting", "later")[0]
        end = rows.key("waiting", "later", now_ms() + 1)
        for _ in range(_MOVED_MAX // size):
            page = await rows.page(start, end, size)
            changes = [rows.change(job, job.as_ready()) for job in await self._decode_jobs(list(page.kvs))]
            done = await asyncio.gather(*map(rows.commit, in_batches(changes)))
            if not all(done):  # mostly because another worker was faster
                await rows.repair(row.key for row in (await rows.page(start, end, size)).kvs)
            elif not page.more:
                return

    async def _decode_jobs(self, found: list[Row]) -> list[JobRecord]:
        """Decode the copy of the job that each list row holds. Unreadable rows are repaired and skipped."""
        jobs = []
        for row in found:
            try:
                jobs.append(self._rows.decode(row.value, row.mod_revision))
            except DataLossError:
                await self._rows.repair([row.key])
                self._is_woken = True
        return jobs

    def _without_left_out(self, found: list[Row]) -> list[Row]:
        if not self._left_out:
            return found
        return [row for row in found if self._rows.elements(row.key)[-1] not in self._left_out]

    # ---- under limits

    async def _jobs_within_limits(
        self, limits: QueueLimits, count: int, page_size: int, schedules: list[Row], first: RangeResult
    ) -> list[JobRecord]:
        """Return the due schedules, then up to `count` jobs that the queue's limits allow to start.

        `first`: the first page of the ready jobs.
        """
        ready = list(first.kvs)
        room = 0 if limits.paused or not ready else await self._room(WHOLE_QUEUE, count)
        self._is_full = limits.paused or (bool(ready) and not room)
        if room and takes_turns(limits):
            await self.turns.add_missing(first, self.is_on_duty)
            jobs, must_look_again = await self.turns.take(room, len(self.workers), page_size)
            self._is_woken |= must_look_again
        else:
            jobs = await self._decode_jobs(self._claimable_rows(ready if room else []))
            jobs.sort(key=lambda job: job.order)
        return await self._decode_jobs(self._without_left_out(schedules)) + jobs[:room]

    async def _room(self, key_hash: bytes, count: int) -> int:
        """Return how many jobs of a key, or of `WHOLE_QUEUE`, may start now, up to `count`.

        If a rate limit is used up, this also schedules a poll for when it may allow the next start.
        """
        usage = await Usage(self._rows, self._rows.limits, key_hash).read()
        if usage.wait_s < math.inf:
            self._used_rates[self._rows.key("starts", key_hash)] = usage
        return int(max(0, min(count, usage.room)))

    # ---- shares, and waiting

    def _check_due(self, key: bytes) -> bool:
        """Return whether a row with a time is due. If not, remember when it will be."""
        left_s = self._left_s(key)
        if left_s > 0:
            self._next_due_s = min(self._next_due_s, self._now_s() + left_s)
        return left_s <= 0

    def _left_s(self, key: bytes) -> float:
        due_ms = self._rows.elements(key)[2]
        assert isinstance(due_ms, int)
        return (due_ms - now_ms()) / 1_000

    def _claimable_rows(self, rows: list[Row]) -> list[Row]:
        """Return the rows that this worker may claim, in the order in which to claim them.

        This also records when each row of another worker's share was first seen, and schedules a poll for
        when the oldest of them may be claimed.
        """
        now_s = self._now_s()
        before = self._seen_at_s
        rows = self._without_left_out(rows)
        self._seen_at_s = {row.key: before.get(row.key, now_s) for row in rows if not self._is_own(row.key)}
        self._poll_at_s = min(self._poll_at_s, min(self._seen_at_s.values(), default=math.inf) + OTHERS_S)
        # This worker's own rows count as infinitely old. So they come first, together with other workers'
        # rows that have waited for `OWN_FIRST_S`.
        ages_s = [(row, now_s - self._seen_at_s.get(row.key, -math.inf)) for row in rows]
        others = [row for row, age_s in ages_s if OTHERS_S <= age_s < OWN_FIRST_S]
        # If all busy workers took the earliest of these, most of their claims would be lost.
        random.shuffle(others)
        return [row for row, age_s in ages_s if age_s >= OWN_FIRST_S] + others

    def _is_own(self, key: bytes) -> bool:
        return self.workers[crc32(key) % len(self.workers)] == self.worker

    def rank(self, key: bytes) -> int:
        """Return how many workers come before this one in dealing with a row."""
        return (bisect_left(self.workers, self.worker) - crc32(key)) % len(self.workers)

    def _delay_s(self, key: bytes, at_once: int) -> float:
        """Return how long to leave a row to others. `at_once`: how many workers don't wait."""
        rank = self.rank(key)
        doublings = max(0, math.log2((rank + 1) / CROWD))
        return 0 if rank < at_once else OTHERS_S + doublings * self.pace.doubling_s

    def note_worker_left(self, revision: int) -> None:
        """End the wait if a job may be on hold, because it then gets another replay."""
        self._left_at = revision
        if not self._has_no_holds:
            self.wake()

    def wake(self) -> None:
        """End the present `wait`, or the next one, because something other than the lists has changed."""
        self._is_woken = True
        if self._wait_timeout is not None and not self._wait_timeout.expired():
            self._wait_timeout.reschedule(0)

    async def wait(self, until_s: float) -> list[JobRecord]:
        """Wait until there may be something to claim, after a poll has found nothing. Return the job that has
        just been added, if that was the reason. `until_s`: the latest end, on the loop's clock.
        """
        self.has_more = False
        if self._is_woken:
            return []
        rows = self._rows
        agenda = Agenda()
        agenda.look_by(min(until_s, self._poll_at_s))
        # After a time-out, a compaction or a row that can't be read, the next poll finds whatever there is.
        with suppress(TimeoutError, OutOfRangeError, DataLossError):
            if (jobs := await self._watch(agenda)) is not None:
                return jobs
        for key in agenda:  # these have been left to others since they were due
            if rows.elements(key)[1] in ("later", "cron") and self._left_s(key) < 0:
                self._seen_at_s.setdefault(key, self._now_s() + max(self._left_s(key), -OTHERS_S))
        return []

    async def _watch(self, agenda: Agenda) -> list[JobRecord] | None:
        """Watch until an event gives a result for `wait`. Raises TimeoutError when it is time to look."""
        others: list[asyncio.Task[None]] = []
        try:
            async with asyncio.timeout(None) as deadline:
                self._wait_timeout = deadline
                await self._plan_wait(agenda)
                self._reschedule(deadline, agenda)
                watches = (self._watch_usage(name, deadline, agenda) for name in self._awaited_usage)
                others = list(map(asyncio.create_task, watches))
                async with self._watch_list("waiting") as watch:
                    async for event in watch:
                        if (jobs := self._on_event(event, agenda)) is not None:
                            return jobs
                        self._reschedule(deadline, agenda)
            return None
        finally:
            self._wait_timeout = None
            self._has_no_holds = False
            ended = [task for task in others if task.done()]
            await cancel_all(others)
            for task in ended:
                task.result()

    @property
    def _awaited_usage(self) -> list[str]:
        """The names of the rows whose changes may let a blocked job start."""
        limits = self._rows.limits
        names = ["slot"] if self._is_blocked and (limits.limit or limits.limit_per_key) else []
        return [*names, "starts"] if self._used_rates else names

    def _watch_list(self, name: str) -> Watch:
        return self._rows.store.watch(prefix=self._rows.key(name), start_revision=self._revision + 1)

    async def _watch_usage(self, name: str, deadline: asyncio.Timeout, agenda: Agenda) -> None:
        try:
            async with self._watch_list(name) as watch:
                async for event in watch:
                    if self._wait_timeout is deadline:
                        self._on_usage(event, self._rows.key(*self._rows.elements(event.key)[:3]), agenda)
                        self._reschedule(deadline, agenda)
        finally:
            if self._wait_timeout is deadline:  # the watch has failed, and `_watch` raises its error
                self.wake()

    def _reschedule(self, deadline: asyncio.Timeout, agenda: Agenda) -> None:
        at_s = None if agenda.next_s == math.inf else agenda.next_s
        if not deadline.expired() and not self._is_woken and at_s != deadline.when():
            deadline.reschedule(at_s)

    async def _plan_wait(self, agenda: Agenda) -> None:
        """Put the timed rows on the agenda. Before a long wait in a crowd, read what spares later polls."""
        rows = self._rows
        for key, usage in self._used_rates.items():
            self._plan_for_room(agenda, key, usage.wait_s)
        if self._upcoming is None:
            agenda.look_by(self._next_due_s)
            return
        reads_ahead = len(self.workers) > CROWD and agenda.next_s > self._now_s() + TIMED_S
        for keys, more in self._upcoming:
            is_partial = more and bool(keys)
            if is_partial and reads_ahead:
                end = rows.span(*rows.elements(keys[-1])[:2])[1]
                page = await read_keys(rows.store, keys[-1] + b"\x00", end, _TIMED_AHEAD)
                keys.extend(row.key for row in page.kvs)
                is_partial = page.more
            for key in keys:
                agenda.add(key, self._look_at_s(key))
            if is_partial:
                agenda.look_by(self._now_s() + self._left_s(keys[-1]))
        if reads_ahead:
            self._has_no_holds = not await has_keys(rows.store, *rows.held)

    def _look_at_s(self, key: bytes) -> float:
        """Return when to look for a timed row."""
        due_s = self._now_s() + max(0, self._left_s(key))
        self._next_due_s = min(self._next_due_s, due_s)
        # Under limits, timed rows have no shares.
        return due_s + self._delay_s(key, 1 if self._rows.limits == NO_LIMITS else CROWD)

    def _on_event(self, event: Event, agenda: Agenda) -> list[JobRecord] | None:
        """Handle an event of the waiting jobs. Return the result for `wait`; None: keep waiting."""
        rows = self._rows
        key = event.key
        if event.kind == "delete":
            agenda.remove(key)
            self._seen_at_s.pop(key, None)
            self._blocked.pop(key, None)
        elif rows.elements(key)[1] != "now":
            agenda.add(key, self._look_at_s(key))
            if rows.decode(event.value, event.revision).hold is not None:
                self._has_no_holds = False
                return [] if event.revision < self._left_at else None  # the watch of the workers was faster
        elif self._is_own(key):
            job = rows.decode(event.value, event.revision)
            if rows.limits == NO_LIMITS:
                return [job]
            self.turns.note_ready(key, job)
            agenda.add(key, self._now_s())
        elif not self._is_full:
            agenda.add(key, self._seen_at_s.setdefault(key, self._now_s()) + self._delay_s(key, 1))
        return None

    def _on_usage(self, event: Event, key: bytes, agenda: Agenda) -> None:
        """Handle a change of a slot or of a rate. `key`: that of its row, without a job's id."""
        usage = self._used_rates.get(key)
        if event.kind == "delete":
            if self._is_blocked:  # jobs that were added since the poll have looks of their own
                self._plan_for_room(agenda, key, 0)
        elif usage is None:
            agenda.remove(key)  # the slot is taken again
        else:
            usage.note_start(event)
            if usage.wait_s < math.inf:  # the rate is used up again
                agenda.remove(key)
                self._plan_for_room(agenda, key, usage.wait_s)

    def _plan_for_room(self, agenda: Agenda, key: bytes, wait_s: float) -> None:
        is_next = any(map(self._is_own, islice(self._blocked, CROWD)))
        agenda.add(key, self._now_s() + wait_s + (0 if is_next else self._delay_s(key, CROWD)))
