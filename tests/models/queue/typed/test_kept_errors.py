"""Which errors a failed try keeps, and which steps and threads run again."""

import asyncio
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import count

import pytest

import raftstate
from raftstate import AsyncJobContext, JobContext
from raftstate.models.base.steps import threads
from raftstate.models.queue.run import journal
from tests.models.queue.typed.running import DAY, Flaky, finished, kinds_of, run


@pytest.mark.gate
async def test_a_background_step_runs_again_without_costing_a_try(store):
    flaky = Flaky("render")

    @raftstate.job(retries=1)
    async def invoice(job: AsyncJobContext) -> str:
        rendering = asyncio.create_task(job.step("render", flaky, "render"))
        await job.sleep("approval", DAY)
        return await rendering

    job = await finished(store, invoice)
    assert (await job.result(0), job.tries, flaky.calls["render"]) == ("render", 1, 2)


@pytest.mark.gate
async def test_collected_errors_all_get_their_retries(store, monkeypatch):
    monkeypatch.setattr(journal, "GAP_TIMEOUT_S", 0.02)
    flaky = Flaky(*"abcd")

    @raftstate.job(retries=1, strict=True)
    async def batch(job: AsyncJobContext) -> None:
        async def one(name):
            async with semaphore:
                await job.step(name, flaky, name)

        semaphore = asyncio.Semaphore(2)
        for error in filter(None, await asyncio.gather(*map(one, "abcdef"), return_exceptions=True)):
            raise error

    job = await finished(store, batch)
    assert (job.status, flaky.calls.total(), "changed" in await kinds_of(job)) == ("done", 10, False)


@pytest.mark.gate
@pytest.mark.parametrize("refunds", [False, True])
async def test_a_thread_of_a_pool_keeps_only_the_error_that_it_has_handled(store, refunds):
    flaky = Flaky("a", "b")

    @raftstate.job(retries=1)
    def batch(job: JobContext) -> None:
        def one(name):
            try:
                job.step(name, flaky, name)
            except ConnectionError:
                if refunds:
                    job.step(f"refund {name}", str)
                raise

        with ThreadPoolExecutor(1) as pool:
            futures = [pool.submit(one, name) for name in "abc"]
        for each in futures:
            each.result()

    job = await finished(store, batch)
    assert (job.status, flaky.calls.total()) == (("dead", 3) if refunds else ("done", 5))


@pytest.mark.gate
@pytest.mark.case(129)
@pytest.mark.parametrize("retried_by", ["the step", "the job"])
async def test_an_inner_refund_is_never_followed_by_the_shipment(store, caplog, retried_by):
    flaky = Flaky("ship")

    async def buy(job):
        try:
            await job.step("ship", flaky, "ship")
        except ConnectionError:
            await job.step("refund", flaky, "refund")
            raise

    @raftstate.job(retries=int(retried_by == "the job"))
    async def agent(job: AsyncJobContext) -> None:
        await job.with_options(retries=int(retried_by == "the step"), wait=0).step("buy", buy, job)

    job = await finished(store, agent)
    await job.retry()
    await run(store, agent)
    assert (flaky.calls, "may have undone its work" in caplog.text) == ({"ship": 1, "refund": 1}, True)


@pytest.mark.gate
@pytest.mark.case(130)
async def test_a_try_that_fails_before_it_repeats_a_refund_forgets_nothing(store):
    flaky = Flaky("ship")

    @raftstate.job(retries=2)
    async def order(job: AsyncJobContext) -> None:
        try:
            await job.step("ship", flaky, "ship")
        except ConnectionError:
            if job.tries != 2:
                await job.step("refund", flaky, "refund")
            raise

    await finished(store, order)
    assert flaky.calls == {"ship": 1, "refund": 1}


@pytest.mark.gate
async def test_a_wait_gives_no_retries_back_to_a_step_that_still_fails(store):
    attempts, has_polled = [], asyncio.Event()

    async def ask() -> None:
        attempts.append(1)
        has_polled.clear()
        await has_polled.wait()
        if len(attempts) < 10:
            raise ValueError

    @raftstate.job(retries=2)
    async def report(job: AsyncJobContext) -> None:
        async def poll():
            for number in count():
                await job.sleep(f"poll {number}", 0.01)
                has_polled.set()

        polling = asyncio.create_task(poll())
        await job.step("ask", ask)
        polling.cancel()

    assert ((await finished(store, report)).status, len(attempts)) == ("dead", 3)


