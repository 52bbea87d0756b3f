"""Runs the retry of a job that has ended: drops calls if asked to, and puts the job back into its queue."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from raftstate.errors import FailedPreconditionError, NotFoundError, OutOfRangeError, PermissionDeniedError
from raftstate.models.base.change import Change
from raftstate.models.base.merging import Commit
from raftstate.models.base.store import Timeout
from raftstate.models.codec import codec
from raftstate.models.queue.retry import dropping
from raftstate.models.queue.retry.plan import MAYBE_UNDONE, Drop, RetryPlan, drop_from, plan_for
from raftstate.models.queue.retry.remedy import handled_by_parent, remedy_for
from raftstate.models.queue.stored.record import ENDED, JobRecord, queued_us
from raftstate.models.queue.stored.rows import JobRows, log
from raftstate.models.queue.stored.wait_keys import StepRow
from raftstate.models.queue.stored.wait_record import JobLink, LastRetry
from raftstate.models.queue.stream.rows import stream_of
from raftstate.models.queue.timeline.history import NEVER, History
from raftstate.protocol.operations import Delete

Read = Callable[[], Awaitable[JobRecord]]


class Retry(NamedTuple):
    """The retry of one job. `keep_s`: for cancelled children. `timeout`: for each request to the store."""

    rows: JobRows
    id: str
    keep_s: float
    timeout: Timeout
    with_parent: bool = False
    """Whether its parent is retried, too."""

    @property
    def _what(self) -> str:
        return self.rows.name_of(self.id)

    def require_ended(self, job: JobRecord) -> None:
        """Raise FailedPreconditionError unless a job can be retried."""
        if job.cron is not None:
            verb = "was a schedule; add it again" if job.status in ENDED else "is a schedule; retry its jobs"
            raise FailedPreconditionError(f"{self._what} {verb}")
        if job.status not in ENDED:
            raise FailedPreconditionError(f"{self._what} is {job.status}; cancel it first, or let it end")

    async def plan(self, job: JobRecord, from_step: str | None) -> RetryPlan:
        """Return what `run` will do."""
        self.require_ended(job)
        last = await dropping.last_retry(self.rows, job, self.timeout)
        is_open = last.is_open_for(job.ended_ms)
        history = await History.read(self.rows, job, last.number if is_open else 0, self.timeout)
        names = filter(None, [from_step, last.from_step if is_open else None])
        drops = [drop_from(history, name, self._what) for name in names]
        drop = Drop(list(dict.fromkeys(call for each in drops for call in each.calls)), NEVER)
        job = replace(job, started_ms=last.started_ms) if is_open else job
        return await plan_for(self.rows, job, history, from_step, drop, self.timeout)

    async def run(
        self, read: Read, should_retry: Callable[[JobRecord], bool], from_step: str | None = None
    ) -> JobRecord | None:
        """Retry the job, and return it as it is then. None: `should_retry` was false, or another caller was
        first.
        """
        has_dropped = False
        may_be_undone = False
        while should_retry(job := await read()):
            self.require_ended(job)
            if not has_dropped:
                may_be_undone = await self._may_be_undone(job, from_step)
            last = await dropping.last_retry(self.rows, job, self.timeout)
            if last.is_open_for(job.ended_ms):
                has_dropped = True
                requeued = await self._finish(job, last, from_step)
            elif has_dropped:
                return None  # another caller has finished the drop, and the job has ended once more
            elif from_step is None:
                requeued = await self._requeue(job, None)
            else:
                # This only checks the name, before anything is written.
                drop_from(await History.read(self.rows, job, 0, self.timeout), from_step, self._what)
                has_dropped = await dropping.begin(self.rows, job, last.number + 1, from_step, self.timeout)
                continue
            if requeued is not None:
                if may_be_undone:
                    advice = "To repeat them, use retry(from_step=) or add a new job"
                    log.warning("%s runs again, but %s. %s", self._what, MAYBE_UNDONE, advice)
                return requeued
        return None

    async def _may_be_undone(self, job: JobRecord, from_step: str | None) -> bool:
        """Return whether the retry keeps results whose work the handler of a tidy cancel may have undone."""
        key = self.rows.keys_of(job).of_run(StepRow.CANCELLED)
        if job.status != "cancelled" or await self.rows.store.get(key, timeout=self.timeout) is None:
            return False  # a plan reads the whole history
        return MAYBE_UNDONE in (await self.plan(job, from_step)).obstacles

    async def _finish(self, job: JobRecord, last: LastRetry, from_step: str | None) -> JobRecord | None:
        """Finish a drop, and requeue the job. None: read it again."""
        rows = self.rows
        timeout = self.timeout
        begins_next = False
        if from_step is not None and from_step != last.from_step:
            history = await History.read(rows, job, last.number, timeout)
            wanted, begun = (drop_from(history, name, self._what) for name in (from_step, last.from_step))
            begins_next = not set(wanted.calls) <= set(begun.calls)
        if not await dropping.Dropper(rows, job, last, self.keep_s, timeout).finish(self._what):
            return None
        job = replace(job, started_ms=last.started_ms)
        if begins_next and from_step is not None:
            await dropping.begin(rows, job, last.number + 1, from_step, timeout)
            return None
        return await self._requeue(job, partial(self._commit_end_of_drop, job, last))

    async def _commit_end_of_drop(self, job: JobRecord, last: LastRetry, change: Change) -> int:
        """Apply the change that requeues the job. Readers of its stream learn that old events are void."""
        change += dropping.put_last_retry(self.rows, job, LastRetry(last.number, last.from_step))
        stream = await stream_of(self.rows, job, self.timeout)
        if length := await stream.length(self.rows, self.timeout):
            data = codec.encode({"from_step": last.from_step})
            change += stream.append(length, stream.event("retried", data, writer=(0, 0, job.ended_ms)))
        return await self.rows.commit(change, self.timeout)

    async def _requeue(self, job: JobRecord, commit: Commit | None) -> JobRecord | None:
        """Let the job wait again, and return it as it is then. None: it has moved. `commit`: see `move`."""
        requeued = replace(job, status="waiting", queued_us=queued_us(), tries=0, result=b"", failure=None)
        requeued = replace(requeued, due_ms=0, was_due_ms=0, started_ms=0, ended_ms=0, until_ms=0)
        requeued = replace(requeued, attempts=job.history, excused=0)
        keys = self.rows.keys_of(job)
        # A job that died while undoing its work after a tidy cancel continues to undo it.
        marks = () if job.status == "dead" else tuple(map(Delete, keys.of_tidy_cancel))
        for warning in [] if self.with_parent else await handled_by_parent(self.rows, job, self.timeout):
            log.warning("%s runs again, but %s", self._what, warning)
        remedy = await remedy_for(self.rows, job, self.timeout)
        # Retry the children first. Otherwise their old errors could kill this job again.
        obstacles = [*remedy.obstacles, *[await self._retry_child(link) for link in remedy.children]]
        if not await self.rows.move(job, requeued, Change((), marks) + remedy.change, self.timeout, commit):
            return None
        for obstacle in filter(None, obstacles):
            log.warning(
                "%s will probably fail again: %s. retry(from_step=) runs it again from an earlier step",
                self._what,
                obstacle,
            )
        return requeued

    async def _retry_child(self, link: JobLink) -> str | None:
        """Retry a child if it is still dead. Return why it will fail this job again; None: it won't."""
        retry = self._replace(rows=self.rows.of_queue(link.queue), id=link.id, with_parent=True)
        seen: list[JobRecord] = []

        async def read() -> JobRecord:
            child = await retry.rows.get(link.id, timeout=self.timeout)
            if child is None or child.parent is None:
                raise NotFoundError("it was deleted or replaced, or has expired")
            seen.append(child)
            return child

        try:
            await retry.run(read, lambda job: job.status == "dead")
        except OutOfRangeError:
            return f"its child {link.name!r:.80} was deleted or replaced, or has expired"
        except PermissionDeniedError as error:
            return f"its child {link.name!r:.80} can't be retried: {error}"
        return f"its child {link.name!r:.80} was cancelled" if seen[-1].status == "cancelled" else None
