"""Keeps the list by key in step with the list of ready jobs. Keys take turns in it; see `limits.takes_turns`.

Only a queue with such limits pays for this list. A job enters it when a program that knows the limits writes
the job, and it is then listed whenever it may run. That leaves out the jobs that were there before the
limits, so workers add those.

Programs of 0.8.0 don't know the list, and leave its rows behind. So the rows hold no copy of their job.
"""

from __future__ import annotations

from msgspec.structs import replace

from raftstate.models.base.change import Change, unmoved
from raftstate.models.base.scan import ListReader
from raftstate.models.queue.stored.limits import takes_turns
from raftstate.models.queue.stored.rows import JOBS_AT_ONCE, JobRows, in_batches
from raftstate.protocol.operations import Delete

_COMPARED_MAX = 1_000
"""Longer lists are compared only if their lengths differ. It is also the size of a page."""


def ready_key(rows: JobRows, by_key: bytes) -> bytes:
    """Return the key in the list of ready jobs that belongs to one in the list by key."""
    return rows.key("waiting", "now", *rows.elements(by_key)[2:])


async def repair_list_by_key(rows: JobRows) -> None:
    """Delete the list's stale rows. If keys take turns, add the jobs that are missing."""
    reader = ListReader(rows.store)
    spans = rows.span("by key"), rows.span("waiting", "now")
    counts = {(await reader.page(*span, 1, keys_only=True, skip_count=False)).count for span in spans}
    if len(counts) == 1 and not 0 < min(counts) <= _COMPARED_MAX:
        return
    listed, ready = [
        [row async for page in reader.pages(*span, _COMPARED_MAX, keys_only=True) for row in page.kvs]
        for span in spans
    ]
    by_ready_key = {ready_key(rows, row.key): row for row in listed}
    missing = [row for row in ready if by_ready_key.pop(row.key, None) is None]
    deletes = [
        Change((unmoved(key, None), unmoved(row.key, row)), (Delete(row.key),))
        for key, row in by_ready_key.items()
    ]
    for batch in in_batches(deletes):
        await rows.commit(batch)  # if it is refused, the next repair finds what is left
    if not missing or not takes_turns(rows.limits):
        return
    if not await rows.rewrite_list(missing[0].key, missing[-1].key + b"\x00"):
        # Their records say that they are listed. Another worker was faster, or else their rows were lost.
        for job in await rows.of(missing[:JOBS_AT_ONCE]):
            await rows.commit(rows.change(replace(job, is_listed_by_key=False), job))
