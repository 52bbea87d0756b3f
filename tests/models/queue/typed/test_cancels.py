"""Cancels, retries and `again` lose no work of a job's children, and leave none behind."""

import asyncio

import pytest

import raftstate
from raftstate import AsyncJobContext
from tests.models.queue.typed.running import DAY, A, B, Flaky, finished, run


@pytest.mark.gate
async def test_a_tidy_cancel_keeps_the_result_of_the_first_child_that_has_begun(store):
    ledger = []

    async def charge() -> int:
        await added.cancel(tidy=True)
        await asyncio.sleep(0.1)  # the parent runs meanwhile
        ledger.append(999)
        return 999

    @raftstate.job
    async def payment(job: AsyncJobContext) -> int:
        while not (await store.queue(order).job(added.id)).waiting_for:  # noqa: ASYNC110 - it has no event
            await asyncio.sleep(0.01)
        return await job.step("charge", charge)

    @raftstate.job
    async def order(job: AsyncJobContext) -> None:
        late = await job.start("never", payment, delay=DAY)
        await job.join("paid", [late, await job.start("pay", payment)], first=True)
        try:
            await job.receive(A)
        except raftstate.JobCancelled:
            await job.step("refund", ledger.append, -999)
            raise

    added = await store.queue(order).add()
    await run(store, order, payment, skip=0)
    await added.refresh()
    assert (added.status, ledger) == ("cancelled", [999, -999])


@pytest.mark.gate
async def test_a_task_group_within_a_step_hides_no_cancel(store):
    flaky = Flaky()

    async def outer(job):
        flaky("outer")
        await added.cancel(tidy=True)
        async with asyncio.TaskGroup() as group:
            group.create_task(job.step("ship", flaky, "ship"))

    async def order(job):
        try:
            await job.with_options(retries=1, wait=0).step("outer", outer, job)
        except (raftstate.JobCancelled, raftstate.JobCancelledError):
            await job.step("refund", flaky, "refund")
            await job.sleep("pause", DAY)
            raise

    added = await store.queue("order").add()
    await run(store, raftstate.job(cancel_scope="call")(order))
    await added.refresh()
    assert (added.status, flaky.calls) == ("cancelled", {"outer": 1, "refund": 1})


@pytest.mark.gate
@pytest.mark.parametrize("star", [False, True])
async def test_the_worker_warns_if_a_task_group_hides_a_cancel(store, caplog, star):
    @raftstate.job
    async def trip(job: AsyncJobContext) -> None:
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(job.receive(A)), group.create_task(job.receive(B))
        except* raftstate.JobCancelled:
            if star:
                await job.step("release", int)
            raise

    job = await finished(store, trip)
    await job.cancel(tidy=True)
    await run(store, trip)
    assert ("except*" in caplog.text) != star


@pytest.mark.gate
async def test_a_branch_with_nothing_to_undo_is_no_reason_for_that_warning(store, caplog):
    @raftstate.job(cancel_scope="job")
    async def trip(job: AsyncJobContext) -> None:
        async def book():
            try:
                await job.receive(A)
            except raftstate.JobCancelled:
                await job.step("release", int)
                raise

        async with asyncio.TaskGroup() as group:  # the function's own task gets the cancel last
            group.create_task(book())
            await job.receive(B)

    job = await finished(store, trip)
    await job.cancel(tidy=True)
    await run(store, trip)
    assert ((await job.timeline())[-1].status, "except*" in caplog.text) == ("cancelled", False)


@pytest.mark.gate
@pytest.mark.parametrize("moment", ["before its try", "between its steps"])
async def test_nothing_begins_below_a_cancel_that_is_still_on_its_way(store, monkeypatch, moment):
    flaky = Flaky()

    async def cancel_only_the_top() -> None:
        with monkeypatch.context() as patch:
            patch.setattr("raftstate.models.queue.cancelling._finish_pending", lambda *_: asyncio.sleep(0))
            await top.cancel(tidy=False)

    @raftstate.job
    async def payout(job: AsyncJobContext) -> None:
        flaky("try")
        await job.step("first", cancel_only_the_top)
        await job.step("second", flaky, "second")

    @raftstate.job
    async def pay_run(job: AsyncJobContext, depth: int) -> None:
        await (job.call("below", pay_run, depth - 1) if depth else job.call("payout", payout))

    top = await store.queue(pay_run).add(1)
    await run(store, pay_run)
    if moment == "before its try":
        await cancel_only_the_top()
    await run(store, payout)
    assert [job.status async for job in store.queue(payout).jobs()] == ["cancelled"]
    assert flaky.calls == ({} if moment == "before its try" else {"try": 1})


async def test_a_cancelled_child_begins_no_step_before_its_worker_hears_of_the_cancel(store, monkeypatch):
    flaky = Flaky()

    @raftstate.job
    async def payout(job: AsyncJobContext) -> None:
        await job.step("first", flaky, "first")
        await top.cancel(tidy=False)
        await job.step("second", flaky, "second")

    @raftstate.job
    async def pay_run(job: AsyncJobContext) -> None:
        await job.call("payout", payout)

    monkeypatch.setattr("raftstate.models.queue.worker.slots.RunningJob.stop", lambda running: None)
    top = await store.queue(pay_run).add()
    await run(store, pay_run, payout)
    assert [job.status async for job in store.queue(payout).jobs()] == ["cancelled"]
    assert flaky.calls == {"first": 1}


async def test_again_frees_the_old_steps_whatever_comes_first(store):
    @raftstate.job
    async def watch(job: AsyncJobContext, number: int) -> None:
        await job.progress(number)
        await job.step("fetch", str, f"page {number}")
        await (job.again(number + 1) if number < 3 else job.receive(A))

    await store.queue(watch).add(0)
    await run(store, watch)
    rows = (await store.range(*store.queue(watch)._rows.span())).kvs
    assert sum(b"page " in row.value for row in rows) == 1
