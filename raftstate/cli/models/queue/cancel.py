"""queue cancel: cancels jobs, and says what becomes of each."""

from __future__ import annotations

from typing import Annotated, Literal

import click
from click.exceptions import Exit

from raftstate._util.shell import command
from raftstate.admin.plural import counted
from raftstate.cli._shared.common import (
    tell,
)
from raftstate.cli._shared.parameters import Argument, Option
from raftstate.cli._shared.remote import ClusterOptions
from raftstate.cli.models.queue.arguments import (
    LabelOption,
    OwnerOption,
    QueueArgument,
    labels_argument,
    require_in_use,
    require_job,
)
from raftstate.cli.models.queue.changes import report_unchanged
from raftstate.errors import FailedPreconditionError
from raftstate.models import Job
from raftstate.models.interface.jobs import (
    cancel_listed,
    queue_stall,
)
from raftstate.models.queue.diagnosis.hints import STALLS
from raftstate.models.queue.queue import Cancelled
from raftstate.models.queue.stored.record import ENDED
from raftstate.models.queue.timeline.history import format_names


def cancel(
    options: ClusterOptions,
    name: QueueArgument,
    ids: Annotated[list[str] | None, Argument()] = None,
    status: Literal["waiting", "delayed", "running", "scheduled"] | None = None,
    owner: OwnerOption = None,
    label: LabelOption = None,
    tidy: Annotated[bool, Option("--tidy/--no-tidy")] = True,
) -> None:
    """Cancel schedules, or jobs that wait or run. A job's children are cancelled, too.

    A job that has run steps ends once a worker has run its handlers, which may undo its work. Any other job
    ends at once. A job that is on hold is skipped, because its handlers can't run.

    Args:
        ids: The ids of the jobs.
        status: Cancel all jobs with this status. "waiting" includes the delayed ones.
        owner: With --status, only this owner's.
        label: With --status, only jobs with this label. Repeat it for jobs that have several.
        tidy: Let their handlers undo their work. --no-tidy ends all jobs at once, and undoes nothing.
    """
    if bool(status) == bool(ids) or (ids and (owner or label)):
        raise click.BadParameter("give the ids of jobs, or --status")
    with options.client() as client:
        queue = client.queue(name)
        named = [require_job(queue, id) for id in ids or ()]
        if status is None:
            cancelled, held = _cancel_each(named, tidy)
        else:
            require_in_use(queue)
            cancelling = cancel_listed(queue._async, status, owner, labels_argument(label), tidy)
            cancelled, held = queue._run(cancelling)
        undoing = [id for id, after in cancelled.items() if after not in ENDED]
        stall = queue._run(queue_stall(queue._async)) if undoing else None
    fields = {"count": len(cancelled), "cancelled": list(cancelled), "undoing": undoing, "held": held}
    text = f"cancelled {counted(len(cancelled), 'job')}"
    if undoing:
        ended = len(cancelled) - len(undoing)
        text += f": {ended:,} ended, {len(undoing):,} will end once a worker has run the handlers"
    options.report(fields, text)
    if stall is not None:
        state, advice = STALLS[stall]
        tell(f"nothing is undone yet, because queue {name!r} {state}; {advice}")
    if cancelled and not tidy and not options.json:
        tell("--no-tidy undoes nothing, so check the finished steps (raftstate queue timeline)")
    if held:
        listing = command(f"queue held{options.url_option()}", name)
        tell(
            f"skipped {counted(len(held), 'job')} on hold, whose handlers can't run: {format_names(held)}."
            f" Roll back the deploy or answer ({listing}), and cancel again. --no-tidy ends a job at once"
        )
    report_unchanged([job for job in named if job.id not in cancelled and job.id not in held], "cancelled")
    if held:
        raise Exit(1)


def _cancel_each(jobs: list[Job], tidy: bool) -> Cancelled:
    result = Cancelled({}, [])
    for job in jobs:
        try:
            if job.cancel(tidy=tidy):
                result.statuses[job.id] = job.status
        except FailedPreconditionError as error:
            if error.field != "tidy":
                raise
            result.held.append(job.id)
    return result
