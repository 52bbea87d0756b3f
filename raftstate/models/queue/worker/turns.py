"""Chooses a worker's next jobs where keys take turns. It goes round the list by key; see `stored.by_key`."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from itertools import groupby, zip_longest
from typing import NamedTuple

from msgspec.structs import replace

from raftstate.models.base.store import Row
from raftstate.models.base.tuples import pack
from raftstate.models.queue.stored.by_key import complete_list_by_key
from raftstate.models.queue.stored.limits import takes_turns
from raftstate.models.queue.stored.rows import JobRows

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
        self.may_lack_jobs = asyncio.Event()
        """Set it to let `keep_complete` look for jobs that are missing from the list."""

    async def add_missing(self, ready: list[Row], is_on_duty: bool) -> None:
        """Add the first ready jobs to the list if they are missing. Under new limits, begin to add all."""
        rows = self._rows
        revision = rows.limits_revision
        if self._listed_for != revision and is_on_duty:
            await complete_list_by_key(rows, _LISTED_FIRST)
            self._listed_for = revision
            self.may_lack_jobs.set()
        else:
            await rows.rewrite(ready)

    async def keep_complete(self) -> None:
        """Complete the list on request. That takes long for a backlog, so it runs beside the polls."""
        while True:
            await self.may_lack_jobs.wait()
            self.may_lack_jobs.clear()
            if takes_turns(self._rows.limits):
                await complete_list_by_key(self._rows)

    async def take(self, count: int, workers: int, page_size: int) -> list[Row]:
        """Return rows of the next keys that have room: the first job of each, then the second, and so on."""
        turns = await self._next_turns(count, count * workers, page_size)
        ready = {row.key: self._as_ready_row(row) for turn in turns for row in turn.rows}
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
        return chosen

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

    def _as_ready_row(self, by_key: Row) -> Row:
        """Return the same job's row in the list of ready jobs, whose key decides whose share it is."""
        return replace(by_key, key=self._rows.key("waiting", "now", *self._rows.elements(by_key.key)[2:]))
