"""Queues: their figures, the lists of their jobs, and what changes a whole queue."""

from __future__ import annotations

import asyncio
import re
import shlex
from collections.abc import Awaitable, Callable
from typing import Annotated, Any, ClassVar, TypeVar, cast

import msgspec
from msgspec import Meta
from typing_extensions import override

from raftstate.errors import ConflictError
from raftstate.models import AsyncQueue, QueueLimits, QueueStats
from raftstate.models.base.scan import ListReader
from raftstate.models.base.store import Row
from raftstate.models.base.tuples import unpack
from raftstate.models.interface.job_lists import Concern, JobFilter, JobLine
from raftstate.models.interface.jobs import dead_by_error, queue_hints, stored_limits, warned_count
from raftstate.models.queue.diagnosis.dead import DeadGroup
from raftstate.models.queue.diagnosis.hints import Hint
from raftstate.models.queue.stored.labels import parse_labels
from raftstate.models.queue.stored.record import Status
from raftstate.models.queue.stored.wait_record import WaitingFor
from raftstate.ui.logins import Visitor
from raftstate.ui.spans import Span
from raftstate.ui.views import lists
from raftstate.ui.views.actions import Action
from raftstate.ui.views.audit_log import Subject
from raftstate.ui.views.lists import LIMIT, After, Limit, Name, Owner, Page, Since, Until

T = TypeVar("T")
LabelText = Annotated[str, Meta(description='Only jobs with all these labels: plan=pro city="New York"')]

KEYS = lists.named("queue")
_QUEUES_AT_ONCE = 500
_SAMPLE = 10
_HINTS_S = 2.0


class Queue(msgspec.Struct, frozen=True):
    """A queue with its figures. `limits` also says whether it is paused.

    `limits_in_code`: the code's value of each limit for which an operator has set another. `warned`: how
    many kept jobs have work that may not have been undone.
    """

    name: str
    stats: QueueStats
    limits: QueueLimits
    limits_in_code: dict[str, Any]
    warned: int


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
        items = items + page.items
        damaged = damaged + page.damaged
        after = page.next
    return Page(items, damaged, None, len(items), False)


async def _page_of_queues(
    visitor: Visitor, read: Callable[[str], Awaitable[T]], after: str, limit: int
) -> Page[T]:
    source = lists.first_rows_of(visitor.store)
    return await lists.page(visitor, [KEYS], source, lambda row: read(_queue_of(row)), after, limit)


async def _queue(visitor: Visitor, name: str) -> Queue:
    queue = visitor.client.queue(name)  # this refuses what is no name
    stats, limits, warned = await asyncio.gather(queue.stats(), stored_limits(queue), warned_count(queue))
    return Queue(queue.name, stats, limits.in_force, limits.overridden, warned)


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
    that are on hold, or those with a warning. A hold does not count as a question here.
    """
    period = lists.period_of(since, until)
    reader = ListReader(visitor.store)
    wanted = JobFilter(status, group, owner, labels_from(labels) or {}, waiting_for, concern, period)

    async def shown(row: Row) -> JobLine | None:
        return await wanted.read(visitor.store, _queue_of(row), row, reader.revision)

    async def listed() -> Page[JobLine]:
        spans = await _spans(visitor, queue, wanted, after)
        return await lists.page(visitor, spans, lists.rows_of(reader), shown, after, limit)

    async def figures() -> Queue | None:
        return await _queue(visitor, queue) if queue else None

    async def hints() -> list[Hint]:
        if not queue or after:
            return []
        return await queue_hints(visitor.client.queue(queue), _SAMPLE, _HINTS_S)

    async def groups() -> list[DeadGroup]:
        is_filtered = any((after, group, owner, labels, waiting_for, concern, since, until))
        if not queue or status not in (None, "dead") or is_filtered:
            return []
        return await dead_by_error(visitor.client.queue(queue))

    found, queue_figures, its_hints, dead = await asyncio.gather(listed(), figures(), hints(), groups())
    return Jobs(**msgspec.structs.asdict(found), queue=queue_figures, hints=its_hints, dead=dead)


async def _spans(visitor: Visitor, queue: str, wanted: JobFilter, after: str) -> list[Span]:
    """Return the spans of the lists that hold the wanted jobs."""

    async def open_queue(name: str) -> AsyncQueue:
        return visitor.client.queue(name)

    opened = [await open_queue(queue)] if queue else (await of_each_queue(visitor, open_queue)).items
    if wanted.concern or not (wanted.owner or wanted.labels):
        return wanted.lists(opened)
    for name in filter(None, (wanted.owner, *wanted.labels)):  # labels are hashed as owners are
        await lists.prepare_owner(visitor, name)
    return await lists.shortest(visitor, await wanted.indexes(visitor.store, opened), after)


class OnQueue(Action, frozen=True):
    """An action on a whole queue."""

    queue: Name

    @property
    @override
    def subject(self) -> Subject:
        return Subject("jobs", {"queue": self.queue})


class PauseQueue(OnQueue, frozen=True):
    """Let no job of a queue begin."""

    label: ClassVar = "Pause"
    what: ClassVar = "paused the queue"

    @override
    async def will(self, visitor: Visitor) -> str:
        if (await visitor.client.queue(self.queue).limits()).paused:
            raise ConflictError(f"queue {self.queue!r} is paused already; nothing was done")
        return (
            f"No job of “{self.queue}” will begin until somebody resumes the queue. Jobs that run will go on,"
            " and programs can still add jobs."
        )

    @override
    async def do(self, visitor: Visitor) -> None:
        await visitor.client.queue(self.queue).pause()


class ResumeQueue(OnQueue, frozen=True):
    """Let the jobs of a paused queue begin again."""

    label: ClassVar = "Resume"
    what: ClassVar = "resumed the queue"

    @override
    async def will(self, visitor: Visitor) -> str:
        if not (await visitor.client.queue(self.queue).limits()).paused:
            raise ConflictError(f"queue {self.queue!r} is not paused; nothing was done")
        return f"Workers will begin the jobs of “{self.queue}” again."

    @override
    async def do(self, visitor: Visitor) -> None:
        await visitor.client.queue(self.queue).resume()
