"""With no options, a cancel runs the handlers, or names the payments that it leaves."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

import raftstate
from raftstate.models.interface.jobs import warned_count
from tests.models.queue.typed.cancelling import ended
from tests.models.queue.typed.payments.shop import HELD, deployed, hold_of, paying, version
from tests.models.queue.typed.running import A, B

pytestmark = pytest.mark.gate


@pytest.mark.parametrize("tidy", [True, False])
async def test_a_cancel_names_the_payments_that_no_handler_has_followed(store, bank, tidy) -> None:
    @version
    async def order(job: raftstate.AsyncJobContext) -> None:
        await job.step("mail", str)
        await job.step("charge", bank.pay, "charge")
        await job.receive(A)

    job, _ = await ended(store, await store.queue(order).add(), order)
    await job.cancel(tidy=tidy)
    _, warnings = await ended(store, job, order)

    assert warnings == ["'charge' may not have been undone: no handler of the cancel has followed"]
    assert (job.status, await warned_count(store.queue(order))) == ("cancelled", 1)


async def test_the_handler_of_a_sibling_hides_no_payment(store, bank) -> None:
    @version
    async def order(job: raftstate.AsyncJobContext) -> None:
        async def sell(part, topic):
            await job.step(f"charge {part}", bank.pay, part)
            try:
                await job.receive(topic)
            except raftstate.JobCancelled:
                if part == "a":
                    await job.step("refund a", bank.pay, "refund")
                raise

        await asyncio.gather(sell("a", A), sell("b", B))

    job, _ = await ended(store, await store.queue(order).add(), order)
    await job.cancel()
    _, warnings = await ended(store, job, order)

    assert [text.partition(" may not")[0] for text in warnings] == ["'charge b'"]


async def test_a_cancelled_map_names_the_payments_whose_results_its_handler_lacks(store, bank) -> None:
    @raftstate.job
    async def sell(job: raftstate.AsyncJobContext, item: str) -> None:
        if item == "late":
            await job.receive(A)
        await job.step("charge", bank.pay, item)

    @version
    async def order(job: raftstate.AsyncJobContext) -> None:
        await job.map("early", sell, ["known"])
        try:
            await job.map("items", sell, ["paid", "late"])
        except raftstate.JobCancelled:
            await job.step("refund known", bank.pay, "refund")
            raise

    job, _ = await ended(store, await store.queue(order).add(), order, sell)
    await job.cancel()
    _, warnings = await ended(store, job, order, sell)

    assert bank.booked == ["known", "paid", "refund"]
    assert warnings == ["'items[0]' may not have been undone: the cancelled map has returned no results"]


async def test_a_hard_cancel_names_the_payment_that_it_cuts(store, bank) -> None:
    async def charge(job_id):
        bank.pay("charge")
        await (await store.queue("order").job(job_id)).cancel(tidy=False)
        await asyncio.Future()

    @version
    async def order(job: raftstate.AsyncJobContext) -> None:
        await job.step("charge", charge, job.id)

    _, warnings = await ended(store, await store.queue(order).add(), order)

    assert [text.partition(" may not")[0] for text in warnings] == ["'charge'"]


async def test_a_job_that_only_waits_needs_a_worker_only_for_its_handler(store, bank) -> None:
    @raftstate.job
    async def idle(job: raftstate.AsyncJobContext) -> None:
        await job.receive(A)

    @raftstate.job
    async def prepaid(job: raftstate.AsyncJobContext) -> None:
        try:
            await job.receive(A)
        except raftstate.JobCancelled:
            await job.step("refund", bank.pay, "refund")

    jobs = [await store.queue(each).add() for each in (idle, prepaid)]
    await store.work(idle, prepaid, until_empty=True)

    assert [(await job.cancel(), job.status) for job in jobs] == [(True, "cancelled"), (True, "waiting")]
    job, warnings = await ended(store, jobs[1], prepaid)
    assert (job.status, bank.booked, warnings) == ("cancelled", ["refund"], [])


async def test_a_cancel_stops_a_running_job_that_makes_no_call(store) -> None:
    @version
    async def endless(job: raftstate.AsyncJobContext) -> None:
        await (await store.queue("order").job(job.id)).cancel()
        await asyncio.Future()

    job, _ = await ended(store, await store.queue(endless).add(), endless)

    assert job.status == "cancelled"


async def test_a_cancel_lets_a_child_finish_that_stands_before_recorded_calls(store, bank) -> None:
    @raftstate.job
    async def look(job: raftstate.AsyncJobContext) -> None:
        pass

    def release(has_child):
        async def order(job: raftstate.AsyncJobContext) -> None:
            await job.step("charge", bank.pay, "charge")
            try:
                if has_child:
                    await job.call("look", look)
                await job.receive(A)
                await job.receive(B)
            except raftstate.JobCancelled:
                await job.step("refund", bank.pay, "refund")
                raise

        return version(order)

    job = await deployed(store, release(False), release(False))
    await job.send("other", 1)
    await ended(store, job, release(True))  # no worker takes the child
    await job.cancel()
    await ended(store, job, release(True))
    while hold := hold_of(job):
        await job.send(HELD, hold == "held: cancel look")
        await ended(store, job, release(True), look)

    assert (job.status, bank.booked) == ("cancelled", ["charge", "refund"])
    assert [child.status async for child in store.queue(look).jobs()] == ["done"]


async def test_a_held_job_refuses_a_tidy_cancel(store, bank, caplog) -> None:
    job = await deployed(store, paying(bank, "charge"), paying(bank, "card"))

    with pytest.raises(raftstate.FailedPreconditionError, match="tidy=False"):
        await job.cancel()
    assert await store.queue("order").cancel_all() == 0
    assert "1 held jobs were not cancelled" in caplog.text
    assert await job.cancel(tidy=False)


@pytest.mark.parametrize(
    ("first", "raises", "booked", "warning"),
    [
        ("charge", True, ["charge", "handler"], None),
        ("charge", False, ["charge", "handler"], "`except Exception` has caught the cancel"),
        ("mail", True, ["handler"], None),
        (None, False, [], None),
    ],
)
async def test_a_plain_job_cannot_swallow_its_cancel(store, bank, first, raises, booked, warning) -> None:
    async def order(job):
        if first:
            await job.step(first, bank.pay if first == "charge" else str, first)
        try:
            await asyncio.gather(job.receive("go"))
        except Exception:
            await job.step("handler", bank.pay, "handler")
            if raises:
                raise
        for _ in range(3):
            with suppress(Exception):
                await job.step("ship", bank.pay, "ship")

    orders = store.queue("orders")
    job = await orders.add()
    await orders.work(order, until_empty=True)
    await job.cancel()
    await orders.work(order, until_empty=True)
    await job.refresh()

    warnings = [event.error for event in await job.timeline() if event.kind == "warning"]
    assert (job.status, bank.booked) == ("cancelled", booked)
    assert [warning in text for text in warnings] == [True] * bool(warning)


async def test_naming_the_cancel_elsewhere_lets_no_plain_loop_swallow_it(store, bank) -> None:
    async def order(job):
        with suppress(raftstate.JobCancelledError):
            for part in "ab":
                with suppress(Exception):
                    await job.step(f"charge {part}", bank.pay, part)
                    await job.receive(part)

    orders = store.queue("orders")
    job = await orders.add()
    await orders.work(order, until_empty=True)
    await job.cancel()
    await orders.work(order, until_empty=True)
    await job.refresh()

    assert (job.status, bank.booked) == ("cancelled", ["a"])
    assert job._record.warning.startswith("'charge a' may not have been undone")


async def test_a_cancel_reaches_the_handler_of_a_round_without_steps(store, bank) -> None:
    async def order(job):
        if job.round == 1:
            await job.step("charge", bank.pay, "charge")
            await job.again()
        try:
            await job.receive("go")
        except Exception:
            await job.step("refund", bank.pay, "refund")
            raise

    orders = store.queue("orders")
    job = await orders.add()
    await orders.work(order, until_empty=True)
    await job.cancel()
    await orders.work(order, until_empty=True)

    assert bank.booked == ["charge", "refund"]


@pytest.mark.parametrize("is_parent_cancelled", [False, True])
async def test_a_child_without_calls_finishes_only_for_its_parent_s_cancel(
    store, is_parent_cancelled
) -> None:
    @raftstate.job
    async def ship(job: raftstate.AsyncJobContext) -> None:
        await (parent if is_parent_cancelled else await store.queue(ship).job(job.id)).cancel()
        await asyncio.sleep(0.5 if is_parent_cancelled else 600)

    @raftstate.job(retries=0)
    async def order(job: raftstate.AsyncJobContext) -> None:
        await job.call("ship", ship)

    parent = await store.queue(order).add()
    await store.work(order, ship, until_empty=True)

    assert [it.status async for it in store.queue(ship).jobs()] == [
        "done" if is_parent_cancelled else "cancelled"
    ]


async def test_a_cancel_between_rounds_ends_a_loop_without_payments(store) -> None:
    rounds = []

    async def order(job):
        rounds.append(job.round)
        if job.round == 1:
            await orders.pause()
            await job.again()

    orders = store.queue("orders")
    job = await orders.add()
    async with orders.worker(order):
        while job.round == 1:
            await job.refresh()

    assert (await job.cancel(), job.status, rounds) == (True, "cancelled", [1])


def test_a_plain_job_may_refund_in_a_pool_of_threads(sync_store, bank) -> None:
    def order(job):
        job.step("charge", bank.pay, "charge")
        try:
            job.receive("go")
        except raftstate.JobCancelledError:
            with ThreadPoolExecutor(1) as pool:
                pool.submit(job.step, "refund", bank.pay, "refund").result()
            raise

    orders = sync_store.queue("orders")
    job = orders.add()
    orders.work(order, until_empty=True)
    job.cancel()
    orders.work(order, until_empty=True)

    assert bank.booked == ["charge", "refund"]
