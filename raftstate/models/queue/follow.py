"""Follows a job; see `AsyncJob.follow` and `base.follow`."""

from __future__ import annotations

from functools import partial
from typing import NamedTuple, cast

import msgspec

from raftstate.models.base.follow import AsyncFollower, FoundUpdate, News, numbers_in, position_of
from raftstate.models.base.log.follow import PAGE
from raftstate.models.base.tuples import unpack
from raftstate.models.codec import codec
from raftstate.models.queue.stored.log import line_of
from raftstate.models.queue.stored.record import ENDED, JobRecord, Status
from raftstate.models.queue.stored.rows import JobRows


class JobStatus(msgspec.Struct, frozen=True):
    """The state of a job; see the attributes of `AsyncJob`. `result`: what its function has returned."""

    status: Status
    tries: int
    error: str | None
    result: object


class _Position(NamedTuple):
    """A reader's position: the revisions of the job and of its progress, and the key of the last line."""

    job: int
    progress: int
    token: int
    line: int

    def __str__(self) -> str:
        return "-".join(map(str, self))


def status_of(job: JobRecord) -> JobStatus:
    """Return the state of a job."""
    result = codec.decode(job.result) if job.status == "done" else None
    return JobStatus(job.status, job.tries, None if job.failure is None else job.failure.text, result)


def follow(rows: JobRows, id: str, after: str | None) -> AsyncFollower:
    """Return a follower of a job."""

    async def poll(text: str, revision: int) -> News:
        cursor, found = _Position(*numbers_in(text, 4)), []
        row = await rows.store.get(rows.key_of(id), revision=revision)
        job = None if row is None else rows.decode(row.value, row.mod_revision)
        if job is None or job.has_expired:
            return News([FoundUpdate("0", "deleted")], is_over=True)
        has_ended, is_new = job.status in ENDED, job.revision > cursor.job
        if is_new and not has_ended:
            cursor = cursor._replace(job=job.revision)
            found.append(FoundUpdate(str(cursor), "status", partial(status_of, job)))
        span = rows.key_in(id, "log", cursor.token, cursor.line + 1), rows.key_in(id, "log") + b"\xff"
        lines = await rows.store.range(*span, limit=PAGE, revision=revision, skip_count=True)
        for line in lines.kvs:
            token, number = cast("tuple[int, int]", unpack(line.key)[-2:])
            cursor = cursor._replace(token=token, line=number)
            found.append(FoundUpdate(str(cursor), "log", partial(line_of, line.value)))
        if lines.more:
            return News(found, more=True)
        progress = await rows.store.get(rows.key_in(id, "progress"), revision=revision)
        if progress is not None and progress.mod_revision > cursor.progress:
            cursor = cursor._replace(progress=progress.mod_revision)
            found.append(FoundUpdate(str(cursor), "progress", partial(codec.decode, progress.value)))
        if is_new and has_ended:
            cursor = cursor._replace(job=job.revision)
            found.append(FoundUpdate(str(cursor), "status", partial(status_of, job)))
        return News(found, is_over=has_ended)

    position = position_of(after, partial(numbers_in, count=4))
    return AsyncFollower(rows.store, [rows.key_of(id), rows.key_in(id)], poll, position)
