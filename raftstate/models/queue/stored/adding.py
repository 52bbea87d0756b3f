"""Checks new jobs or a schedule and adds them, or replaces the one that has the id."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import timedelta
from functools import partial
from secrets import token_hex
from typing import NamedTuple, TypeVar, cast

from msgspec.structs import replace

from raftstate.errors import ConflictError, DataLossError, InvalidArgumentError
from raftstate.models.base import telemetry
from raftstate.models.base.arguments import check_bytes, check_length, duration_s, plain_name
from raftstate.models.base.change import Change
from raftstate.models.base.middleware import send
from raftstate.models.base.records import ID_BYTES_MAX, id_component, now_ms
from raftstate.models.base.store import Timeout, as_one_commit, operations_max
from raftstate.models.codec.shapes import PLAIN, Shape
from raftstate.models.queue.pacing import let_loop_turn
from raftstate.models.queue.stored.identity import RANDOM_ID
from raftstate.models.queue.stored.labels import LABELS_ROW, Labels, prepare_labels, unlist
from raftstate.models.queue.stored.limits import takes_turns
from raftstate.models.queue.stored.record import JobRecord, queued_us
from raftstate.models.queue.stored.rows import JobRows, weight_of
from raftstate.models.queue.stored.wait_keys import below
from raftstate.protocol.limits import check_count
from raftstate.protocol.operations import Delete

T = TypeVar("T")

DATA_BYTES_MAX = 1_000_000
"""A job must fit into a transaction of any store."""
_SECONDS_MAX = 100 * 365 * 86_400
"""Longer times count as this long."""
_WEIGHT_MAX = 480
"""The most operations in a commit that adds jobs. More would save little, and hold up other writes."""
_PRIORITY_MAX = 1 << 31
_NAME_LENGTH_MAX = 50_000
"""The limit for an id, group, key or owner. The record holds them in full, and needs room for a result."""


class Added(NamedTuple):
    """A job with its data. `is_new`: False if its id was taken, so that this is the older job."""

    job: JobRecord
    data: bytes
    is_new: bool = True


_Batch = tuple[list[Added], Change]
"""The jobs that need a commit, and its change."""


def in_order(items: Iterable[T], call: str, field: str) -> Iterable[T]:
    """Return the items for a call that takes many. Raises InvalidArgumentError unless they have an order."""
    if not isinstance(items, Iterable) or isinstance(items, str | bytes | Mapping | set | frozenset):
        raise InvalidArgumentError(
            f"{call} takes items in a fixed order, such as a list; got {items!r:.80}", field=field
        )
    # Another task may change a list while its items are encoded.
    return tuple(items) if isinstance(items, Sequence) else items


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


def encode_data(data: object, shape: Shape = PLAIN, what: str = "data") -> bytes:
    """Return the data of a job or a message as they are stored. Raises InvalidArgumentError."""
    encoded = shape.encode(data, what)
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


def like(other: JobRecord, job: JobRecord) -> JobRecord:
    """Return a new job with the owner and the trace of another."""
    return replace(
        job,
        owner=other.owner,
        owner_hash=other.owner_hash,
        owner_key_id=other.owner_key_id,
        trace=other.trace,
    )


async def under_limits(rows: JobRows, job: JobRecord, timeout: Timeout) -> tuple[JobRecord, Change]:
    """Return a new job as the queue's limits need it, and what its add compares; see `by_key`."""
    fit, compares = await _limits_for_adds(rows, timeout)
    return fit(job), compares


async def _limits_for_adds(
    rows: JobRows, timeout: Timeout
) -> tuple[Callable[[JobRecord], JobRecord], Change]:
    store = as_one_commit(rows.store)
    if store is None:
        return rows.to_store, rows.same_limits
    # A change of the limits must not fail an application's commit. The job then counts as one that was added
    # before it.
    limits = rows.limits_in(await store._peek(rows.limits_key, timeout))
    return partial(replace, is_listed_by_key=takes_turns(limits)), Change()


