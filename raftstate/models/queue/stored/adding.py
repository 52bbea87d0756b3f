"""Checks a new job or schedule and adds it, or replaces the one that has its id."""

from __future__ import annotations

from datetime import timedelta
from secrets import token_hex
from typing import cast

from msgspec.structs import replace

from raftstate.errors import ConflictError, DataLossError, InvalidArgumentError
from raftstate.models.base import telemetry
from raftstate.models.base.arguments import check_bytes, check_length, duration_s, plain_name
from raftstate.models.base.change import Change
from raftstate.models.base.middleware import send
from raftstate.models.base.records import ID_BYTES_MAX, id_component, now_ms
from raftstate.models.base.store import Timeout, as_one_commit
from raftstate.models.codec.shapes import PLAIN, Shape
from raftstate.models.queue.stored.identity import RANDOM_ID
from raftstate.models.queue.stored.labels import LABELS_ROW, Labels, prepare_labels, unlist
from raftstate.models.queue.stored.limits import takes_turns
from raftstate.models.queue.stored.record import JobRecord, queued_us
from raftstate.models.queue.stored.rows import JobRows
from raftstate.models.queue.stored.wait_keys import below
from raftstate.protocol.limits import check_count
from raftstate.protocol.operations import Delete

DATA_BYTES_MAX = 1_000_000
"""A job must fit into a transaction of any store."""
_SECONDS_MAX = 100 * 365 * 86_400
"""Longer times count as this long."""
_PRIORITY_MAX = 1 << 31
_NAME_LENGTH_MAX = 50_000
"""The limit for an id, group, key or owner. The record holds them in full, and needs room for a result."""


def queue_name(name: object) -> str:
    """Return the name of a queue. Raises InvalidArgumentError."""
    if id_component(cast(str, name), "queue", "name") != name:
        raise InvalidArgumentError(
            f"the queue's name has at most {ID_BYTES_MAX} bytes, got {name!r:.80}", field="name"
        )
    return plain_name(cast(str, name))


def check_long_name(name: str, field: str) -> None:
    """Raise InvalidArgumentError unless this can be the id, group, key or owner of a job."""
    id_component(name, "job", field)
    check_length(f"the job's {field}", name, _NAME_LENGTH_MAX, field, "Use a hash of it")


def seconds(time: float | timedelta, field: str) -> float:
    """Return a time in seconds. Raises InvalidArgumentError."""
    return min(duration_s(time, field), _SECONDS_MAX)


def encode_data(data: object, shape: Shape = PLAIN) -> bytes:
    """Return the data of a job or a message as they are stored. Raises InvalidArgumentError."""
    encoded = shape.encode(data, "data")
    advice = "Write them to store.file(), and give the job its name"
    check_bytes("the data take", encoded, DATA_BYTES_MAX, "data", advice)
    return encoded


def new_job(
    encoded: bytes,
    id: str | None,
    delay: float | timedelta,
    priority: int,
    group: str | None,
    key: str | None,
) -> JobRecord:
    """Return a job for the arguments of `AsyncQueue.add`. Raises InvalidArgumentError."""
    now = now_ms()
    delay_s = seconds(delay, "delay")
    job = JobRecord(
        token_hex(8) if id is None else plain_name(id),
        created_ms=now,
        queued_us=queued_us(),
        due_ms=now + int(delay_s * 1e3) if delay_s else 0,
        priority=check_count(priority, "priority", -_PRIORITY_MAX, _PRIORITY_MAX),
        group=None if group is None else plain_name(group),
        key=None if key is None else plain_name(key),
        is_keyless=True,
        has_lookalike_id=isinstance(id, str) and RANDOM_ID.fullmatch(id) is not None,
    )
    for field, name in (("id", id), ("group", group), ("key", key)):
        if name is not None:
            check_long_name(name, field)
    return job.with_data(encoded)


def with_trace(job: JobRecord, otherwise: str = "") -> JobRecord:
    """Return a new job with the current trace's context, or else with `otherwise`.

    A schedule gets none, because its trace would never end.
    """
    trace = telemetry.current_context() or otherwise
    return replace(job, trace=trace) if trace and job.cron is None else job


