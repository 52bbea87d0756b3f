"""Keeps the list by key complete. Keys take turns in it; see `limits.takes_turns`.

Only a queue with such limits pays for this list. A job enters it when a program that knows the limits writes
the job, and it is then listed whenever it may run. That leaves out the jobs that were there before the
limits, so workers add those.
"""

from __future__ import annotations

import math

from raftstate.models.base.scan import ListReader
from raftstate.models.queue.stored.rows import JobRows


async def complete_list_by_key(rows: JobRows, jobs_max: float = math.inf) -> None:
    """Add the ready jobs to the list by key, or the first ones. If none is missing, this reads no job."""
    reader = ListReader(rows.store)
    spans = rows.span("waiting", "now"), rows.span("by key")
    ready, listed = [await reader.page(*span, 1, keys_only=True, skip_count=False) for span in spans]
    if ready.count > listed.count:
        await rows.rewrite_list(*spans[0], jobs_max)
