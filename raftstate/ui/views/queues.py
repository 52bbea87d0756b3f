"""Queues: their figures, the lists of their jobs, and what changes a whole queue."""

from __future__ import annotations

import asyncio
import re
import shlex
from collections.abc import Awaitable, Callable
from datetime import datetime
from typing import Annotated, ClassVar, Literal, TypeVar, cast

import msgspec
from msgspec import Meta

from raftstate.errors import ConflictError
from raftstate.models import QueueLimits, QueueStats, Wait
from raftstate.models.base.filters import time_of
from raftstate.models.base.scan import ListReader
from raftstate.models.base.store import Row
from raftstate.models.base.tuples import unpack
from raftstate.models.queue.diagnosis.dead import DeadGroup, dead_groups
from raftstate.models.queue.diagnosis.held import hold_reason
from raftstate.models.queue.diagnosis.hints import Hint, hints_for_queue
from raftstate.models.queue.stored.labels import Labels, parse_labels, read_labels, searched_hashes
from raftstate.models.queue.stored.record import JobRecord, Status, lists_of, owner_hashes
from raftstate.models.queue.stored.rows import JobRows
from raftstate.models.queue.stored.wait_record import NEVER_MS, WaitingFor
from raftstate.ui.logins import Visitor
from raftstate.ui.spans import Span
from raftstate.ui.views import lists
from raftstate.ui.views.actions import Action
from raftstate.ui.views.lists import LIMIT, After, Limit, Name, Owner, Page, Since, Until
from raftstate.ui.views.notes import Subject

T = TypeVar("T")
LabelText = Annotated[str, Meta(description='Only jobs with all these labels: plan=pro city="New York"')]
Concern = Literal["held", "warning"]

KEYS = lists.named("queue")
STATUSES: tuple[Status, ...] = ("dead", "running", "waiting", "scheduled", "done", "cancelled")
"""In the order of lists: those that need somebody come first."""
_QUEUES_AT_ONCE = 500
_SAMPLE, _HINTS_S = 10, 2.0


class Queue(msgspec.Struct, frozen=True):
    """A queue with its figures. `limits` also says whether it is paused."""

    name: str
    stats: QueueStats
    limits: QueueLimits


class JobLine(msgspec.Struct, frozen=True):
    """A job in a list.

    `active_at`: when it was added, began or ended, whichever was last. `due_at`: when its delay ends, or when
    a schedule adds its next job. `zone`: that of `cron`. `wait`: what its function waits for; of several
    waits, one with a question. `held`: why it is on hold. `warning`: the steps that its cancel may not have
    undone.
    """

    id: str
    status: Status
    tries: int
    group: str | None
    error: str | None
    active_at: datetime
    queue: str
    owner: str | None
    due_at: datetime | None
    cron: str | None
    zone: str | None
    wait: Wait | None
    added_at: datetime
    held: str | None
    warning: str | None


class Jobs(Page[JobLine], frozen=True):
    """A page of jobs. `queue`: null if they are of all queues.

    `hints`: why jobs of the queue don't move. `dead`: its newest 100 dead jobs, grouped by their errors. Only
    the first page of a queue has these, and `dead` only without a filter that could leave dead jobs out.
    """

    queue: Queue | None
    hints: list[Hint]
    dead: list[DeadGroup]


async def queues(visitor: Visitor, *, after: After = "", limit: Limit = LIMIT) -> Page[Queue]:
    """List the queues with their figures."""
    return await _page_of_queues(visitor, lambda name: _queue(visitor, name), after, limit)


async def of_each_queue(visitor: Visitor, read: Callable[[str], Awaitable[T]]) -> Page[T]:
    """Return one item for each queue that the visitor may read, however many. `read` takes its name."""
    items: list[T] = []
    damaged: list[lists.Damage] = []
    after: str | None = ""
    while after is not None:
        page = await _page_of_queues(visitor, read, after, _QUEUES_AT_ONCE)
        items, damaged, after = items + page.items, damaged + page.damaged, page.next
    return Page(items, damaged, None, len(items), False)


async def _page_of_queues(
    visitor: Visitor, read: Callable[[str], Awaitable[T]], after: str, limit: int
) -> Page[T]:
    source = lists.first_rows_of(visitor.store)
    return await lists.page(visitor, [KEYS], source, lambda row: read(_queue_of(row)), after, limit)


