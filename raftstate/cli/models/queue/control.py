"""Commands that decide when jobs run: wake, run-now, pause, resume and limits."""

from __future__ import annotations

from typing import Annotated

import click
import msgspec

from raftstate.admin.plural import counted
from raftstate.cli._shared.common import (
    json_text,
)
from raftstate.cli._shared.parameters import Option
from raftstate.cli._shared.remote import ClusterOptions
from raftstate.cli.models.queue.arguments import (
    IdArgument,
    QueueArgument,
    require_in_use,
    require_job,
)
from raftstate.cli.models.queue.changes import report_unchanged
from raftstate.models import QueueLimits
from raftstate.models.interface.jobs import repair_rates, stored_limits


def wake(
    options: ClusterOptions,
    name: QueueArgument,
    ids: list[str],
) -> None:
    """Let jobs go on now: end their delay, sleep or pause before a retry, or let their wait time out.

    It also repairs a schedule whose next time is too late because a clock was ahead.

    Args:
        ids: The ids of the jobs.
    """
    with options.client() as client:
        jobs = [require_job(client.queue(name), id) for id in ids]
        woken = [job.id for job in jobs if job.wake()]
    options.report({"woken": woken}, f"woken {counted(len(woken), 'job')}")
    report_unchanged([job for job in jobs if job.id not in woken], "woken")


def run_now(options: ClusterOptions, name: QueueArgument, id: IdArgument) -> None:
    """Let a schedule add a job now. Its next time stays as it is.

    Args:
        id: The schedule's id.
    """
    with options.client() as client:
        added = require_job(client.queue(name), id).run_now()
    options.report({"id": added}, f"added job {added!r}")


def pause(options: ClusterOptions, name: QueueArgument) -> None:
    """Stop starting the jobs of a queue until `resume`. Running jobs go on."""
    with options.client() as client:
        require_in_use(client.queue(name))
        client.queue(name).pause()
    options.report({"paused": True}, f"paused queue {name!r}")


def resume(options: ClusterOptions, name: QueueArgument) -> None:
    """Let the jobs of a paused queue begin again."""
    with options.client() as client:
        require_in_use(client.queue(name))
        client.queue(name).resume()
    options.report({"paused": False}, f"resumed queue {name!r}")


def limits(
    options: ClusterOptions,
    name: QueueArgument,
    limit: Annotated[int | None, Option(min=1)] = None,
    rate: Annotated[str | None, Option(metavar="COUNT/SECONDS")] = None,
    limit_per_key: Annotated[int | None, Option(min=1)] = None,
    rate_per_key: Annotated[str | None, Option(metavar="COUNT/SECONDS")] = None,
    fair: bool = False,
    clear: bool = False,
    reset: bool = False,
    repair_rate: bool = False,
) -> None:
    """Show the limits of a queue, or change them for all its workers.

    A limit that you set here wins over the code's until --reset, also when workers start or the code changes.

    Args:
        limit: How many jobs may run at once.
        rate: How many jobs may begin in a period, such as 100/60.
        limit_per_key: Like --limit, but for each key or owner.
        rate_per_key: Like --rate, but for each key or owner.
        fair: Let keys and owners take turns.
        clear: Remove the limits that are not given.
        reset: Go back to the limits in the code, for those that are not given.
        repair_rate: Use this if a clock was ahead and the rate now holds jobs back. Earlier starts then count
            against the rate for at most one more period.
    """
    changes = limit or rate or limit_per_key or rate_per_key or fair or clear
    if clear and reset:
        raise click.BadParameter("give --clear or --reset, not both")
    with options.client() if changes or reset or repair_rate else options.reader() as client:
        queue = client.queue(name)
        if reset and not changes:
            queue.reset_limits()
        if changes:
            before = client._run(stored_limits(queue._async))
            old = QueueLimits() if clear else before.reset() if reset else before
            queue.set_limits(
                limit=limit or old.limit,
                rate=_parse_rate(rate) or old.rate,
                limit_per_key=limit_per_key or old.limit_per_key,
                rate_per_key=_parse_rate(rate_per_key) or old.rate_per_key,
                fair=fair or old.fair,
            )
        if repair_rate:
            client._run(repair_rates(queue._async))
        stored = client._run(stored_limits(queue._async))
    fields = msgspec.structs.asdict(stored.in_force)
    in_code = {field: f"  (code: {json_text(value)})" for field, value in stored.overridden.items()}
    lines = (f"{field:<14} {json_text(value)}{in_code.get(field, '')}" for field, value in fields.items())
    options.report(fields | {"limits_in_code": stored.overridden}, [*lines])


def _parse_rate(text: str | None) -> tuple[int, float] | None:
    if text is None:
        return None
    count, _, seconds = text.partition("/")
    try:
        return int(count), float(seconds)
    except ValueError:
        raise click.BadParameter(f"a rate is COUNT/SECONDS, such as 100/60; got {text!r}") from None
