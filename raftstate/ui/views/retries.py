"""Retries of one job, of all dead jobs, or of those with one error.

Most of this module writes the text that a person confirms: a summary, and then the plan, line by line.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Annotated, ClassVar

from msgspec import Meta
from typing_extensions import override

from raftstate.admin.plural import counted
from raftstate.errors import ConflictError, DataLossError, FailedPreconditionError, PermissionDeniedError
from raftstate.models import AsyncJob, RetryPlan
from raftstate.models.interface.jobs import dead_like, retry_if_dead
from raftstate.models.queue.diagnosis.overview import map_of
from raftstate.models.queue.retry.requeue import Retried
from raftstate.models.queue.retry.undone import UNDONE, is_refusal
from raftstate.models.queue.stored.record import ENDED
from raftstate.ui.formats import cut
from raftstate.ui.logins import Visitor
from raftstate.ui.views.jobs import OnJob, open_job
from raftstate.ui.views.lists import Name
from raftstate.ui.views.queues import LabelText, OnQueue, labels_from

FromStep = Annotated[
    str, Meta(description="Drop this step, wait or child, and all that began after it. Empty: drop nothing.")
]
_NAMES_MAX = 12
"""How many names a line of the plan shows."""
_CHILDREN_NAMED_MAX = 3
"""A `map` with more children is shown as one name with their number."""
_VARIANTS_MAX = 30
"""How many steps a group's retry offers to begin at."""
_SKIPS = " Jobs whose work may have been undone, as by a refund, stay dead."


class RetryJob(OnJob, frozen=True):
    """Let a job that has ended run again. From one of its steps, it may also be waiting."""

    from_step: FromStep = ""

    @property
    @override
    def label(self) -> str:
        return "Retry from this step" if self.from_step else "Retry"

    @property
    @override
    def what(self) -> str:
        return f"retried the job{_from_step_suffix(self.from_step)}"

    @override
    async def will(self, visitor: Visitor) -> str:
        job = await open_job(visitor, self.queue, self.id)
        if job.status not in ENDED and not (job.status == "waiting" and self.from_step):
            raise self._refusal(job)
        summary = f"Job “{self.id}” will go back into the queue “{self.queue}”, with all its tries. "
        summary += _effect_on_steps(self.from_step)
        if job.status == "done" and not self.from_step:
            summary += " It is done already, so its work will be done twice."
        return "\n".join([summary, *await _read_plan(job, self.from_step)])

    @override
    async def do(self, visitor: Visitor) -> None:
        job = await open_job(visitor, self.queue, self.id)
        if not await job.retry(from_step=self.from_step or None):
            raise self._refusal(job)


class RetryDeadJobs(OnQueue, frozen=True):
    """Let all dead jobs of a queue run again, or those with some labels."""

    labels: LabelText = ""

    label: ClassVar = "Retry all"

    @property
    @override
    def what(self) -> str:
        """The note has no owner, so `forget` would not reach labels in it."""
        return "retried dead jobs by their labels" if self.labels else "retried all dead jobs"

    @override
    async def will(self, visitor: Visitor) -> str:
        """It names no number, or nobody could confirm it while jobs keep dying."""
        having = f" with “{self.labels}”" if self.labels else ""
        dead = visitor.client.queue(self.queue).jobs(status="dead", labels=labels_from(self.labels), limit=1)
        if not [job async for job in dead]:
            raise ConflictError(f"queue {self.queue!r} has no dead jobs{having}; nothing was done")
        return (
            f"All dead jobs of “{self.queue}”{having} will go back into the queue, each with all its tries."
            f" Steps that they have finished will not run again.{_SKIPS}"
        )

    @override
    async def do(self, visitor: Visitor) -> str | None:
        queue = visitor.client.queue(self.queue)
        jobs = [job async for job in queue.jobs(status="dead", labels=labels_from(self.labels))]
        return _say_skipped(await retry_if_dead(queue, jobs, None))


