"""With `cancel_scope="call"`, a tidy cancel waits for an interrupted step, and then reaches all calls."""

import asyncio
from contextlib import nullcontext, suppress

import pytest

import raftstate
from raftstate import AsyncJobContext, JobCancelled
from raftstate.models.queue.run import slow_steps
from tests.models.queue.typed.cancelling import ended
from tests.models.queue.typed.running import A, B, Flaky
from tests.support.waiting import until_async

pytestmark = pytest.mark.gate


async def interrupted(store, monkeypatch, order, *given):
    """Add a job, end its worker during a step that hangs, and cancel it."""

    async def is_shown():
        return any(event.running for event in await added.timeline())

    monkeypatch.setattr(slow_steps, "SLOW_S", 0.01)
    added = await store.queue(order).add(*given)
    async with store.worker(order, grace=0):
        await until_async(is_shown)
    await added.cancel(tidy=True)
    return added


async def hang_once(flaky, name):
    flaky(name)
    if flaky.calls[name] == 1:
        await asyncio.Event().wait()


async def test_a_refund_that_the_timeout_cuts_after_an_interrupted_step_runs_again(store, monkeypatch):
    flaky = Flaky()

    @raftstate.job(wait=0, timeout=2, cancel_scope="call")
    async def order(job: AsyncJobContext) -> None:
        async def pay() -> None:
            await job.step("charge", hang_once, flaky, "charge")
            try:
                await job.receive(B)
            except JobCancelled:
                await job.step("refund", hang_once, flaky, "refund")
                raise

        await asyncio.gather(pay(), job.receive(A))

    job, warnings = await ended(store, await interrupted(store, monkeypatch, order), order)
    assert (job.status, flaky.calls, warnings) == ("cancelled", {"charge": 2, "refund": 2}, [])


@pytest.mark.parametrize("undoer", ["the function", "another task"])
async def test_a_task_that_only_hears_of_the_cancel_may_refund(store, monkeypatch, undoer):
    flaky = Flaky()

    @raftstate.job(cancel_scope="call")
    async def order(job: AsyncJobContext) -> None:
        async def ship() -> None:
            try:
                await job.step("ship", hang_once, flaky, "ship")
                await job.receive(A)
            except JobCancelled:
                is_cancelled.set()

        async def undo() -> None:
            await is_cancelled.wait()
            await job.step("refund", flaky, "refund")

        async def poll() -> None:
            await is_cancelled.wait()
            for number in range(10_000):
                await job.step(f"poll {number}", int)
                await asyncio.sleep(0.05)

        is_cancelled = asyncio.Event()
        await job.step("charge", flaky, "charge")
        own, other = (undo, ship) if undoer == "the function" else (ship, undo)
        task, _ = asyncio.create_task(other()), asyncio.create_task(poll())
        await own()
        await task

    added = await interrupted(store, monkeypatch, order)
    job, _ = await asyncio.wait_for(ended(store, added, order), 20)
    assert (job.status, flaky.calls.get("refund")) == ("cancelled", 1)


@pytest.mark.parametrize("in_group", [True, False])
async def test_a_task_that_polls_does_not_keep_a_job_with_an_interrupted_step(store, monkeypatch, in_group):
    flaky = Flaky()

    @raftstate.job(cancel_scope="call")
    async def order(job: AsyncJobContext) -> None:
        async def look() -> None:
            await job.step("ship", hang_once, flaky, "ship")
            for number in range(10_000):
                await asyncio.sleep(0.2)
                await job.step(f"look {number}", int)

        async with asyncio.TaskGroup() if in_group else nullcontext(asyncio) as group:
            tasks = [group.create_task(each) for each in (look(), job.receive(A))]
            await tasks[1]

    added = await interrupted(store, monkeypatch, order)
    assert (await asyncio.wait_for(ended(store, added, order), 20))[0].status == "cancelled"


@pytest.mark.parametrize("is_wait_first", [True, False])
async def test_a_sibling_s_cancel_does_not_overtake_an_interrupted_step(store, monkeypatch, is_wait_first):
    flaky = Flaky()

    async def charge() -> None:
        await hang_once(flaky, "charge")
        await asyncio.sleep(0.2)

    @raftstate.job(cancel_scope="call")
    async def order(job: AsyncJobContext) -> None:
        async def pay() -> None:
            charges.append(await job.step("charge", charge))

        charges, calls = [], [pay(), job.receive(A)]
        try:
            await asyncio.gather(*(reversed(calls) if is_wait_first else calls))
        except JobCancelled:
            if charges:
                await job.step("refund", flaky, "refund")
            raise

    job, warnings = await ended(store, await interrupted(store, monkeypatch, order), order)
    assert (job.status, flaky.calls, warnings) == ("cancelled", {"charge": 2, "refund": 1}, [])


async def test_the_task_of_an_interrupted_step_gets_the_cancel_after_another_await(store, monkeypatch):
    flaky = Flaky()

    @raftstate.job(cancel_scope="call")
    async def order(job: AsyncJobContext) -> None:
        async def pay() -> None:
            await job.step("charge", hang_once, flaky, "charge")
            try:
                await asyncio.sleep(0.3)
                await job.step("ship", flaky, "ship")
            except JobCancelled:
                await job.step("refund", flaky, "refund")
                raise

        await asyncio.gather(pay(), job.receive(A))

    job, warnings = await ended(store, await interrupted(store, monkeypatch, order), order)
    assert (job.status, flaky.calls, warnings) == ("cancelled", {"charge": 2, "refund": 1}, [])


async def test_a_cancel_that_strikes_a_later_wait_after_an_interrupted_step_warns(store, monkeypatch):
    flaky = Flaky()

    @raftstate.job(cancel_scope="call")
    async def order(job: AsyncJobContext) -> None:
        async def ship() -> None:
            with suppress(JobCancelled):
                await job.step("ship", hang_once, flaky, "ship")
                await job.receive(A)

        has_ended = asyncio.Event()
        asyncio.create_task(ship()).add_done_callback(lambda _: has_ended.set())
        await has_ended.wait()
        await job.sleep("before the refund", 0.1)
        await job.step("refund", flaky, "refund")

    _, warnings = await ended(store, await interrupted(store, monkeypatch, order), order)
    assert "refund" in flaky.calls or "'before the refund'" in "".join(warnings)
