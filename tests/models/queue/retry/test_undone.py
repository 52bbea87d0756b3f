"""A retry never revives undone work. The tests judge the books, with default settings."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import AbstractContextManager, suppress
from datetime import timedelta
from pathlib import Path

import pytest

import raftstate
from raftstate.models import AsyncJob, Job
from raftstate.models.queue.retry.undone import is_refusal
from tests.models.queue.retry.shop import PACKED, Shop
from tests.models.queue.settling import settle

REFUNDED = [999, -999], 0
SHIPPED = [999], 1
PAID_ANEW = [999, -999, 999], 1


@pytest.fixture
def client(tmp_path: Path) -> Iterator[raftstate.Client]:
    with raftstate.connect(f"sqlite:///{tmp_path}/state.db", timeout=60) as client:
        yield client


@pytest.fixture
def shop(client: raftstate.Client) -> Shop:
    return Shop(client)


def refused(match: str) -> AbstractContextManager[object]:
    return pytest.raises(raftstate.FailedPreconditionError, match=match, check=is_refusal)


def pack(shop: Shop, job: Job) -> None:
    with suppress(raftstate.FailedPreconditionError):  # it has ended
        job.send(PACKED, True)
    shop.work()


def dead_child(shop: Shop) -> Job:
    [child] = shop.store.queue(shop.ship).jobs(status="dead")
    return child


# ---- cancels


@pytest.mark.parametrize("from_step", [None, "price", "packed", "refund"])
def test_a_refunded_order_is_not_revived(shop: Shop, from_step: str | None) -> None:
    job = shop.charged()
    job.cancel(tidy=True)
    shop.work()
    why = "has run 'refund' after its cancel, which may have undone 'charge'.* retry from the step 'charge'"
    for call in job.retry_plan, lambda name: job.retry(from_step=name):
        with refused(why):
            call(from_step)
    assert shop.store.queue(shop.order).retry_all(status="cancelled", from_step=from_step) == 0
    pack(shop, job)
    assert shop.books() == REFUNDED


def test_an_order_that_pays_anew_is_refunded_anew(shop: Shop) -> None:
    job = shop.charged()
    for _ in range(2):
        job.cancel(tidy=True)
        shop.work()
        assert "may also have undone the kept 'look up'" in job.retry_plan("charge").obstacles[0]
        assert job.retry(from_step="charge")
        shop.work()
    pack(shop, job)
    assert shop.books() == ([999, -999, 999, -999, 999], 1)


def test_a_cancel_that_has_undone_nothing_can_be_taken_back_again_and_again(client) -> None:
    @raftstate.job
    def order(job: raftstate.JobContext) -> None:
        for name in "ab":
            job.step(f"charge {name}", shop.book, job.id, 1)
            job.receive(PACKED, name=name)

    shop = Shop(client)
    job = client.queue(order).add(id="o")
    for tidy in True, False:
        shop.work(order)
        job.cancel(tidy=tidy)
        shop.work(order)
        assert job.retry()
        job.send(PACKED, True)
    shop.work(order)
    assert (job.result(0), shop.books()) == (None, ([1, 1], 0))


@pytest.mark.gate
def test_a_refund_that_has_died_goes_on_but_its_cancel_stays(shop: Shop) -> None:
    job = shop.charged()
    shop.is_refund_up = False
    job.cancel(tidy=True)
    shop.work()
    with refused("after its cancel"):
        job.retry(from_step="packed")
    shop.is_refund_up = True
    assert job.retry()
    pack(shop, job)
    assert shop.books() == REFUNDED


@pytest.mark.gate
def test_without_keys_each_step_may_have_been_undone(shop: Shop) -> None:
    booked = set[int]()

    @raftstate.job
    def trip(job: raftstate.JobContext) -> None:
        job.step("book", booked.add, 7)
        try:
            job.receive(PACKED)
        except raftstate.JobCancelled:
            job.step("release", booked.discard, 7)
            raise

    job = shop.store.queue(trip).add()
    shop.work(trip)
    job.cancel(tidy=True)
    shop.work(trip)
    with refused("may have undone 'book'"):
        job.retry(from_step="packed")
    assert job.retry(from_step="book")
    shop.work(trip)
    assert booked == {7}


@pytest.mark.gate
@pytest.mark.parametrize("has_run", [True, False])
def test_a_cancel_that_has_reached_a_child_is_not_taken_back(shop: Shop, has_run: bool) -> None:
    @raftstate.job
    def buyer(job: raftstate.JobContext) -> None:
        job.start("order", shop.order, None)
        job.receive(PACKED)

    job = shop.store.queue(buyer).add()
    shop.work(buyer, shop.order)
    job.cancel(tidy=True)
    if has_run:
        shop.work(buyer, shop.order)
    with refused("its cancel has reached its child 'order'"):
        job.retry(from_step="packed")


@pytest.mark.gate
async def test_a_refund_that_was_cut_short_counts_and_gets_a_new_key(store) -> None:
    keys = []
    is_slow = True

    async def refund() -> None:
        keys.append(raftstate.idempotency_key())
        while is_slow:  # noqa: ASYNC110
            await asyncio.sleep(0.01)

    async def order(job: AsyncJob) -> None:
        await job.step("charge", raftstate.idempotency_key)
        try:
            await job.receive("packed")
        except raftstate.JobCancelledError:
            await job.step("refund", refund)
            raise

    queue = store.queue("q")
    job = await queue.add()
    await settle(queue, order)
    await job.cancel(tidy=True)
    async with queue.worker(order, grace=0):
        while not any(each.running for each in await job.timeline()):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        await job.cancel(tidy=False)
    is_slow = False
    with refused("has run 'refund'"):
        await job.retry()
    await job.retry(from_step="charge")
    await settle(queue, order)
    await job.cancel(tidy=True)
    await settle(queue, order)
    assert len(set(keys)) == 2


# ---- errors


@pytest.mark.parametrize("cause", ["ship", "packed"])
def test_a_handled_error_is_dropped_only_with_the_payment(shop: Shop, cause: str) -> None:
    job = shop.refunded() if cause == "ship" else shop.charged()
    shop.work(skip=timedelta(days=8))
    for name in cause, "price":
        with refused(f"'refund' after the (error|timeout) of '{cause}', which may have undone 'charge'"):
            job.retry(from_step=name)
    assert job.retry()
    shop.work()
    assert shop.books() == REFUNDED
    assert job.retry(from_step="charge")
    pack(shop, job)
    assert shop.books() == PAID_ANEW


@pytest.mark.gate
def test_an_error_that_a_second_call_has_overcome_has_no_handler(shop: Shop) -> None:
    divisors = iter([0, 1, 1])

    @raftstate.job
    def order(job: raftstate.JobContext) -> None:
        job.step("charge", shop.book, job.id, 999)
        for _ in range(2):
            with suppress(ZeroDivisionError):
                job.step("label", lambda: 1 // next(divisors))
                break
        job.step("mail", int)

    job = shop.store.queue(order).add()
    shop.work(order)
    assert job.retry(from_step="label")


# ---- children


@pytest.mark.parametrize(
    "form", ["call", *(pytest.param(it, marks=pytest.mark.gate) for it in ("map", "join", "grandchild"))]
)
def test_the_child_of_a_refunded_order_stays_dead(client, caplog, form: str) -> None:
    shop = Shop(client, form)
    job = shop.refunded()
    child = dead_child(shop)
    for from_step in None, "ask":
        with refused("job 'o'.* has handled the error of 'ship"):
            child.retry(from_step=from_step)
    assert client.queue(shop.ship).retry_all() == 0
    assert "retry_all has skipped a job" in caplog.text

    job.retry(from_step="charge")
    with refused("has dropped 'ship"):
        child.retry()
    pack(shop, job)
    assert shop.books() == PAID_ANEW


@pytest.mark.gate
@pytest.mark.parametrize("form", ["call", "grandchild"])
def test_it_also_stays_dead_once_the_order_is_gone(client, form: str) -> None:
    shop = Shop(client, form)
    shop.refunded().delete()
    with refused("was told that 'ship' had failed"):
        dead_child(shop).retry()


@pytest.mark.gate
def test_a_child_that_has_outlived_its_parent_can_be_retried(shop: Shop) -> None:
    @raftstate.job
    def starter(job: raftstate.JobContext) -> None:
        job.start("ship", shop.ship, "o")

    job = shop.store.queue(starter).add()
    shop.work(starter)
    shop.is_carrier_up = False
    shop.work()
    job.delete()
    assert dead_child(shop).retry()


@pytest.mark.gate
@pytest.mark.parametrize("cause", ["cancel", "timeout"])
def test_a_child_that_had_not_begun_is_not_revived_after_the_refund(client, cause: str) -> None:
    shop = Shop(client, "join")
    job = shop.charged()
    job.send(PACKED, True)
    shop.work(shop.order)
    [child] = client.queue(shop.ship).jobs()
    if cause == "cancel":
        job.cancel(tidy=True)
        with refused("is being cancelled"):
            child.retry()
    shop.work(shop.order, skip=timedelta(days=2))
    child.cancel(tidy=False)
    with refused("its parent"):
        child.retry()
    assert shop.books() == REFUNDED


@pytest.mark.gate
def test_a_child_is_retried_until_its_parent_has_seen_the_error(client) -> None:
    shop = Shop(client, "call")
    job = shop.charged()
    job.send(PACKED, True)
    shop.work(shop.order)
    shop.is_carrier_up = False
    shop.work(shop.ship)
    shop.is_carrier_up = True
    assert dead_child(shop).retry()
    shop.work()
    assert shop.books() == SHIPPED


@pytest.mark.gate
def test_a_child_that_refunds_can_be_retried(shop: Shop) -> None:
    @raftstate.job(retries=0)
    def refund(job: raftstate.JobContext, id: str) -> None:
        job.step("book", shop.book, id, -999)

    @raftstate.job(retries=0)
    def order(job: raftstate.JobContext) -> None:
        job.step("charge", shop.book, job.id, 999)
        try:
            job.receive(PACKED)
        except raftstate.JobCancelled:
            job.start("refund", refund, job.id)
            raise

    job = shop.store.queue(order).add(id="o")
    shop.work(order)
    shop.is_refund_up = False
    job.cancel(tidy=True)
    shop.work(order, refund)
    shop.is_refund_up = True
    assert shop.store.queue(refund).retry_all() == 1
    shop.work(refund)
    assert shop.books() == REFUNDED


# ---- a job that waits


def test_a_waiting_job_is_retried_from_a_step_without_its_handlers(shop: Shop) -> None:
    job = shop.charged()
    assert job.retry_plan("price").again == ("price", "packed")
    assert job.retry(from_step="price")
    pack(shop, job)
    assert (job.result(0), shop.books()) == ("shipped", SHIPPED)
    assert [each.name for each in job.timeline() if each.kind == "warning"] == []


@pytest.mark.gate
def test_neither_its_parent_nor_its_children_see_it_end(shop: Shop) -> None:
    @raftstate.job
    def leaf(job: raftstate.JobContext) -> bool:
        return job.receive(PACKED)

    @raftstate.job
    def middle(job: raftstate.JobContext) -> bool:
        child = job.start("leaf", leaf, None)
        job.step("price", int)
        return job.join("all", [child])[0]

    @raftstate.job(retries=0)
    def top(job: raftstate.JobContext) -> bool:
        return job.call("middle", middle, None)

    job = shop.store.queue(top).add()
    shop.work(top, middle, leaf)
    [waiting], [below] = (shop.store.queue(each).jobs() for each in (middle, leaf))
    assert waiting.retry(from_step="price")
    job.refresh()
    assert [each.name for each in job.waiting_for] == ["middle"]
    below.send(PACKED, True)
    shop.work(top, middle, leaf)
    assert job.result(0) is True


# ---- the recipes of earlier manuals


@pytest.mark.gate
@pytest.mark.parametrize("form", ["step", "call"])
@pytest.mark.parametrize("from_step", [None, "look up", "price", "packed"])
@pytest.mark.parametrize("has_worker", [True, False])
@pytest.mark.parametrize("options", [{}, {"tidy": True}, {"tidy": False}], ids=str)
def test_a_cancel_and_then_a_retry_end_with_the_right_books(client, form, options, has_worker, from_step):
    shop = Shop(client, form)
    job = shop.charged()
    job.cancel(**options)
    if has_worker:
        shop.work()
    is_refunded = shop.books() == REFUNDED
    with suppress(raftstate.FailedPreconditionError):
        job.retry(from_step=from_step)
    pack(shop, job)
    if from_step == "look up":  # the plan says that it pays again
        assert shop.books() == (PAID_ANEW if is_refunded else ([999, 999], 1))
    else:
        assert shop.books() in (REFUNDED, SHIPPED)


@pytest.mark.gate
def test_a_message_of_the_wrong_type_is_replaced(shop: Shop) -> None:
    job = shop.charged()
    job.send("packed", "yes")
    shop.work()
    assert job.retry(from_step="packed")
    pack(shop, job)
    assert shop.books() == SHIPPED


async def test_a_refusal_says_that_the_refund_has_only_failed(store) -> None:
    async def order(job: AsyncJob) -> None:
        await job.step("charge", raftstate.idempotency_key)
        try:
            await job.step("ship", int, "no number")
        except ValueError:
            await job.step("refund", int, "no number")

    queue = store.queue("q", retries=0)
    job = await queue.add()
    await settle(queue, order)
    with refused("'refund' has only failed"):
        await job.retry(from_step="ship")
