"""Finds a job's payments: its steps that have asked for their idempotency keys, and its children with one.

A call's outcome records that it has none. So whatever lacks that record counts as a payment: a child that has
not ended, and a step or a child that was stored without the mark. raftstate's own steps never count.
"""

from __future__ import annotations

from collections.abc import Iterable

from raftstate.models.base.scan import scan
from raftstate.models.base.steps.own import NO_RESULT, own_steps
from raftstate.models.base.store import Timeout
from raftstate.models.base.tuples import Element, unpack
from raftstate.models.codec import codec
from raftstate.models.queue.stored.parents import outcome_in
from raftstate.models.queue.stored.record import JobRecord
from raftstate.models.queue.stored.rows import JobRows
from raftstate.models.queue.stored.wait_keys import StepRow, below
from raftstate.models.queue.stored.wait_record import ChildOutcome
from raftstate.models.queue.timeline.history import Call, History

UNHANDLED = "no handler of the cancel has followed"
"""The reason in a warning for the payments that a cancel has left."""


async def payments_in(history: History, rows: JobRows, job: JobRecord, timeout: Timeout) -> list[Call]:
    """Return the payments of a job's history, in the order in which they began.

    A step that has only failed counts, too, because the service may have booked it.
    """
    ended = await child_outcomes(history, rows, job, timeout)
    keyless = {part for part, outcome in ended.items() if outcome.is_keyless}
    calls = history.in_order()
    found = [it for it in calls if _has_used_key(it) or (it.last("child") and it.key_name not in keyless)]
    own = await own_steps_in(history, rows, job, timeout) if found else ()
    return [call for call in found if call.name not in own]


async def standing_payments(history: History, rows: JobRows, job: JobRecord, timeout: Timeout) -> list[Call]:
    """Return the payments that a cancel may leave. A child that the cancel reaches names its own."""
    ended = await child_outcomes(history, rows, job, timeout)
    beyond = {part for part, outcome in ended.items() if outcome.status != "cancelled"}
    found = await payments_in(history, rows, job, timeout)
    return [call for call in found if call.key_name in beyond or not call.last("child")]


async def child_outcomes(
    history: History, rows: JobRows, job: JobRecord, timeout: Timeout
) -> dict[Element, ChildOutcome]:
    """Return how the job's children have ended, by their `Call.key_name`."""
    if not any(call.last("child") for call in history.calls.values()):
        return {}
    found = scan(rows.store, *below(rows.keys_of(job).of_run(StepRow.CHILD_OUTCOME)), timeout=timeout)
    return {unpack(row.key)[-1]: outcome_in(row) async for row in found}


async def own_steps_in(
    history: History, rows: JobRows, job: JobRecord, timeout: Timeout, more: Iterable[str] = ()
) -> set[str]:
    """Return raftstate's own steps among those of a history and `more`."""

    async def result_of(step: str) -> object:
        row = await rows.store.get(rows.keys_of(job).named(StepRow.RESULT, step), timeout=timeout)
        return NO_RESULT if row is None else codec.decode(row.value)

    return await own_steps({*more, *(it.name for it in history.calls.values() if it.is_step)}, result_of)


def _has_used_key(call: Call) -> bool:
    entries = (each.entry for each in call.written)
    return any(entry.kind in ("step", "attempt") and not entry.is_keyless for entry in entries)
