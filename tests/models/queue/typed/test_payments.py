"""With no options, a deploy, a cancel, an error or a timeout neither repeats a payment nor hides one."""

from __future__ import annotations

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

import raftstate
from raftstate.models.interface.jobs import warned_count
from raftstate.models.queue.run import cuts, journal
from tests.models.queue.typed.cancelling import ended
from tests.models.queue.typed.running import A, B

pytestmark = pytest.mark.gate

HELD = "raftstate.held"
version = raftstate.job(name="order", wait=0)


class Bank(dict):
    """Books each key once. Each name in `failing` fails once."""

    failing = ()

    def pay(self, what: str) -> None:
        key = raftstate.idempotency_key()
        if what in self.failing:
            self.failing.remove(what)
            raise ConnectionError(what)
        self.setdefault(key, what)

    @property
    def booked(self):
        return list(self.values())


@pytest.fixture
def bank(monkeypatch):
    monkeypatch.setattr(journal, "GAP_TIMEOUT_S", 0.1)
    monkeypatch.setattr(journal, "CALL_TIMEOUT_S", 0.3)
    return Bank()


def hold_of(job):
    return next((wait.name for wait in job.waiting_for if wait.topic == HELD), None)


async def deployed(store, old, new, *others):
    """Run a job until it waits for `A`, answer that, and let new code go on."""
    job = await store.queue(old).add()
    await store.work(old, *others, until_empty=True)
    await job.send(A, 1)
    return (await ended(store, job, new, *others))[0]


def paying(bank, *names):
    async def order(job: raftstate.AsyncJobContext) -> None:
        for name in names:
            await job.step(name, bank.pay, name)
        await job.receive(A)

    return version(order)


# ---- deploys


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


# ---- cancels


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


async def test_an_added_child_that_the_cancel_has_ended_raises_the_cancel(store, bank) -> None:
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
        await ended(store, job, release(True))

    assert (job.status, bank.booked) == ("cancelled", ["charge", "refund"])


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


# ---- timeouts of asyncio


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
        with suppress(TimeoutError):
            async with asyncio.timeout(None if attempts else 0.5):
                await job.step("ship", ship)
        await job.step("note", str)
        if len(attempts) == 1:
            await job.step("ship", ship)
        await job.receive(A)

    job = await deployed(store, order, order)

    assert (job.status, attempts) == ("done", ["ship", "ship"])


# ---- how long an id stays taken


@pytest.mark.parametrize(
    ("id", "pays", "keep", "days"),
    [
        ("order-7", True, None, 30),
        ("0123456789abcdef", True, None, 30),
        ("order-7", False, None, 1),
        (None, True, None, 1),
        ("order-7", True, 86_400, 1),
    ],
)
@pytest.mark.parametrize("end", ["done", "cancelled"])
async def test_a_job_with_a_payment_keeps_its_chosen_id(store, bank, id, pays, keep, days, end) -> None:
    @raftstate.job(keep=keep)
    async def order(job: raftstate.AsyncJobContext) -> None:
        await job.step("charge", bank.pay if pays else str, "charge")
        await job.receive(A)

    job, _ = await ended(store, await store.queue(order).add(id=id), order)
    await (job.send(A, 1) if end == "done" else job.cancel(tidy=False))
    await ended(store, job, order)

    assert (job.status, round((job._record.until_ms / 1_000 - time.time()) / 86_400)) == (end, days)
