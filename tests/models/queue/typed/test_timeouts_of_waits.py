"""A wait under a timeout of asyncio is refused, because a parked job would wait for ever."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

import raftstate
from tests.models.queue.typed.running import DAY, A, failure_of, finished, run


async def in_a_block(wait):
    async with asyncio.timeout(600):
        await wait()


async def in_wait_for(wait):
    await asyncio.wait_for(wait(), 600)


async def in_gather(wait):
    await in_a_block(lambda: asyncio.gather(asyncio.sleep(0), wait()))


async def in_a_task(wait):
    await asyncio.wait_for(asyncio.create_task(wait()), 600)


async def in_a_task_of_gather(wait):
    await asyncio.gather(in_wait_for(wait))


async def two_tasks_down(wait):
    await asyncio.gather(in_gather(wait))


async def in_a_race(wait):
    await in_a_block(lambda: asyncio.wait([asyncio.create_task(wait())], return_when=asyncio.FIRST_COMPLETED))


async def after_a_cut(wait):
    async def work():
        with suppress(asyncio.CancelledError):
            await asyncio.Future()
        await wait()

    await asyncio.wait_for(work(), 0.01)


async def after_a_block(wait):
    async with asyncio.timeout(600) as limit:
        await asyncio.sleep(0)
    await wait()
    assert not limit.expired()


async def without_a_limit(wait):
    async with asyncio.timeout(None):
        await asyncio.wait_for(wait(), None)


async def beside_a_block(wait):
    task = asyncio.create_task(wait())
    with suppress(TimeoutError):
        async with asyncio.timeout(0.2):
            await asyncio.shield(task)
    await task


async def polled(wait):
    task = asyncio.create_task(wait())
    await asyncio.wait([task], timeout=0.2)
    await task


@raftstate.job
async def child(job: raftstate.AsyncJobContext) -> None:
    pass


WAITS = {
    "receive": lambda job: job.receive(A),
    "shorter receive": lambda job: job.receive(A, timeout=60),
    "sleep": lambda job: job.sleep("a", DAY),
    "call": lambda job: job.call("a", child),
}


@pytest.mark.parametrize(
    ("limited", "wait"),
    [
        *((each, "receive") for each in (in_wait_for, in_gather, in_a_task, in_a_race)),
        *((each, "receive") for each in (in_a_task_of_gather, two_tasks_down)),
        *((in_a_block, each) for each in WAITS),
    ],
)
async def test_a_wait_under_a_timeout_is_refused(store, limited, wait):
    async def order(job: raftstate.AsyncJobContext) -> None:
        await limited(lambda: WAITS[wait](job))

    assert "give the wait its own timeout=" in await failure_of(store, order, child)
    assert [job async for job in store.queue(child).jobs()] == []


@pytest.mark.parametrize("limited", [after_a_block, after_a_cut, without_a_limit, beside_a_block, polled])
async def test_a_timeout_that_would_not_cancel_the_wait_is_allowed(store, limited):
    @raftstate.job(retries=0, timeout=600)
    async def order(job: raftstate.AsyncJobContext) -> None:
        await limited(lambda: job.receive(A))

    job = await finished(store, order)
    assert job.status == "waiting"
    await job.send(A, 1)
    await run(store, order)
    assert await job.result(0) is None


async def test_a_job_that_waits_already_gets_its_message(store):
    is_deployed = False

    @raftstate.job(retries=0)
    async def order(job: raftstate.AsyncJobContext) -> int:
        async with asyncio.timeout(600 if is_deployed else None):
            return await job.receive(A)

    job = await finished(store, order)
    is_deployed = True
    await job.send(A, 1)
    await run(store, order)
    assert await job.result(0) == 1