class Adder:
    """Adds jobs in their order, as many in a commit as fit; see `AsyncQueue.add` and `add_many`.

    It reads nothing unless a commit is refused, because ids are seldom taken.
    """

    def __init__(self, rows: JobRows, labels: Labels, replaces: bool, timeout: Timeout) -> None:
        self._rows = rows
        self._labels = labels
        self._replaces = replaces
        self._timeout = timeout
        self._missing: deque[Added] = deque()
        self._older: dict[str, JobRecord | None] = {}
        """The jobs that had the ids, as far as they were read."""
        self._outcomes: dict[str, Added] = {}

    async def add(self, wanted: Sequence[Added]) -> list[Added]:
        """Return the job that has each id afterwards. Of several with the same id, the first counts."""
        first = {each.job.id: each for each in reversed(wanted)}
        self._missing.extend(each for each in wanted if first[each.job.id] is each)
        if self._replaces:
            await self._read_older(wanted)
        batch, change = await self._prepare_batch()
        while batch:
            is_done, (next_batch, change) = await self._send(change)
            if not is_done:
                self._missing.extendleft(reversed(batch + next_batch))
                if not await self._read_older(batch) or self._replaces:
                    await self._rows.read_limits(self._timeout)
            batch, change = (next_batch, change) if is_done and next_batch else await self._prepare_batch()
        outcomes = ((self._outcomes[each.job.id], first[each.job.id] is each) for each in wanted)
        return [each if is_first else each._replace(is_new=False) for each, is_first in outcomes]

    async def _send(self, change: Change) -> tuple[bool, _Batch]:
        """Return whether a commit has succeeded, and the batch that was prepared while the store worked.

        That batch is empty unless it can be prepared without a request, which must not overtake the commit.
        """
        store = self._rows.store
        if not self._missing or self._older or self._missing[0].job.group is not None or store.is_one_commit:
            return (await send(store, change, self._timeout)).succeeded, ([], Change())

        async def prepare() -> _Batch:
            await let_loop_turn()  # the commit leaves first
            return await self._prepare_batch()

        preparing = asyncio.create_task(prepare())
        try:
            return (await send(store, change, self._timeout)).succeeded, await preparing
        finally:
            preparing.cancel()

    async def _read_older(self, batch: Sequence[Added]) -> bool:
        """Read the jobs that have these ids. Return whether there are any."""
        ids = [each.job.id for each in batch]
        found = await self._rows.stored_many(ids, timeout=self._timeout)
        self._older.update(zip(ids, found, strict=True))
        return any(found)

    async def _prepare_batch(self) -> _Batch:
        """Take the next missing jobs. The batch is empty only if none is left."""
        if not self._missing:
            return [], Change()
        fit, change = await _limits_for_adds(self._rows, self._timeout)
        batch: list[Added] = []
        weight = 0
        weight_max = min(_WEIGHT_MAX, operations_max(self._rows.store) - 1)  # the store's key may count, too
        # Each job of a group takes its turn from the group's row, so they can't share a commit.
        while self._missing and not (batch and batch[0].job.group is not None):
            each = self._missing[0]
            self._outcomes[each.job.id], own = await self._prepare(fit(each.job), each.data)
            weight += weight_of(own)
            if batch and weight > weight_max:
                break
            self._missing.popleft()
            if own.operations:
                batch.append(each)
                change += own
        return batch, change

    async def _prepare(self, new: JobRecord, data: bytes) -> tuple[Added, Change]:
        """Return the job that will have an id, and the change for that; empty: the id is taken."""
        rows = self._rows
        timeout = self._timeout
        old = self._older.get(new.id)
        while old is not None and ((is_expired := old.is_expired(rows.store)) or not self._replaces):
            if is_expired:
                await rows.move(old, None, None, timeout)
            else:
                if new.owner is not None:
                    require_same_owner(rows, old, new.owner)
                if (found := await rows.data_of(old, timeout)) is not None:
                    return Added(old, found, is_new=False), Change()
            current = await rows.stored(new.id, timeout=timeout)
            if current == old:
                raise DataLossError(f"job {new.id!r:.80} has lost its data; add it with replace=True")
            old = current
        labelled = await prepare_labels(rows, new, self._labels, timeout) if self._labels else Change()
        change = rows.put_data(new, data) + labelled
        if old is None:
            return Added(new, data), change + await rows.prepare(None, new, timeout)
        new = _as_replacement(rows, old, new)
        is_new = new.cron is not None and old.status != "scheduled"
        return Added(new, data, is_new), change + await _prepare_replace(rows, old, new, labelled, timeout)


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
