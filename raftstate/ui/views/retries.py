"""Retries of one job, or of all dead jobs with one error. Both can begin at an earlier step."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Annotated, ClassVar

from msgspec import Meta

from raftstate.admin.plural import counted
from raftstate.errors import ConflictError, DataLossError, PermissionDeniedError
from raftstate.models import AsyncJob, RetryPlan
from raftstate.models.queue.diagnosis.dead import signatures_of
from raftstate.models.queue.diagnosis.overview import map_of
from raftstate.models.queue.stored.record import ENDED
from raftstate.ui.formats import cut
from raftstate.ui.logins import Visitor
from raftstate.ui.views.jobs import OnJob, open_job
from raftstate.ui.views.lists import Name
from raftstate.ui.views.queues import OnQueue

FromStep = Annotated[
    str, Meta(description="Drop this step, wait or child, and all that began after it. Empty: drop nothing.")
]
_NAMES_MAX, _UNFOLDED_MAX, _VARIANTS_MAX = 12, 3, 30


class RetryJob(OnJob, frozen=True):
    """Let a job that has ended run again, perhaps from one of its steps."""

    from_step: FromStep = ""

    @property
    def label(self) -> str:
        """See `Action`."""
        return "Retry from this step" if self.from_step else "Retry"

    @property
    def what(self) -> str:
        """See `Action`."""
        return f"retried the job{_from_step_suffix(self.from_step)}"

    async def will(self, visitor: Visitor) -> str:
        """See `Action`."""
        job = await open_job(visitor, self.queue, self.id)
        if job.status not in ENDED:
            raise self._refusal(job)
        again = " It is done already, so its work will be done twice." if job.status == "done" else ""
        lines = await _plan_lines(job, self.from_step)
        back = f"Job “{self.id}” will go back into the queue “{self.queue}”, with all its tries."
        return "\n".join([f"{back} {_effect(self.from_step)}{'' if self.from_step else again}", *lines])

    async def do(self, visitor: Visitor) -> None:
        """See `Action`."""
        job = await open_job(visitor, self.queue, self.id)
        if not await job.retry(from_step=self.from_step or None):
            raise self._refusal(job)


class RetryDeadGroup(OnQueue, frozen=True):
    """Let all dead jobs of a queue run again that have one job's error, perhaps from one of their steps."""

    like: Annotated[Name, Meta(description="The id of a dead job, such as the `id` of a group.")]
    from_step: FromStep = ""

    label: ClassVar = "Retry these jobs"

    @property
    def what(self) -> str:
        """See `Action`. The note has no owner, so it names neither the job nor its error."""
        return f"retried the dead jobs with one error{_from_step_suffix(self.from_step)}"

    async def _example(self, visitor: Visitor) -> AsyncJob:
        job = await open_job(visitor, self.queue, self.like)
        if job.status != "dead":
            raise ConflictError(f"job {self.like!r} is {job.status} by now; nothing was done. Look again")
        return job

    async def will(self, visitor: Visitor) -> str:
        """See `Action`. It names no number, or nobody could confirm it while jobs keep dying."""
        job = await self._example(visitor)
        lines = await _plan_lines(job, self.from_step)
        others = " Jobs without that step stay dead." if self.from_step else ""
        back = (
            f"All dead jobs of “{self.queue}” with an error like “{cut(job.error or '', 200)}” will go back"
            f" into the queue, each with all its tries. {_effect(self.from_step)}{others}"
        )
        return "\n".join([back, *([f"For example, in job “{self.like}”:", *lines] if lines else [])])

    async def variants(self, visitor: Visitor, /) -> Mapping[str, Mapping[str, str]]:
        """See `Action`."""
        names: list[str] = []
        with suppress(PermissionDeniedError, DataLossError):
            plan = await (await self._example(visitor)).retry_plan()
            names = list(dict.fromkeys(map_of(each) or each for each in (*plan.kept, *plan.again)))
        names = [each for each in names if each != self.from_step][:_VARIANTS_MAX]
        return {f"from “{cut(each, 80)}”": {"from_step": each} for each in names}

    async def do(self, visitor: Visitor) -> None:
        """See `Action`."""
        queue, example = visitor.client.queue(self.queue), await self._example(visitor)
        dead = [job async for job in queue.jobs(status="dead")]
        wanted, *found = await signatures_of(queue._rows, [job._record for job in (example, *dead)])
        jobs = [job for job, signature in zip(dead, found, strict=True) if signature == wanted]
        await queue._retry_jobs(jobs, "dead", None, self.from_step or None, None)


def _from_step_suffix(step: str) -> str:
    return f" from “{cut(step, 200)}”" if step else ""


def _effect(from_step: str) -> str:
    if not from_step:
        return "Steps that have finished will not run again."
    return (
        f"“{cut(from_step, 200)}” and what came after it will run again, and lose their old results. They"
        " get new idempotency keys, so a payment among them is made again."
    )


async def _plan_lines(job: AsyncJob, from_step: str) -> list[str]:
    """Return what a retry will do, in sentences."""
    try:
        plan = await job.retry_plan(from_step or None)
    except (PermissionDeniedError, DataLossError):
        if from_step:
            raise
        return []  # a plain retry needs neither the history nor the parent's queue
    return _lines(plan)


def _lines(plan: RetryPlan) -> list[str]:
    named = {
        "Runs again": plan.again,
        "Stays": plan.kept,
        "Children that still run, and are cancelled": [each.name for each in plan.cancelled_children],
        "Dead children that are retried, too": [each.name for each in plan.retried_children],
    }
    lines = [f"{title}: {_join_names(names)}." for title, names in named.items() if names]
    if plan.dropped_messages:
        lines.append(f"Also dropped: {counted(plan.dropped_messages, 'unread message')}.")
    return lines + [f"Take care: {each}." for each in plan.obstacles]


def _join_names(names: Iterable[str]) -> str:
    """Return names for a sentence. The children of a `map` count as one."""
    names = list(names)
    sizes = Counter(filter(None, map(map_of, names)))
    large = {name: f" ({size:,} children)" for name, size in sizes.items() if size > _UNFOLDED_MAX}
    folded = dict.fromkeys(map_of(each) if map_of(each) in large else each for each in names)
    shown = [f"“{cut(each, 80)}”{large.get(each, '')}" for each in filter(None, folded)]
    more = f" and {len(shown) - _NAMES_MAX:,} more" if shown[_NAMES_MAX:] else ""
    return ", ".join(shown[:_NAMES_MAX]) + more
