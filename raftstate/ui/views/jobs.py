"""A job: its page, what a front end does with it, and what an operator does."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Annotated, Any, ClassVar

import msgspec
from msgspec import Meta
from typing_extensions import override

from raftstate.admin.answers import check_answer, typed_wait
from raftstate.errors import ConflictError, FailedPreconditionError, NotFoundError
from raftstate.models import AsyncJob, Attempt, JobLink, Round, ScheduledRun, Wait
from raftstate.models.interface.job_lists import line_of
from raftstate.models.interface.jobs import job_hints
from raftstate.models.queue.diagnosis.hints import Hint
from raftstate.models.queue.stored.record import ENDED, Overlap, Status
from raftstate.models.queue.stored.rows import JobRows
from raftstate.ui.logins import Visitor
from raftstate.ui.spans import Span, span_of
from raftstate.ui.views import picture
from raftstate.ui.views.actions import Action
from raftstate.ui.views.audit_log import Subject, notes_about, span_about
from raftstate.ui.views.dialogue import Dialogue, dialogue_in
from raftstate.ui.views.lists import Name, named
from raftstate.ui.views.picture import ROWS, Picture, Rows
from raftstate.ui.views.timeline import Entry, timeline

RoundNumber = Annotated[int, Meta(ge=0, description="The round that the picture shows; 0: the present one.")]
_LINES_MAX = 200
_HINTS_S = 2.0


class Job(msgspec.Struct, frozen=True):
    """A job. `error` is that of its last failed try; `attempts` has its last 20 tries.

    `lines_left_out`: how many older lines of the log are not in the timeline. `zone`: that of `cron`.
    `picture`: null if it has not begun. `hints`: why it does not move, and its unread messages.
    `dialogue`: that of the agents that it has run; null if the picture has no answer of a model.
    `round`: the present one. `rounds`: the earlier ones that are kept. `runs`: a schedule's last times.
    `held`: why it is on hold. `warning`: the steps that may not have been undone.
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
    owner: str | None
    zone: str | None
    parent: JobLink | None
    waiting_for: list[Wait]
    attempts: list[Attempt]
    picture: Picture | None
    hints: list[Hint]
    dialogue: Dialogue | None
    labels: dict[str, str]
    round: int
    rounds: list[Round]
    overlap: Overlap
    runs: list[ScheduledRun]
    held: str | None
    warning: str | None


class Added(msgspec.Struct, frozen=True):
    """A job that `add` has stored. `new` is false if there was one with this id already."""

    queue: str
    id: str
    status: Status
    new: bool


class Delivered(msgspec.Struct, frozen=True):
    """A message that `send` has stored. `new` is false if one with this id was sent before."""

    new: bool


async def job(visitor: Visitor, *, queue: Name, id: Name, rows: Rows = ROWS, round: RoundNumber = 0) -> Job:
    """Show a job with its data, its result or error, and its tries, steps, waits and children."""
    found = await open_job(visitor, queue, id)
    summary = line_of(found)
    lines, attempts, progress, notes, drawn, hints = await asyncio.gather(
        found.logs(),
        found.attempts(),
        found.last_progress(),
        notes_about(visitor, _subject(queue, id)),
        picture.of_job(visitor, found, round or found.round, rows),
        job_hints(found, _HINTS_S),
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
        owner=found.owner,
        zone=summary.zone,
        parent=found.parent,
        waiting_for=list(found.waiting_for),
        attempts=attempts,
        picture=drawn,
        hints=hints,
        dialogue=None if drawn is None else dialogue_in(drawn, notes),
        labels=await found.labels(),
        round=found.round,
        rounds=await found.rounds() if found.round > 1 else [],
        overlap=found.overlap,
        runs=await found.runs() if found.cron else [],
        held=summary.held,
        warning=summary.warning,
    )


def _lifecycle(job: AsyncJob, logged: list[Entry]) -> Iterator[Entry]:
    yield Entry(job.created_at, "status", "added")
    if job.started_at is not None and job.tries:  # a job that waits has given its try back
        yield Entry(job.started_at, "try", f"{job.tries} began")
    yield from logged
    if job.ended_at is not None:
        is_dead = job.status == "dead"
        yield Entry(job.ended_at, "status", job.status, (job.error or "") if is_dead else "", is_bad=is_dead)


def job_keys(visitor: Visitor, arguments: Any) -> list[Span]:
    """Return the keys that `job` shows."""
    rows = JobRows(visitor.store, arguments.queue)
    id = arguments.id
    notes = span_about(visitor, _subject(arguments.queue, id))
    runs = named("queue", arguments.queue, "record", prefix=f"{id:.70}@")  # longer ids are hashed
    return [span_of(rows.key_of(id)), span_of(rows.key_in(id)), notes, runs]


async def open_job(visitor: Visitor, queue: str, id: str) -> AsyncJob:
    """Return a job. Raises NotFoundError."""
    found = await visitor.client.queue(queue).job(id)
    if found is None:
        raise NotFoundError(f"queue {queue!r} has no job {id!r}; it may have expired", field="id")
    return found


