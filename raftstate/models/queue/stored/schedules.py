"""Adds the jobs of a schedule, its *scheduled runs*, and lists the last ones.

Runs that must not overlap share a group, so the group's row says whether one is under way.

A *stray* is a run outside that group, which was added while the schedule still allowed overlaps. It can't
join the group, because a running job's record must not change. So "skip" also looks for strays, and a run of
"queue" is postponed while there is one. Finding them takes a scan, whose result is kept in a row:

    ("of", schedule, "stray")     the id of a stray; empty: all have ended

Replacing the schedule deletes this row, so each change leads to a new scan.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from datetime import datetime
from typing import Literal

import msgspec
from msgspec.structs import replace

from raftstate.errors import DataLossError, InvalidArgumentError
from raftstate.models.base.change import Change
from raftstate.models.base.filters import time_of
from raftstate.models.base.records import ID_BYTES_MAX, now_ms
from raftstate.models.base.scan import scan
from raftstate.models.base.store import Timeout
from raftstate.models.codec.codec import decode_row, encode_row
from raftstate.models.queue.stored import cron
from raftstate.models.queue.stored.identity import extra_run_id, run_id, schedule_id_in
from raftstate.models.queue.stored.labels import prepare_labels, read_labels
from raftstate.models.queue.stored.record import JobRecord, Overlap, Status, group_component, queued_us
from raftstate.models.queue.stored.rows import JobRows, log
from raftstate.protocol.operations import Put

AHEAD_MS = 300_000
"""A stored time counts as that of a wrong clock only if it is further ahead than this."""
_TIMES_KEPT = 10
_POSTPONE_MS = 5_000
"""How often a run looks whether the strays have ended. Their ends wake nobody."""


class ScheduledRun(msgspec.Struct, frozen=True):
    """A time at which a schedule was due.

    `id`: that of the job that it has added; None: it has added none. `status`: the job's, or "skipped", or
    "gone" if the job was deleted or has expired.
    """

    due_at: datetime
    id: str | None
    status: Status | Literal["skipped", "gone"]


def as_schedule(job: JobRecord, expression: str, zone: str, overlap: Overlap) -> JobRecord:
    """Return a new job as a schedule. Raises InvalidArgumentError."""
    if overlap != "allow" and job.group is not None:
        raise InvalidArgumentError(
            "give `overlap` or `group`, not both: the jobs of a group already wait for each other",
            field="overlap",
        )
    due_ms = cron.next_ms(expression, zone, job.created_ms)
    return replace(job, status="scheduled", cron=expression, zone=zone, due_ms=due_ms, overlap=overlap)


def corrected_due_ms(job: JobRecord) -> int | None:
    """Return the next time of a schedule that a wrong clock has made due too late; None: it is not one."""
    if job.status == "scheduled" and job.cron is not None:
        with suppress(InvalidArgumentError):  # this machine doesn't know the zone
            if job.due_ms > cron.next_ms(job.cron, job.zone, now_ms() + AHEAD_MS):
                return cron.next_ms(job.cron, job.zone, now_ms())
    return None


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
        is_skipped = is_skipped or await _has_stray(rows, schedule)
    last_times = (*schedule.last_times, (schedule.due_ms, is_skipped))[-_TIMES_KEPT:]
    change = rows.change(schedule, replace(schedule, due_ms=due_ms, last_times=last_times))
    if not is_skipped:
        change += await _prepare_run(rows, schedule, run_id(schedule.id, schedule.due_ms), schedule.due_ms)
    is_fired = bool(await rows.commit(change))
    if is_fired and is_skipped:
        log.info("queue %r: schedule %.200r skips a time: its last run has not ended", rows.name, schedule.id)
    return is_fired


async def run_now(rows: JobRows, schedule: JobRecord, timeout: Timeout) -> str | None:
    """Add a run outside a schedule's times, and return its id; None: something has changed, so read again."""
    await rows.read_limits(timeout)
    id = extra_run_id(schedule.id, queued_us())  # it grows even if a test has stopped the clock
    change = await _prepare_run(rows, schedule, id, now_ms(), timeout)
    if change.operations:
        return id if await rows.commit(change + Change((rows.unmoved(schedule),)), timeout) else None
    has_data = await rows.data_of(schedule, timeout) is not None
    if not has_data and await rows.get(schedule.id, timeout=timeout) == schedule:
        raise DataLossError(f"schedule {schedule.id!r:.80} has lost its data; add it again")
    return None


async def _prepare_run(
    rows: JobRows, schedule: JobRecord, id: str, due_ms: int, timeout: Timeout = None
) -> Change:
    """Return the change that adds a run. It copies the stored data, so their notes stay with them."""
    data = await rows.data_of(schedule, timeout)
    if data is None or await rows.stored(id, timeout=timeout) is not None:
        return Change()
    job = replace(schedule, id=id, status="waiting", group=schedule.group_of_runs, due_ms=0, revision=0)
    job = replace(job, cron=None, zone="UTC", overlap="allow", queued_us=queued_us())
    job = job.with_times(due_ms, now_ms())  # see `identity`
    labels = await prepare_labels(rows, job, await read_labels(rows, schedule.id, timeout), timeout)
    return await rows.prepare(None, job, timeout) + rows.put_data(job, data) + labels + rows.same_limits


async def postpone_behind_strays(rows: JobRows, job: JobRecord) -> bool:
    """Delay a job that is about to be claimed, if it is a run that would overlap a stray. Return if it is."""
    id = None if job.group is None or job.started_ms else schedule_id_in(job.id)
    if id is None or job.group != f"schedule {id}":
        return False
    schedule = await rows.get(id)
    if schedule is None or schedule.overlap == "allow" or not await _has_stray(rows, schedule):
        return False
    await rows.move(job, replace(job, due_ms=now_ms() + _POSTPONE_MS))
    return True


async def _has_stray(rows: JobRows, schedule: JobRecord) -> bool:
    """Return whether a run of a schedule is under way outside its group."""

    def is_stray(job: JobRecord) -> bool:
        is_run = job.cron is None and schedule_id_in(job.id) == schedule.id
        return is_run and job.is_under_way and job.group != schedule.group_of_runs

    key = rows.key_in(schedule.id, "stray")
    with suppress(DataLossError):  # the scan replaces the row
        if (row := await rows.store.get(key)) is not None:
            known = decode_row(row.value, str, "the stray of a schedule")
            if not known:
                return False
            job = await rows.get(known)
            if job is not None and is_stray(job):
                return True
    found = ""  # the newest, which will probably end last
    async for row in scan(rows.store, *_span_of_runs(rows, schedule)):
        with suppress(DataLossError):  # a damaged job doesn't run
            job = rows.decode(row.value, row.mod_revision)
            found = job.id if is_stray(job) else found
    await rows.commit(
        Change((rows.unmoved(schedule),), (Put(key, encode_row(found), owner=schedule.sealed_for),))
    )
    return bool(found)


def _span_of_runs(rows: JobRows, schedule: JobRecord) -> tuple[bytes, bytes]:
    """Return an interval with the records of a schedule's runs."""
    longest = f"{run_id(schedule.id, 0)}.000000"
    if len(longest.encode()) > ID_BYTES_MAX:  # their keys have hashes
        return rows.span("record")
    return rows.key_of(f"{schedule.id}@0"), rows.key_of(f"{schedule.id}@:")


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
