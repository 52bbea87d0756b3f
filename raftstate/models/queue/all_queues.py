"""The calls that concern all queues of a store: listing them, and their upkeep."""

from __future__ import annotations

from collections.abc import AsyncIterator

from raftstate.models.base.names import where_readable
from raftstate.models.base.scan import read_keys
from raftstate.models.base.store import Store, Timeout
from raftstate.models.base.tuples import pack, prefix_range, unpack
from raftstate.models.queue.cancelling import finish_cancels
from raftstate.models.queue.stored.leftovers import delete_look
from raftstate.models.queue.stored.rows import JobRows
from raftstate.protocol.waiting import limiting_requests


def queues(store: Store, timeout: Timeout = None) -> AsyncIterator[str]:
    """Yield the names of all queues that have jobs, workers or limits, or are paused."""
    return _queues_in(store, *prefix_range(("queue",)), timeout)


def visible_queues(store: Store, timeout: Timeout = None) -> AsyncIterator[str]:
    """Like `queues`, but yield only those that the user may read."""
    return where_readable(store, "queue", lambda start, end: _queues_in(store, start, end, timeout), timeout)


async def _queues_in(store: Store, start: bytes, end: bytes, timeout: Timeout) -> AsyncIterator[str]:
    while rows := (await read_keys(store, start, end, 1, timeout)).kvs:
        name = unpack(rows[0].key)[1]
        start = pack(("queue", name)) + b"\xff"
        yield str(name)


async def clear_queues(store: Store, timeout: Timeout) -> int:
    """Delete the expired jobs of all queues, and return how many."""
    count = 0
    async for name in queues(store, timeout):
        rows = JobRows(store, name)
        await finish_cancels(rows, timeout)
        with limiting_requests(timeout):  # for repairs
            count += await rows.clear(timeout)
            await delete_look(rows, timeout)
    return count
