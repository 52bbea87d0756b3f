"""queue list: the figures of all queues."""

from __future__ import annotations

import msgspec

from raftstate._util.shell import command
from raftstate.cli._shared.common import (
    cell,
    plain,
    print_lines,
)
from raftstate.cli._shared.remote import ClusterOptions
from raftstate.models import Queue
from raftstate.models.interface.jobs import stored_limits, wait_counts
from raftstate.models.queue.stats import QueueStats
from raftstate.models.queue.stored.limits import describe_overrides

_COUNTS = ("waiting", "delayed", "running", "done", "dead", "cancelled", "schedules", "workers")


def list_queues(options: ClusterOptions) -> None:
    """List the queues with their figures. With --json, one object per line.

    "waiting" jobs are ready for a worker, and "delayed" ones wait for a time, a message or children. With the
    running ones, they are "unfinished". "waiting for" counts a job once for each kind of wait that it has.
    A line below the table names each limit that differs from the code's.
    """
    notes = []
    numbers = *_COUNTS, "oldest", "mean time", "unfinished"
    with (
        options.listing("queue", *numbers, "waiting for", right=numbers) as add_row,
        options.reader() as client,
    ):
        for name in client.queues():
            queue = client.queue(name)
            stats = queue.stats()
            stored = client._run(stored_limits(queue._async))
            fields = {"name": name, **msgspec.structs.asdict(stats), "limits": plain(stored.in_force)}
            fields["limits_in_code"] = stored.overridden
            if stored.overridden:
                reset = command(f"queue limits{options.url_option()} --reset", name)
                differences = describe_overrides(stored, stored.overridden)
                notes.append(f"queue {name!r} has an operator's {differences}; to go back: {reset}")
            counts = (f"{getattr(stats, each):,}" for each in _COUNTS)
            mean = "" if stats.mean_s is None else f"{stats.mean_s:,.3f} s"
            unfinished = f"{stats.waiting + stats.delayed + stats.running:,}"
            add_row(
                fields,
                cell(name),
                *counts,
                f"{stats.oldest_s:,.0f} s",
                mean,
                unfinished,
                _describe_waits(queue, stats),
            )
    if not options.json:
        for note in notes:
            print_lines(note)


def _describe_waits(queue: Queue, stats: QueueStats) -> str:
    """Say what the unfinished jobs of a queue wait for."""
    waits = queue._run(wait_counts(queue._async)) if stats.delayed else {}
    questions = waits.pop("question", 0)
    parked = waits.pop("any", 0)
    counts = {"worker": stats.waiting, **waits, "due time": stats.delayed - parked}
    parts = {kind: f"{kind} {count:,}" for kind, count in counts.items() if count > 0}
    if questions and "message" in parts:
        parts["message"] += f" (question {questions:,})"
    return ", ".join(parts.values())