async def _queue(visitor: Visitor, name: str) -> Queue:
    queue = visitor.client.queue(name)  # this refuses what is no name
    return Queue(queue.name, *await asyncio.gather(queue.stats(), queue.limits()))


def _queue_of(row: Row) -> str:
    return cast(str, unpack(row.key)[1])


def labels_from(text: str) -> dict[str, str] | None:
    """Parse labels that a person has typed; None: the text is empty. Raises InvalidArgumentError."""
    if not text:
        return None
    if not re.search(r"""(^|[\s=])["']""", text):  # without quotes, backslashes and apostrophes are literal
        words = text.split()
        return parse_labels(words if words and all("=" in each for each in words) else [text])
    try:
        return parse_labels(shlex.split(text) or [text])
    except ValueError:  # one label needs no quotes, even if it has spaces or a lone quote
        return parse_labels([text])


async def jobs(
    visitor: Visitor,
    *,
    queue: Annotated[str, Meta(description="Empty: all queues, one after the other.")] = "",
    status: Status | None = None,
    group: str = "",
    owner: Owner = "",
    labels: LabelText = "",
    waiting_for: WaitingFor | None = None,
    concern: Concern | None = None,
    since: Since = "",
    until: Until = "",
    after: After = "",
    limit: Limit = LIMIT,
) -> Jobs:
    """List jobs: the dead ones first, then those that run, wait, and have ended.

    With `labels`, `owner` or `waiting_for`, the oldest of each queue come first. `concern` lists the jobs
    that are on hold, or the cancelled ones with a warning. A hold does not count as a question here.
    """
    period, reader = lists.period_of(since, until), ListReader(visitor.store)
    wanted = labels_from(labels) or {}

    async def shown(row: Row) -> JobLine | None:
        name = _queue_of(row)
        rows = JobRows(visitor.store, name)
        for job in await rows.of([row], read_at=reader.revision, strict=True):
            line = line_of(name, job)
            fits = status in (None, job.status) and group in ("", job.group) and owner in ("", job.owner)
            fits = fits and _waits_for(job, waiting_for) and _has_concern(job, concern)
            if fits and not job.is_expired(visitor.store) and period.has(line.active_at):
                has_labels = not wanted or wanted.items() <= (await read_labels(rows, job.id)).items()
                return line if has_labels else None
        return None

    async def listed() -> Page[JobLine]:
        spans = await _spans(visitor, queue, status, owner, wanted, waiting_for, concern, after)
        return await lists.page(visitor, spans, lists.rows_of(reader), shown, after, limit)

    async def figures() -> Queue | None:
        return await _queue(visitor, queue) if queue else None

    async def hints() -> list[Hint]:
        if not queue or after:
            return []
        return await hints_for_queue(visitor.client.queue(queue)._rows, _SAMPLE, _HINTS_S)

    async def groups() -> list[DeadGroup]:
        is_filtered = any((after, group, owner, labels, waiting_for, concern, since, until))
        if not queue or status not in (None, "dead") or is_filtered:
            return []
        return await dead_groups(visitor.client.queue(queue)._rows)

    found, queue_figures, queue_hints, dead = await asyncio.gather(listed(), figures(), hints(), groups())
    return Jobs(**msgspec.structs.asdict(found), queue=queue_figures, hints=queue_hints, dead=dead)


def _waits_for(job: JobRecord, wait: WaitingFor | None) -> bool:
    if wait == "question" and job.hold is not None:
        return False
    return wait is None or ("parked", wait, job.created_ms) in lists_of(job)


def _has_concern(job: JobRecord, concern: Concern | None) -> bool:
    return concern is None or bool(job.hold if concern == "held" else job.warning)


async def _spans(
    visitor: Visitor,
    queue: str,
    status: Status | None,
    owner: str,
    labels: Labels,
    wait: WaitingFor | None,
    concern: Concern | None,
    after: str,
) -> list[Span]:
    """Return the spans of the lists that hold the wanted jobs."""

    async def rows_of(name: str) -> JobRows:
        return visitor.client.queue(name)._rows

    rows = [await rows_of(queue)] if queue else (await of_each_queue(visitor, rows_of)).items
    if concern:
        return [each.held if concern == "held" else each.warned for each in rows]
    indexes = []
    if owner:
        await lists.prepare_owner(visitor, owner)
        hashes = await owner_hashes(visitor.store, owner, None)
        indexes.append([each.span("owner", hashed) for each in rows for hashed in hashes])
    for name, value in labels.items():
        await lists.prepare_owner(visitor, name)  # labels are hashed as owners are
        hashes = await searched_hashes(visitor.store, name, value, None)
        indexes.append([each.span("label", hashed) for each in rows for hashed in hashes])
    if indexes:
        return await lists.shortest(visitor, indexes, after)
    if wait:
        return [each.span("parked", wait) for each in rows]
    statuses = [status] if status else STATUSES
    return [span for wanted in statuses for each in rows for span in each.spans_of(wanted)]


