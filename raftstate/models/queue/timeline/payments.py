"""Finds a job's *payments*: its steps that have asked for their idempotency keys, and its children with one.

A call's outcome records that it has none. So whatever lacks that record counts as a payment: a child that has
not ended, and a step or a child that was stored without the mark. raftstate's own steps never count.
"""

from __future__ import annotations

from raftstate.models.base.scan import scan
from raftstate.models.base.steps.own import NO_RESULT, own_steps
from raftstate.models.base.store import Timeout
from raftstate.models.base.tuples import unpack
from raftstate.models.codec import codec
from raftstate.models.queue.stored.parents import outcome_in
from raftstate.models.queue.stored.record import JobRecord
from raftstate.models.queue.stored.rows import JobRows
from raftstate.models.queue.stored.wait_keys import StepRow, below
from raftstate.models.queue.timeline.history import Call, History


async def payments_in(history: History, rows: JobRows, job: JobRecord, timeout: Timeout) -> list[Call]:
    """Return the payments of a job's history, in the order in which they began.

    A step that has only failed counts, too, because the service may have booked it.
    """
    calls = history.in_order()
    keyless = set()
    if any(call.last("child") for call in calls):
        outcomes = scan(rows.store, *below(rows.keys_of(job).of_run(StepRow.CHILD_OUTCOME)), timeout=timeout)
        keyless = {unpack(row.key)[-1] async for row in outcomes if outcome_in(row).is_keyless}
    found = [
        call for call in calls if _has_used_key(call) or (call.last("child") and call.part not in keyless)
    ]

    async def result_of(step: str) -> object:
        row = await rows.store.get(rows.keys_of(job).named(StepRow.RESULT, step), timeout=timeout)
        return NO_RESULT if row is None else codec.decode(row.value)

    own = await own_steps({call.name for call in calls if call.is_step}, result_of) if found else ()
    return [call for call in found if call.name not in own]


def _has_used_key(call: Call) -> bool:
    entries = (each.entry for each in call.written)
    return any(entry.kind in ("step", "attempt") and not entry.is_keyless for entry in entries)
