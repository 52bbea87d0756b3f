"""Keeps a job's parent informed when the job ends or is deleted; see `JobRows.prepare`.

The commit that ends a child delivers its outcome to its parent.

A tree of jobs stays connected when a job in its middle is deleted, so that a cancel still reaches all of it.
The deleted job hands its children over to its parent. Each child records which job lists it now, in case it
is deleted next. All these rows belong to jobs, and are deleted with them.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING

import msgspec

from raftstate._util.logs import hiding_logger
from raftstate.errors import DataLossError, PermissionDeniedError
from raftstate.models.base.change import Change, unmoved
from raftstate.models.base.names import gather_in_batches
from raftstate.models.base.scan import scan
from raftstate.models.base.store import Row, Timeout
from raftstate.models.codec.codec import decode_row
from raftstate.models.queue.stored.record import JobRecord
from raftstate.models.queue.stored.wait_keys import StepRow, below
from raftstate.models.queue.stored.wait_record import NEVER_MS, ChildOutcome, JobLink, Parent
from raftstate.protocol.compare import where
from raftstate.protocol.operations import Delete, Put

if TYPE_CHECKING:
    from raftstate.models.queue.stored.rows import JobRows

log = hiding_logger("raftstate.queue")

_AT_ONCE = 25


def link_in(row: Row) -> JobLink:
    """Return the child that a parent's row names. Raises DataLossError."""
    return decode_row(row.value, JobLink, "the child of a job")


async def children_by_end(rows: JobRows, job: JobRecord) -> list[JobLink]:
    """Return a job's children in the order of their ends. Outcomes that are delivered late must keep it."""

    async def end_ms(link: JobLink) -> int:
        child = await rows.of_queue(link.queue).stored(link.id)
        return NEVER_MS if child is None else child.ended_ms

    links = [link_in(row) async for row in scan(rows.store, *below(rows.keys_of(job).of_run(StepRow.CHILD)))]
    ends_ms = dict(zip(links, await gather_in_batches(end_ms, links), strict=True))
    return sorted(links, key=ends_ms.__getitem__)


async def notify_parent(rows: JobRows, old: JobRecord, new: JobRecord | None, timeout: Timeout) -> Change:
    """Return the change that gives a child's outcome to its parent, and wakes the parent if it waits for it.

    `new`: the child as it ends, or the job that replaces it; None: it is deleted.
    """
    try:
        return await _notify(rows, old, new, timeout)
    except DataLossError as error:
        log.error(
            "queue %r: the parent of job %.200r does not learn of its end: %s", rows.name, old.id, error
        )
        return Change()


async def withdraw_outcome(rows: JobRows, child: JobRecord, timeout: Timeout) -> Change:
    """Return the change that makes a parent forget how a child has failed, because that is retried."""
    assert child.parent is not None
    keys = rows.of_queue(child.parent.queue).keys_of(child.parent)
    name = child.parent.name
    key = keys.named(StepRow.CHILD_OUTCOME, name)
    with suppress(DataLossError):  # the child's next end reports that
        link, row = await asyncio.gather(
            rows.store.get(keys.named(StepRow.CHILD, name), timeout=timeout),
            rows.store.get(key, timeout=timeout),
        )
        is_linked = link is not None and link_in(link).id == child.id
        if is_linked and row is not None and outcome_in(row).status != "done":
            return Change((unmoved(key, row),), (Delete(key),))
    return Change()


def outcome_in(row: Row) -> ChildOutcome:
    """Return the outcome of a child in a parent's row. Raises DataLossError."""
    return decode_row(row.value, ChildOutcome, "the end of a child")


async def _notify(rows: JobRows, old: JobRecord, new: JobRecord | None, timeout: Timeout) -> Change:
    assert old.parent is not None
    parent_rows = rows.of_queue(old.parent.queue)
    name = old.parent.name
    keys = parent_rows.keys_of(old.parent)
    link_key = keys.named(StepRow.CHILD, name)
    key = keys.named(StepRow.CHILD_OUTCOME, name)
    parent, link, earlier = await asyncio.gather(
        parent_rows.stored(old.parent.id, timeout=timeout),
        rows.store.get(link_key, timeout=timeout),
        rows.store.get(key, timeout=timeout),
    )
    has_begun_anew = parent is not None and parent.generation != old.parent.generation
    if parent is None or link is None or has_begun_anew or link_in(link).id != old.id:
        return Change()  # the parent was deleted or replaced, or has begun anew
    if earlier is not None and outcome_in(earlier).status == "done":
        return Change()  # the child was retried, and its parent may have used the first result
    if new is None or new.parent is None:
        outcome = ChildOutcome("deleted" if new is None else "replaced")
    else:
        outcome = ChildOutcome(new.status, new.result, new.failure, new.result_notes, new.is_keyless)
    puts = Put(key, msgspec.msgpack.encode(outcome)), Put(keys.of_run(StepRow.CHILD_ENDED), b"")
    change = Change((unmoved(link_key, link),), puts).owned_by(parent.sealed_for)
    if parent.is_under_way and outcome.status in ("dead", "cancelled"):  # the child may outlast its parent
        change += Change((), (Put(rows.keys_of(old).reported, b"", owner=old.sealed_for),))
    if any(each.kind == "children" and each.child in (None, name) for each in parent.waits):
        return change + parent_rows.change(parent, parent.as_ready())
    return change + Change((parent_rows.unmoved(parent),))  # it must not park meanwhile


# ---- a deleted job's children


async def hand_over(rows: JobRows, job: JobRecord, timeout: Timeout) -> Change:
    """Hand over the children of a job that is about to be deleted. Return what that delete must include."""
    try:
        return await _hand_over(rows, job, timeout)
    except (DataLossError, PermissionDeniedError) as error:
        log.error("queue %r: a cancel won't reach the jobs below job %.200r: %s", rows.name, job.id, error)
        return Change()


async def _hand_over(rows: JobRows, job: JobRecord, timeout: Timeout) -> Change:
    assert job.parent is not None
    keys = rows.keys_of(job)
    store = rows.store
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
            key = rows.of_queue(ancestor.queue).keys_of(ancestor).named(StepRow.CHILD, ancestor.name)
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


async def _move(rows: JobRows, row: Row, ancestor: Parent, timeout: Timeout) -> Change:
    link = link_in(row)
    child_rows = rows.of_queue(link.queue)
    change = Change((), (Delete(row.key),))
    if (child := await child_rows.stored(link.id, timeout=timeout)) is None or child.parent is None:
        return change
    listed = rows.of_queue(ancestor.queue).keys_of(ancestor).descendant(link.queue, link.id)
    puts = Put(listed, row.value), Put(child_rows.keys_of(child).ancestor, msgspec.msgpack.encode(ancestor))
    return change + Change((where(child_rows.key_of(child.id)).exists(),), puts)
