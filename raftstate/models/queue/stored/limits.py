"""The limits of a queue, which hold for all its workers together.

A job that runs under a `limit` holds a numbered slot. The slot is one of the job's list rows, so every end of
a try frees it in the same transaction, and no clock is involved.

A `rate` has one row with the recent starts, which each commit with claims compares and writes.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, cast

import msgspec
from msgspec.structs import replace

from raftstate._util.logs import hiding_logger
from raftstate.errors import DataLossError
from raftstate.models.base.change import Change, unmoved
from raftstate.models.base.records import now_ms
from raftstate.models.base.scan import scan
from raftstate.models.base.store import Event, Row
from raftstate.models.codec.codec import decode_row
from raftstate.models.queue.stored.record import WHOLE_QUEUE, JobRecord
from raftstate.models.queue.stored.wait_record import NEVER_MS
from raftstate.protocol.compare import where
from raftstate.protocol.operations import Put

if TYPE_CHECKING:
    from raftstate.models.queue.stored.rows import JobRows

log = hiding_logger("raftstate.queue")

_BUCKETS = 100
"""A rate's period is divided into this many buckets of starts, so its row stays small for any rate."""
_MARGIN = 1.02
"""A function begins a moment after its claim, so a start counts for a little more than a period."""

Starts = list[tuple[int, int]]
"""The recent starts of jobs, as pairs: until when they count, in ms since 1970, and their number."""


class QueueLimits(msgspec.Struct, frozen=True, omit_defaults=True):
    """What is stored for all workers of a queue; see `AsyncClient.queue`. A rate is a count and seconds."""

    limit: int | None = None
    rate: tuple[int, float] | None = None
    limit_per_key: int | None = None
    rate_per_key: tuple[int, float] | None = None
    fair: bool = False
    paused: bool = False


NO_LIMITS = QueueLimits()
LIMIT_NAMES = "limit", "rate", "limit_per_key", "rate_per_key", "fair"


class StoredLimits(QueueLimits, frozen=True):
    """The row of the limits. `in_code`: the program's own limits, while an operator has set others."""

    in_code: QueueLimits | None = None

    @property
    def in_force(self) -> QueueLimits:
        """The limits that workers keep to."""
        return QueueLimits(**_limits_of(self), paused=self.paused)

    @property
    def overridden(self) -> dict[str, Any]:
        """The code's value of each limit for which an operator has set another."""
        in_code = _limits_of(self.in_code or self)
        return {name: value for name, value in in_code.items() if value != getattr(self, name)}

    def set_by_operator(self, given: dict[str, Any]) -> StoredLimits:
        """Return the row with these limits in force, and no others."""
        return self._with(given, _limits_of(self.in_code or self))

    def reset(self) -> StoredLimits:
        """Return the row with the code's limits in force."""
        return self.set_by_operator(_limits_of(self.in_code or self))

    def set_by_code(self, given: dict[str, Any], *, is_complete: bool) -> StoredLimits:
        """Return the row after a program has given its limits. `is_complete`: the code has no others.

        An operator's value stays, whatever the code says: a deploy during an overload must not bring the load
        back. But a limit that an operator has removed returns once the code has a new value for it.
        """
        in_force = _limits_of(self)
        in_code = _limits_of(self.in_code or self)
        overridden = self.overridden
        for name, value in given.items():
            if name not in overridden or (not in_force[name] and value != in_code[name]):
                in_force[name] = value
        if is_complete:
            in_code |= {name: getattr(NO_LIMITS, name) for name in overridden}
        return self._with(in_force, in_code | given)

    def _with(self, in_force: dict[str, Any], in_code: dict[str, Any]) -> StoredLimits:
        is_same = QueueLimits(**in_force) == QueueLimits(**in_code)
        return StoredLimits(
            **in_force, paused=self.paused, in_code=None if is_same else QueueLimits(**in_code)
        )


def _limits_of(limits: QueueLimits) -> dict[str, Any]:
    return {name: getattr(limits, name) for name in LIMIT_NAMES}


def describe_overrides(limits: QueueLimits, overridden: dict[str, Any]) -> str:
    """Return a text such as "limit 1 (code: 50)". See `StoredLimits.overridden`."""
    return ", ".join(
        f"{name} {_describe(getattr(limits, name))} (code: {_describe(value)})"
        for name, value in overridden.items()
    )


def _describe(value: object) -> str:
    return f"{value[0]}/{value[1]:g}" if isinstance(value, tuple) else str(value).lower()


def is_counted(limits: QueueLimits) -> bool:
    """Return whether claims take slots or count as starts."""
    return bool(limits.limit or limits.rate or limits.limit_per_key or limits.rate_per_key)


def takes_turns(limits: QueueLimits) -> bool:
    """Return whether keys take turns. With limits for each key they must, or a full key would block all."""
    return bool(limits.fair or limits.limit_per_key or limits.rate_per_key)


def starts_in(row: Row | Event | None) -> Starts:
    """Return the starts in a rate's row that still count."""
    try:
        stored: Starts = [] if row is None else decode_row(row.value, Starts, "the starts of a queue")
    except DataLossError as error:
        log.error("a rate begins to count anew: %s", error)
        return []
    now = now_ms()
    return [(until_ms, number) for until_ms, number in stored if until_ms > now]


