"""Begins a job's next round, and reads the earlier ones.

A round lasts from the start of a job's function to its `again` or its end. Records and keys count the rounds
from 0, as `generation`. Users count them from 1.
"""

from __future__ import annotations

from datetime import datetime

import msgspec
from msgspec.structs import replace

from raftstate.errors import OutOfRangeError
from raftstate.models.base.change import Change
from raftstate.models.base.filters import time_of
from raftstate.models.base.records import earlier_ms, now_ms
from raftstate.models.base.store import Timeout
from raftstate.models.codec.codec import decode_row, encode_row
from raftstate.models.queue.stored.record import ROUND_WARNING_MS, Attempt, JobRecord
from raftstate.models.queue.stored.rows import JobRows
from raftstate.models.queue.stored.wait_keys import below
from raftstate.protocol.operations import Delete, Put


class Round(msgspec.Struct, frozen=True):
    """An earlier round of a job. Give its `number` to `AsyncJob.timeline`."""

    number: int
    ended_at: datetime


class RoundEnd(msgspec.Struct, frozen=True):
    """The row that is written when a round ends. `events`, `lines`: how many the job has written so far."""

    ended_ms: int
    events: int
    lines: int
    attempts: tuple[Attempt, ...]


def next_round(rows: JobRows, job: JobRecord, data: bytes) -> tuple[JobRecord, Change]:
    """Return a job as it begins again with these data, and the change of its other rows."""
    ready = replace(job.suspended(), generation=job.generation + 1, attempts=(), trace="")
    ready = replace(ready, ended_ms=0, until_ms=0, result=b"", result_notes=b"").with_data(data)
    if job.warning:
        warned_ms = job.round_warned_ms or now_ms()
        is_over = warned_ms + ROUND_WARNING_MS < earlier_ms(rows.store)
        ready = replace(
            ready, warning="" if is_over else job.warning, round_warned_ms=0 if is_over else warned_ms
        )
    start, end = below(rows.keys_of(job).running())
    stale = Change((), (Delete(rows.key_in(job.id, "data")),))
    change = rows.put_data(ready, data) if ready.data is None else stale
    return ready, change + Change((), (Delete(start, range_end=end),))


async def keep_round(rows: JobRows, done: JobRecord, timeout: Timeout = None) -> Change:
    """Return the change that records the end of a round. `done`: the job as if it had ended with it."""
    log = await rows.store.range(
        *below(rows.key_in(done.id, "log")), limit=1, keys_only=True, timeout=timeout
    )
    lines = log.count + await trimmed_lines(rows, done.id, timeout=timeout)
    end = encode_row(RoundEnd(done.ended_ms, await rows.stream_length(done.id, timeout), lines, done.history))
    return Change((), (Put(rows.keys_of(done).round_end, end, owner=done.sealed_for),))


async def trimmed_lines(rows: JobRows, id: str, revision: int | None = None, timeout: Timeout = None) -> int:
    """Return how many lines were deleted from the start of a job's log."""
    row = await rows.store.get(rows.key_in(id, "log trimmed"), revision=revision, timeout=timeout)
    return 0 if row is None else decode_row(row.value, int, "the count of a job's deleted lines")


async def end_of_round(
    rows: JobRows, job: JobRecord, generation: int, timeout: Timeout = None
) -> RoundEnd | None:
    """Return how an earlier round has ended; None: it is not kept."""
    row = await rows.store.get(rows.keys_of(replace(job, generation=generation)).round_end, timeout=timeout)
    return None if row is None else decode_row(row.value, RoundEnd, "the end of a job's round")


async def earlier_rounds(rows: JobRows, job: JobRecord, timeout: Timeout) -> list[Round]:
    """Return the earlier rounds that a job has kept, the oldest first."""
    found = []
    for generation in reversed(range(job.generation)):
        if (end := await end_of_round(rows, job, generation, timeout)) is None:
            break
        found.append(Round(generation + 1, time_of(end.ended_ms)))
    return found[::-1]


async def in_round(rows: JobRows, job: JobRecord, number: int | None, timeout: Timeout = None) -> JobRecord:
    """Return a job as the timeline of a round needs it; None: the present round. Raises OutOfRangeError."""
    if number is None or number == job.generation + 1:
        return job
    end = await end_of_round(rows, job, number - 1, timeout) if 0 < number <= job.generation else None
    if end is None:
        raise OutOfRangeError(
            f"{rows.name_of(job.id)} is in round {job.generation + 1:,}, and has no round {number:,}; a"
            " definition's `keep_rounds` says how many earlier ones stay",
            field="round",
        )
    return JobRecord(job.id, status="cancelled", generation=number - 1, attempts=end.attempts)
