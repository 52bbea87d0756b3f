"""Queues and their jobs."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from datetime import datetime
from typing import Any, ClassVar, cast

import msgspec

from raftstate.errors import ConflictError, OutOfRangeError
from raftstate.models import AsyncJob, QueueStats
from raftstate.models.base.filters import time_of
from raftstate.models.base.store import Row
from raftstate.models.base.tuples import unpack
from raftstate.models.queue.record import ENDED, Status
from raftstate.models.queue.rows import JobRows
from raftstate.ui.logins import Visitor
from raftstate.ui.spans import Span, span_of
from raftstate.ui.views import lists
from raftstate.ui.views.actions import Action
from raftstate.ui.views.lists import LIMIT, After, Limit, Name, Page, Since, Until
from raftstate.ui.views.notes import Subject, notes_about, span_about
from raftstate.ui.views.timeline import Entry, timeline

KEYS = lists.named("queue")
STATUSES: tuple[Status, ...] = ("dead", "running", "waiting", "scheduled", "done", "cancelled")
"""In the order of lists: those that need somebody come first."""
_LINES_MAX = 200


class Queue(msgspec.Struct, frozen=True):
    """A queue with its figures."""

    name: str
    stats: QueueStats


class JobLine(msgspec.Struct, frozen=True):
    """A job in a list. `active_at`: when it was added, began or ended, whichever was last."""

    id: str
    status: Status
    tries: int
    group: str | None
    error: str | None
    active_at: datetime


class Job(msgspec.Struct, frozen=True):
    """A job. Only its last try has times and an error; its log has the lines of all tries.

    `lines_left_out`: how many older lines of the log are not in the timeline.
    """

    queue: str
    id: str
    status: Status
    tries: int
    priority: int
    group: str | None
    cron: str | None
    due_at: datetime | None
    data: Any
    progress: Any
    result: Any
    error: str | None
    traceback: str | None
    timeline: list[Entry]
    lines_left_out: int


async def queues(visitor: Visitor, *, after: After = "", limit: Limit = LIMIT) -> Page[Queue]:
    """List the queues with their figures."""

    async def shown(row: Row) -> Queue:
        queue = visitor.client.queue(cast(str, unpack(row.key)[1]))  # this refuses what is no name
        return Queue(queue.name, await queue.stats())

    return await lists.page(visitor, [KEYS], lists.first_rows_of(visitor.store), shown, after, limit)


async def jobs(
    visitor: Visitor,
    *,
    queue: Name,
    status: Status | None = None,
    group: str = "",
    since: Since = "",
    until: Until = "",
    after: After = "",
    limit: Limit = LIMIT,
) -> Page[JobLine]:
    """List the jobs of a queue: the dead ones first, then those that run, wait, and have ended."""
    rows, period = JobRows(visitor.store, visitor.client.queue(queue).name), lists.period_of(since, until)

    async def shown(row: Row) -> JobLine | None:
        for job in await rows.of([row], strict=True):
            at = time_of(max(job.created_ms, job.started_ms, job.ended_ms))
            if not job.has_expired and group in ("", job.group) and period.has(at):
                error = None if job.failure is None else job.failure.text
                return JobLine(job.id, job.status, job.tries, job.group, error, at)
        return None

    spans = [span for each in ([status] if status else STATUSES) for span in rows.spans_of(each)]
    return await lists.page(visitor, spans, lists.rows_of(visitor.store), shown, after, limit)


async def job(visitor: Visitor, *, queue: Name, id: Name) -> Job:
    """Show a job with its data, its result or error, and what has happened to it."""
    found = await open_job(visitor, queue, id)
    lines, progress, notes = await asyncio.gather(
        found.logs(), found.last_progress(), notes_about(visitor, _subject(queue, id))
    )
    logged = [
        Entry(line.at, "log", line.message, f"try {line.attempt}, {line.level}", is_bad=line.level == "error")
        for line in lines[-_LINES_MAX:]
    ]
    return Job(
        *(queue, id, found.status, found.tries, found.priority, found.group, found.cron, found.due_at),
        data=found.data,
        progress=progress,
        result=await found.result(visitor.client.timeout_s) if found.status == "done" else None,
        error=found.error,
        traceback=found.traceback,
        timeline=timeline(_lifecycle(found, logged), notes),
        lines_left_out=len(lines) - len(logged),
    )


def _lifecycle(job: AsyncJob, logged: list[Entry]) -> Iterator[Entry]:
    yield Entry(job.created_at, "status", "added")
    if job.started_at is not None:
        yield Entry(job.started_at, "try", f"{job.tries} began")
    yield from logged
    if job.ended_at is not None:
        is_dead = job.status == "dead"
        yield Entry(job.ended_at, "status", job.status, (is_dead and job.error) or "", is_bad=is_dead)


def job_keys(visitor: Visitor, arguments: Any) -> list[Span]:
    """Return the keys that `job` shows."""
    rows, id = JobRows(visitor.store, arguments.queue), arguments.id
    notes = span_about(visitor, _subject(arguments.queue, id))
    return [span_of(rows.key_of(id)), span_of(rows.key_in(id)), notes]


async def open_job(visitor: Visitor, queue: str, id: str) -> AsyncJob:
    """Return a job. Raises OutOfRangeError."""
    found = await visitor.client.queue(queue).job(id)
    if found is None:
        raise OutOfRangeError(f"queue {queue!r} has no job {id!r}; it may have expired", field="id")
    return found


def _subject(queue: str, id: str) -> Subject:
    return Subject("job", {"queue": queue, "id": id})


class _OnJob(Action, frozen=True):
    queue: Name
    id: Name

    @property
    def subject(self) -> Subject:
        return _subject(self.queue, self.id)

    def _refusal(self, job: AsyncJob) -> ConflictError:
        return ConflictError(f"job {self.id!r} is {job.status} by now; nothing was done")


class RetryJob(_OnJob, frozen=True):
    """Let a job that has ended run again."""

    label: ClassVar = "Retry"
    what: ClassVar = "retried the job"

    async def will(self, visitor: Visitor) -> str:
        """See `Action`."""
        job = await open_job(visitor, self.queue, self.id)
        if job.status not in ENDED:
            raise self._refusal(job)
        again = " It is done already, so its work will be done twice." if job.status == "done" else ""
        return (
            f"Job “{self.id}” will go back into the queue “{self.queue}”, with all its tries. Steps that it"
            f" has finished will not run again.{again}"
        )

    async def do(self, visitor: Visitor) -> None:
        """See `Action`."""
        job = await open_job(visitor, self.queue, self.id)
        if not await job.retry():
            raise self._refusal(job)


class CancelJob(_OnJob, frozen=True):
    """End a job that waits or runs, or a schedule."""

    label: ClassVar = "Cancel job"
    what: ClassVar = "cancelled the job"

    async def will(self, visitor: Visitor) -> str:
        """See `Action`."""
        job = await open_job(visitor, self.queue, self.id)
        if job.status in ENDED:
            raise self._refusal(job)
        if job.status == "scheduled":
            return f"The schedule “{self.id}” will add no more jobs, until a program adds it again."
        return (
            f"Job “{self.id}” of the queue “{self.queue}” will end. If it runs, its worker is told to stop;"
            " what it has done so far stays."
        )

    async def do(self, visitor: Visitor) -> None:
        """See `Action`."""
        job = await open_job(visitor, self.queue, self.id)
        if not await job.cancel():
            raise self._refusal(job)
