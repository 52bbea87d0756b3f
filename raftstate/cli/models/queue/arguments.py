"""The arguments that the commands on queues share, and the queues and jobs that they name."""

from __future__ import annotations

from typing import Annotated, Any

import click
import msgspec

from raftstate.cli._shared.common import (
    parse_json,
)
from raftstate.cli._shared.parameters import Argument, Option
from raftstate.errors import NotFoundError
from raftstate.models import Job, Queue, QueueLimits
from raftstate.models.queue.stored.labels import parse_labels

QueueArgument = Annotated[str, Argument(help="The queue's name.")]
IdArgument = Annotated[str, Argument(help="The job's id.")]
OwnerOption = Annotated[str | None, Option(show_default="all")]
LabelOption = Annotated[list[str] | None, Option(metavar="NAME=VALUE")]


def labels_argument(label: list[str] | None) -> dict[str, str] | None:
    """Return the value of the options --label; None: there is none."""
    return parse_labels(label) if label else None


def json_argument(data: str) -> Any:
    """Return the value of the argument DATA."""
    try:
        return parse_json(data, "DATA")
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise click.BadParameter(
            f"""DATA must be JSON, such as true, '"text"' or '{{"to": "ann"}}': {error}"""
        ) from None


def require_in_use(queue: Queue) -> None:
    """Raise NotFoundError if no program has used a queue, as when its name is misspelled."""
    if not list(queue.jobs(limit=1)) and not queue.stats().workers and queue.limits() == QueueLimits():
        raise NotFoundError(f"there is no queue {queue.name!r}; `raftstate queue list` shows the names")


def require_job(queue: Queue, id: str) -> Job:
    """Return a job. Raises NotFoundError."""
    job = queue.job(id)
    if job is None:
        raise NotFoundError(f"queue {queue.name!r} has no job {id!r}; `raftstate queue show` lists the jobs")
    return job
