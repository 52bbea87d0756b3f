"""Groups dead jobs by their errors."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Sequence
from datetime import datetime
from typing import NamedTuple

import msgspec

from raftstate.errors import DataLossError
from raftstate.models.base.filters import time_of
from raftstate.models.base.names import gather_in_batches
from raftstate.models.queue.retry.remedy import causes_of
from raftstate.models.queue.stored.record import JobRecord
from raftstate.models.queue.stored.rows import JobRows

NEWEST = 100
"""How many dead jobs `dead_groups` reads."""
_WORD = re.compile(r"[\w-]+")


class DeadGroup(msgspec.Struct, frozen=True):
    """Dead jobs with the same error in the same step, apart from numbers and ids.

    `id`, `error`, `failed_step` and `ended_at` are those of the newest. `failed_step`: null if the error came
    from no step.
    """

    count: int
    id: str
    error: str
    failed_step: str | None
    ended_at: datetime


class Signature(NamedTuple):
    """The properties that the jobs of a group share."""

    error_type: str
    text: str
    step: str | None


async def dead_groups(rows: JobRows) -> list[DeadGroup]:
    """Return the groups of a queue's newest dead jobs, the largest first."""
    jobs = await rows.of((await rows.store.range(*rows.kept("dead"), limit=NEWEST, skip_count=True)).kvs)
    groups: dict[Signature, list[tuple[JobRecord, str | None]]] = defaultdict(list)
    for job, step in zip(jobs, await _failed_steps(rows, jobs), strict=True):
        groups[_signature(job, step)].append((job, step))
    found = []
    for members in groups.values():
        job, step = max(members, key=lambda each: each[0].ended_ms)
        error = job.failure.text if job.failure else ""
        found.append(DeadGroup(len(members), job.id, error, step, time_of(job.ended_ms)))
    return sorted(found, key=lambda each: (each.count, each.ended_at), reverse=True)


async def signatures_of(rows: JobRows, jobs: Sequence[JobRecord]) -> list[Signature]:
    """Return the signatures of dead jobs."""
    return list(map(_signature, jobs, await _failed_steps(rows, jobs)))


async def _failed_steps(rows: JobRows, jobs: Sequence[JobRecord]) -> list[str | None]:
    async def failed_step(job: JobRecord) -> str | None:
        try:
            causes = await causes_of(rows, job, None)
        except DataLossError:
            return None  # a damaged row must not cost the whole list
        return causes[-1].name if causes else None

    return await gather_in_batches(failed_step, jobs, NEWEST)


def _signature(job: JobRecord, step: str | None) -> Signature:
    if job.failure is None:
        return Signature("", "", step)
    failure = job.failure
    text = _without_ids(failure.text.removeprefix(failure.name).replace(f"job {job.id!r}", "job"))
    return Signature(f"{failure.module}.{failure.name}", text, _without_ids(step) if step else step)


def _without_ids(text: str) -> str:
    """Replace each word that has a digit, such as 17, req_8f2a or a UUID."""
    return _WORD.sub(lambda word: "#" if any(map(str.isdigit, word[0])) else word[0], text)
