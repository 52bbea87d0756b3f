"""A tidy cancel doesn't retry a job that has nothing to undo, and warns if a job never gets it."""

import asyncio

import pytest
from msgspec.structs import replace

import raftstate
from raftstate import AsyncJobContext, JobCancelled
from raftstate.models.base.records import now_ms
from raftstate.models.queue.worker.peers import Peers
from tests.models.queue.typed.cancelling import ended
from tests.support.waiting import HANG_S, until_async

pytestmark = pytest.mark.gate
scopes = pytest.mark.parametrize("scope", ["call", "job"])


async def until_it_has_failed(job):
    async with asyncio.timeout(HANG_S):
        while not (job.tries and job.status == "waiting"):
            await asyncio.sleep(0.01)
            await job.refresh()


@scopes
@pytest.mark.parametrize("form", ["call", "map"])
async def test_a_failed_child_is_not_started_again_and_holds_up_no_refund(store, scope, form):
    effects = []

    @raftstate.job(wait=3_600, cancel_scope=scope)
    async def ship(job: AsyncJobContext, number: int) -> None:
        effects.append("ship")
        raise ConnectionError

    @raftstate.job(cancel_scope=scope)
    async def order(job: AsyncJobContext) -> None:
        await job.step("charge", effects.append, "charge")
        try:
            await (job.call("ship", ship, 1) if form == "call" else job.map("ship", ship, [1]))
        except JobCancelled:
            await job.step("refund", effects.append, "refund")
            raise

    job = await store.queue(order).add()
    async with store.worker(order, ship):
        await until_async(lambda: "ship" in effects)
        [child] = [each async for each in store.queue(ship).jobs()]
        await until_it_has_failed(child)
    await job.cancel(tidy=True)
    await child.refresh()
    assert child.status == "cancelled"
    job, warnings = await ended(store, job, order, ship)
    assert (job.status, effects, warnings) == ("cancelled", ["charge", "ship", "refund"], [])


@scopes
@pytest.mark.parametrize("times_out", [False, True])
@pytest.mark.parametrize("cancel_comes", ["during the try", "afterwards", "after retry"])
async def test_a_job_without_calls_is_not_tried_again(
    store, caplog, monkeypatch, scope, times_out, cancel_comes
):
    monkeypatch.setattr(Peers, "end_if_cancelled", lambda *_: asyncio.sleep(0))  # its worker hears of it late
    tries = []

    @raftstate.job(
        wait=0 if cancel_comes == "during the try" else 3_600,
        retries=0 if cancel_comes == "after retry" else 4,
        timeout=1 if times_out else None,
        cancel_scope=scope,
    )
    async def ship(context: AsyncJobContext) -> None:
        tries.append(context.tries)
        if cancel_comes == "during the try":
            await job.cancel(tidy=True)
        await asyncio.sleep(HANG_S if times_out else 0)
        raise ConnectionError

    job = await store.queue(ship).add()
    if cancel_comes == "afterwards":
        async with store.worker(ship):
            await until_it_has_failed(job)
        await job.cancel(tidy=True)
    if cancel_comes == "after retry":
        await store.work(ship, until_empty=True)
        await job.retry()
        await job.cancel(tidy=True)
    job, warnings = await ended(store, job, ship)
    assert (job.status, tries) == ("cancelled", [1])
    assert ["timed out" in each for each in warnings] == [True] * times_out
    assert "try 1" in caplog.text, "the log has the failure"


async def test_a_job_whose_result_is_too_large_has_not_raised(store):
    @raftstate.job
    async def report(context: AsyncJobContext) -> bytes:
        await job.cancel(tidy=True)
        return bytes(2_000_000)

    job = await store.queue(report).add()
    job, _ = await ended(store, job, report)
    assert job.status == "dead"


@pytest.mark.parametrize("is_typed", [True, False])
async def test_a_retried_job_whose_only_step_has_failed_names_it(store, is_typed):
    def charge() -> None:
        raise ConnectionError

    async def order(context: AsyncJobContext) -> None:
        await context.step("charge", charge)

    async def work() -> None:
        if is_typed:
            await store.work(raftstate.job(retries=0)(order), until_empty=True)
        else:
            await queue.work(order, until_empty=True)

    queue = store.queue("order", retries=0)
    job = await queue.add()
    await work()
    await job.retry()
    await job.cancel(tidy=True)
    await work()
    await job.refresh()
    [warning] = [event.error for event in await job.timeline() if event.kind == "warning"]
    assert job.status == "cancelled"
    assert warning.startswith("'charge' may not have been undone")


@scopes
@pytest.mark.parametrize("fails", [True, False])
async def test_an_earlier_try_that_has_timed_out_gives_the_warning(store, scope, fails):
    """The cancel ends the job after a failure, or else while it runs. If both race, both may warn."""

    @raftstate.job(wait=0, timeout=1, cancel_scope=scope)
    async def ship(context: AsyncJobContext) -> None:
        await asyncio.sleep(HANG_S if context.tries == 1 else 0)
        await job.cancel(tidy=True)
        await asyncio.sleep(0 if fails else HANG_S)
        raise ConnectionError

    job = await store.queue(ship).add()
    job, warnings = await ended(store, job, ship)
    assert (job.status, {"timed out" in each for each in warnings}) == ("cancelled", {True})


