"""Finds the jobs that a worker should claim, and waits for more.

Each worker has a share of the waiting jobs, by a hash, and takes another's only a moment later. Otherwise ten
idle workers would race for each job. Only a worker without anything to claim watches the queue.
"""

from __future__ import annotations

import asyncio
import math
import random
from contextlib import suppress
from zlib import crc32

from raftstate.errors import OutOfRangeError
from raftstate.models.base.records import now_ms
from raftstate.models.base.store import Row
from raftstate.models.queue.rows import JobRecord, JobRows
from raftstate.protocol.types import RangeResult

OTHERS_S = 0.05
"""For how long a job is left to the worker whose share it is."""
OWN_FIRST_S = 1.0
"""For how long a worker prefers its own share to an earlier job of another's."""
TIMED_S = 0.25
"""How often a busy worker looks for new delayed jobs and schedules."""
_ROWS_MAX = 1_000


class JobFinder:
    """Finds jobs for one worker. `worker`: its id."""

    def __init__(self, rows: JobRows, worker: int) -> None:
        self._rows = rows
        self._worker = worker
        self._now_s = asyncio.get_running_loop().time
        self.workers = [worker]
        """All that are alive, in order."""
        self._seen_s: dict[bytes, float] = {}
        """Since when the rows of other workers' shares have been there."""
        self._revision = 0
        """That of the last poll."""
        self._timed_s = -math.inf
        """When to read the lists with times again."""
        self._due_s = math.inf
        """When the next delayed job or schedule is due, as far as known."""
        self._poll_s = math.inf
        """When to look again, even if nothing is added."""

    async def poll(self, count: int) -> list[JobRecord]:
        """Return up to `count` jobs and schedules that are due, the most urgent first."""
        rows, now_s = self._rows, self._now_s()
        limit = min(_ROWS_MAX, 2 * count * len(self.workers))
        reads_timed = now_s >= min(self._timed_s, self._due_s)
        timed = ("cron", "later") if reads_timed else ()
        pages = await asyncio.gather(
            self._read("now", limit), *(self._read_timed(name, limit) for name in timed)
        )
        self._revision = min(page.revision for page in pages)
        due = []
        if reads_timed:
            self._timed_s, self._due_s = now_s + TIMED_S, math.inf
            due = [row for page in pages[1:] for row in page.kvs if self._note_due(row.key)]
        self._poll_s = math.inf if reads_timed else self._timed_s
        if due:
            self._timed_s = now_s  # there may be more behind them
        jobs = await rows.of(self._for_this_worker([*due, *pages[0].kvs]))
        return sorted(jobs, key=lambda job: (job.cron is None, -job.priority))[:count]

    async def _read(self, name: str, limit: int) -> RangeResult:
        return await self._rows.store.range(*self._rows.span("waiting", name), limit=limit, skip_count=True)

    async def _read_timed(self, name: str, limit: int) -> RangeResult:
        """Read the first rows of a list with times. If the first is not due, read only that."""
        first = await self._read(name, 1)
        return await self._read(name, limit) if first.more and self._note_due(first.kvs[0].key) else first

    def _note_due(self, key: bytes) -> bool:
        """Return whether a row with a time is due. If not, take note of when it will be."""
        due_ms = self._rows.elements(key)[2]
        assert isinstance(due_ms, int)
        left_s = (due_ms - now_ms()) / 1_000
        if left_s > 0:
            self._due_s = min(self._due_s, self._now_s() + left_s)
        return left_s <= 0

    def _for_this_worker(self, rows: list[Row]) -> list[Row]:
        """Return the rows that this worker may claim, in the order in which it should."""
        now_s, before = self._now_s(), self._seen_s
        self._seen_s = {row.key: before.get(row.key, now_s) for row in rows if not self._is_own(row.key)}
        self._poll_s = min(self._poll_s, min(self._seen_s.values(), default=math.inf) + OTHERS_S)
        left_s = [(row, now_s - self._seen_s.get(row.key, -math.inf)) for row in rows]
        others = [row for row, seconds in left_s if OTHERS_S <= seconds < OWN_FIRST_S]
        # If all busy workers took the earliest of these, most of their claims would be lost.
        random.shuffle(others)
        return [row for row, seconds in left_s if seconds >= OWN_FIRST_S] + others

    def _is_own(self, key: bytes) -> bool:
        return self.workers[crc32(key) % len(self.workers)] == self._worker

    async def wait(self, until_s: float) -> list[JobRecord]:
        """Wait until there may be something to claim, after a poll has found nothing. Return the job that has
        just been added, if that was the reason. `until_s`: the latest end, on the loop's clock.
        """
        rows = self._rows
        at_once = rows.key("waiting", "now")
        limit = asyncio.timeout_at(min(until_s, self._poll_s, self._due_s))
        watch = rows.store.watch(prefix=rows.key("waiting"), start_revision=self._revision + 1, kinds="put")
        # After a time-out or a compaction, the next poll finds whatever there is.
        with suppress(TimeoutError, OutOfRangeError):
            async with limit, watch:
                async for event in watch:
                    if not event.key.startswith(at_once):
                        if self._note_due(event.key):
                            self._due_s = self._now_s()
                    elif self._is_own(event.key):
                        return [rows.decode(event.value, event.revision)]
                    else:
                        seen_s = self._seen_s.setdefault(event.key, self._now_s())
                        self._poll_s = min(self._poll_s, seen_s + OTHERS_S)
                    if not limit.expired():
                        limit.reschedule(min(until_s, self._poll_s, self._due_s))
        return []
