"""Keeps a job that has ended for as long as a sender may repeat one of its messages.

The ids of messages are rows of their job, and expire with it. A loop deletes its old ones; see `run.pruning`.
"""

from __future__ import annotations

from msgspec.structs import replace

from raftstate.models.base.records import later_ms
from raftstate.models.base.scan import has_keys
from raftstate.models.base.store import Timeout
from raftstate.models.queue.stored.record import JobRecord
from raftstate.models.queue.stored.rows import JobRows
from raftstate.models.queue.stored.wait_keys import below

KEEP_IDS_S = 7 * 86_400
"""Payment providers repeat a webhook for about three days."""


async def kept_for_ids(rows: JobRows, job: JobRecord, timeout: Timeout = None) -> JobRecord:
    """Return a job as it ends. If it has got a message with an id, it stays a week, unless `keep` was given.

    A message that arrives after this read is never read by the job, so a repeat of it does no harm.
    """
    if job.status not in ("done", "cancelled") or job.keep_s is not None or not job.started_ms:
        return job
    if not await has_keys(rows.store, *below(rows.keys_of(job).message_ids), timeout):
        return job
    return replace(job, until_ms=max(job.until_ms, later_ms(rows.store) + KEEP_IDS_S * 1_000))
