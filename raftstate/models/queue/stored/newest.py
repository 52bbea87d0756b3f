"""The lists that have the newest jobs first. They are lists of their own, because no store reads backwards
cheaply. Each mirrors a *source*, which has one row for each of the same jobs:

    ("newest", "record", -added_ms, id)          all jobs
    ("newest", "owner", owner, -added_ms, id)    those of an owner
    ("newest", "label", hash, -added_ms, id)     those with a label

A stored job may lack these rows, and they may have outlived their job, until `migrations.jobs` mends that. So
a reader first compares a list with its source, and does without the list if they differ. That takes a count
of both, so a client remembers a good result for some minutes.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial

from raftstate.errors import DataLossError, OutOfRangeError
from raftstate.models.base.index.trust import was_complete_lately
from raftstate.models.base.records import ListRow
from raftstate.models.base.scan import PAGE_ROWS
from raftstate.models.base.store import Timeout
from raftstate.models.queue.stored.rows import JobRows
from raftstate.protocol.types import RangeResult

ALL_JOBS: ListRow = ("record",)
SOURCES = "record", "owner", "label"


async def may_rely_on(rows: JobRows, source: ListRow, timeout: Timeout) -> bool:
    """Like `is_complete`, but it also holds if it has lately."""
    # Within `together`, the commit would have to compare each key that was counted.
    counted = rows.on(rows.store.outside) if rows.store.is_one_commit else rows
    return await was_complete_lately(
        rows.store, rows.key(*source), partial(is_complete, counted, source, timeout)
    )


async def is_complete(rows: JobRows, source: ListRow, timeout: Timeout) -> bool:
    """Return whether a list is as long as its source, and its first page has no stale row.

    That is exact for a list of one page. A longer one also passes if exactly as many rows are missing as
    stale ones are left behind that page, until `upkeep` or the delete of one of those jobs ends the tie.
    """
    read = partial(rows.store.range, keys_only=True, timeout=timeout)
    count = partial(read, *rows.span(*source), limit=1)
    while True:
        # It is much cheaper to count the present.
        listed, sources = await asyncio.gather(read(*rows.span("newest", *source), limit=PAGE_ROWS), count())
        with suppress(OutOfRangeError):
            if sources.revision != listed.revision:
                sources = await count(revision=listed.revision)
            return listed.count == sources.count and await _are_current(rows, listed, timeout)


async def _are_current(rows: JobRows, listed: RangeResult, timeout: Timeout) -> bool:
    """Return whether the jobs of a page were added at the times in its keys."""
    paths = [rows.elements(row.key) for row in listed.kvs]
    keys = [rows.key("record", path[-1]) for path in paths]
    with suppress(DataLossError):  # a damaged job is in no listing anyway
        found = await rows.store.get_many(keys, revision=listed.revision, timeout=timeout)
        times = [row and -rows.decode(row.value, 0).added_ms for row in found]
        return times == [path[-2] for path in paths]
    return True
