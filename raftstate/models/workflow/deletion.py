"""Deletes a workflow, in several steps if it is large.

    ("workflow", name, "ended")    events and step results are still being deleted

A partly deleted workflow must not look like one that still has work to do. So old
checkpoints go first, and the newest can be restored until one transaction ends the workflow: it deletes the
checkpoint, closes the log of events, and writes the row above. If the delete is interrupted after that, the
next claim finishes it. Otherwise some steps would still have results, and others would be done again.

The last transaction leaves a number for the name's next life; see `payments.lives`.
"""

from __future__ import annotations

from functools import partial

from raftstate.models.base.arguments import plain_owner
from raftstate.models.base.change import Change, commit
from raftstate.models.base.scan import delete_in_batches, has_many
from raftstate.models.base.store import Timeout
from raftstate.models.base.tuples import prefix_range
from raftstate.models.codec.codec import encode_row
from raftstate.models.workflow.events import AsyncEvents
from raftstate.models.workflow.keys import ended_key, steps_and_attempts
from raftstate.models.workflow.owner import WorkflowOwner
from raftstate.models.workflow.payments import lives
from raftstate.models.workflow.pruning import delete_checkpoints
from raftstate.models.workflow.rows import CheckpointRows
from raftstate.protocol.operations import Delete, Put


async def delete_workflow(rows: CheckpointRows, events: AsyncEvents, timeout: Timeout) -> None:
    """Delete everything that belongs to a workflow. Raises ConflictError if a claim has ended."""
    if await has_many(rows.store, *rows.span, timeout):
        await delete_checkpoints(rows, (await rows.ids(timeout))[1:], timeout)
    start, end = prefix_range(rows.prefix)
    everything = Change((), (Delete(start, range_end=end),))
    owner = plain_owner(await WorkflowOwner(rows.store, rows.workflow, None).stored(timeout))
    prepare_end = partial(lives.prepare_end, rows.store, rows.prefix, rows.workflow, owner, timeout)
    is_done = False

    async def prepare() -> Change:
        nonlocal is_done
        # Without events, nobody needs the right to delete them.
        has_events = await events._exist(timeout)
        next_life, leave_number = await prepare_end()
        is_done = not has_events and not await has_many(rows.store, *steps_and_attempts(rows.prefix), timeout)
        if is_done:
            return Change((events._missing(),)) + everything + leave_number
        ended = Put(ended_key(rows.prefix), encode_row([1, rows.workflow]))
        spans = (prefix_range((*rows.prefix, kind)) for kind in ("checkpoint", "tag"))
        change = Change((), (ended, *(Delete(start, range_end=end) for start, end in spans)))
        if next_life is not None:  # for the claim that finishes an interrupted delete
            change += Change((), (lives.put_own(rows.prefix, next_life),))
        if has_events:
            return change + await events._prepare_delete(timeout)
        return change + Change((events._missing(),))

    async def prepare_last() -> Change:
        return everything + (await prepare_end())[1]

    await commit(rows.store, prepare, timeout=timeout)
    if not is_done:
        await _delete_rest(rows, events, timeout)
        await commit(rows.store, prepare_last, timeout=timeout)


async def finish_delete(rows: CheckpointRows, events: AsyncEvents) -> None:
    """Finish an interrupted delete. The caller has claimed the workflow.

    Checkpoints and events that others have added since then stay. Steps need a claim, so none are new.
    """
    if await rows.store.get(ended_key(rows.prefix)) is not None:
        await _delete_rest(rows, events, None)
        await rows.store.txn().then(Delete(ended_key(rows.prefix))).commit()


async def _delete_rest(rows: CheckpointRows, events: AsyncEvents, timeout: Timeout) -> None:
    if await events._exist(timeout):
        await events._clean(timeout)
    await delete_in_batches(rows.store, *steps_and_attempts(rows.prefix), timeout)
    await rows.chunks.collect_garbage(timeout)