@scopes
@pytest.mark.parametrize("child", ["has a step", "has no call", "is never retried"])
async def test_a_dead_child_s_error_reaches_its_handler_in_spite_of_a_cancel(store, scope, child):
    """The handler fails once before its refund."""
    effects = []

    @raftstate.job(retries=0)
    async def ship(context: AsyncJobContext) -> None:
        if child == "has a step":
            await context.step("address", int)
        await job.cancel(tidy=True)
        if child == "is never retried":
            raise raftstate.NonRetryableError("no such address")
        raise ConnectionError

    @raftstate.job(wait=0, cancel_scope=scope)
    async def order(context: AsyncJobContext) -> None:
        await context.step("charge", effects.append, "charge")
        try:
            await context.call("ship", ship)
        except (ConnectionError, raftstate.NonRetryableError):
            effects.append("lookup")
            if effects.count("lookup") == 1:
                raise TimeoutError from None
            await context.step("refund", effects.append, "refund")

    job = await store.queue(order).add()
    job, warnings = await ended(store, job, order, ship)
    assert effects[:3] == ["charge", "lookup", "lookup"]
    assert effects[3:] == ["refund"] if scope == "job" else "'charge'" in warnings[0]


async def test_a_parent_first_gets_the_error_of_a_dead_child(store, caplog):
    effects = []

    @raftstate.job(retries=0)
    async def ship(context: AsyncJobContext) -> None:
        await context.step("address", str)
        await job.cancel(tidy=True)
        raise ConnectionError

    @raftstate.job(wait=0, retries=1, cancel_scope="job")
    async def order(context: AsyncJobContext) -> None:
        await context.step("charge", effects.append, "charge")
        try:
            await context.call("ship", ship)
        except ConnectionError:
            await context.step("refund", effects.append, "refund")
            raise

    job = await store.queue(order).add()
    job, [warning] = await ended(store, job, order, ship)
    assert (job.status, effects) == ("dead", ["charge", "refund"])
    assert warning.endswith("Finished steps: 'charge', 'refund'. Children: 'ship'")
    assert "undo them" not in caplog.text


@scopes
async def test_the_log_says_how_to_end_a_child_whose_retry_holds_up_a_refund(store, scope, caplog):
    effects = []

    @raftstate.job(wait=3_600, cancel_scope=scope)
    async def ship(context: AsyncJobContext) -> None:
        await context.step("address", str)
        await job.cancel(tidy=True)
        raise ConnectionError

    @raftstate.job(cancel_scope=scope)
    async def order(context: AsyncJobContext) -> None:
        try:
            await context.call("ship", ship)
        except JobCancelled:
            await context.step("refund", effects.append, "refund")
            raise

    job = await store.queue(order).add(id="o")
    async with store.worker(order, ship):
        await until_async(lambda: "will run again" in caplog.text)
    assert caplog.text.count("Its parent 'o' may wait as long. tidy=False ends this job now") == 1
    [child] = [each async for each in store.queue(ship).jobs()]
    await child.cancel(tidy=False)
    job, _ = await ended(store, job, order, ship)
    assert (job.status, effects) == ("cancelled", ["refund"])


async def test_a_job_that_fails_between_two_steps_until_it_is_dead_names_the_finished_one(store):
    @raftstate.job(wait=0, retries=2, cancel_scope="job")
    async def order(context: AsyncJobContext) -> None:
        await context.step("charge", int)
        await job.cancel(tidy=True)
        raise ConnectionError

    job = await store.queue(order).add()
    job, [warning] = await ended(store, job, order)
    assert (job.status, job.tries) == ("dead", 3)
    assert warning.startswith("its work may not have been undone")
    assert warning.endswith("Finished steps: 'charge'")


@scopes
async def test_a_try_that_a_stopping_worker_has_put_back_has_not_raised(store, scope):
    effects = []

    async def charge() -> None:
        effects.append("charge")
        working.cancel()
        await asyncio.sleep(HANG_S)

    @raftstate.job(wait=0, cancel_scope=scope)
    async def order(context: AsyncJobContext) -> None:
        if context.tries == 1:
            raise ConnectionError
        await context.step("charge", int if effects else charge)
        try:
            await context.sleep("delivery", 3_600)
        except JobCancelled:
            await context.step("refund", effects.append, "refund")
            raise

    job = await store.queue(order).add()
    working = asyncio.create_task(store.work(order, grace=0))
    await asyncio.wait([working], timeout=HANG_S)
    await job.cancel(tidy=True)
    job, _ = await ended(store, job, order)
    assert (job.status, effects) == ("cancelled", ["charge", "refund"])


@pytest.mark.parametrize("has_step", [False, True])
async def test_the_warning_of_an_earlier_round_changes_nothing(store, has_step):
    @raftstate.job(wait=0, retries=2, cancel_scope="job")
    async def order(context: AsyncJobContext) -> None:
        if has_step:
            await context.step("charge", int)
        await job.cancel(tidy=True)
        raise ConnectionError

    job = await store.queue(order).add()
    await job.refresh()
    warned = replace(job._record, warning="of the last round", round_warned_ms=now_ms())
    assert await job._rows.move(job._record, warned)
    job, warnings = await ended(store, job, order)
    assert (job.status, job.tries) == (("dead", 3) if has_step else ("cancelled", 1))
    assert any("'charge'" in each for each in warnings) == has_step
