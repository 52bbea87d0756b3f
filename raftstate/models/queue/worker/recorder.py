"""Writes the outcome of a job's try to the store: done, failed, parked in a wait, or put back."""

from __future__ import annotations

from collections.abc import Awaitable
from contextlib import nullcontext, suppress
from functools import partial
from typing import TypeVar

from msgspec.structs import replace

from raftstate.errors import ClockOffsetError, DataLossError, InvalidArgumentError
from raftstate.models.base.change import Change, unmoved
from raftstate.models.base.filters import ms_of
from raftstate.models.base.merging import Merger
from raftstate.models.base.outages import OUTAGES
from raftstate.models.base.scan import read_keys
from raftstate.models.codec.codec import encode_row
from raftstate.models.queue import mailbox
from raftstate.models.queue.inbox import warn_of_unread
from raftstate.models.queue.job import AsyncJob
from raftstate.models.queue.run.warning import log_warning, of_interrupted
from raftstate.models.queue.stored import adding
from raftstate.models.queue.stored.failures import unstorable_end
from raftstate.models.queue.stored.record import ENDED, JobRecord, Rules
from raftstate.models.queue.stored.rounds import keep_round, next_round
from raftstate.models.queue.stored.rows import JobRows, log
from raftstate.models.queue.stored.wait_keys import StepRow
from raftstate.models.queue.stored.wait_record import Again, Ending, Parked, Requeued, Tidied
from raftstate.models.queue.timeline.events import TimelineRow, running_steps
from raftstate.models.queue.timeline.history import History
from raftstate.models.queue.worker import outcomes
from raftstate.models.queue.worker.pools.pool import Pool
from raftstate.protocol.clocks import without_deadlines
from raftstate.protocol.operations import Put

T = TypeVar("T")


