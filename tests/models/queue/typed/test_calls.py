"""Children, cancels and caught errors of typed jobs."""

import asyncio
from collections import Counter
from contextlib import suppress
from datetime import datetime

import pytest

import raftstate
from raftstate import AsyncJobContext, JobContext
from tests.models.queue.typed.running import DAY, Flaky, failure_of, run


@pytest.mark.gate
@pytest.mark.parametrize("at_once", [None, 1, 3])
async def test_map_keeps_the_order_and_its_limit(store, at_once):
    under_way, most = set(), []

    @raftstate.job
    async def square(job: AsyncJobContext, number: int) -> int:
        under_way.add(number)
        most.append(len(under_way))
        await asyncio.sleep(0.02)
        under_way.remove(number)
        return number**2

    @raftstate.job
    async def squares(job: AsyncJobContext) -> list[int]:
        return await job.map("none", square, []) + await job.map("all", square, range(40), at_once=at_once)

    job = await store.queue(squares).add(owner="ann")
    await run(store, squares, square)
    assert await job.result(0) == [number**2 for number in range(40)]
    assert (len(most), max(most) <= (at_once or 8)) == (40, True)
    assert {each.owner async for each in store.queue(square).jobs()} == {"ann"}


@pytest.mark.gate
async def test_retry_runs_only_the_items_that_have_died(store):
    flaky = Flaky("b", "d")

    @raftstate.job(retries=0)
    def item(job: JobContext, name: str) -> str:
        return flaky(name)

    @raftstate.job(retries=1)
    def items(job: JobContext) -> list[str]:
        return job.map("items", item, list("abcd"))

    job = await store.queue(items).add()
    await run(store, items, item)
    with pytest.raises(ConnectionError, match=r"^b"):
        await job.result(0)
    await job.retry()
    await run(store, items, item)
    assert (await job.result(0), flaky.calls) == (list("abcd"), Counter("abcdbd"))


@pytest.mark.gate
async def test_a_caught_error_of_a_child_comes_again_in_each_replay(store):
    flaky = Flaky("first")

    @raftstate.job(retries=0)
    async def child(job: AsyncJobContext, name: str) -> str:
        return flaky(name)

    @raftstate.job
    async def parent(job: AsyncJobContext) -> list[str]:
        with suppress(ConnectionError):
            return [await job.call("first", child, "first")]
        await job.sleep("a while", DAY)
        started = [await job.start(name, child, name) for name in ("second", "third")]
        return [await job.join("any", started, first=True), *await job.join("both", started)]

    job = await store.queue(parent).add()
    await run(store, parent, child)
    assert (await job.result(0))[1:] == ["second", "third"]
    assert flaky.calls == Counter(["first", "second", "third"])


async def directly(job, flaky):
    await job.step("ship", flaky, "ship")


async def in_gather(job, flaky):
    await asyncio.gather(job.step("ship", flaky, "ship"), job.step("other", str))


async def in_a_group(job, flaky):
    async with asyncio.TaskGroup() as group:
        group.create_task(directly(job, flaky))


async def awaited_later(job, flaky):
    task = asyncio.create_task(directly(job, flaky))
    await asyncio.wait([asyncio.create_task(asyncio.sleep(0.2))])
    await task


async def two_tasks_down(job, flaky):
    await asyncio.gather(in_a_group(job, flaky), job.step("other", str))


@pytest.mark.gate
@pytest.mark.case(121)
@pytest.mark.parametrize("ship", [directly, in_gather, in_a_group, awaited_later, two_tasks_down])
@pytest.mark.parametrize("in_a_task", ["nothing", "the refund", "all"])
async def test_a_refund_is_never_followed_by_the_shipment(store, ship, in_a_task):
    flaky = Flaky("ship", "crash")

    async def ship_or_refund(job):
        with suppress(Exception):
            await ship(job, flaky)
            return "shipped"
        refund = job.step("refund", flaky, "refund")
        await (asyncio.gather(refund) if in_a_task == "the refund" else refund)
        flaky("crash")
        return "refunded"

    @raftstate.job
    async def order(job: AsyncJobContext) -> str:
        work = ship_or_refund(job)
        return await (asyncio.create_task(work) if in_a_task == "all" else work)

    job = await store.queue(order).add()
    await run(store, order)
    assert (await job.result(0), flaky.calls) == ("refunded", {"ship": 1, "refund": 1, "crash": 2})