async def newest_dead(visitor: Visitor, queue: str) -> JobLine | None:
    """Return the job of a queue that has died last."""
    rows = JobRows(visitor.store, queue)
    first = await visitor.store.range(*rows.kept("dead"), limit=1, skip_count=True)
    return next((line_of(queue, job) for job in await rows.of(first.kvs)), None)


def line_of(queue: str, job: JobRecord) -> JobLine:
    """Return a job as a list shows it."""
    wait = max(job.waits, key=lambda each: bool(each.question), default=None)
    is_due = 0 < job.due_ms < NEVER_MS and job.status in ("waiting", "scheduled")
    return JobLine(
        *(job.id, job.status, job.tries, job.group),
        error=None if job.failure is None else job.failure.text,
        active_at=time_of(max(job.added_ms, job.started_ms, job.ended_ms)),
        queue=queue,
        owner=job.owner,
        due_at=time_of(job.due_ms) if is_due else None,
        cron=job.cron,
        zone=job.cron and job.zone,
        wait=None if wait is None else wait.to_public(),
        added_at=time_of(job.added_ms),
        held=hold_reason(job),
        warning=job.warning or None,
    )


class OnQueue(Action, frozen=True):
    """An action on a whole queue."""

    queue: Name

    @property
    def subject(self) -> Subject:
        """See `Action`."""
        return Subject("jobs", {"queue": self.queue})


class RetryDeadJobs(OnQueue, frozen=True):
    """Let all dead jobs of a queue run again, or those with some labels."""

    labels: LabelText = ""

    label: ClassVar = "Retry all"

    @property
    def what(self) -> str:
        """See `Action`. The note has no owner, so `forget` would not reach labels in it."""
        return "retried dead jobs by their labels" if self.labels else "retried all dead jobs"

    async def will(self, visitor: Visitor) -> str:
        """See `Action`. It names no number, or nobody could confirm it while jobs keep dying."""
        having = f" with “{self.labels}”" if self.labels else ""
        dead = visitor.client.queue(self.queue).jobs(status="dead", labels=labels_from(self.labels), limit=1)
        if not [job async for job in dead]:
            raise ConflictError(f"queue {self.queue!r} has no dead jobs{having}; nothing was done")
        return (
            f"All dead jobs of “{self.queue}”{having} will go back into the queue, each with all its tries."
            " Steps that they have finished will not run again."
        )

    async def do(self, visitor: Visitor) -> None:
        """See `Action`."""
        await visitor.client.queue(self.queue).retry_all(labels=labels_from(self.labels))


class PauseQueue(OnQueue, frozen=True):
    """Let no job of a queue begin."""

    label: ClassVar = "Pause"
    what: ClassVar = "paused the queue"

    async def will(self, visitor: Visitor) -> str:
        """See `Action`."""
        if (await visitor.client.queue(self.queue).limits()).paused:
            raise ConflictError(f"queue {self.queue!r} is paused already; nothing was done")
        return (
            f"No job of “{self.queue}” will begin until somebody resumes the queue. Jobs that run will go on,"
            " and programs can still add jobs."
        )

    async def do(self, visitor: Visitor) -> None:
        """See `Action`."""
        await visitor.client.queue(self.queue).pause()


class ResumeQueue(OnQueue, frozen=True):
    """Let the jobs of a paused queue begin again."""

    label: ClassVar = "Resume"
    what: ClassVar = "resumed the queue"

    async def will(self, visitor: Visitor) -> str:
        """See `Action`."""
        if not (await visitor.client.queue(self.queue).limits()).paused:
            raise ConflictError(f"queue {self.queue!r} is not paused; nothing was done")
        return f"Workers will begin the jobs of “{self.queue}” again."

    async def do(self, visitor: Visitor) -> None:
        """See `Action`."""
        await visitor.client.queue(self.queue).resume()
