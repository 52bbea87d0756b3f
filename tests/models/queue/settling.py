"""Runs jobs until they end or wait, and tells what they wait for."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from datetime import timedelta
from typing import Any

from raftstate.models import AsyncJob, AsyncQueue
from raftstate.testing import JobDriver

DAY = timedelta(days=1)
Function = Callable[[AsyncJob], Awaitable[object]]


async def settle(queue: AsyncQueue, function: Function, skip: float | timedelta = 0) -> None:
    """Run jobs until all have ended or wait."""
    await JobDriver().run_async({queue: function}, skip=skip)


async def waits_of(job: AsyncJob) -> list[str]:
    await job.refresh()
    return [wait.name for wait in job.waiting_for]


async def ids(queue: AsyncQueue, **filters: Any) -> list[str]:
    return [job.id async for job in queue.jobs(**filters)]


async def pages_of(queue: AsyncQueue, size: int | None, **filters: Any) -> AsyncIterator[list[str]]:
    after = None
    while jobs := [job async for job in queue.jobs(limit=size, after=after, **filters)]:
        after = jobs[-1].cursor
        yield [job.id for job in jobs]


def fail(error: Exception) -> None:
    raise error
