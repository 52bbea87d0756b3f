"""Follows a job; see `AsyncJob.follow` and `base.follow`."""

from __future__ import annotations

from functools import partial
from typing import NamedTuple, cast

import msgspec

from raftstate.models.base.follow import (
    AsyncFollower,
    FoundUpdate,
    News,
    checksum_of,
    numbers_in,
    position_of,
)
from raftstate.models.base.log.follow import PAGE
from raftstate.models.base.tuples import unpack
from raftstate.models.codec import codec
from raftstate.models.queue.stored.log import line_of
from raftstate.models.queue.stored.record import ENDED, JobRecord, Status
from raftstate.models.queue.stored.rounds import trimmed_lines
from raftstate.models.queue.stored.rows import JobRows


class JobStatus(msgspec.Struct, frozen=True):
    """The state of a job; see the attributes of `AsyncJob`. `result`: what its function has returned."""

    status: Status
    tries: int
    error: str | None
    result: object


class _Position(NamedTuple):
    """A reader's position: checksums of the job and of its progress, and the last line's key and checksum.

    `lines`: how many lines come before it. A position in the short form has revisions for the first two, and
    neither the line's checksum nor the count.
    """

    job: int
    progress: int
    token: int
    line: int
    text: int
    lines: int

    def __str__(self) -> str:
        return f"{self.job}-{self.progress}-{self.token}-{self.line}.{self.text}-{self.lines}"


def _decode(position: str) -> _Position:
    """Read a position. Raises ValueError."""
    numbers, _, text = position.partition(".")
    return _Position(*numbers_in(numbers, 4), *numbers_in(text, 2))


def status_of(job: JobRecord) -> JobStatus:
    """Return the state of a job."""
    result = codec.decode(job.result) if job.status == "done" else None
    return JobStatus(job.status, job.tries, None if job.failure is None else job.failure.text, result)


def state_checksum(job: JobRecord) -> int:
    """Return a checksum that changes with each write of a job's record, in whichever store."""
    return checksum_of(job.revision, job.status, job.tries, job.started_ms, job.ended_ms)


def follow(rows: JobRows, id: str, after: str | None) -> AsyncFollower:
    """Return an iterator over the updates of a job."""

    async def poll(text: str, revision: int) -> News:
        cursor = _decode(text)
        found = []
        row = await rows.store.get(rows.key_of(id), revision=revision)
        job = None if row is None else rows.decode(row.value, row.mod_revision)
        if job is None or job.is_expired(rows.store):
            return News([FoundUpdate("0", "deleted")], is_over=True)
        last = None
        if cursor.line:
            last = await rows.store.get(rows.key_in(id, "log", cursor.token, cursor.line), revision=revision)
        if last is None or cursor.text not in (0, checksum_of(last.value)):
            trimmed = await trimmed_lines(rows, id, revision) if job.generation else 0
            has_missed = bool(text) and cursor.lines < trimmed
            if cursor.line and not (trimmed and cursor.lines <= trimmed):  # it is of another store or job
                cursor = _Position(0, 0, 0, 0, 0, 0)
            cursor = cursor._replace(token=0, line=0, text=0, lines=trimmed)
            if has_missed:
                found.append(FoundUpdate(str(cursor), "trimmed"))
        state = state_checksum(job)
        has_ended = job.status in ENDED
        is_new = cursor.job not in (state, job.revision)
        if is_new and not has_ended:
            cursor = cursor._replace(job=state)
            found.append(FoundUpdate(str(cursor), "status", partial(status_of, job)))
        span = rows.key_in(id, "log", cursor.token, cursor.line + 1), rows.key_in(id, "log") + b"\xff"
        lines = await rows.store.range(*span, limit=PAGE, revision=revision, skip_count=True)
        for line in lines.kvs:
            token, number = cast("tuple[int, int]", unpack(line.key)[-2:])
            cursor = cursor._replace(
                token=token, line=number, text=checksum_of(line.value), lines=cursor.lines + 1
            )
            found.append(FoundUpdate(str(cursor), "log", partial(line_of, line.value)))
        if lines.more:
            return News(found, more=True)
        progress = await rows.store.get(rows.key_in(id, "progress"), revision=revision)
        if progress is not None:
            checksum = checksum_of(progress.mod_revision, progress.value)
            if cursor.progress not in (checksum, progress.mod_revision):
                cursor = cursor._replace(progress=checksum)
                found.append(FoundUpdate(str(cursor), "progress", partial(codec.decode, progress.value)))
        if is_new and has_ended:
            cursor = cursor._replace(job=state)
            found.append(FoundUpdate(str(cursor), "status", partial(status_of, job)))
        return News(found, is_over=has_ended)

    position = position_of(after, _decode)
    return AsyncFollower(rows.store, [rows.key_of(id), rows.key_in(id)], poll, position)
