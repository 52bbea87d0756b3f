"""With `cancel_scope="job"`, a tidy cancel also lands beside tasks that make no calls."""

import asyncio
from contextlib import nullcontext

import pytest

from raftstate import AsyncJobContext, JobCancelled
from raftstate.models.queue.run.cancel import handlers
from tests.models.queue.typed.cancelling import cancelled, ended, whole
from tests.models.queue.typed.running import A, B, Flaky

pytestmark = pytest.mark.gate


async def booking(job, flaky, part, undoing=None, seconds=0):
    await job.step(f"charge {part}", flaky, "charge")
    try:
        await job.receive(A, name=f"wait {part}")
    except JobCancelled:
        async with undoing or nullcontext():
            await job.step(f"release {part}", asyncio.sleep, seconds)
            await job.step(f"refund {part}", flaky, "refund")
        raise


@pytest.fixture
def short_grace(monkeypatch):
    monkeypatch.setattr(handlers, "LOCK_S", 0.2)


async def report(job):
    while True:
        await job.log("alive")
        await asyncio.sleep(0.05)


async def poll(job):
    await job.log("polling")
    while True:
        await asyncio.gather(asyncio.sleep(0.05))


async def consume(job):
    await job.log("consuming")
    await asyncio.gather(asyncio.sleep(0), asyncio.Queue().get())


@pytest.mark.usefixtures("short_grace")
@pytest.mark.parametrize("helper", [report, poll, consume])
@pytest.mark.parametrize("in_group", [True, False])
async def test_a_task_that_never_comes_to_a_call_does_not_keep_the_job(store, helper, in_group):
    flaky = Flaky()

    @whole
    async def order(job: AsyncJobContext) -> None:
        async with asyncio.TaskGroup() if in_group else nullcontext(asyncio) as group:
            helping = group.create_task(helper(job))
            await booking(job, flaky, "a")
            helping.cancel()

    job, warnings = await asyncio.wait_for(cancelled(store, order), 20)
    assert (job.status, flaky.calls, warnings) == ("cancelled", {"charge": 1, "refund": 1}, [])


@pytest.mark.usefixtures("short_grace")
async def test_a_group_ends_a_body_that_waits_for_its_tasks(store):
    flaky = Flaky()

    @whole
    async def order(job: AsyncJobContext) -> None:
        is_booked = asyncio.Event()
        async with asyncio.TaskGroup() as group:
            group.create_task(booking(job, flaky, "a"))
            await is_booked.wait()

    job, warnings = await asyncio.wait_for(cancelled(store, order), 20)
    assert (job.status, flaky.calls, warnings) == ("cancelled", {"charge": 1, "refund": 1}, [])


@pytest.mark.usefixtures("short_grace")
async def test_a_slow_body_of_a_group_gets_the_cancel_in_its_next_call(store):
    flaky = Flaky()

    @whole
    async def order(job: AsyncJobContext) -> None:
        await job.step("charge", flaky, "charge")
        await job.step("cancel", added.cancel, tidy=True)
        async with asyncio.TaskGroup() as group:
            group.create_task(job.receive(A))
            try:
                await asyncio.sleep(0.6)
                await job.step("ship", flaky, "ship")
            except JobCancelled:
                await job.step("refund", flaky, "refund")

    added = await store.queue(order).add()
    job, warnings = await ended(store, added, order)
    assert (job.status, flaky.calls, warnings) == ("cancelled", {"charge": 1, "refund": 1}, [])


@pytest.mark.usefixtures("short_grace")
async def test_a_handler_may_wait_for_a_lock_that_a_slow_refund_holds(store):
    flaky = Flaky()

    @whole
    async def order(job: AsyncJobContext) -> None:
        lock = asyncio.Lock()
        async with asyncio.TaskGroup() as group:
            for part in "abc":
                group.create_task(booking(job, flaky, part, lock, 0.4))

    job, warnings = await cancelled(store, order)
    assert (job.status, flaky.calls, warnings) == ("cancelled", {"charge": 3, "refund": 3}, [])


async def test_a_body_that_goes_on_to_start_a_task_gets_the_cancel_there(store):
    flaky = Flaky()

    @whole
    async def order(job: AsyncJobContext) -> None:
        places = asyncio.Semaphore(2)
        try:
            async with asyncio.TaskGroup() as group:
                for part in "abcde":
                    await places.acquire()
                    task = group.create_task(booking(job, flaky, part))
                    task.add_done_callback(lambda _: places.release())
        except* JobCancelled:
            await job.step("mail", flaky, "mail")

    job, warnings = await cancelled(store, order)
    assert (job.status, flaky.calls, warnings) == ("cancelled", {"charge": 2, "refund": 2, "mail": 1}, [])


async def test_a_function_that_waits_for_an_event_still_gets_the_cancel(store):
    flaky = Flaky()

    @whole
    async def order(job: AsyncJobContext) -> None:
        await job.step("charge", flaky, "charge")
        await job.step("cancel", added.cancel, tidy=True)
        watchdog, is_ready = asyncio.create_task(job.receive(B)), asyncio.Event()
        watchdog.add_done_callback(lambda _: is_ready.set())
        try:
            await is_ready.wait()
            await job.receive(A)
        except JobCancelled:
            await job.step("refund", flaky, "refund")

    added = await store.queue(order).add()
    job, _ = await ended(store, added, order)
    assert (job.status, flaky.calls) == ("cancelled", {"charge": 1, "refund": 1})


@pytest.mark.parametrize("form", ["anyio", "as_completed"])
async def test_a_function_that_has_got_the_cancel_from_a_task_does_not_get_it_again(store, form):
    flaky, anyio = Flaky(), pytest.importorskip("anyio")

    @whole
    async def order(job: AsyncJobContext) -> None:
        await job.step("charge", flaky, "charge")
        try:
            if form == "anyio":
                async with anyio.create_task_group() as group:
                    group.start_soon(job.receive, A)
            else:
                await next(iter(asyncio.as_completed([job.receive(A)])))
        except* JobCancelled:
            pass
        await job.step("refund", flaky, "refund")

    job, warnings = await cancelled(store, order)
    assert (job.status, flaky.calls, warnings) == ("cancelled", {"charge": 1, "refund": 1}, [])
