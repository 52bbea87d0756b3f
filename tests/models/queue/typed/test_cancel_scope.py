"""With `cancel_scope="job"`, a tidy cancel lands at one point. `tests/system/ledger` has more."""

import asyncio
import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

import raftstate
from raftstate import AsyncJobContext, JobCancelled
from raftstate.models.queue.run import slow_steps
from raftstate.models.queue.run.cancel import landing
from raftstate.models.queue.timeline.history import History
from tests.models.queue.typed.cancelling import cancelled, ended, whole
from tests.models.queue.typed.running import A, B, Flaky
from tests.support.waiting import until_async

pytestmark = pytest.mark.gate


def test_another_scope_is_refused():
    with pytest.raises(raftstate.InvalidArgumentError, match='"call" or "job", got \'task\''):
        raftstate.job(cancel_scope="task")


@pytest.mark.case(169)
async def test_a_group_lets_a_slow_handler_end_but_not_a_task_that_is_stuck(store):
    flaky = Flaky()

    async def refund() -> None:
        with suppress(TimeoutError):  # a timeout within a handler's step still works
            async with asyncio.timeout(0.1):
                await asyncio.Event().wait()
        flaky("refund")

    @whole
    async def order(job: AsyncJobContext) -> None:
        async def pay():
            try:
                await job.receive(B)
            except JobCancelled:
                await asyncio.gather(job.step("refund", refund))
                await job.step("mail", flaky, "mail")
                raise

        async def consume():
            await job.sleep("start", 0)
            await asyncio.Queue().get()

        async with asyncio.TaskGroup() as group:
            for each in (job.receive(A), pay(), consume()):
                group.create_task(each)

    job, warnings = await cancelled(store, order)
    assert (job.status, flaky.calls, warnings) == ("cancelled", {"refund": 1, "mail": 1}, [])


async def test_the_try_fails_if_the_undo_of_a_sibling_fails_after_the_function_has_ended(store):
    flaky = Flaky("refund")

    @whole
    async def order(job: AsyncJobContext) -> None:
        async def pay():
            try:
                await job.receive(B)
            except JobCancelled:
                await job.step("release", asyncio.sleep, 0.05)
                await job.step("refund", flaky, "refund")
                raise

        await asyncio.gather(job.receive(A), pay())

    job, warnings = await cancelled(store, order)
    assert (job.status, flaky.calls, warnings) == ("cancelled", {"refund": 2}, [])


async def test_a_task_that_swallows_the_cancel_in_a_loop_does_not_keep_the_job(store):
    @whole
    async def order(job: AsyncJobContext) -> None:
        async def listen():
            for number in range(100):
                with suppress(JobCancelled):
                    await job.receive(B, name=f"notice {number}")

        await asyncio.gather(job.receive(A), listen())

    assert (await cancelled(store, order))[0].status == "cancelled"


async def test_the_function_undoes_after_it_has_gathered_the_cancels(store):
    flaky = Flaky()

    @whole
    async def order(job: AsyncJobContext) -> None:
        ends = await asyncio.gather(job.receive(A), job.receive(B), return_exceptions=True)
        if all(isinstance(each, JobCancelled) for each in ends):
            await job.step("refund", flaky, "refund")

    job, _ = await cancelled(store, order)
    assert (job.status, flaky.calls) == ("cancelled", {"refund": 1})


async def test_the_cancel_lands_after_a_child_that_has_begun_and_holds_no_worker_meanwhile(store):
    @raftstate.job
    async def payment(job: AsyncJobContext) -> None:
        with suppress(JobCancelled):
            await job.receive(A)
        await job.receive(B)

    @whole
    async def order(job: AsyncJobContext) -> None:
        paying = asyncio.create_task(job.call("pay", payment))
        try:
            await asyncio.gather(paying, job.receive(B))
        except JobCancelled:
            seen.append(paying.done())
            raise

    seen = []
    job, _ = await cancelled(store, order, payment)
    assert ([wait.name for wait in job.waiting_for], seen) == (["pay"], [])
    await (await store.queue(payment).job((await job.children())[0].id)).send(B, 1)
    assert ((await ended(store, job, order, payment))[0].status, len(seen)) == ("cancelled", 1)


@pytest.mark.parametrize("form", ["call", "start"])
async def test_the_cancel_passes_over_a_child_that_refunds(store, form):
    flaky = Flaky("ship")

    @raftstate.job
    async def refund(job: AsyncJobContext) -> None:
        flaky("refund")

    @whole
    async def order(job: AsyncJobContext) -> None:
        try:
            await job.step("ship", flaky, "ship")
        except ConnectionError:
            await getattr(job, form)("refund", refund)
        await job.receive(A)

    job = await store.queue(order).add()
    await store.work(order, until_empty=True)
    await job.cancel(tidy=True)
    job, _ = await ended(store, job, order, refund)
    assert (job.status, flaky.calls) == ("cancelled", {"ship": 1, "refund": 1})


