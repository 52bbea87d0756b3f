"""Chooses a worker's next jobs where keys take turns. It goes round the list by key; see `stored.by_key`."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from itertools import groupby, zip_longest
from typing import NamedTuple

from msgspec.structs import replace

from raftstate.models.base.names import gather_in_batches
from raftstate.models.base.store import Row
from raftstate.models.base.tuples import pack
from raftstate.models.queue.stored.by_key import ready_key, repair_list_by_key
from raftstate.models.queue.stored.limits import takes_turns
from raftstate.models.queue.stored.record import JobRecord
from raftstate.models.queue.stored.rows import JobRows
from raftstate.protocol.types import RangeResult

_FIRST_KEY = b"\x01"
"""The lower bound of a position in the list by key. A position is a store key without the list's prefix."""
_LAST_KEY = b"\xff"
"""The upper bound of such a position."""
_LISTED_FIRST = 1_000
"""Under new limits, a worker adds this many jobs to the list before it takes one."""


class _Turn(NamedTuple):
    """The waiting jobs of one key.

    `next_key`: the position at which the round robin resumes after this turn. `room`: how many of the jobs
    may start.
    """

    next_key: bytes
    room: int
    rows: list[Row]


class Turns:
    """One worker's round robin. The jobs without a key take their turn like those of one key.

    Args:
        rows: the queue.
        room_of: returns how many jobs of a key may start now, up to a count.
        claimable: returns those of some rows of ready jobs that this worker may claim.
    """

    def __init__(
        self,
        rows: JobRows,
        room_of: Callable[[bytes, int], Awaitable[int]],
        claimable: Callable[[list[Row]], list[Row]],
    ) -> None:
        self._rows = rows
        self._room_of = room_of
        self._claimable = claimable
        self._next_key = _FIRST_KEY
        self._listed_for = 0
        """The revision of the limits for which this worker has begun to complete the list."""
        self._unlisted: set[bytes] = set()
        """The keys of ready jobs that a watch has shown to be missing from the list."""
        self.needs_repair = asyncio.Event()
        """Set it to let `keep_repairing` compare the list with that of the ready jobs."""

    def note_ready(self, key: bytes, job: JobRecord) -> None:
        """Take note of a job that has become ready. A backlog may hide it from `add_missing`."""
        if takes_turns(self._rows.limits) and not job.is_listed_by_key:
            self._unlisted.add(key)

    async def add_missing(self, ready: RangeResult, is_on_duty: bool) -> None:
        """Add the first ready jobs to the list if they are missing. Under new limits, begin to add all."""
        rows = self._rows
        revision = rows.limits_revision
        unlisted, self._unlisted = self._unlisted, set()
        await gather_in_batches(rows.repair, [[key] for key in unlisted])
        if ready.more and is_on_duty and self._listed_for != revision:
            await rows.rewrite_list(*rows.span("waiting", "now"), _LISTED_FIRST)
            self.needs_repair.set()
            self._listed_for = revision
        else:
            await rows.rewrite(ready.kvs)

    async def keep_repairing(self) -> None:
        """Repair the list on request. That takes long for a backlog, so it runs beside the polls."""
        while True:
            await self.needs_repair.wait()
            self.needs_repair.clear()
            if takes_turns(self._rows.limits):
                await repair_list_by_key(self._rows)

    async def take(self, count: int, workers: int, page_size: int) -> tuple[list[JobRecord], bool]:
        """Return jobs of the next keys that have room: the first of each, then the second, and so on.

        Also return whether some were gone, so that it is worth looking again at once.
        """
        rows = self._rows
        turns = await self._next_turns(count, count * workers, page_size)
        # A job's key in the list of ready jobs decides whose share it is.
        ready = {row.key: replace(row, key=ready_key(rows, row.key)) for turn in turns for row in turn.rows}
        claimable = {row.key for row in self._claimable(list(ready.values()))}
        shares = [
            [row for row in turn.rows if ready[row.key].key in claimable][: turn.room] for turn in turns
        ]
        chosen: list[Row] = []
        for next_of_each_key in zip_longest(*shares):
            for turn, row in zip(turns, next_of_each_key, strict=True):
                if row is not None and len(chosen) < count:
                    chosen.append(row)
                    self._next_key = turn.next_key
        jobs = await rows.of(chosen)
        is_short = len(jobs) < len(chosen)  # mostly because another worker was faster
        if is_short and await rows.repair(row.key for row in chosen):
            self.needs_repair.set()
        return jobs, is_short

    async def _next_turns(self, count: int, wanted: int, page_size: int) -> list[_Turn]:
        rows = self._rows
        prefix = rows.key("by key")
        turns: list[_Turn] = []
        # Go once around the keys: from where the last poll stopped to the end, then from the beginning.
        for start, stop in ((self._next_key, _LAST_KEY), (_FIRST_KEY, self._next_key)):
            more = True
            while more and start < stop and len(turns) < wanted:
                page = await rows.page(prefix + start, prefix + stop, page_size)
                more = page.more
                for key_hash, rows_of_key in groupby(page.kvs, lambda row: rows.elements(row.key)[1]):
                    assert isinstance(key_hash, bytes)
                    start = pack((key_hash,)) + _LAST_KEY
                    room = await self._room_of(key_hash, count) if key_hash else count
                    if room:
                        turns.append(_Turn(start, room, list(rows_of_key)))
        return turns
