"""Explains, answers and retries jobs from outside, as an operator does."""

from __future__ import annotations

from collections.abc import Mapping

from raftstate.models.base.merging import batched
from raftstate.models.queue import inbox
from raftstate.models.queue.definition import Definition
from raftstate.models.queue.diagnosis.dead import DeadGroup, dead_groups, signatures_of
from raftstate.models.queue.diagnosis.held import HeldGroup, answer_group, held_groups
from raftstate.models.queue.diagnosis.hints import Hint, Stall, hints_for_job, hints_for_queue, stall_of
from raftstate.models.queue.diagnosis.overview import Overview, overview
from raftstate.models.queue.job import AsyncJob
from raftstate.models.queue.queue import AsyncQueue, Cancelled
from raftstate.models.queue.retry.requeue import Retried
from raftstate.models.queue.stats import count_waits, count_warned
from raftstate.models.queue.stored.adding import encode_data
from raftstate.models.queue.stored.limits import StoredLimits, cut_starts
from raftstate.models.queue.stored.rounds import in_round
from raftstate.models.queue.stored.rows import JobRows, Listed


def needs_asyncio(definition: Definition) -> bool:
    """Return whether a job's function is a coroutine function."""
    return definition._is_async


async def job_hints(job: AsyncJob, limit_s: float) -> list[Hint]:
    """Return why a job does not move; see `hints_for_job`."""
    return await hints_for_job(job._rows, job._record, limit_s)


async def queue_hints(queue: AsyncQueue, sample: int, limit_s: float) -> list[Hint]:
    """Return why a queue's jobs don't move; see `hints_for_queue`."""
    return await hints_for_queue(_batched_rows(queue), sample, limit_s)


def _batched_rows(queue: AsyncQueue) -> JobRows:
    """Return a queue's rows for code that reads something for each of many jobs."""
    return queue._rows.on(batched(queue._rows.store))


async def queue_stall(queue: AsyncQueue) -> Stall | None:
    """Return why no job of a queue begins; None: they can."""
    return await stall_of(queue._rows)


async def wait_counts(queue: AsyncQueue) -> dict[str, int]:
    """Return how many jobs wait for a question, a message, children, a sleep and any; see `count_waits`."""
    return await count_waits(queue._rows, None)


async def warned_count(queue: AsyncQueue) -> int:
    """Return how many kept jobs have work that may not have been undone."""
    return await count_warned(queue._rows, None)


async def round_overview(job: AsyncJob, round: int, count: int) -> Overview:
    """Return the last `count` events of a round. Raises OutOfRangeError if the round is not kept."""
    return await overview(job._rows, await in_round(job._rows, job._record, round), count)


async def answer_wait(job: AsyncJob, name: str, data: object) -> bool:
    """Give a message to the wait with this name in `job.waiting_for`, and never to a later one.

    Return False, and store nothing, if the job has changed since it was read. See `inbox.answer`.
    """
    wait = next(each for each in job._record.waits if (each.kind, each.name) == ("message", name))
    return await inbox.answer(job._rows, job._record, wait, encode_data(data))


async def dead_by_error(queue: AsyncQueue) -> list[DeadGroup]:
    """Return the groups of a queue's newest dead jobs, the largest first."""
    return await dead_groups(_batched_rows(queue))


async def dead_like(queue: AsyncQueue, example: AsyncJob) -> list[AsyncJob]:
    """Return all dead jobs that belong to the same `DeadGroup` as this one."""
    dead = [job async for job in queue.jobs(status="dead")]
    wanted, *found = await signatures_of(queue._rows, [job._record for job in (example, *dead)])
    return [job for job, signature in zip(dead, found, strict=True) if signature == wanted]


async def retry_if_dead(
    queue: AsyncQueue, jobs: list[AsyncJob], from_step: str | None, owner: str | None = None
) -> Retried:
    """Retry these jobs as `AsyncQueue.retry_all` does."""
    return await queue._retry_jobs(jobs, "dead", owner, from_step, None)


async def stored_limits(queue: AsyncQueue) -> StoredLimits:
    """Return the limits of a queue, with those of its code."""
    return await queue._rows.read_stored_limits()


async def retry_as_read(job: AsyncJob, from_step: str) -> bool:
    """Retry a job from a step. Return False if somebody has retried it since it was read."""
    return await job._retry_from(from_step, None)


async def cancel_listed(
    queue: AsyncQueue, status: Listed, owner: str | None, labels: Mapping[str, str] | None, tidy: bool
) -> Cancelled:
    """Cancel jobs as `AsyncQueue.cancel_all` does."""
    return await queue._cancel_jobs(status, owner, labels, tidy, None)


async def held_by_reason(queue: AsyncQueue) -> list[HeldGroup]:
    """Return a queue's held jobs by their reasons; see `held_groups`."""
    return await held_groups(queue._rows)


async def answer_held(queue: AsyncQueue, group: HeldGroup, answer: bool) -> list[str]:
    """Answer the jobs that are held for one reason, and return their ids; see `answer_group`."""
    return await answer_group(queue._rows, group, answer)


async def repair_rates(queue: AsyncQueue) -> None:
    """Free a queue's rates from starts that a wrong clock has dated ahead; see `cut_starts`."""
    await cut_starts(queue._rows)