async def under_limits(rows: JobRows, job: JobRecord, timeout: Timeout) -> tuple[JobRecord, Change]:
    """Return a new job as the queue's limits need it, and what its add compares; see `by_key`."""
    store = as_one_commit(rows.store)
    if store is None:
        return rows.to_store(job), rows.same_limits
    # A change of the limits must not fail an application's commit. The job then counts as one that was added
    # before it.
    limits = rows.limits_in(await store._peek(rows.limits_key, timeout))
    return replace(job, is_listed_by_key=takes_turns(limits)), Change()


async def add(
    rows: JobRows, job: JobRecord, data: bytes, labels: Labels, replaces: bool, timeout: Timeout
) -> tuple[JobRecord, bytes, bool]:
    """Return the job that has the id afterwards, its data, and whether it is new; see `AsyncQueue.add`."""
    old = await rows.stored(job.id, timeout=timeout) if replaces or job.cron else None
    while True:
        if old is not None and old.is_expired(rows.store):
            await rows.move(old, None, None, timeout)
        elif old is not None and not replaces and not job.cron:
            if job.owner is not None:
                require_same_owner(rows, old, job.owner)
            if (found := await rows.data_of(old, timeout)) is not None:
                return old, found, False
            if await rows.stored(job.id, timeout=timeout) == old:
                raise DataLossError(f"job {job.id!r:.80} has lost its data; add it with replace=True")
        else:
            new, change = await under_limits(rows, job, timeout)
            labelled = await prepare_labels(rows, new, labels, timeout)
            change += rows.put_data(new, data) + labelled
            if old is None:
                change += await rows.prepare(None, new, timeout)
            else:
                new = _as_replacement(rows, old, new)
                change += await _prepare_replace(rows, old, new, labelled, timeout)
            if (await send(rows.store, change, timeout)).succeeded:
                return new, data, old is None or (job.cron is not None and old.status != "scheduled")
        old = await rows.stored(job.id, timeout=timeout)
        if old is None or replaces or job.cron:
            await rows.read_limits(timeout)


def require_same_owner(rows: JobRows, old: JobRecord, owner: str | None) -> None:
    """Raise InvalidArgumentError unless a job has this owner."""
    if old.owner != owner:
        raise InvalidArgumentError(
            f"job {old.id!r:.80} of queue {rows.name!r} belongs to {_owner_name(old.owner)}, not to"
            f" {_owner_name(owner)}; choose another id, or delete that job",
            field="owner",
        )


def _owner_name(owner: str | None) -> str:
    return "nobody" if owner is None else f"{owner!r:.80}"


def _as_replacement(rows: JobRows, old: JobRecord, new: JobRecord) -> JobRecord:
    """Return a job or a schedule as it replaces another. Raises if it must not."""
    require_same_owner(rows, old, new.owner)
    if old.is_under_way and new.cron is not None:
        raise ConflictError(
            f"the id {old.id!r:.80} belongs to a job of queue {rows.name!r}; choose another one"
        )
    if old.is_under_way and old.group != new.group:
        raise ConflictError(
            f"job {old.id!r:.80} has the group {old.group!r:.80}; name that, or cancel it first"
        )
    if new.cron is not None and old.cron is not None:
        new = replace(new, last_times=old.last_times)
    if old.status == "scheduled" and (old.cron, old.zone) == (new.cron, new.zone):
        return replace(new, due_ms=old.due_ms)  # a program that starts again must not skip a time
    return replace(new, turn=old.turn)


async def _prepare_replace(
    rows: JobRows, old: JobRecord, new: JobRecord, labelled: Change, timeout: Timeout
) -> Change:
    """Return the change that replaces a job, and deletes its rows. `labelled` stores the new labels."""
    await rows.delete_bulk_rows(old, timeout)
    start = rows.key_in(old.id, "log" if new.data is None else "data")  # large data are written over
    end = rows.key_in(old.id, LABELS_ROW) if labelled.operations else below(rows.key_in(old.id))[1]
    change = Change((), (Delete(start, range_end=end),)) + await unlist(rows, old, labelled, timeout)
    return await rows.prepare(old, new, timeout) + change + rows.taken_from_worker(old)
