"""queue retry: shows what a retry will do, and asks before it drops anything."""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator
from contextlib import contextmanager
from itertools import islice
from typing import Annotated

import click
from click.exceptions import Exit

from raftstate.admin.plural import counted
from raftstate.cli._shared.common import plain, tell
from raftstate.cli._shared.parameters import Argument
from raftstate.cli._shared.remote import ClusterOptions
from raftstate.cli.models.queue.arguments import (
    LabelOption,
    OwnerOption,
    QueueArgument,
    labels_argument,
    require_in_use,
    require_job,
)
from raftstate.cli.models.queue.changes import confirm, report_unchanged
from raftstate.errors import FailedPreconditionError, InvalidArgumentError
from raftstate.models import Job, Queue, RetryPlan
from raftstate.models.interface.jobs import retry_as_read, retry_if_dead
from raftstate.models.queue.listing import has_error
from raftstate.models.queue.retry.requeue import Retried
from raftstate.models.queue.retry.undone import is_refusal

_NAMES_SHOWN = 20

Plans = dict[Job, RetryPlan]
Skipped = dict[str, str]
"""Why the retries of some jobs are refused, by their ids."""


def retry(
    options: ClusterOptions,
    name: QueueArgument,
    ids: Annotated[list[str] | None, Argument()] = None,
    dead: bool = False,
    owner: OwnerOption = None,
    label: LabelOption = None,
    error: str | None = None,
    failed_step: str | None = None,
    from_step: str | None = None,
    dry_run: bool = False,
    yes: bool = False,
) -> None:
    """Let jobs that have ended run again.

    A job whose work may have been undone, as by a refund, is skipped, and a line says why.

    Args:
        ids: The ids of the jobs.
        dead: Retry all dead jobs.
        owner: With --dead, only this owner's.
        label: With --dead, only jobs with this label. Repeat it for jobs that have several.
        error: Retry the dead jobs whose error has this class name, or contains this text.
        failed_step: Retry the dead jobs that failed in this step.
        from_step: Run them again from this step, wait or child. They may also be waiting. The command first
            shows which results it will drop.
        dry_run: Only show what would run again.
        yes: With --from-step, don't ask on a terminal.
    """
    if "" in (error, failed_step, from_step):
        raise click.BadParameter("--error, --failed-step and --from-step must not be empty")
    dead |= bool(error or failed_step)
    if dead == bool(ids) or (ids and (owner or label)):
        raise click.BadParameter("give the ids of jobs, or --dead with its filters")
    with options.client() as client:
        queue = client.queue(name)
        if ids:
            jobs = [require_job(queue, id) for id in ids]
        else:
            listed = queue.jobs(status="dead", owner=owner, labels=labels_argument(label))
            jobs = _failed_with(listed, error, failed_step)
        if not jobs:
            require_in_use(queue)
        fields = {}
        skipped: Skipped = {}
        if from_step is not None or dry_run:
            plans = _plans_for(jobs, from_step, skipped, skips=dead)
            jobs = list(plans)
            fields = {"plans": [{"id": job.id, **plain(plan)} for job, plan in plans.items()]}
            if dry_run:
                options.report(fields | {"skipped": skipped}, _plan_lines(plans))
                _report_skipped(skipped, is_failure=not dead)
                return
            if plans:
                confirm(options, _plan_lines(plans), f"Retry {counted(len(plans), 'job')}?", yes=yes)
        if dead:
            retried = queue._run(retry_if_dead(queue._async, [job._async for job in jobs], from_step, owner))
        else:
            retried = _retry_each(queue, jobs, from_step)
    skipped |= retried.refusals
    changed = set(retried.ids)
    done = [job.id for job in jobs if job.id in changed]
    text = f"retried {counted(len(done), 'job')}" + f", skipped {len(skipped):,}" * bool(skipped)
    options.report({"retried": done, "skipped": skipped, **fields}, text)
    _report_skipped(skipped, is_failure=not dead)
    report_unchanged([job for job in jobs if job.id not in changed and job.id not in skipped], "retried")


def _retry_each(queue: Queue, jobs: list[Job], from_step: str | None) -> Retried:
    retried = Retried([], {})
    for job in jobs:
        with _skipping(job, retried.refusals):
            if job.retry() if from_step is None else queue._run(retry_as_read(job._async, from_step)):
                retried.ids.append(job.id)
    return retried


@contextmanager
def _skipping(job: Job, skipped: Skipped) -> Generator[None]:
    """Note why a job's retry is refused, and go on."""
    try:
        yield
    except FailedPreconditionError as error:
        if not is_refusal(error):
            raise
        skipped[job.id] = error.message


def _report_skipped(skipped: Skipped, *, is_failure: bool) -> None:
    """Say why jobs were skipped. `is_failure`: they were named, so exit with 1."""
    for why in islice(skipped.values(), _NAMES_SHOWN):
        tell(why)
    if len(skipped) > _NAMES_SHOWN:
        tell(f"and {len(skipped) - _NAMES_SHOWN:,} more; --json lists them all")
    if skipped and is_failure:
        raise Exit(1)


def _failed_with(dead: Iterable[Job], error: str | None, failed_step: str | None) -> list[Job]:
    """Return the dead jobs that have this error, from this step. None: any."""
    jobs = (job for job in dead if has_error(job.error, job.error_type, error))
    return [job for job in jobs if failed_step is None or job.failed_step() == failed_step]


def _plans_for(jobs: list[Job], from_step: str | None, skipped: Skipped, *, skips: bool) -> Plans:
    """Return the plan of each job. `skips`: leave out those that lack the step, unless all do."""
    plans = {}
    errors = []
    for job in jobs:
        try:
            with _skipping(job, skipped):
                plans[job] = job.retry_plan(from_step)
        except InvalidArgumentError as error:
            errors.append(error)
    if errors and not (skips and (plans or skipped)):
        raise errors[0]
    if errors:
        tell(f"jobs that are left out, since they lack that step: {len(errors):,}")
    return plans


def _plan_lines(plans: Plans) -> list[str]:
    """Return the plans for a person."""
    lines = [line for job, plan in plans.items() for line in _lines(job, plan)]
    if any(plan.from_step for plan in plans.values()):
        lines.append("Dropped steps get new idempotency keys, so a payment among them is made again.")
    return lines or ["no job would be retried"]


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
