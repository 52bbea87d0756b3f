"""A stopping worker records the steps that it interrupts, however young, so a tidy cancel lets them end."""

import asyncio
import threading
from itertools import count
from pathlib import Path

import pytest

import raftstate
from raftstate import AsyncJobContext, JobCancelled, JobContext
from raftstate.models.queue.run import slow_steps
from raftstate.models.queue.timeline.call_order import CallOrder
from tests.models.queue.typed.cancelling import ended
from tests.support.waiting import HANG_S, until_async

pytestmark = pytest.mark.gate
released = threading.Event()


def book(ledger: str, effect: str) -> bool:
    """Add an effect to a file, and return whether it is the first."""
    with Path(ledger).open("a") as file:
        is_first = file.tell() == 0
        file.write(f"{effect} ")
    return is_first


def charge(ledger: str) -> None:
    if book(ledger, "charge"):
        released.wait(HANG_S)
        raise ConnectionError


async def charge_async(ledger: str) -> None:
    if book(ledger, "charge"):
        await asyncio.sleep(HANG_S)


def order(job: JobContext, ledger: str) -> None:
    job.step("charge", charge, ledger)
    try:
        job.sleep("delivery", 3_600)
    except JobCancelled:
        job.step("refund", book, ledger, "refund")
        raise


async def order_async(job: AsyncJobContext, ledger: str) -> None:
    await job.step("charge", charge_async, ledger)
    try:
        await job.sleep("delivery", 3_600)
    except JobCancelled:
        await job.step("refund", book, ledger, "refund")
        raise


@pytest.mark.parametrize("scope", ["call", "job"])
@pytest.mark.parametrize("function", [order, order_async])
@pytest.mark.parametrize("processes", [None, pytest.param(1, marks=pytest.mark.processes)])
async def test_a_step_that_has_just_begun_is_undone(store, monkeypatch, tmp_path, scope, function, processes):
    monkeypatch.setattr(slow_steps, "SLOW_S", HANG_S)
    definition = raftstate.job(cancel_scope=scope)(function)
    ledger = tmp_path / "ledger"
    ledger.touch()
    released.clear()
    job = await store.queue(definition).add(str(ledger))
    async with store.worker(definition, grace=0, processes=processes):
        await until_async(ledger.read_text)
    await job.cancel(tidy=True)
    job, warnings = await ended(store, job, definition)
    released.set()
    assert (job.status, ledger.read_text(), warnings) == ("cancelled", "charge charge refund ", [])


@pytest.mark.parametrize("scope", ["call", "job"])
async def test_a_step_that_has_failed_since_the_stop_is_not_interrupted_any_more(store, scope):
    effects = []

    async def ship() -> None:
        effects.append("ship")
        await asyncio.sleep(HANG_S if effects == ["ship"] else 0)
        await job.cancel(tidy=True)
        raise ConnectionError

    @raftstate.job(wait=0, cancel_scope=scope)
    async def order(context: AsyncJobContext) -> None:
        try:
            await context.step("ship", ship)
        except JobCancelled:
            await context.step("refund", effects.append, "refund")
            raise

    job = await store.queue(order).add()
    async with store.worker(order, grace=0):
        await until_async(lambda: effects)
    job, _ = await ended(store, job, order)
    assert (job.status, effects) == ("cancelled", ["ship", "ship", "refund"])


@pytest.mark.parametrize("scope", ["call", "job"])
async def test_that_also_holds_while_an_interrupted_sibling_still_runs(store, scope):
    effects = []
    ship_has_failed = asyncio.Event()

    async def ship() -> None:
        effects.append("ship")
        if effects.count("ship") == 1:
            await asyncio.sleep(HANG_S)
        await until_async(lambda: effects.count("mail") > 1)
        await job.cancel(tidy=True)
        raise ConnectionError

    async def mail() -> None:
        effects.append("mail")
        await ship_has_failed.wait()

    async def ship_and_tell(context: AsyncJobContext) -> None:
        try:
            await context.step("ship", ship)
        except ConnectionError:
            ship_has_failed.set()
            raise

    @raftstate.job(wait=0, cancel_scope=scope)
    async def order(context: AsyncJobContext) -> None:
        await asyncio.gather(ship_and_tell(context), context.step("mail", mail))

    job = await store.queue(order).add()
    async with store.worker(order, grace=0):
        await until_async(lambda: len(effects) == 2)
    job, _ = await ended(store, job, order)
    assert (job.status, effects.count("ship")) == ("cancelled", 2)


@pytest.mark.timeout(10)
def test_steps_that_have_each_run_within_the_other_do_not_hang_the_search_for_inner_steps():
    order = CallOrder(count())
    for name, outer in [("a", None), ("b", "a"), ("b", None), ("a", "b"), ("charge", "a"), ("mail", "a")]:
        order.begin(name, outer)
    assert [order.may_run_in("charge", each) for each in ("a", "b", "mail")] == [True, True, False]


async def test_a_step_between_two_attempts_is_not_interrupted(store):
    attempts = []

    def charge() -> None:
        attempts.append("charge")
        raise ConnectionError

    @raftstate.job
    async def order(context: AsyncJobContext) -> None:
        await context.with_options(retries=1, wait=HANG_S, suspend_after=None).step("charge", charge)

    async def is_pausing():
        return any(event.kind == "attempt" for event in await job.timeline())

    job = await store.queue(order).add()
    async with store.worker(order, grace=0.1):
        await until_async(is_pausing)
    await job.cancel(tidy=True)
    job, _ = await ended(store, job, order)
    assert (job.status, attempts) == ("cancelled", ["charge"])
