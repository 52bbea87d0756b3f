"""queue add: adds a job or a schedule."""

from __future__ import annotations

from contextlib import suppress
from typing import Annotated

import click

from raftstate.cli._shared.common import tell
from raftstate.cli._shared.parameters import Argument, Option
from raftstate.cli._shared.remote import ClusterOptions
from raftstate.cli.models.queue.arguments import LabelOption, json_argument, labels_argument
from raftstate.errors import RaftstateError
from raftstate.models import Queue
from raftstate.models.queue.stored.record import Overlap


def add(
    options: ClusterOptions,
    name: str,
    data: Annotated[str, Argument()] = "null",
    id: Annotated[str | None, Option(show_default="a new id")] = None,
    owner: str | None = None,
    delay: Annotated[float, Option(min=0)] = 0,
    priority: int = 0,
    group: str | None = None,
    key: Annotated[str | None, Option(show_default="the owner")] = None,
    cron: str | None = None,
    zone: Annotated[str | None, Option(show_default="UTC")] = None,
    overlap: Overlap = "allow",
    label: LabelOption = None,
) -> None:
    """Add a job, or a schedule.

    Args:
        name: The queue's name.
        data: The job's data as JSON, such as '{"to": "ann"}'. Only the worker checks their type.
        id: The job's id. While a job with this id is kept, nothing is added, so you can repeat the command.
            With --cron, the schedule with this id is replaced.
        owner: The job's owner.
        delay: Seconds before it may begin. More than 100 years count as 100 years.
        priority: Jobs with a higher one begin first.
        group: The jobs of a group run one at a time, in order.
        key: The key under which the queue's --limit-per-key and --rate-per-key count this job.
        cron: Make it a schedule with these times, such as "0 7 * * 1". It needs --id.
        zone: The time zone of --cron, such as Europe/Berlin.
        overlap: What a schedule does while its last job has not ended: "allow" the next one, "skip" that
            time, or "queue" the next one behind the last.
        label: A label by which `show` finds the job. Repeat it for more.
    """
    if zone is not None and cron is None:
        raise click.BadParameter("--zone is the time zone of a schedule; give --cron, too")
    value = json_argument(data)
    with options.client() as client:
        queue = client.queue(name)
        job = queue.add(
            value,
            id=id,
            owner=owner,
            delay=delay,
            priority=priority,
            group=group,
            key=key,
            cron=cron,
            zone=zone or "UTC",
            overlap=overlap,
            labels=labels_argument(label),
        )
        is_unserved = job.new and _lacks_workers(queue)
    if cron is not None:
        message = f"{'added' if job.new else 'replaced'} schedule {job.id!r}"
    else:
        message = (
            f"added job {job.id!r}" if job.new else f"job {job.id!r} was added before, and is {job.status}"
        )
    options.report({"id": job.id, "new": job.new, "status": job.status}, message)
    if is_unserved:
        tell(f"queue {name!r} has no worker; check its name, or start one (raftstate queue work)")


def _lacks_workers(queue: Queue) -> bool:
    with suppress(RaftstateError):  # the job is added, so the command must not fail
        return not queue.stats().workers
    return False
