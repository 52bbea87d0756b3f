"""Jobs whose tasks or threads wait beside each other, in a worker's own loop and in a child process."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import Future, ThreadPoolExecutor
from datetime import UTC, datetime

import pytest

import raftstate
from raftstate.models import AsyncJob, AsyncQueue, Job


async def asks(job: AsyncJob) -> None:
    await asyncio.gather(job.receive("a"), job.receive("b"), job.step("ask", str))


async def asks_in_a_task(job: AsyncJob) -> None:
    task = asyncio.create_task(job.step("ask", str))
    await job.receive("a")
    await task


async def in_a_group(job: AsyncJob) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(job.receive("a"))
        group.create_task(job.receive("b"))


async def each_undoes(job: AsyncJob) -> None:
    async def leg(name: str) -> None:
        try:
            await job.receive(name)
        except raftstate.JobCancelledError:
            await job.sleep(f"notice {name}", 0.01)
            await job.step(f"undo {name}", str)

    await asyncio.gather(leg("a"), leg("b"))


async def undoes_slowly(job: AsyncJob) -> None:
    try:
        await asyncio.gather(job.receive("a"), job.receive("b"))
    except raftstate.JobCancelledError:
        await asyncio.sleep(0.1)
        await job.step("undo", str)


async def fails_and_closes(job: AsyncJob) -> None:
    try:
        await asyncio.gather(job.receive("a"), job.step("parse", int, "x"))
    finally:
        await asyncio.sleep(0.1)
        await job.step("close", str)


async def fails_and_closes_slowly(job: AsyncJob) -> None:
    try:
        await asyncio.gather(job.receive("a"), job.step("parse", int, "x"))
    finally:
        await asyncio.sleep(1.3)


async def waits_for_ever(job: AsyncJob) -> None:
    await job.receive("a", timeout=datetime.max.replace(tzinfo=UTC))


async def by_name(job: AsyncJob) -> None:
    function: Callable[[AsyncJob], Awaitable[None]] = globals()[job.id]
    await function(job)


@pytest.fixture
async def queue(url: str) -> AsyncIterator[AsyncQueue]:
    async with raftstate.connect_async(url, timeout=60) as store:
        yield store.queue("q", retries=0)


async def states(queue: AsyncQueue) -> dict[str, tuple[str, list[str], list[str]]]:
    """Return the status, the waits and the steps of each job."""
    return {
        job.id: (
            job.status,
            sorted(wait.name for wait in job.waiting_for),
            sorted(event.name for event in await job.timeline() if event.kind == "step"),
        )
        async for job in queue.jobs()
    }


@pytest.mark.gate
@pytest.mark.parametrize("processes", [None, 1])
async def test_no_task_is_left_behind_a_wait(queue: AsyncQueue, processes: int | None) -> None:
    expected = {
        "asks": ("waiting", ["a", "b"], ["ask"]),
        "asks_in_a_task": ("waiting", ["a"], ["ask"]),
        "waits_for_ever": ("waiting", ["a"], []),
        "fails_and_closes": ("dead", [], ["close"]),
        "fails_and_closes_slowly": ("dead", [], []),
        "in_a_group": ("cancelled", [], []),
        "each_undoes": ("cancelled", [], ["undo a", "undo b"]),
        "undoes_slowly": ("cancelled", [], ["undo"]),
    }
    jobs = [await queue.add(id=name) for name in expected]
    await queue.work(by_name, ttl=60, until_empty=True, processes=processes)
    for job in jobs:
        if expected[job.id][0] == "cancelled":
            await job.cancel(tidy=True)
    await queue.work(by_name, ttl=60, until_empty=True, processes=processes)
    assert await states(queue) == expected


def asks_on_threads(job: Job) -> None:
    def ask(pool: ThreadPoolExecutor) -> None:
        waits.append(pool.submit(job.receive, "a"))
        time.sleep(0.2)

    waits: list[Future[object]] = []
    with ThreadPoolExecutor() as pool:
        job.step("ask", ask, pool)
    waits[0].result()


@pytest.mark.parametrize("processes", [None, 1])
def test_a_thread_s_wait_lets_another_s_step_end(url: str, processes: int | None) -> None:
    with raftstate.connect(url, timeout=60) as store:
        queue = store.queue("q", retries=0, timeout=20)
        job = queue.add()
        queue.work(asks_on_threads, ttl=60, until_empty=True, processes=processes)
        job.refresh()
        assert [wait.name for wait in job.waiting_for] == ["a"]
        assert [event.name for event in job.timeline() if event.kind == "step"] == ["ask"]
