"""Adds the jobs of a schedule, its *runs*, and lists the last ones.

Runs that must not overlap share a group, so the group's row says whether one is under way.
"""

from __future__ import annotations

import asyncio
from datetime import datetime
from typing import Literal, get_args

import msgspec
from msgspec.structs import replace

from raftstate.errors import InvalidArgumentError
from raftstate.models.base.change import Change
from raftstate.models.base.filters import time_of
from raftstate.models.base.records import now_ms
from raftstate.models.base.store import Timeout
from raftstate.models.queue.stored import cron
from raftstate.models.queue.stored.identity import run_id
from raftstate.models.queue.stored.labels import prepare_labels, read_labels
from raftstate.models.queue.stored.limits import NO_LIMITS
from raftstate.models.queue.stored.record import JobRecord, Overlap, Status, group_component, queued_us
from raftstate.models.queue.stored.rows import JobRows, log

_TIMES_KEPT = 10


class ScheduledRun(msgspec.Struct, frozen=True):
    """A time at which a schedule was due.

    `id`: that of the job that it has added; None: it has added none. `status`: the job's, or "skipped", or
    "gone" if the job was deleted or has expired.
    """

    due_at: datetime
    id: str | None
    status: Status | Literal["skipped", "gone"]


def check_overlap(overlap: object) -> None:
    """Raise InvalidArgumentError unless this is an `Overlap`."""
    if overlap not in get_args(Overlap):
        raise InvalidArgumentError(
            f"overlap must be one of {', '.join(get_args(Overlap))}, got {overlap!r:.80}", field="overlap"
        )


def as_schedule(job: JobRecord, expression: str, zone: str, overlap: Overlap) -> JobRecord:
    """Return a new job as a schedule. Raises InvalidArgumentError."""
    if overlap != "allow" and job.group is not None:
        raise InvalidArgumentError(
            "give `overlap` or `group`, not both: the jobs of a group already wait for each other",
            field="overlap",
        )
    due_ms = cron.next_ms(expression, zone, job.created_ms)
    return replace(job, status="scheduled", cron=expression, zone=zone, due_ms=due_ms, overlap=overlap)


async def fire(rows: JobRows, schedule: JobRecord) -> bool:
    """Add the job of a schedule that is due, and move the schedule on. Others may do the same at once.

    Returns False if that was refused. Raises InvalidArgumentError if this machine doesn't know the zone.
    """
    assert schedule.cron is not None
    # Start from the later of the due time and now. Then a slow clock can't fire the same time twice, and
    # a long outage causes only one catch-up job.
    due_ms = cron.next_ms(schedule.cron, schedule.zone, max(schedule.due_ms, now_ms()))
    group = schedule.group_of_runs
    is_skipped = False
    if group is not None and schedule.overlap == "skip":
        is_skipped = await rows.store.get(rows.key("group", group_component(group))) is not None
    last_times = (*schedule.last_times, (schedule.due_ms, is_skipped))[-_TIMES_KEPT:]
    change = rows.change(schedule, replace(schedule, due_ms=due_ms, last_times=last_times))
    if not is_skipped:
        change += await _prepare_run(rows, schedule, group)
    is_fired = bool(await rows.commit(change))
    if is_fired and is_skipped:
        log.info("queue %r: schedule %.200r skips a time: its last run has not ended", rows.name, schedule.id)
    return is_fired


async def _prepare_run(rows: JobRows, schedule: JobRecord, group: str | None) -> Change:
    id, data = run_id(schedule.id, schedule.due_ms), await rows.data_of(schedule)
    if data is None or await rows.stored(id) is not None:
        return Change()
    job = replace(schedule, id=id, status="waiting", group=group, due_ms=0, revision=0)
    job = replace(job, cron=None, zone="UTC", overlap="allow", queued_us=queued_us())
    job = job.with_times(schedule.due_ms, now_ms())  # see `identity`
    job = replace(job, is_restricted=job.is_restricted or rows.limits != NO_LIMITS)
    labels = await prepare_labels(rows, job, await read_labels(rows, schedule.id))
    return await rows.prepare(None, job) + rows.put_data(job, data) + labels + rows.same_limits


async def last_runs(rows: JobRows, schedule: JobRecord, timeout: Timeout) -> list[ScheduledRun]:
    """Return the last times of a schedule, the newest first."""

    async def run_at(due_ms: int, is_skipped: bool) -> ScheduledRun:
        if is_skipped:
            return ScheduledRun(time_of(due_ms), None, "skipped")
        id = run_id(schedule.id, due_ms)
        job = await rows.get(id, timeout=timeout)
        return ScheduledRun(time_of(due_ms), id, "gone" if job is None else job.status)

    times = () if schedule.cron is None else schedule.last_times
    return await asyncio.gather(*(run_at(*each) for each in reversed(times)))