class RetryDeadGroup(OnQueue, frozen=True):
    """Let all dead jobs of a queue run again that have one job's error, perhaps from one of their steps."""

    like: Annotated[Name, Meta(description="The id of a dead job, such as the `id` of a group.")]
    from_step: FromStep = ""

    label: ClassVar = "Retry these jobs"

    @property
    @override
    def what(self) -> str:
        """The note has no owner, so it names neither the job nor its error."""
        return f"retried the dead jobs with one error{_from_step_suffix(self.from_step)}"

    async def _example(self, visitor: Visitor) -> AsyncJob:
        job = await open_job(visitor, self.queue, self.like)
        if job.status != "dead":
            raise ConflictError(f"job {self.like!r} is {job.status} by now; nothing was done. Look again")
        return job

    @override
    async def will(self, visitor: Visitor) -> str:
        """It names no number, or nobody could confirm it while jobs keep dying."""
        example = await self._example(visitor)
        summary = (
            f"All dead jobs of “{self.queue}” with an error like “{cut(example.error or '', 200)}” will go"
            f" back into the queue, each with all its tries. {_effect_on_steps(self.from_step)}"
        )
        if self.from_step:
            summary += " Jobs without that step stay dead."
        summary += _SKIPS
        try:
            plan = await _read_plan(example, self.from_step)
        except FailedPreconditionError as error:
            if not is_refusal(error):
                raise
            return f"{summary}\nFor example, {error.message}."
        if not plan:
            return summary
        return "\n".join([summary, f"For example, in job “{self.like}”:", *plan])

    async def variants(self, visitor: Visitor, /) -> Mapping[str, Mapping[str, str]]:
        """Offer to begin at each other step of the example. A `map` counts as one step."""
        try:
            example = await self._example(visitor)
            plan = await example.retry_plan()
        except (PermissionDeniedError, DataLossError, FailedPreconditionError):
            return {}
        steps = dict.fromkeys(map_of(name) or name for name in (*plan.kept, *plan.again))
        others = [step for step in steps if step != self.from_step]
        return {f"from “{cut(step, 80)}”": {"from_step": step} for step in others[:_VARIANTS_MAX]}

    @override
    async def do(self, visitor: Visitor) -> str | None:
        queue = visitor.client.queue(self.queue)
        jobs = await dead_like(queue, await self._example(visitor))
        return _say_skipped(await retry_if_dead(queue, jobs, self.from_step or None))


def _say_skipped(retried: Retried) -> str | None:
    """Return the words for the note if some jobs were skipped. Raise if all were.

    The note has no owner, so it names no job.
    """
    if not retried.refusals:
        return None
    if not retried.ids:
        first = next(iter(retried.refusals.values()))
        raise FailedPreconditionError(f"no job was retried. For example, {first}", field=UNDONE)
    return f"but skipped {counted(len(retried.refusals), 'job')} whose work may have been undone"


def _from_step_suffix(step: str) -> str:
    return f" from “{cut(step, 200)}”" if step else ""


def _effect_on_steps(from_step: str) -> str:
    if not from_step:
        return "Steps that have finished will not run again."
    return (
        f"“{cut(from_step, 200)}” and what came after it will run again, and lose their old results. They"
        " get new idempotency keys, so a payment among them is made again."
    )


async def _read_plan(job: AsyncJob, from_step: str) -> list[str]:
    """Return the lines that say what a retry will do."""
    try:
        plan = await job.retry_plan(from_step or None)
    except (PermissionDeniedError, DataLossError):
        if from_step:
            raise
        return []  # a plain retry may not need the history
    return _describe_plan(plan)


def _describe_plan(plan: RetryPlan) -> list[str]:
    parts = {
        "Runs again": plan.again,
        "Stays": plan.kept,
        "Children that still run, and are cancelled": [each.name for each in plan.cancelled_children],
        "Dead children that are retried, too": [each.name for each in plan.retried_children],
    }
    lines = [f"{title}: {_join_names(names)}." for title, names in parts.items() if names]
    if plan.dropped_messages:
        lines.append(f"Also dropped: {counted(plan.dropped_messages, 'unread message')}.")
    return lines + [f"Take care: {each}." for each in plan.obstacles]


def _join_names(names: Sequence[str]) -> str:
    """Return the first names for a sentence, and count the rest."""
    quoted = _quote_names(names)
    text = ", ".join(quoted[:_NAMES_MAX])
    if len(quoted) > _NAMES_MAX:
        text += f" and {len(quoted) - _NAMES_MAX:,} more"
    return text


def _quote_names(names: Sequence[str]) -> list[str]:
    """Return each name once, in quotes. A large `map` takes the place of its children."""
    children = Counter(map_of(name) for name in names)
    quoted: dict[str, str] = {}
    for name in names:
        its_map = map_of(name)
        if its_map is not None and children[its_map] > _CHILDREN_NAMED_MAX:
            quoted[its_map] = f"“{cut(its_map, 80)}” ({children[its_map]:,} children)"
        else:
            quoted.setdefault(name, f"“{cut(name, 80)}”")  # the wait for a map has the map's name
    return list(quoted.values())