class Recorder:
    """Records the ends of a worker's tries, and calls its `on_end`. Calls may be repeated after an outage."""

    def __init__(self, rows: JobRows, rules: Rules, pool: Pool, merger: Merger) -> None:
        self._rows = rows
        self._rules = rules
        self._pool = pool
        self._merger = merger

    async def as_counted(self, job: JobRecord) -> JobRecord:
        """Return a job whose try has failed or was lost, with its retries reset if it completed a wait."""
        if job.tries > 1:
            key = self._rows.keys_of(job).of_run(StepRow.WAITED)
            found = await read_keys(self._rows.store, key, key + b"\x00", 1)
            if any(row.mod_revision > job.revision for row in found.kvs):
                return outcomes.reset_retries(job)
        return job

    async def record_ending(
        self, job: JobRecord, ending: Ending, data: bytes, warning: str
    ) -> JobRecord | None:
        """Park a job, give it back, let it begin anew, or end it as cancelled; unless it was taken.

        Return the stored record if the job is parked now.
        """
        if isinstance(ending, Requeued):
            requeued = replace(outcomes.after_requeue(job), resumes_after=ending.calls)
            moving = self._rows.move(job, outcomes.delay_until(requeued, ending.not_before_ms))
            with nullcontext() if ending.not_before_ms else without_deadlines():  # or the try would count
                await self._fail_if_unstorable(job, moving, data)
        elif isinstance(ending, Tidied):
            cancelled = job.with_outcome("cancelled").ended(self._rows.store, "cancelled", self._rules.keep_s)
            await self.record(job, cancelled.with_warning(warning), data)
        else:
            return await self._fail_if_unstorable(job, self._suspend(job, ending, warning), data)
        return None

    async def _suspend(self, job: JobRecord, ending: Parked | Again, warning: str) -> JobRecord | None:
        rows = self._rows
        restricted = await adding.restrict(rows, job, None)
        if isinstance(ending, Again):
            ready, change = next_round(rows, restricted.with_warning(warning), ending.data)
            if self._rules.keep_rounds is not None:
                ready = replace(ready, is_guarded=True)
                change += await keep_round(rows, job.ended(self._rows.store, "done", 0))
            await rows.move(job, ready, change)
            return None
        due_ms = min(each.until_ms for each in ending.waits)
        parked = replace(restricted.suspended(), waits=ending.waits, due_ms=due_ms)
        if revision := await rows.commit(rows.change(job, parked) + Change(ending.unchanged)):
            return replace(parked, revision=revision)
        await rows.move(job, replace(parked.without_waits(), due_ms=0))  # a wait can end already
        return None

    async def warn_of_loss(self, job: JobRecord, after: JobRecord) -> JobRecord:
        """Warn of the interrupted steps of a job that ends after a lost try. Return `after` with that.

        This is for a last run that could not do so, because it was killed or has made no call.
        """
        rows = self._rows
        if after.is_under_way or not after.has_lost_try:
            return after
        steps = list((await running_steps(rows, job, None)).values())
        if steps:
            with suppress(DataLossError):  # then all are named
                history = await History.read(rows, job, 0, None)
                steps = [step for step in steps if not history.has_ended(step)]
        if not steps:
            return after
        text = of_interrupted(list(dict.fromkeys(step.name for step in steps)))
        # All workers that race for this job get the same key, so one of them logs.
        key = rows.keys_of(job).of_run("timeline", max(ms_of(step.since) for step in steps), job.revision, 0)
        put = Put(key, encode_row(TimelineRow.of_remark("warning", "", text)), owner=job.sealed_for)
        with without_deadlines():
            if await rows.commit(Change((rows.unmoved(job), unmoved(key, None)), (put,))):
                log_warning(rows.name_of(job.id), text)
        return after.with_warning(text)

    async def record(self, job: JobRecord, after: JobRecord, data: bytes, may_wait: bool = False) -> None:
        """Replace the claimed record `job` by `after`, unless it was taken from this worker.

        `may_wait`: claims will follow in a moment, so this write may wait to share their transaction.
        """
        await self._fail_if_unstorable(job, self._record(job, after, data, may_wait), data)

    async def _fail_if_unstorable(self, job: JobRecord, recording: Awaitable[T], data: bytes) -> T | None:
        try:
            return await recording
        except InvalidArgumentError as error:  # too large for the store
            dead = outcomes.after_try(self._rows.store, self._rules, job, unstorable_end(error))
            outcomes.log_failure(self._rules, dead)
            await self._record(job, dead, data)
        except DataLossError as error:
            log.error(
                "queue %r: the end of job %.200r can't be recorded: %s", self._rules.name, job.id, error
            )
        return None

    async def _record(self, job: JobRecord, after: JobRecord, data: bytes, may_wait: bool = False) -> None:
        rows, commit = self._rows, partial(self._commit, after.status in ENDED, may_wait)
        # Jobs that have never waited rarely get a message. A compare checks that more cheaply than a read.
        if job.resumes_after is None and not job.is_guarded:
            change = await rows.prepare(job, after)
            if await commit(Change((*change.compares, rows.has_no_message(job)), change.operations)):
                if self._pool.has_on_end:
                    await self._call_on_end(after, data)
                return
        if after.status == "done":
            recorded = await mailbox.finish(rows, self._rules, job, after, commit)
        else:
            recorded = after if await rows.move(job, after, commit=commit) else None
        if recorded is None:  # an earlier write may have succeeded, with its reply lost
            stored = await rows.stored(job.id)
            if stored is not None and _is_same_end(stored, after):
                recorded = stored
        if recorded is not None:
            await self.report_end(recorded, data)
        elif after.status == "done":
            await self.record_late(job, after.noted_result, data)

    async def _commit(self, is_end: bool, may_wait: bool, change: Change) -> int:
        """Commit with other changes. The end of a job passes a wrong clock, or the job would run again."""
        try:
            return await self._merger.commit(change, may_wait=may_wait)
        except ClockOffsetError:
            if not is_end:
                raise
        with without_deadlines():
            return await self._rows.commit(change)

    async def record_late(self, job: JobRecord, result: bytes, data: bytes) -> None:
        """Record the result of a try whose lease was lost, if it still counts."""
        with suppress(InvalidArgumentError):  # too large for the store; the next try will report that
            await self._record_late(job, result, data)

    async def _record_late(self, job: JobRecord, result: bytes, data: bytes) -> None:
        rows = self._rows
        while (stored := await rows.stored(job.id)) is not None:
            if not outcomes.counts_late(job, stored, rows.limits):
                return
            done = outcomes.after_late_result(self._rows.store, self._rules, job, stored, result)
            commit = partial(self._commit_late, stored)
            if recorded := await mailbox.finish(rows, self._rules, stored, done, commit):
                await self.report_end(recorded, data)
                return

    async def _commit_late(self, stored: JobRecord, change: Change) -> int:
        return await self._rows.commit(change + self._rows.taken_from_worker(stored))

    async def report_end(self, job: JobRecord, data: bytes) -> None:
        """If the job has ended, log the messages that it has not read, and call `on_end`."""
        if job.status in ENDED:
            with suppress(*OUTAGES):  # the job is recorded, and its timeline shows these messages, too
                await warn_of_unread(self._rows, job)
        await self._call_on_end(job, data)

    async def _call_on_end(self, job: JobRecord, data: bytes) -> None:
        if job.status in ENDED and self._pool.has_on_end:
            await self._pool.report_end(AsyncJob(self._rows, self._rules, job, data), self._rules.timeout_s)


def _is_same_end(stored: JobRecord, after: JobRecord) -> bool:
    """Return whether a job has ended by this try. `mailbox` may have made it dead in place of done."""
    if (after.status, stored.status) == ("done", "dead"):
        return stored.started_ms == after.started_ms and any(
            each.outcome == "failed" for each in stored.attempts[-1:]
        )
    return replace(stored, revision=after.revision) == after
