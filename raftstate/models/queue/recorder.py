"""Writes the end of a try to the store."""

from __future__ import annotations

from msgspec.structs import replace

from raftstate.errors import DataLossError, InvalidArgumentError
from raftstate.models.base.failures import Failure
from raftstate.models.queue import outcomes
from raftstate.models.queue.job import AsyncJob, Rules
from raftstate.models.queue.pool import Pool
from raftstate.models.queue.record import ENDED, JobRecord
from raftstate.models.queue.rows import JobRows, log


class Recorder:
    """Records the ends of a worker's tries, and calls its `on_end`. Calls may be repeated after an outage."""

    def __init__(self, rows: JobRows, rules: Rules, pool: Pool) -> None:
        self._rows = rows
        self._rules = rules
        self._pool = pool

    async def record(self, job: JobRecord, after: JobRecord, data: bytes) -> None:
        """Make a job as it was claimed into `after`, unless it was taken from this worker."""
        try:
            await self._record(job, after, data)
        except InvalidArgumentError as error:  # too large for the store
            dead = outcomes.after(
                self._rules, job, Failure(f"its end can't be stored: {error}", is_final=True)
            )
            outcomes.log_failure(self._rules, dead)
            await self._record(job, dead, data)
        except DataLossError as error:
            log.error(
                "queue %r: the end of job %.200r can't be recorded: %s", self._rules.name, job.id, error
            )

    async def _record(self, job: JobRecord, after: JobRecord, data: bytes) -> None:
        is_recorded = await self._rows.move(job, after)
        if not is_recorded:  # an earlier write may have lost only its answer
            now = await self._rows.stored(job.id)
            is_recorded = now is not None and replace(now, revision=after.revision) == after
        if is_recorded:
            await self.tell_end(after, data)
        elif after.status == "done":
            await self.record_late(job, after.result, data)

    async def record_late(self, job: JobRecord, result: bytes, data: bytes) -> None:
        """Record the result of a try whose lease was lost, if it still counts."""
        rows = self._rows
        while (now := await rows.stored(job.id)) is not None and outcomes.counts_late(job, now, rows.limits):
            done = outcomes.done_late(self._rules, job, now, result)
            if await rows.move(now, done, rows.taken_from_worker(now)):
                await self.tell_end(done, data)
                return

    async def tell_end(self, job: JobRecord, data: bytes) -> None:
        """Call `on_end`, if the job has ended."""
        if job.status in ENDED and self._pool.has_on_end:
            await self._pool.tell_end(AsyncJob(self._rows, self._rules, job, data), self._rules.timeout_s)
