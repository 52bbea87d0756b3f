"""The calls that concern all queues of a store: listing them, and their upkeep."""

from __future__ import annotations

from collections.abc import AsyncIterator

from raftstate.models.base.scan import read_keys
from raftstate.models.base.store import Store, Timeout
from raftstate.models.base.tuples import pack, prefix_range, unpack
from raftstate.models.queue.cancelling import finish_cancels
from raftstate.models.queue.stored.leftovers import delete_look
from raftstate.models.queue.stored.rows import JobRows
from raftstate.protocol.waiting import limiting_requests


async def queues(store: Store, timeout: Timeout = None) -> AsyncIterator[str]:
    """Yield the names of all queues that have jobs, workers or limits, or are paused."""
    start, end = prefix_range(("queue",))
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
