"""Ends a job whose tidy cancel can't reach a handler, because its tries fail outside of its calls."""

from __future__ import annotations

from raftstate.models.base.change import Change
from raftstate.models.base.filters import time_of
from raftstate.models.base.records import now_ms
from raftstate.models.base.scan import has_keys
from raftstate.models.base.store import Timeout
from raftstate.models.codec.codec import encode_row
from raftstate.models.queue.stored.record import TIMED_OUT, JobRecord
from raftstate.models.queue.stored.rows import JobRows
from raftstate.models.queue.timeline.events import TimelineRow
from raftstate.protocol.operations import Put

_MAY_HAVE_WORKED = "its work may not have been undone: a try has timed out, but may have had an effect"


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
