"""Publishes the workers' `keep`, so that a program that cancels a job knows how long to keep it.

    ("queue", name, "keep", worker)    the `keep` of a worker; the row ends with its lease

A claim also writes that time into the job, for a cancel while no worker runs. The default is never stored.
"""

from __future__ import annotations

import msgspec

from raftstate.models.base.change import Change
from raftstate.models.base.store import Timeout
from raftstate.models.codec.codec import decode_row
from raftstate.models.queue.stored.identity import RANDOM_ID, schedule_id_in
from raftstate.models.queue.stored.record import JobRecord, Rules
from raftstate.models.queue.stored.rows import JobRows
from raftstate.protocol.operations import Put

KEEP_S = 86_400
"""The default."""


def chosen_keep_s(rules: Rules) -> float | None:
    """Return a worker's `keep`; None: it has the default."""
    return float(rules.keep_s) if rules.has_keep or rules.keep_s != KEEP_S else None


def keeps_id(job: JobRecord, rules: Rules) -> bool:
    """Return whether a job stays longer once it has a payment: its caller has chosen its id."""
    if rules.has_keep or job.parent is not None:
        return False
    return job.has_lookalike_id or not (RANDOM_ID.fullmatch(job.id) or schedule_id_in(job.id))


def announce_keep(rows: JobRows, rules: Rules, worker: int) -> Change:
    """Return the change that tells others of a worker's `keep`."""
    if (keep_s := chosen_keep_s(rules)) is None:
        return Change()
    return Change((), (Put(rows.key("keep", worker), msgspec.msgpack.encode(keep_s), lease=worker),))


async def keep_of(rows: JobRows, job: JobRecord, own_s: float, timeout: Timeout) -> float:
    """Return how long to keep a job that this program cancels. `own_s`: for a job whose workers don't say."""
    if job.keep_s is not None:
        return job.keep_s
    page = await rows.store.outside.range(*rows.span("keep"), limit=100, skip_count=True, timeout=timeout)
    return max((decode_row(row.value, float, "the keep of a worker") for row in page.kvs), default=own_s)
