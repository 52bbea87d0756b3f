"""The calls that concern all queues of a store: listing them, and their upkeep."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator
from functools import partial

from raftstate.models.base.change import Change, unmoved
from raftstate.models.base.names import gather_in_batches
from raftstate.models.base.scan import has_keys, read_keys, scan
from raftstate.models.base.store import Store, Timeout
from raftstate.models.base.tuples import pack, prefix_range, unpack
from raftstate.models.queue.cancelling import finish_cancels
from raftstate.models.queue.stored.leftovers import delete_look
from raftstate.models.queue.stored.rows import JobRows
from raftstate.protocol.operations import Delete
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
            await _delete_stale_rows(rows, timeout)
            await delete_look(rows, timeout)
    return count


async def _delete_stale_rows(rows: JobRows, timeout: Timeout) -> None:
    """Delete the list rows that deleted or retried jobs have left. Earlier releases don't know them."""
    store = rows.store
    async for row in scan(store, *rows.span("warned"), keys_only=True, timeout=timeout):
        await rows.repair([row.key])
    guarded = rows.key("guarded"), rows.span("guarded by key")[1]
    by_id = rows.span("label"), rows.span("adopting")
    if not any([await has_keys(store, *span, timeout) for span in (guarded, rows.span("added"), *by_id)]):
        return
    records = scan(store, *rows.span("record"), keys_only=True, timeout=timeout)
    revisions = {}
    created = {}
    async for row in records:
        id = unpack(row.key)[-1]
        revisions[id] = row.mod_revision
        created[id] = row.create_revision
    outdated = [
        [row.key]
        async for row in scan(store, *rows.span("added"), keys_only=True, timeout=timeout)
        if row.mod_revision < created.get(unpack(row.key)[-1], math.inf)
    ]
    await gather_in_batches(rows.repair, outdated)
    async for row in scan(store, *guarded, keys_only=True, timeout=timeout):
        if revisions.get(unpack(row.key)[-1]) != row.mod_revision:  # a copy has the revision of its record
            await rows.repair([row.key])
    stale = [
        Change((unmoved(rows.key("record", id), None),), (Delete(row.key),))
        for span in by_id
        async for row in scan(store, *span, keys_only=True, timeout=timeout)
        if (id := unpack(row.key)[-1]) not in revisions
    ]
    await gather_in_batches(partial(rows.commit, timeout=timeout), stale)