class Usage:
    """How much of its limits the whole queue or one key has used, as of `read`."""

    def __init__(self, rows: JobRows, limits: QueueLimits, key_hash: bytes) -> None:
        self._rows = rows
        self._key_hash = key_hash
        self._limit = limits.limit if key_hash == WHOLE_QUEUE else limits.limit_per_key
        self._rate = rate_of(limits, key_hash)
        self._held: set[int] = set()
        self._rate_row: Row | None = None
        self._starts: Starts = []
        self._taken = 0
        """The starts that `take` has counted, and that are not stored yet."""

    async def read(self) -> Usage:
        """Read it from the store, and return this object."""
        rows = self._rows
        if self._limit:
            slots = scan(rows.store, *rows.span("slot", self._key_hash), keys_only=True)
            self._held = {cast(int, rows.elements(row.key)[2]) async for row in slots}
        if self._rate:
            self._rate_row = await rows.store.get(rows.key("starts", self._key_hash))
            self._starts = starts_in(self._rate_row)
        return self

    def note_start(self, event: Event) -> None:
        """Take the starts from a put of the rate's row. That is enough for `wait_s`, but not for `take`."""
        self._starts = starts_in(event)

    @property
    def room(self) -> float:
        """How many jobs may begin."""
        return min(self._limit - len(self._held) if self._limit else math.inf, self._starts_left)

    @property
    def _starts_left(self) -> float:
        if not self._rate:
            return math.inf
        return self._rate[0] - self._taken - sum(number for _, number in self._starts)

    @property
    def wait_s(self) -> float:
        """When a rate that is used up may allow the next start; infinite: it is not used up."""
        return math.inf if self._starts_left > 0 else (min(self._starts)[0] - now_ms()) / 1_000

    def take(self, pick: int) -> tuple[int, Change]:
        """Count a start. Return a free slot, or 0, and its compare. `pick` chooses among the slots."""
        self._taken += 1
        if not self._limit:
            return 0, Change()
        # After a limit was lowered, higher slots are still held. So not every free slot may be taken.
        slot = 1 + pick % (self._limit - len(self._held))
        for held in sorted(self._held):
            slot += held <= slot
        self._held.add(slot)
        start, end = self._rows.span("slot", self._key_hash, slot)
        return slot, Change((where(start, range_end=end).missing(),))

    def store_starts(self) -> Change:
        """Return the change that stores the starts that `take` has counted."""
        if not (self._rate and self._taken):
            return Change()
        counts = Counter(dict(self._starts))
        counts[latest_until_ms(self._rate[1])] += self._taken
        key = self._rows.key("starts", self._key_hash)
        put = Put(key, msgspec.msgpack.encode(list(counts.items())))
        return Change((unmoved(key, self._rate_row),), (put,))


def latest_until_ms(period_s: float) -> int:
    """Return until when a start counts that happens now."""
    bucket_ms = max(1, int(period_s * 1_000 / _BUCKETS))
    return math.ceil((now_ms() + period_s * 1_000 * _MARGIN) / bucket_ms) * bucket_ms


def rate_of(limits: QueueLimits, key_hash: object) -> tuple[int, float] | None:
    """Return the rate of a key, or of `WHOLE_QUEUE`."""
    return limits.rate if key_hash == WHOLE_QUEUE else limits.rate_per_key


async def age_starts(rows: JobRows, by_ms: int) -> None:
    """Let all rates of a queue count as if this much time had passed. Only `JobDriver` does this."""
    async for row in scan(rows.store, *rows.span("starts")):
        await _move_starts(rows, row, by_ms=by_ms)


async def cut_starts(rows: JobRows) -> None:
    """Let no start of a queue count for longer than one that happens now.

    Workers don't do this by themselves: one whose clock is behind would end the starts of all others.
    """
    limits = await rows.read_limits()
    async for row in scan(rows.store, *rows.span("starts")):
        if (rate := rate_of(limits, rows.elements(row.key)[1])) is not None:
            await _move_starts(rows, row, latest_ms=latest_until_ms(rate[1]))


async def _move_starts(rows: JobRows, listed: Row, by_ms: int = 0, latest_ms: int = NEVER_MS) -> None:
    """Let the starts in a row end `by_ms` earlier, and at `latest_ms` at the latest."""
    row: Row | None = listed
    while starts := starts_in(row):
        moved = Counter[int]()
        for until_ms, number in starts:
            moved[min(until_ms - by_ms, latest_ms)] += number
        put = Put(listed.key, msgspec.msgpack.encode(list(moved.items())))
        if await rows.commit(Change((unmoved(listed.key, row),), (put,))):
            return
        row = await rows.store.get(listed.key)


async def admit(
    rows: JobRows, limits: QueueLimits, jobs: Sequence[JobRecord]
) -> tuple[list[JobRecord], Change]:
    """Return those of some jobs that have room, with their slots, and what their commit compares and writes.

    Earlier jobs get the room first.
    """
    if not is_counted(limits):
        return list(jobs), Change()
    hashes = {WHOLE_QUEUE, *(job.key_hash for job in jobs)}
    usages = {each: Usage(rows, limits, each) for each in hashes}
    await asyncio.gather(*(usage.read() for usage in usages.values()))
    admitted = []
    change = Change()
    for job in jobs:
        needed = [usages[WHOLE_QUEUE], usages[job.key_hash]] if job.key_hash else [usages[WHOLE_QUEUE]]
        if all(usage.room > 0 for usage in needed):
            slots, compares = zip(*(usage.take(job.queued_us) for usage in needed), strict=True)
            key_slot = slots[1] if job.key_hash else 0
            admitted.append(replace(job, slot=slots[0], key_slot=key_slot, started_ms=now_ms()))
            change = sum(compares, change)
    return admitted, sum((usage.store_starts() for usage in usages.values()), change)
