"""Stops the jobs that have lost a part, for the tools that repair or restore a store.

A replay takes a missing result for a step that never ran. Only a person can tell whether it may run again. So
the job becomes dead, and waits for a retry. Its idempotency keys depend on its record, on the ids of its
children, and on the marks of dropped steps. The last two are rebuilt, so the retry uses the same keys.
"""

from __future__ import annotations

from collections.abc import Iterable
from secrets import token_hex

import msgspec
from msgspec.structs import replace

from raftstate.models.base.change import Change, unmoved
from raftstate.models.base.failures import Failure
from raftstate.models.base.records import now_ms
from raftstate.models.base.scan import scan
from raftstate.models.base.store import Store
from raftstate.models.base.tuples import unpack
from raftstate.models.codec.codec import decode_row
from raftstate.models.queue.stored.record import JobRecord
from raftstate.models.queue.stored.rows import JobRows
from raftstate.models.queue.stored.schedules import fire
from raftstate.models.queue.stored.wait_keys import StepRow, below
from raftstate.models.queue.stored.wait_record import JobLink
from raftstate.models.queue.timeline.events import TimelineRow
from raftstate.protocol.operations import Put

_KEEP_S = 30 * 86_400
"""The default of `keep_dead`. Only workers know a queue's own."""
_HAS_STOPPED = "has stopped this job"
_PARTS_SHOWN = 5
_NAMED_PARTS: dict[object, str] = {
    StepRow.RESULT: "the result of step",
    StepRow.ERROR: "an error of",
    StepRow.WAIT: "the wait",
    StepRow.CHILD: "the link to child",
    StepRow.CHILD_OUTCOME: "the outcome of child",
    "message": "a message on",
}


def describe_parts(keys: Iterable[bytes]) -> str:
    """Return some of a job's own rows in a user's terms."""
    parts = set()
    for key in keys:
        names = unpack(key)[4:]
        kind, *rest = names[2:] if names[0] == "run" else names
        parts.add(f"{_NAMED_PARTS[kind]} {rest[0]!r:.80}" if kind in _NAMED_PARTS else f"a row {kind!r}")
    shown = sorted(parts, key=lambda part: (part.startswith("a row"), part))[:_PARTS_SHOWN]
    if len(parts) > len(shown):
        shown.append(f"and {len(parts) - len(shown):,} more")
    return ", ".join(shown)


async def fire_if_due(rows: JobRows, job: JobRecord | None) -> None:
    """Add the job of a schedule that is due, so that it can be held. It may have run in the lost writes."""
    if job is not None and job.status == "scheduled" and job.due_ms <= now_ms():
        await rows.read_limits()
        await fire(rows, job)


async def hold(rows: JobRows, job: JobRecord, why: str, *, by: str) -> None:
    """Make a waiting or running job dead. Nobody else may write meanwhile."""
    await rows.move(job, stopped(rows.store, job, why, by=by))


def stopped(store: Store, job: JobRecord, why: str, *, by: str) -> JobRecord:
    """Return a waiting or running job as dead. `by`: the tool that stops it."""
    failure = Failure(
        f"{by} {_HAS_STOPPED}, because {why}. Check what it has done, then retry it. If some of its children"
        " are stopped too, retry those first, or it gets their errors"
    )
    job = job.with_outcome("lost") if job.status == "running" else job
    return replace(job, failure=failure).ended(store, "dead", _KEEP_S)


def is_stopped(job: JobRecord, *, by: str) -> bool:
    """Return whether this tool has stopped a job, and nobody has retried it."""
    return job.status == "dead" and job.failure is not None and f"{by} {_HAS_STOPPED}" in job.failure.text


async def rebuild_identity(
    rows: JobRows, job: JobRecord, lost: Iterable[bytes], children: Iterable[JobLink]
) -> None:
    """Write the missing links to a job's children, and the missing marks of its dropped steps.

    `lost`: the keys of its lost rows. `children`: the jobs that name it as their parent, the oldest first.
    """
    keys = rows.keys_of(job)
    wanted: dict[bytes, object] = {}
    in_timeline: dict[JobLink, int] = {}  # each child, with the retry that has dropped it, or 0
    async for row in scan(rows.store, *below(keys.of_run("timeline"))):
        entry = decode_row(row.value, TimelineRow, "the timeline of a job")
        if entry.child is not None:
            in_timeline[entry.child] = entry.dropped_by
        elif entry.dropped_by and entry.kind in ("step", "attempt"):
            wanted[keys.named(StepRow.DROPPED, entry.name)] = entry.dropped_by

    # A lost link that nothing else knows gets an id that no job has, so its child counts as deleted. Without
    # a link, a replay would start the child again. If its id was a random one, its keys would be new.
    lost_names = (unpack(key)[-1] for key in lost if key.startswith(keys.of_run(StepRow.CHILD)))
    placeholders = [JobLink(str(rows.name), token_hex(8), str(name)) for name in lost_names]
    # For each name, the last link wins.
    links = {
        each.name: each for each in (*placeholders, *in_timeline, *children) if not in_timeline.get(each)
    }
    for number, link in enumerate(links.values()):
        wanted[keys.named(StepRow.CHILD, link.name)] = link
        if link not in in_timeline:  # `retry(from_step=)` finds a child by its entry
            wanted[keys.of_run("timeline", now_ms(), 0, number)] = TimelineRow("child", link.name, child=link)

    for key, value in wanted.items():
        put = Put(key, msgspec.msgpack.encode(value), owner=job.sealed_for)
        await rows.commit(Change((unmoved(key, None),), (put,)))