@pytest.mark.gate
async def test_the_same_holds_for_a_plain_function(store):
    flaky = Flaky("ship", "crash")

    @raftstate.job
    def order(job: JobContext) -> str:
        with suppress(Exception):
            return job.step("ship", flaky, "ship")
        return job.step("refund", flaky, "refund") + flaky("crash")

    job = await store.queue(order).add()
    await run(store, order)
    assert (await job.result(0), flaky.calls["ship"]) == ("refundcrash", 1)


@pytest.mark.gate
@pytest.mark.parametrize("form", ["a sibling goes on", "the function has not looked yet"])
async def test_an_error_that_nobody_has_handled_is_retried(store, form):
    flaky = Flaky("ship")

    async def sibling(job):
        await job.step("nap", asyncio.sleep, 0.2)
        await job.step("other", flaky, "other")

    @raftstate.job
    async def order(job: AsyncJobContext) -> None:
        if form == "a sibling goes on":
            for each in await asyncio.gather(directly(job, flaky), sibling(job), return_exceptions=True):
                if each is not None:
                    raise each
        else:
            task = asyncio.create_task(directly(job, flaky))
            await sibling(job)
            await task

    job = await store.queue(order).add()
    await run(store, order)
    assert (await job.result(0), flaky.calls) == (None, {"ship": 2, "other": 1})


@pytest.mark.gate
@pytest.mark.parametrize("form", ["plain", "async", "group"])
async def test_except_exception_does_not_swallow_a_cancel(store, form):
    flaky = Flaky()

    def plain(job):
        try:
            with suppress(Exception):
                job.sleep("trip", DAY)
            job.step("bill", flaky, "bill")
        except raftstate.JobCancelled:
            job.step("release", flaky, "release")
            job.sleep("a while", DAY)
            raise

    async def in_asyncio(job):
        try:
            with suppress(Exception):
                if form == "async":
                    await job.sleep("trip", DAY)
                async with asyncio.TaskGroup() as group:
                    group.create_task(job.sleep("other trip", DAY))
            await job.step("bill", flaky, "bill")
        except* raftstate.JobCancelled:
            await job.step("release", flaky, "release")
            await job.sleep("a while", DAY)
            raise

    trip = raftstate.job(plain if form == "plain" else in_asyncio)
    job = await store.queue(trip).add()
    await run(store, trip, skip=0)
    await job.cancel(tidy=True)
    await run(store, trip)
    await job.refresh()
    assert (job.status, job.error, flaky.calls) == ("cancelled", None, {"release": 1})


async def test_again_takes_typed_data(store):
    @raftstate.job
    async def count(job: AsyncJobContext, seen: frozenset[int]) -> frozenset[int]:
        return seen if len(seen) == 3 else await job.again(seen | {len(seen)})

    job = await store.queue(count).add(frozenset())
    await run(store, count)
    assert await job.result(0) == frozenset({0, 1, 2})


async def result_that_does_not_fit(job, flaky):
    await job.step("charge", lambda: Flaky(flaky("charge")))


async def name_used_twice(job, flaky):
    for _ in range(2):
        await job.step("charge", flaky, "charge")


async def time_without_a_zone(job, flaky):
    await job.step("charge", flaky, "charge")
    await job.sleep("until", datetime(2030, 1, 1))


async def too_many_waits(job, flaky):
    await job.step("charge", flaky, "charge")
    await asyncio.gather(*(job.sleep(f"nap {number}", DAY) for number in range(31)))


@pytest.mark.parametrize(
    ("pay", "text"),
    [
        (result_that_does_not_fit, "has done its work"),
        (name_used_twice, "a name of its own"),
        (time_without_a_zone, "needs a time zone"),
        (too_many_waits, "waits at once"),
    ],
)
async def test_no_handler_takes_a_refused_call_for_a_failure(store, pay, text):
    flaky = Flaky()

    async def order(job):
        with suppress(Exception):
            return await pay(job, flaky)
        return await job.step("invoice", flaky, "invoice")

    assert text in await failure_of(store, order)
    assert flaky.calls == {"charge": 1}