async def test_a_step_with_finished_inner_steps_runs_again_for_their_handler(store):
    flaky = Flaky()

    async def ship() -> None:
        await added.cancel(tidy=True)
        raise ConnectionError

    @whole
    async def order(job: AsyncJobContext) -> None:
        async def fulfil() -> None:
            await job.step("charge", flaky, "charge")
            try:
                await job.step("ship", ship)
            except JobCancelled:
                await job.step("refund", flaky, "refund")
                raise

        await job.step("fulfil", fulfil)

    added = await store.queue(order).add()
    job, warnings = await ended(store, added, order)
    assert (job.status, flaky.calls) == ("cancelled", {"charge": 1, "refund": 1})
    assert ["'ship' had only failed before the cancel" in each for each in warnings] == [True]


async def test_a_step_that_outlasts_its_minute_gets_the_cancel_in_an_inner_step(store, monkeypatch):
    monkeypatch.setattr(landing, "FINISH_S", 0.05)

    @whole
    async def agent(job: AsyncJobContext) -> None:
        async def talk() -> None:
            await added.cancel(tidy=True)
            for number in range(10_000):
                await job.step(f"turn {number}", asyncio.sleep, 0.01)

        await job.step("talk", talk)

    added = await store.queue(agent).add()
    assert (await ended(store, added, agent))[0].status == "cancelled"


async def test_a_worker_that_runs_within_an_except_block_spares_no_step(url):
    flaky = Flaky()

    @whole
    async def order(job: AsyncJobContext) -> None:
        await job.step("cancel", lambda: added[0].cancel(tidy=True))
        await job.step("charge", flaky, "charge")

    async def main():
        async with raftstate.connect_async(url, timeout=60) as store:
            added.append(await store.queue(order).add())
            return (await ended(store, added[0], order))[0].status

    def program():
        try:
            raise ImportError("no uvloop")
        except ImportError:
            return asyncio.run(main())

    added = []
    assert (await asyncio.to_thread(program), flaky.calls) == ("cancelled", {})


@pytest.mark.parametrize("scope", ["job", "call"])
@pytest.mark.case(170)
async def test_a_step_that_has_outlasted_the_grace_of_its_worker_finishes_first(store, monkeypatch, scope):
    monkeypatch.setattr(slow_steps, "SLOW_S", 0.01)
    flaky = Flaky()

    async def charge() -> None:
        flaky("charge")
        if flaky.calls["charge"] == 1:
            await asyncio.Event().wait()

    @raftstate.job(cancel_scope=scope)
    async def order(job: AsyncJobContext) -> None:
        await job.step("charge", charge)
        try:
            await job.receive(A)
        except JobCancelled:
            await job.step("refund", flaky, "refund")

    async def is_shown():
        return any(event.running for event in await added.timeline())

    added = await store.queue(order).add()
    async with store.worker(order, grace=0):
        await until_async(is_shown)
    await added.cancel(tidy=True)
    job, _ = await ended(store, added, order)
    assert (job.status, flaky.calls) == ("cancelled", {"charge": 2, "refund": 1})


# ---- wide jobs, and threads


async def test_the_tasks_of_a_wide_job_share_one_reading_of_its_history(store, monkeypatch):
    readings, read = [], History.read
    monkeypatch.setattr(History, "read", lambda *given: readings.append(1) or read(*given))

    @whole
    async def order(job: AsyncJobContext) -> None:
        await job.step("cancel", added.cancel, tidy=True)
        await asyncio.gather(*(job.step(f"ship {number}", int) for number in range(30)))

    added = await store.queue(order).add()
    await store.work(order, until_empty=True)
    assert len(readings) < 5


@pytest.mark.parametrize("scope", ["job", "call"])
@pytest.mark.parametrize("form", ["steps within a step", "refunds", "a timeout"])
def test_other_threads_cause_no_hold_and_no_warning(url, scope, form):
    flaky = Flaky()

    @raftstate.job(cancel_scope=scope)
    def order(job: raftstate.JobContext) -> None:
        def both(verb: str) -> None:
            with ThreadPoolExecutor(2) as pool:
                run_all = pool.map if (verb == "charge") == (form == "steps within a step") else map
                list(run_all(lambda part: job.step(f"{verb} {part}", flaky, verb), "ab"))

        job.step("pay", both, "charge")
        try:
            job.receive(A)
        except JobCancelled:
            if form == "a timeout":
                job.with_options(timeout=60).step("undo", lambda: job.step("all", flaky, "refund"))
            else:
                both("refund")
            raise

    with raftstate.connect(url, timeout=60) as store:
        job = store.queue(order).add()
        store.work(order, until_empty=True)
        job.cancel(tidy=True)
        store.work(order, until_empty=True)
        job.refresh()
        warnings = [event.error for event in job.timeline() if event.kind == "warning"]
    assert (job.status, flaky.calls["refund"], warnings) == ("cancelled", 1 if form == "a timeout" else 2, [])


