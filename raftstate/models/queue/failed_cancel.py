"""Decides whether a cancel needs no worker, and what it warns of if it runs no handler."""

from __future__ import annotations

import asyncio

from raftstate.errors import DataLossError
from raftstate.models.base.change import Change
from raftstate.models.base.filters import time_of
from raftstate.models.base.records import now_ms
from raftstate.models.base.scan import has_keys
from raftstate.models.base.store import Timeout
from raftstate.models.codec.codec import encode_row
from raftstate.models.queue.stored.record import TIMED_OUT, JobRecord
from raftstate.models.queue.stored.rows import JobRows, log
from raftstate.models.queue.stored.wait_keys import StepRow, below
from raftstate.models.queue.timeline.events import TimelineRow, running_records
from raftstate.models.queue.timeline.history import NAMES_WARNED, History, format_names
from raftstate.models.queue.timeline.payments import UNHANDLED, standing_payments
from raftstate.protocol.operations import Put

_MAY_HAVE_WORKED = "its work may not have been undone: a try has timed out, but may have had an effect"


async def needs_worker(rows: JobRows, job: JobRecord, timeout: Timeout) -> bool:
    """Return whether a tidy cancel may have a handler to run, or a running step to wait for."""
    keys = rows.keys_of(job)
    if job.status == "running" or job.has_lost_try:
        return True
    if job.generation and not job.is_keyless:  # a handler may undo an earlier round
        return True
    if job.is_idle:
        work = (StepRow.RESULT, StepRow.KEPT_ERROR, StepRow.ATTEMPTED, StepRow.CUT, StepRow.HAS_SLOW_STEPS)
        spans = [(keys.of_run(kind), below(keys.of_run(kind))[1]) for kind in work] + [keys.children]
    else:
        spans = [keys.steps]
    return any(await asyncio.gather(*(has_keys(rows.store, *span, timeout) for span in spans)))


async def payments_left(rows: JobRows, job: JobRecord, timeout: Timeout) -> list[str]:
    """Return the payments of a job that is ended without its handlers."""
    if not await has_keys(rows.store, *rows.keys_of(job).steps, timeout):
        return []
    try:
        history = await History.read(rows, job, 0, timeout)
        names = [call.name for call in await standing_payments(history, rows, job, timeout)]
    except DataLossError as error:  # damage must not keep a job from being cancelled
        log.error("%s can't name the payments that its cancel leaves: %s", rows.name_of(job.id), error)
        return []
    running = (await running_records(rows, job, timeout)).values()
    return list(dict.fromkeys([*names, *(step.name for step in running if step.has_key)]))


def warning_of(payments: list[str]) -> str:
    """Return the warning for the payments that a cancel has left; empty: there are none."""
    return f"{format_names(payments, NAMES_WARNED)} may not have been undone: {UNHANDLED}" if payments else ""


async def has_nothing_to_undo(rows: JobRows, job: JobRecord, timeout: Timeout) -> bool:
    """Return whether a job waits for a retry after a failure, and has no stored call or child.

    A lost try may hide a call. A dead job stays dead, because its parent may have a handler for its error.
    """
    if job.status != "waiting" or job.resumes_after is not None or job.has_lost_try:
        return False
    if not job.attempts or job.attempts[-1].outcome != "failed":
        return False
    if job.started_ms and job.attempts[-1].started_at != time_of(job.started_ms):
        return False  # a stopping worker has put a later try back, perhaps in the middle of a step
    return not await has_keys(rows.store, *rows.keys_of(job).steps, timeout)


def timeout_warning(job: JobRecord) -> str:
    """Return the warning for a job that is cancelled with nothing to undo; empty: no try has timed out."""
    has_timed_out = any((each.error or "").startswith(TIMED_OUT) for each in job.attempts)
    return _MAY_HAVE_WORKED if has_timed_out else ""


def warning_entry(rows: JobRows, job: JobRecord, text: str) -> Change:
    """Return the change that adds a warning to the timeline of a stored job."""
    key = rows.keys_of(job).of_run("timeline", now_ms(), job.revision, 0)
    return Change(
        (), (Put(key, encode_row(TimelineRow.of_remark("warning", "", text)), owner=job.sealed_for),)
    )
