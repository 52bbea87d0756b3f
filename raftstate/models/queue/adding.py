"""Adds a job or a schedule, or replaces the one that has its id."""

from __future__ import annotations

from msgspec.structs import replace

from raftstate.errors import ConflictError, DataLossError, InvalidArgumentError
from raftstate.models.base.change import Change
from raftstate.models.base.middleware import send
from raftstate.models.base.records import id_component
from raftstate.models.queue.limits import NO_LIMITS
from raftstate.models.queue.record import JobRecord
from raftstate.models.queue.rows import JobRows
from raftstate.protocol.operations import Delete


async def add(
    rows: JobRows, job: JobRecord, data: bytes, replaces: bool, timeout: float | None
) -> tuple[JobRecord, bytes, bool]:
    """Return the job that has the id afterwards, its data, and whether it is new; see `AsyncQueue.add`."""
    old = await rows.stored(job.id, timeout=timeout) if replaces or job.cron else None
    while True:
        if old is not None and old.has_expired:
            await rows.move(old, None, None, timeout)
        elif old is not None and not replaces and not job.cron:
            _require_same_owner(rows, old, job, job.owner is not None)
            if (found := await rows.data_of(old, timeout)) is not None:
                return old, found, False
            if await rows.stored(job.id, timeout=timeout) == old:
                raise DataLossError(f"job {job.id!r:.80} has lost its data; add it with replace=True")
        else:
            if job.key_hash and not rows.limits_revision:
                await rows.change_limits(lambda same: same, timeout)  # workers look for restricted jobs then
            new = replace(job, is_restricted=bool(job.key_hash) or rows.limits != NO_LIMITS)
            change = rows.same_limits + rows.put_data(new, data)
            if old is None:
                change += await rows.prepare(None, new, timeout)
            else:
                new = _in_place_of(rows, old, new)
                change += await _replacing(rows, old, new, timeout)
            if (await send(rows.store, change, timeout)).succeeded:
                return new, data, old is None or (job.cron is not None and old.status != "scheduled")
        old = await rows.stored(job.id, timeout=timeout)
        if old is None or replaces or job.cron:
            await rows.read_limits(timeout)


def _require_same_owner(rows: JobRows, old: JobRecord, new: JobRecord, matters: bool = True) -> None:
    if matters and old.owner != new.owner:
        raise InvalidArgumentError(
            f"job {old.id!r:.80} of queue {rows.name!r} belongs to {_whose(old)}, not to {_whose(new)};"
            " choose another id, or delete that job",
            field="owner",
        )


def _whose(job: JobRecord) -> str:
    return "nobody" if job.owner is None else f"{job.owner!r:.80}"


def _in_place_of(rows: JobRows, old: JobRecord, new: JobRecord) -> JobRecord:
    """Return a job or a schedule as it replaces another. Raises if it must not."""
    _require_same_owner(rows, old, new)
    if old.is_under_way and new.cron is not None:
        raise ConflictError(
            f"the id {old.id!r:.80} belongs to a job of queue {rows.name!r}; choose another one"
        )
    if old.is_under_way and old.group != new.group:
        raise ConflictError(
            f"job {old.id!r:.80} has the group {old.group!r:.80}; name that, or cancel it first"
        )
    if old.status == "scheduled" and (old.cron, old.zone) == (new.cron, new.zone):
        return replace(new, due_ms=old.due_ms)  # a program that starts again must not skip a time
    return replace(new, turn=old.turn)


async def _replacing(rows: JobRows, old: JobRecord, new: JobRecord, timeout: float | None) -> Change:
    """Return the change that replaces a job, and deletes its log, its progress and its steps."""
    await rows.thin_out(old, timeout)
    start = rows.key_in(old.id, "log" if new.data is None else "data")  # large data are written over
    delete = Delete(start, range_end=rows.span("of", id_component(old.id, "job"))[1])
    return await rows.prepare(old, new, timeout) + Change((), (delete,)) + rows.taken_from_worker(old)
