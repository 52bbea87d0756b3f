"""Runs the retry of a job: drops calls if asked to, and puts the job back into its queue."""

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
from raftstate.models.queue.retry.plan import Drop, RetryPlan, drop_from, plan_for
from raftstate.models.queue.retry.remedy import remedy_for
from raftstate.models.queue.retry.undone import check_retry
from raftstate.models.queue.stored.record import ENDED, JobRecord, queued_us
from raftstate.models.queue.stored.rows import JobRows, log
from raftstate.models.queue.stored.wait_record import JobLink, LastRetry
from raftstate.models.queue.stream.rows import stream_of
from raftstate.models.queue.timeline.history import NEVER, History
from raftstate.protocol.operations import Delete

Read = Callable[[], Awaitable[JobRecord]]


class Retried(NamedTuple):
    """What a retry of many jobs has done. `refusals`: why it has skipped some, by their ids; see `undone`."""

    ids: list[str]
    refusals: dict[str, str]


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

    def _require_idle(self, job: JobRecord, from_step: str | None) -> None:
        """Raise FailedPreconditionError unless a job has ended, or waits and is retried from a step."""
        if job.cron is not None:
            verb = "was a schedule; add it again" if job.status in ENDED else "is a schedule; retry its jobs"
            raise FailedPreconditionError(f"{self._what} {verb}")
        if job.status == "running":
            raise FailedPreconditionError(f"{self._what} is running; try again when it waits, or has ended")
        if job.status == "waiting" and from_step is None:
            raise FailedPreconditionError(f"{self._what} is waiting, so it can only be retried from a step")

    async def plan(self, job: JobRecord, from_step: str | None) -> RetryPlan:
        """Return what `run` will do, or raise what it will raise."""
        self._require_idle(job, from_step)
        last = await dropping.last_retry(self.rows, job, self.timeout)
        history, drop = await self._drop(job, last, from_step)
        await check_retry(self.rows, job, history, drop, self.timeout)
        job = replace(job, started_ms=last.started_ms) if last.is_open_for(job.ended_ms) else job
        return await plan_for(self.rows, job, history, from_step, drop, self.timeout)

    async def _drop(self, job: JobRecord, last: LastRetry, from_step: str | None) -> tuple[History, Drop]:
        """Return the job's history, and the calls that go: also those of a drop that was interrupted."""
        is_open = last.is_open_for(job.ended_ms)
        history = await History.read(self.rows, job, last.number if is_open else 0, self.timeout)
        names = filter(None, [from_step, last.from_step if is_open else None])
        drops = [drop_from(history, name, self._what) for name in names]
        return history, Drop(list(dict.fromkeys(call for each in drops for call in each.calls)), NEVER)

    async def _check(self, job: JobRecord, last: LastRetry, from_step: str | None) -> None:
        """Raise if the job lacks the step, or the retry is refused. This comes before anything is written."""
        if from_step is not None:
            await check_retry(self.rows, job, *await self._drop(job, last, from_step), self.timeout)
        elif not (self.with_parent or last.is_open_for(job.ended_ms)):  # those retries were checked
            await check_retry(self.rows, job, None, Drop([], NEVER), self.timeout)

    async def run(
        self, read: Read, should_retry: Callable[[JobRecord], bool], from_step: str | None = None
    ) -> JobRecord | None:
        """Retry the job, and return it as it is then. None: `should_retry` was false, or another caller was
        first.
        """
        has_dropped = False
        while should_retry(job := await read()):
            last = await dropping.last_retry(self.rows, job, self.timeout)
            is_open = last.is_open_for(job.ended_ms)
            if has_dropped and not is_open:
                return None  # another caller has finished the drop
            if not has_dropped:
                self._require_idle(job, from_step)
                await self._check(job, last, from_step)
            if is_open:
                has_dropped = True
                requeued = await self._finish(job, last, from_step)
            elif from_step is None:
                requeued = await self._requeue(job, None)
            else:
                has_dropped = await dropping.begin(self.rows, job, last.number + 1, from_step, self.timeout)
                continue
            if requeued is not None:
                return requeued
        return None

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
