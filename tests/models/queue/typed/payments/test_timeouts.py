"""A step that a timeout of asyncio has cut does not run after its refund."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

import raftstate
from raftstate.models.queue.run import cuts
from tests.models.queue.typed.cancelling import ended
from tests.models.queue.typed.payments.shop import deployed, hold_of, paying, version
from tests.models.queue.typed.running import A, B

pytestmark = pytest.mark.gate


async def test_a_payment_that_a_timeout_has_cut_counts_as_one(store, bank) -> None:
    async def charge():
        bank.pay("charge")
        await asyncio.Future()

    @version
    async def old(job: raftstate.AsyncJobContext) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(0.5):
                await job.step("charge", charge)
        await job.receive(A)

    job = await deployed(store, old, paying(bank, "card"))

    assert (hold_of(job), bank.booked) == ("held: payment charge", ["charge"])


@pytest.mark.parametrize("form", ["two attempts", "within a step"])
async def test_each_cut_before_a_refund_is_repeated(store, bank, form) -> None:
    effects = []
    bugs = [form == "within a step"]

    async def ship():
        await asyncio.sleep(0 if effects else 60)
        effects.append("ship")

    async def deliver(job):
        for _ in range(2 if form == "two attempts" else 1):
            with suppress(TimeoutError):
                async with asyncio.timeout(0.5):
                    return await job.step("ship", ship)
        await job.step("refund", effects.append, "refund")
        if bugs and bugs.pop():
            raise KeyError("a bug")
        return None

    @version
    async def order(job: raftstate.AsyncJobContext) -> None:
        await (deliver(job) if form == "two attempts" else job.step("deliver", deliver, job))
        await job.receive(A)

    job = await deployed(store, order, order)

    assert (job.status, effects) == ("done", ["refund"])


@pytest.mark.parametrize("way", ["timeout", "wait_for", "timeout that began earlier"])
async def test_a_step_stays_cut_once_its_handler_has_made_a_call(store, bank, monkeypatch, way) -> None:
    monkeypatch.setattr(cuts, "_MARGIN_S", 0.1)
    effects = []

    async def ship():
        await asyncio.sleep(0 if effects else 60)
        effects.append("ship")

    @version
    async def order(job: raftstate.AsyncJobContext) -> None:
        try:
            if way == "wait_for":
                await asyncio.wait_for(job.step("ship", ship), 0.5)
            else:
                async with asyncio.timeout(1):
                    await job.step("pack", asyncio.sleep, 0 if way == "timeout" else 0.6)
                    await job.step("ship", ship)
        except TimeoutError:
            await job.step("refund", effects.append, "refund")
            await job.receive(A)
            await job.receive(B)

    job = await deployed(store, order, order)
    await job.send(B, 1)
    await ended(store, job, order)

    assert (job.status, effects) == ("done", ["refund"])


async def test_a_step_that_has_returned_after_its_cut_does_not_run_again(store, bank, monkeypatch) -> None:
    monkeypatch.setattr(cuts, "_MARGIN_S", 0)
    attempts = []

    async def ship():
        attempts.append("ship")
        await asyncio.sleep(60 if len(attempts) == 1 else 0)

    @version
    async def order(job: raftstate.AsyncJobContext) -> None:
        shipping = asyncio.create_task(job.step("ship", ship))
        await asyncio.wait([shipping], timeout=None if attempts else 0.5)
        shipping.cancel()
        await asyncio.wait([shipping])
        await job.step("note", str)
        if len(attempts) == 1:
            await job.step("ship", ship)
        await job.receive(A)

    job = await deployed(store, order, order)

    assert (job.status, attempts) == ("done", ["ship", "ship"])


@pytest.mark.parametrize("is_shipped_later", [False, True])
async def test_a_cut_stays_if_the_reaction_comes_after_the_handler(
    store, bank, monkeypatch, is_shipped_later
) -> None:
    monkeypatch.setattr(cuts, "_MARGIN_S", 0)

    async def ship():
        await asyncio.sleep(0 if bank else 60)
        bank.pay("ship")

    @version
    async def order(job: raftstate.AsyncJobContext) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(1):
                await job.step("pack", asyncio.sleep, 0.6)
                await job.step("ship", ship)
        await job.step("refund", bank.pay, "refund")
        if is_shipped_later:
            await job.step("ship", ship)
        await job.receive(A)

    job = await deployed(store, order, order)

    assert (job.status, bank.booked) == ("done", ["refund", *["ship"] * is_shipped_later])