@pytest.mark.gate
@pytest.mark.parametrize("form", ["to_thread", "a partial", "a plain function"])
async def test_a_thread_that_has_timed_out_is_not_started_beside_itself(store, monkeypatch, form):
    charges, may_return = [], threading.Event()

    def charge() -> str:
        charges.append(1)
        may_return.wait()
        return "receipt"

    def careful(job):
        return job.with_options(timeout=0.2 if job.tries == 1 else 600, retries=2, wait=0)

    def call(thread):
        if next(attempts):  # the first thread returns once the second try waits for it
            running = threads._running[thread._key]
            running.exception = lambda: may_return.set() or Future.exception(running)
        return original(thread)

    attempts, original = count(), threads.ThreadCall.__call__
    monkeypatch.setattr(threads.ThreadCall, "__call__", call)

    async def in_asyncio(job):
        function = (
            [partial(asyncio.to_thread, charge)] if form == "a partial" else [asyncio.to_thread, charge]
        )
        return await careful(job).step("charge", *function)

    plain = form == "a plain function"
    order = raftstate.job(name="order")(
        (lambda job: careful(job).step("charge", charge)) if plain else in_asyncio
    )
    try:
        job = await finished(store, order)
    finally:
        may_return.set()
    assert (await job.result(0), charges) == ("receipt", [1])


async def test_a_fallback_under_the_same_name_does_not_wait_for_a_thread(store):
    may_return = threading.Event()

    def fetch(host: str) -> str:
        return host if host == "good" or may_return.wait() else ""

    @raftstate.job(retries=0)
    def load(job: JobContext) -> str:
        with suppress(raftstate.StepTimeoutError):
            job.with_options(timeout=0.05).step("fetch", fetch, "hung")
        return job.with_options(timeout=30).step("fetch", fetch, "good")

    try:
        assert await (await finished(store, load)).result(0) == "good"
    finally:
        may_return.set()


def test_a_try_takes_over_no_error_of_an_earlier_thread():
    is_waiting = threading.Event()

    def fail():
        running = threads._running[second._key]
        running.exception = lambda: is_waiting.set() or Future.exception(running)
        later.append(pool.submit(second))
        is_waiting.wait()
        raise raftstate.ConflictError("the job is no longer with this worker")

    later, first, second = [], threads.ThreadCall("step", fail), threads.ThreadCall("step", lambda: "shipped")
    with ThreadPoolExecutor() as pool, pytest.raises(raftstate.ConflictError):
        first()
    assert later[0].result() == "shipped"


async def test_the_attempts_of_a_step_may_make_different_inner_calls(store, monkeypatch):
    monkeypatch.setattr(journal, "CALL_TIMEOUT_S", 600)
    monkeypatch.setattr(journal, "GAP_TIMEOUT_S", 0.02)
    flaky, left = Flaky("c"), ["a", "b", "c"]

    async def upload(job):
        async def one(name):
            left.remove(await job.step(name, flaky, name))

        await asyncio.gather(*map(one, list(left)))

    @raftstate.job(retries=0)
    async def backup(job: AsyncJobContext) -> None:
        await job.with_options(retries=1, wait=0).step("upload", upload, job)

    job = await finished(store, backup)
    assert (job.status, "changed" in await kinds_of(job)) == ("done", False)


@pytest.mark.gate
async def test_an_earlier_task_group_keeps_no_later_error(store):
    flaky = Flaky("quote", "render")

    @raftstate.job(retries=1)
    async def invoice(job: AsyncJobContext) -> None:
        with suppress(ExceptionGroup):
            async with asyncio.TaskGroup() as group:
                group.create_task(job.step("quote", flaky, "quote"))
        rendering = asyncio.create_task(job.step("render", flaky, "render"))
        await job.sleep("approval", DAY)
        await job.step("book", int)
        await rendering

    assert (await finished(store, invoice)).status == "done"
