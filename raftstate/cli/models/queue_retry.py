"""queue retry: shows what a retry will do, and asks before it drops anything."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from typing import Any

import typer

from raftstate.admin.plural import counted
from raftstate.cli._shared.common import plain, printable, tell
from raftstate.errors import FailedPreconditionError, InvalidArgumentError
from raftstate.models import Job, Queue, RetryPlan
from raftstate.models.interface.jobs import retry_if_dead
from raftstate.models.queue.listing import has_error

_NAMES_SHOWN = 20

Plans = dict[Job, RetryPlan]


def failed_with(dead: Iterable[Job], error: str | None, failed_step: str | None) -> list[Job]:
    """Return the dead jobs that have this error, from this step. None: any."""
    jobs = (job for job in dead if has_error(job.error, job.error_type, error))
    return [job for job in jobs if failed_step is None or job.failed_step() == failed_step]


def plans_for(jobs: list[Job], from_step: str | None, *, skips: bool) -> Plans:
    """Return the plan of each job. `skips`: leave out those that lack the step, unless all do."""
    plans = {}
    errors = []
    for job in jobs:
        try:
            plans[job] = job.retry_plan(from_step)
        except InvalidArgumentError as error:
            errors.append(error)
    if errors and not (skips and plans):
        raise errors[0]
    if errors:
        tell(f"jobs that are left out, since they lack that step: {len(errors):,}")
    return plans


def plan_fields(plans: Plans) -> dict[str, Any]:
    """Return the plans for --json."""
    return {"plans": [{"id": job.id, **plain(plan)} for job, plan in plans.items()]}


def plan_text(plans: Plans) -> str:
    """Return the plans for a person."""
    lines = [line for job, plan in plans.items() for line in _lines(job, plan)]
    if any(plan.from_step for plan in plans.values()):
        lines.append("Dropped steps get new idempotency keys, so a payment among them is made again.")
    return "\n".join(printable(line.encode()) for line in lines) or "no job would be retried"


def _lines(job: Job, plan: RetryPlan) -> Iterator[str]:
    yield f"job {job.id!r}, {job.status}"
    for label, names in (
        ("runs again", plan.again),
        ("keeps", plan.kept),
        ("cancels", [link.name for link in plan.cancelled_children]),
        ("retries", [link.name for link in plan.retried_children]),
    ):
        more = f" and {len(names) - _NAMES_SHOWN:,} more" if len(names) > _NAMES_SHOWN else ""
        if names:
            yield f"  {label:<11} {', '.join(name[:80] for name in names[:_NAMES_SHOWN])}{more}"
    if count := plan.dropped_messages:
        yield f"  {'drops':<11} {counted(count, 'unread message')}"
    for obstacle in plan.obstacles:
        yield f"  {'note':<11} {obstacle}"


def confirm(plans: Plans, *, is_json: bool, yes: bool) -> None:
    """Show the plans, and ask a person at a terminal. Exits with 1 unless they agree."""
    asks = not yes and sys.stdin.isatty()
    if asks or not is_json:
        typer.echo(plan_text(plans), err=is_json or (asks and not sys.stdout.isatty()))
    if asks and not typer.confirm(f"Retry {counted(len(plans), 'job')}?", err=True):
        tell("nothing was retried")
        raise typer.Exit(1)


def retry_dead(queue: Queue, jobs: list[Job], owner: str | None, from_step: str | None) -> set[str]:
    """Retry dead jobs as `Queue.retry_all` does, and return the ids of those that were retried."""
    return queue._run(retry_if_dead(queue._async, [job._async for job in jobs], from_step, owner))


def retry_from(job: Job, from_step: str | None) -> bool:
    """Retry a job from a step. Return False if somebody has retried it since its plan was made."""
    try:
        return job.retry(from_step=from_step)
    except FailedPreconditionError:
        if from_step is None or job.ended_at is not None:
            raise
        return False