def _subject(queue: str, id: str) -> Subject:
    return Subject("job", {"queue": queue, "id": id})


# ---- for programs


async def add(
    visitor: Visitor,
    *,
    queue: Name,
    data: Any = None,
    id: Annotated[str, Meta(description="With an id, it is safe to add a job again.")] = "",
    delay: Annotated[float, Meta(ge=0, description="Seconds before it may begin.")] = 0,
    priority: int = 0,
    group: Annotated[str, Meta(description="The jobs of a group run one at a time, in order.")] = "",
    owner: str = "",
    key: Annotated[str, Meta(description="What limits by key count it under; empty: its owner.")] = "",
    labels: dict[str, str] | None = None,
) -> Added:
    """Add a job to a queue. While a job with this id is kept, nothing is added."""
    added = await visitor.client.queue(queue).add(
        data,
        id=id or None,
        delay=delay,
        priority=priority,
        group=group or None,
        owner=owner or None,
        key=key or None,
        labels=labels,
    )
    return Added(queue, added.id, added.status, added.new)


async def send(
    visitor: Visitor,
    *,
    queue: Name,
    id: Name,
    topic: Annotated[Name, Meta(description="What the job's `receive` names.")],
    data: Any = None,
    message_id: Annotated[str, Meta(description="With an id, it is safe to send a message again.")] = "",
) -> Delivered:
    """Send a message to a job. It may come before the job waits for it.

    If the job waits for it with a `schema`, data that don't fit are refused.
    """
    found = await open_job(visitor, queue, id)
    check_answer(typed_wait(found.waiting_for, topic), data)
    return Delivered(await found.send(topic, data, id=message_id or None))


# ---- for operators


class OnJob(Action, frozen=True):
    """An action on one job."""

    queue: Name
    id: Name

    @property
    @override
    def subject(self) -> Subject:
        return _subject(self.queue, self.id)

    @override
    def owned_keys(self, visitor: Visitor) -> Span:
        return job_keys(visitor, self)[0]

    def _refusal(self, job: AsyncJob) -> ConflictError:
        return ConflictError(f"job {self.id!r} is {job.status} by now; nothing was done")


class CancelJob(OnJob, frozen=True):
    """Cancel a job that waits or runs, or a schedule."""

    tidy: Annotated[
        bool, Meta(description="Let the job's handlers undo its work. False: end it at once, without them.")
    ] = True

    @property
    @override
    def label(self) -> str:
        return "Cancel job" if self.tidy else "End job at once"

    @property
    @override
    def what(self) -> str:
        return "cancelled the job" if self.tidy else "ended the job without its handlers"

    @override
    async def will(self, visitor: Visitor) -> str:
        job = await open_job(visitor, self.queue, self.id)
        if job.status in ENDED:
            raise self._refusal(job)
        if job.status == "scheduled":
            return f"The schedule “{self.id}” will add no more jobs, until a program adds it again."
        subject = f"Job “{self.id}” of the queue “{self.queue}”"
        if not self.tidy:
            return (
                f"{subject} will end at once, with its children. No handler runs, so what it has done so far"
                " stays: a payment is not refunded."
            )
        if line_of(job).held is not None:
            raise FailedPreconditionError(
                f"job {self.id!r} is on hold, so its handlers can't run; nothing was done. Free it first, or"
                " end it at once (tidy=false)",
                field="tidy",
            )
        return (
            f"{subject} will be cancelled, with its children. If it has run steps, it ends once a worker has"
            " run its handlers, which may undo its work, as by a refund."
        )

    @override
    async def do(self, visitor: Visitor) -> None:
        job = await open_job(visitor, self.queue, self.id)
        if not await job.cancel(tidy=self.tidy):
            raise self._refusal(job)


class RunJobNow(OnJob, frozen=True):
    """End a job's delay, its sleep or the timeout of its wait; or let a schedule add a job now."""

    label: ClassVar = "Run now"
    what: ClassVar = "let the job run now"

    @override
    async def will(self, visitor: Visitor) -> str:
        job = await open_job(visitor, self.queue, self.id)
        if job.status == "scheduled":
            turn = "" if job.overlap == "allow" else ", which begins once its last run has ended"
            return f"The schedule “{self.id}” will add a job now{turn}. Its next time stays as it is."
        if job.status != "waiting" or job.due_at is None or job.due_at <= datetime.now(UTC):
            raise self._not_delayed()
        first = min(
            (each for each in job.waiting_for if each.until), key=lambda it: it.until or 0, default=None
        )
        if first is None:
            return f"Job “{self.id}” will not wait for its time. The next free worker will take it."
        if first.kind == "sleep":
            return f"The sleep “{first.name}” of job “{self.id}” will end now."
        return f"The wait “{first.name}” of job “{self.id}” will time out now, so the job gets no answer."

    @override
    async def do(self, visitor: Visitor) -> None:
        job = await open_job(visitor, self.queue, self.id)
        if job.status == "scheduled":
            await job.run_now()
        elif not await job.wake():
            raise self._not_delayed()

    def _not_delayed(self) -> ConflictError:
        return ConflictError(f"job {self.id!r} does not wait for a time; nothing was done")
