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

MAY_HAVE_WORKED = "its work may not have been undone: its last try has timed out, but may have had an effect"


async def has_nothing_to_undo(rows: JobRows, job: JobRecord, timeout: Timeout) -> bool:
    """Return whether a job waits for a retry, and has no stored call or child. A lost try may hide one."""
    has_failed = job.status == "waiting" and job.tries > 0 and job.failure is not None
    if not has_failed or job.resumes_after is not None or job.has_lost_try:
        return False
    if not job.attempts or job.attempts[-1].started_at != time_of(job.started_ms):
        return False  # a stopping worker has put a later try back, perhaps in the middle of a step
    return not await has_keys(rows.store, *rows.keys_of(job).steps, timeout)


def has_timed_out(job: JobRecord) -> bool:
    """Return whether a job's last failure was its timeout."""
    return job.failure is not None and job.failure.text.startswith(TIMED_OUT)


def warning_entry(rows: JobRows, job: JobRecord, text: str) -> Change:
    """Return the change that adds a warning to the timeline of a stored job."""
    key = rows.keys_of(job).of_run("timeline", now_ms(), job.revision, 0)
    return Change(
        (), (Put(key, encode_row(TimelineRow.of_remark("warning", "", text)), owner=job.sealed_for),)
    )
