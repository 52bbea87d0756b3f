"""Finds the stored error or timeout that a job has died of, so that `retry()` can clear it.

The try that fails records which calls have caused its failure; see `run.failing`. An error is not cleared if
a step or a child came after it, because that may have undone something. Neither is an error of `keep_errors`.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from raftstate.models.base.change import Change
from raftstate.models.base.scan import has_keys, scan
from raftstate.models.base.steps.kept import UNSTORABLE
from raftstate.models.base.store import Timeout
from raftstate.models.codec import codec
from raftstate.models.queue.stored.parents import link_in
from raftstate.models.queue.stored.record import JobRecord
from raftstate.models.queue.stored.rows import JobRows
from raftstate.models.queue.stored.wait_keys import StepRow, below
from raftstate.models.queue.stored.wait_record import Cause, Causes, ChildOutcome, JobLink, WaitRecord
from raftstate.protocol.operations import Delete

_CAUSES_MAX = 20
"""How many causes one retry clears, so that it fits into an etcd transaction. The next retry clears more."""


class Remedy(NamedTuple):
    """The work that a retry must do to get past the job's last failure.

    `deletes`: remove stored errors, timeouts and pauses. `children`: the children to retry first.
    `obstacles`: why the job may fail again. `names`: the calls that run again as a result.
    """

    deletes: list[Delete]
    children: list[JobLink]
    obstacles: list[str]
    names: set[str]

    @property
    def change(self) -> Change:
        """The change that goes with the job's retry."""
        return Change((), tuple({each.key: each for each in self.deletes}.values()))


async def causes_of(rows: JobRows, job: JobRecord, timeout: Timeout) -> list[Cause]:
    """Return the calls whose errors have killed a job, in the order in which they have raised."""
    if job.status != "dead":
        return []
    row = await rows.store.get(rows.keys_of(job).of_run(StepRow.CAUSES), timeout=timeout)
    stored = None if row is None else codec.decode_row(row.value, Causes, "the causes of a job's failure")
    return stored.causes if stored is not None and stored.started_ms == job.started_ms else []


async def remedy_for(
    rows: JobRows, job: JobRecord, timeout: Timeout, dropped: Collection[str] = ()
) -> Remedy:
    """Return what it takes for an ended job to get past its last failure, once some calls are `dropped`."""
    keys = rows.keys_of(job)
    start, end = below(keys.of_run(StepRow.PAUSE))
    remedy = Remedy([Delete(keys.of_run(StepRow.CAUSES))], [], [], set())
    is_same_error = False
    if await has_keys(rows.store, start, end, timeout):
        remedy.deletes.append(Delete(start, range_end=end))  # so steps get all their attempts back
    for cause in (await causes_of(rows, job, timeout))[:_CAUSES_MAX]:
        if cause.name not in dropped:
            if not is_same_error:  # this error came while the job handled those, and a retry may get past it
                remedy.obstacles.clear()
            await _add_cause(remedy, rows, job, cause, timeout)
            is_same_error = cause.is_inner
    return remedy


async def _add_cause(remedy: Remedy, rows: JobRows, job: JobRecord, cause: Cause, timeout: Timeout) -> None:
    keys = rows.keys_of(job)
    name = cause.name
    get = rows.store.get
    stored = []
    if cause.number is not None:
        stored.append(await get(keys.named(StepRow.ERROR, name, cause.number), timeout=timeout))
    if (failed := await get(keys.named(StepRow.KEPT_ERROR, name), timeout=timeout)) is not None:
        if codec.decode_row(failed.value, tuple[str, str], f"step {name!r:.80}")[1] != UNSTORABLE:
            remedy.obstacles.append(f"keep_errors= has stored the error of step {name!r:.80}")
            return
        stored.append(failed)
    row = await get(keys.named(StepRow.WAIT, name), timeout=timeout)
    children = []
    if row is not None and (wait := codec.decode_row(row.value, WaitRecord, f"wait {name!r:.80}")).ended_ms:
        if wait.value is None:
            stored.append(row)
        elif wait.kind == "children":
            winner = codec.decode(wait.value)
            awaited = cause.children if winner is None else (winner,)
            children = await _failed_children(rows, job, awaited, timeout)
    if not cause.is_followed:
        remedy.deletes.extend(Delete(each.key) for each in stored if each is not None)
        remedy.children.extend(children)
        remedy.names.update([name, *(link.name for link in children)])
    elif children or cause.is_inner or any(each is not None for each in stored):
        remedy.obstacles.append(
            f"it has run another step after the error of {name!r:.80}, which may have undone its work"
        )


async def _failed_children(
    rows: JobRows, job: JobRecord, names: tuple[str, ...], timeout: Timeout
) -> list[JobLink]:
    """Return those of a job's children that have ended without a result."""
    keys = rows.keys_of(job)
    wanted = {keys.named(StepRow.CHILD_OUTCOME, name): name for name in names}
    found = []
    async for row in scan(rows.store, *below(keys.of_run(StepRow.CHILD_OUTCOME)), timeout=timeout):
        if row.key in wanted and codec.decode_row(row.value, ChildOutcome, "a child's end").status != "done":
            link = await rows.store.get(keys.named(StepRow.CHILD, wanted[row.key]), timeout=timeout)
            if link is not None:
                found.append(link_in(link))
    return found
