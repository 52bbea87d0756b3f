"""With no options, changed code repeats no payment, and unchanged code is not held."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

import raftstate
from tests.models.queue.typed.cancelling import ended
from tests.models.queue.typed.payments.shop import HELD, deployed, hold_of, paying, version
from tests.models.queue.typed.running import A, B

pytestmark = pytest.mark.gate


@pytest.mark.parametrize(
    ("names", "then"),
    [(["card"], ["charge", "card"]), ([], ["charge"]), (["fee", "charge"], ["charge", "fee"])],
)
@pytest.mark.parametrize("is_answered", [False, True])
async def test_a_missed_payment_holds_the_job_until_a_rollback_or_an_answer(
    store, bank, names, then, is_answered
) -> None:
    old, new = paying(bank, "charge"), paying(bank, *names)

    job = await deployed(store, old, new)
    assert (hold_of(job), bank.booked) == ("held: payment charge", ["charge"])
    if is_answered:
        await job.send(HELD, True)
    await ended(store, job, new if is_answered else old)

    assert (job.status, bank.booked) == ("done", then if is_answered else ["charge"])


async def test_steps_without_keys_are_free_to_change(store, bank) -> None:
    @version
    async def old(job: raftstate.AsyncJobContext) -> None:
        await job.step("mail", str)
        await job.step("charge", bank.pay, "charge")
        await job.receive(A)

    @version
    async def new(job: raftstate.AsyncJobContext) -> None:
        await job.step("letter", str)
        await job.step("charge", bank.pay, "charge")
        await job.receive(A)
        await job.step("ship", bank.pay, "ship")

    job = await deployed(store, old, new)

    assert (job.status, bank.booked) == ("done", ["charge", "ship"])


async def test_a_missed_payment_keeps_a_loop_in_its_round(store, bank) -> None:
    @version
    async def new(job: raftstate.AsyncJobContext) -> None:
        await job.receive(A)
        await job.again()

    job = await deployed(store, paying(bank, "charge"), new)

    assert (hold_of(job), job.round) == ("held: payment charge", 1)


async def test_a_payment_may_move_into_a_step(store, bank) -> None:
    @version
    async def new(job: raftstate.AsyncJobContext) -> None:
        await job.step("checkout", lambda: job.step("charge", bank.pay, "charge"))
        await job.receive(A)
        await job.receive(B)
        await job.step("ship", bank.pay, "ship")

    job = await deployed(store, paying(bank, "charge"), new)
    await job.send(B, 1)
    await ended(store, job, new)

    assert (job.status, bank.booked) == ("done", ["charge", "ship"])


async def test_a_step_is_not_held_for_a_payment_two_steps_within_it(store, bank) -> None:
    begun = asyncio.Event()

    async def checkout(job):
        await job.step("charge", bank.pay, "charge")
        if not begun.is_set():
            begun.set()
            await asyncio.Future()

    async def sell(job):
        bank.pay("fee")
        await job.step("checkout", checkout, job)

    @version
    async def order(job: raftstate.AsyncJobContext) -> None:
        selling = asyncio.create_task(job.step("sell", sell, job))
        if job.tries == 1:  # neither outer step leaves an entry, as after a kill
            await begun.wait()
            selling.cancel()
            raise KeyError("a bug")
        await selling

    job, _ = await ended(store, await store.queue(order).add(), order)

    assert (job.status, bank.booked) == ("done", ["fee", "charge"])


async def test_a_payment_that_has_only_failed_counts_as_one(store, bank) -> None:
    bank.failing = ["charge"]

    @version
    async def old(job: raftstate.AsyncJobContext) -> None:
        await job.with_options(retries=1, wait=3_600, suspend_after=1).step("charge", bank.pay, "charge")

    job = await store.queue(old).add()
    async with store.worker(old):
        while not job.waiting_for:
            await job.refresh()
    await job.wake()
    await ended(store, job, paying(bank, "card"))

    assert (hold_of(job), bank.booked) == ("held: payment charge", [])


@pytest.mark.parametrize("has_failed_before", [False, True])
async def test_a_retry_ships_no_order_that_a_passing_bug_has_refunded(store, bank, has_failed_before) -> None:
    bugs = [True, *[False] * has_failed_before]
    bank.failing = ["ship"] * has_failed_before

    @version
    async def order(job: raftstate.AsyncJobContext) -> None:
        await job.step("charge", bank.pay, "charge")
        try:
            if bugs and bugs.pop():
                raise KeyError("a bug")
            await job.step("ship", bank.pay, "ship")
        except KeyError:
            await job.step("refund", bank.pay, "refund")
            raise

    job, _ = await ended(store, await store.queue(order).add(), order)

    # The carrier may have taken the failed shipment, so then the refund is the one that waits.
    expected = ("ship", ["charge"]) if has_failed_before else ("refund", ["charge", "refund"])
    assert (hold_of(job).removeprefix("held: payment "), bank.booked) == expected


async def test_a_retry_behind_a_semaphore_is_not_held(store, bank) -> None:
    bank.failing = ["charge 0"]

    @version
    async def order(job: raftstate.AsyncJobContext) -> None:
        alone = asyncio.Semaphore()

        async def sell(part):
            async with alone:
                for name in f"charge {part}", f"ship {part}":
                    await job.step(name, bank.pay, name)

        for error in filter(None, await asyncio.gather(*map(sell, range(2)), return_exceptions=True)):
            raise error

    job, _ = await ended(store, await store.queue(order).add(), order)

    assert (job.status, bank.booked) == ("done", ["charge 1", "ship 1", "charge 0", "ship 0"])


@pytest.mark.parametrize(("verb", "hold"), [("pay", None), ("charge", "held: payment pay 0")])
def test_payments_in_a_pool_of_threads_are_guarded(sync_store, bank, verb, hold) -> None:
    def release(verb):
        def order(job: raftstate.JobContext) -> None:
            with ThreadPoolExecutor(1) as pool:
                list(pool.map(lambda part: job.step(f"{verb} {part}", bank.pay, "charge"), range(1)))
            job.receive(A)
            job.step("ship", bank.pay, "ship")

        return version(order)

    job = sync_store.queue(release("pay")).add()
    sync_store.work(release("pay"), until_empty=True)
    job.send(A, 1)
    sync_store.work(release(verb), until_empty=True)
    job.refresh()

    assert (hold_of(job), bank.booked.count("charge")) == (hold, 1)


@pytest.mark.parametrize("pays", [False, True])
@pytest.mark.parametrize("has_ended", [False, True])
async def test_only_children_without_keys_let_a_fan_out_gain_one(store, bank, pays, has_ended) -> None:
    @raftstate.job
    async def mail(job: raftstate.AsyncJobContext, to: str) -> None:
        await job.step("send", bank.pay if pays else str, to)

    def release(*people):
        async def order(job: raftstate.AsyncJobContext) -> None:
            children = [await job.start(f"mail {to}", mail, to) for to in people]
            await job.receive(A)
            await job.join("all", children)

        return version(order)

    job = await deployed(store, release("bob"), release("ann", "bob"), *[mail] * has_ended)
    await ended(store, job, release("ann", "bob"), mail)

    expected = ("waiting", "held: payment mail bob", 1) if pays else ("done", None, 2)
    assert (job.status, hold_of(job), len(await job.children())) == expected


async def test_a_job_is_not_held_for_a_payment_that_outlived_its_outer_step(store, bank) -> None:
    begun, is_cut, strays = asyncio.Event(), asyncio.Event(), []

    async def late(job):
        await is_cut.wait()
        await job.step("tip", bank.pay, "tip")

    async def sell(job):
        if strays:
            return await job.step("charge", bank.pay, "charge")
        strays.append(asyncio.create_task(late(job)))
        begun.set()
        return await asyncio.Future()

    @version
    async def order(job: raftstate.AsyncJobContext) -> None:
        selling = asyncio.create_task(job.step("sell", sell, job))
        if job.tries == 1:
            await begun.wait()
            selling.cancel()
            await asyncio.wait([selling])
            is_cut.set()
            await strays[0]
            raise KeyError("a bug")
        await selling

    job, _ = await ended(store, await store.queue(order).add(), order)

    assert (job.status, bank.booked) == ("done", ["tip", "charge"])