async def test_a_plain_function_dies_at_once_of_a_result_that_does_not_fit(store):
    flaky = Flaky()

    @raftstate.job
    def order(job: JobContext) -> None:
        with suppress(Exception):
            job.step("charge", lambda: Flaky(flaky("charge")))
        job.step("invoice", flaky, "invoice")

    job = await store.queue(order).add()
    await run(store, order)
    await job.refresh()
    assert (job.status, job.tries, flaky.calls) == ("dead", 1, {"charge": 1})
    assert await job.failed_step() == "charge"


@pytest.mark.gate
async def test_a_handler_gets_the_refusals_that_steps_and_children_have_failed_with(store):
    def refuse() -> None:
        raise raftstate.InvalidArgumentError("no such card")

    child = raftstate.job(name="child")(lambda job: job.step("charge", lambda: Flaky()))

    @raftstate.job
    def order(job: JobContext) -> str:
        with pytest.raises(raftstate.InvalidArgumentError, match="no such card"):
            job.step("charge", refuse)
        with pytest.raises(raftstate.InvalidArgumentError, match="has done its work"):
            job.call("child", child)
        job.sleep("a while", DAY)
        return "handled"

    job = await store.queue(order).add()
    await run(store, order, child)
    assert await job.result(0) == "handled"


async def test_a_step_finishes_although_its_sibling_has_made_a_mistake(store):
    flaky, has_charged = Flaky(), asyncio.Event()

    @raftstate.job
    async def order(job: AsyncJobContext) -> None:
        async def charge() -> None:
            flaky("charge")
            has_charged.set()
            await asyncio.sleep(0.05)
            await job.log("charged")

        async def sibling() -> None:
            await has_charged.wait()
            await job.emit("end" if job.tries == 1 else "mended")

        await asyncio.gather(job.step("charge", charge), sibling())

    job = await store.queue(order).add()
    await run(store, order)
    assert (await job.result(0), flaky.calls) == (None, {"charge": 1})


async def in_time(job, flaky):
    await asyncio.wait_for(directly(job, flaky), 600)


@pytest.mark.gate
@pytest.mark.parametrize("ship", [directly, in_gather, in_a_group, in_time, two_tasks_down])
@pytest.mark.parametrize("has_looked", [False, True])
@pytest.mark.parametrize("pause_s", [0, 0.01])
async def test_the_tasks_of_a_sibling_have_handled_what_it_has(store, ship, has_looked, pause_s):
    flaky = Flaky("charge")

    @raftstate.job(retries=1)
    async def order(job: AsyncJobContext) -> None:
        async def sibling() -> None:
            while not charge.done():  # noqa: ASYNC110 - it must not wait for the task itself
                await asyncio.sleep(pause_s)  # 0: it looks before the task's callbacks run
            with suppress(ConnectionError):
                if has_looked:
                    await charge
            await ship(job, flaky)

        charge = asyncio.create_task(job.step("charge", flaky, "charge"))
        for each in await asyncio.gather(charge, sibling(), return_exceptions=True):
            if isinstance(each, BaseException):
                raise each

    job = await store.queue(order).add()
    await run(store, order)
    await job.refresh()
    assert (job.status, flaky.calls["charge"]) == (("dead", 1) if has_looked else ("done", 2))


@pytest.mark.parametrize("form", ["in turn", "behind a semaphore"])
async def test_calls_that_an_error_has_left_out_lack_no_await(store, form):
    flaky, one = Flaky("a"), asyncio.Semaphore()

    async def limited(call):
        async with one:
            await call

    @raftstate.job(retries=0)
    async def order(job: AsyncJobContext) -> str:
        try:
            if form == "in turn":
                for call in [job.step(name, flaky, name) for name in "abc"]:
                    await call
            async with asyncio.TaskGroup() as group:
                for name in "abcd":
                    group.create_task(limited(job.step(name, flaky, name)))
        except* ConnectionError:
            await job.step("undo", flaky, "undo")
        return "undone"

    job = await store.queue(order).add()
    await run(store, order)
    assert (await job.result(0), flaky.calls["undo"]) == ("undone", 1)