async def test_a_worker_that_stops_gives_back_a_job_whose_cancel_waits_for_a_refused_refund(store):
    flaky, is_undoing, may_refund = Flaky("ship"), asyncio.Event(), asyncio.Event()

    async def release() -> None:
        await added.cancel(tidy=True)
        is_undoing.set()
        await may_refund.wait()

    @whole
    async def order(job: AsyncJobContext) -> None:
        async def ship() -> None:
            try:
                await job.step("ship", flaky, "ship")
            except ConnectionError:
                await job.step("release", release)
                await job.step("refund", flaky, "refund")

        async def mail() -> None:
            await job.step("look", is_undoing.wait)
            asyncio.get_running_loop().call_later(0.5, may_refund.set)
            has_looked.set()
            await job.step("mail", flaky, "mail")

        await asyncio.gather(ship(), mail())

    added, has_looked = await store.queue(order).add(), asyncio.Event()
    async with asyncio.timeout(20), store.worker(order, grace=50) as worker:
        await has_looked.wait()
        worker.stop()
    job, warnings = await ended(store, added, order)
    assert (job.status, flaky.calls, warnings) == ("cancelled", {"ship": 1, "refund": 1}, [])


async def refund_in_a_sibling(job: AsyncJobContext, marker: str) -> None:
    """The function ends with the cancel while another task refunds. The first refund hangs."""

    async def refund() -> None:
        if not os.path.exists(marker):  # noqa: ASYNC240
            os.mkdir(marker)
            await asyncio.Event().wait()

    async def pay() -> None:
        await job.step("charge", int)
        try:
            await job.receive(B)
        except JobCancelled:
            await job.step("refund", refund)
            raise

    async def wait() -> None:
        try:
            await job.receive(A)
        except JobCancelled:
            await job.step("look", until_async, lambda: asyncio.to_thread(os.path.exists, marker))
            raise

    await asyncio.gather(wait(), pay())


@raftstate.job(cancel_scope="job", wait=0, timeout=3)
async def whole_refund(job: AsyncJobContext, marker: str) -> None:
    await refund_in_a_sibling(job, marker)


@raftstate.job(wait=0, timeout=3)
async def plain_refund(job: AsyncJobContext, marker: str) -> None:
    await refund_in_a_sibling(job, marker)


@pytest.mark.parametrize("by", ["the timeout", "a worker's end"])
@pytest.mark.parametrize(
    ("order", "options"),
    [
        (whole_refund, {}),
        (plain_refund, {}),
        pytest.param(whole_refund, {"processes": 1}, marks=pytest.mark.processes),
    ],
    ids=["job", "call", "job in a process"],
)
@pytest.mark.case(200)
async def test_a_refund_that_is_cut_after_the_function_s_end_is_not_lost(store, tmp_path, order, options, by):
    async def steps_of(job):
        return [event.name for event in await job.timeline() if event.kind == "step" and not event.running]

    async def has_looked():
        return "look" in await steps_of(added)

    added = await store.queue(order).add(str(tmp_path / "refund"))
    await store.work(order, until_empty=True)
    await added.cancel(tidy=True)
    if by == "the timeout":
        await store.work(order, until_empty=True, **options)
    else:
        async with store.worker(order, grace=0.3, **options):
            await until_async(has_looked)
    job, warnings = await ended(store, added, order)
    is_refunded = "refund" in await steps_of(job)
    assert (job.status, len(warnings)) == ("cancelled", 0 if is_refunded else 1)
    assert is_refunded or order is plain_refund


# ---- a deploy while the handlers wait


@pytest.mark.parametrize("answer", [True, "a rollback"])
async def test_a_new_call_before_the_stored_cancel_of_its_task_is_held(store, answer):
    flaky = Flaky()

    def release(is_new):
        @raftstate.job(name="order", cancel_scope="job", timeout=4)
        async def order(job: AsyncJobContext) -> None:
            async def pay() -> None:
                await job.step("charge", flaky, "charge")
                if is_new:
                    await job.step("audit", int)
                try:
                    await job.receive(B)
                except JobCancelled:
                    await job.receive(A, name="may refund")
                    await job.step("refund", flaky, "refund")
                    raise

            await asyncio.gather(job.receive(A), pay())

        return order

    old, new = release(False), release(True)
    job, _ = await cancelled(store, old)
    await job.send(A, 1)
    job, _ = await ended(store, job, new)
    assert [wait.topic for wait in job.waiting_for] == ["raftstate.held"]
    if answer is True:
        await job.send("raftstate.held", True)
    job, _ = await ended(store, job, new if answer is True else old)
    assert (job.status, flaky.calls) == ("cancelled", {"charge": 1, "refund": 1})
