"""Keeps a tree of jobs connected when a job in its middle is deleted, so that a cancel still reaches all of
it.

The deleted job hands its children over to its parent. Each child records which job lists it now, in case it
is deleted next. All these rows belong to jobs, and are deleted with them.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING

import msgspec

from raftstate.errors import DataLossError, PermissionDeniedError
from raftstate.models.base.change import Change, unmoved
from raftstate.models.base.store import Row
from raftstate.models.codec.codec import decode_row
from raftstate.models.queue.stored.parents import link_in
from raftstate.models.queue.stored.record import JobRecord
from raftstate.models.queue.stored.wait_record import Parent
from raftstate.protocol.compare import where
from raftstate.protocol.operations import Delete, Put

if TYPE_CHECKING:
    from raftstate.models.queue.stored.rows import JobRows

log = logging.getLogger("raftstate.queue")

_AT_ONCE = 25


async def hand_over(rows: JobRows, job: JobRecord, timeout: float | None) -> Change:
    """Hand over the children of a job that is about to be deleted. Return what that delete must include."""
    try:
        return await _hand_over(rows, job, timeout)
    except (DataLossError, PermissionDeniedError) as error:
        log.error("queue %r: a cancel won't reach the jobs below job %.200r: %s", rows.name, job.id, error)
        return Change()


async def _hand_over(rows: JobRows, job: JobRecord, timeout: float | None) -> Change:
    assert job.parent is not None
    keys, store = rows.keys_of(job), rows.store
    start, end = keys.children
    no_children = Change((where(start, range_end=end).missing(),))
    while True:
        ancestor_row, page = await asyncio.gather(
            store.get(keys.ancestor, timeout=timeout),
            store.range(start, end, limit=_AT_ONCE, skip_count=True, timeout=timeout),
        )
        same_ancestor = Change((unmoved(keys.ancestor, ancestor_row),))
        if ancestor_row is None and not page.kvs:
            return same_ancestor + no_children
        if ancestor_row is None:
            ancestor = job.parent
            key = rows.of_queue(ancestor.queue).keys_of(ancestor).named("step child", ancestor.name)
        else:
            ancestor = decode_row(ancestor_row.value, Parent, "the ancestor of a job")
            key = rows.of_queue(ancestor.queue).keys_of(ancestor).descendant(str(rows.name), job.id)
        link = await store.get(key, timeout=timeout)
        if link is None or link_in(link).id != job.id:  # nobody is above it any more
            return same_ancestor
        if not page.kvs:
            await rows.commit(same_ancestor + Change((rows.unmoved(job),), (Delete(key),)), timeout)
            return same_ancestor + no_children
        moves = await asyncio.gather(*(_move(rows, row, ancestor, timeout) for row in page.kvs))
        change = sum(moves, same_ancestor + Change((rows.unmoved(job), unmoved(key, link))))
        if not await rows.commit(change.owned_by(job.sealed_for), timeout):
            return no_children  # this refuses the delete, which is then repeated


async def _move(rows: JobRows, row: Row, ancestor: Parent, timeout: float | None) -> Change:
    link = link_in(row)
    child_rows, change = rows.of_queue(link.queue), Change((), (Delete(row.key),))
    if (child := await child_rows.stored(link.id, timeout=timeout)) is None or child.parent is None:
        return change
    listed = rows.of_queue(ancestor.queue).keys_of(ancestor).descendant(link.queue, link.id)
    puts = Put(listed, row.value), Put(child_rows.keys_of(child).ancestor, msgspec.msgpack.encode(ancestor))
    return change + Change((where(child_rows.key_of(child.id)).exists(),), puts)
