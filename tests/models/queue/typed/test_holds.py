"""A replay that would go wrong is held, and others are not. `tests/system/ledger` judges more deploys."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass

import pytest

import raftstate
from raftstate import AsyncJobContext
from raftstate.models.queue.run import journal
from raftstate.models.queue.run.changes import fingerprints
from raftstate.models.queue.stored.wait_record import HELD
from tests.models.queue.concerns import add_cancelled, add_held, invoice, new_invoice
from tests.models.queue.typed.running import A, B, kinds_of

pytestmark = pytest.mark.gate


@pytest.fixture(autouse=True)
def short_waits(monkeypatch):
    monkeypatch.setattr(journal, "CALL_TIMEOUT_S", 0.3)


async def topics_of(job):
    await job.refresh()
    return [wait.topic for wait in job.waiting_for]


def pay_run(paid, invoices, form="step", is_concurrent=True):
    @raftstate.job(name="payment")
    async def payment(job: AsyncJobContext, invoice: str) -> None:
        paid.append(invoice)

    def pay(invoice: str) -> None:  # a replay has a quick path for plain functions
        paid.append(invoice)

    @raftstate.job(name="pay_run")
    async def function(job: AsyncJobContext) -> None:
        await (asyncio.gather(job.step("load", int)) if is_concurrent else job.step("load", int))
        for name in ("check", "approve"):  # from here on, the replay is straight
            await job.step(name, int)
        for number, each in enumerate(invoices):
            await getattr(job, form)(f"pay {number}", pay if form == "step" else payment, each)
            await job.receive(A, name=f"pause {number}")

    return function, payment


@pytest.mark.parametrize("form", ["step", "call", "start"])
@pytest.mark.parametrize("freed_by", ["a rollback", "yes"])
@pytest.mark.case(168)
async def test_a_call_that_would_repeat_another_is_held(store, form, freed_by):
    paid = []
    old, new = pay_run(paid, "xy", form), pay_run(paid, "yx", form)
    job = await store.queue(old[0]).add()
    await store.work(*old, until_empty=True)
    await job.send(A, 1), await job.send(A, 2)
    for answer in (None, False):
        if answer is not None:
            await job.send(HELD, answer)
        await store.work(*new, until_empty=True)
        assert (await topics_of(job), paid, job.tries) == ([HELD], ["x"], 0)
    assert "'pay 1' would repeat" in job.waiting_for[0].question
    if freed_by == "yes":
        await job.send(HELD, True)
    await store.work(*(new if freed_by == "yes" else old), until_empty=True)
    assert (await job.result(0), paid) == (None, ["x", "x" if freed_by == "yes" else "y"])
    assert [event.name for event in await job.timeline() if event.kind == "held"] == ["pay 1"]


@pytest.mark.parametrize(("invoices", "is_concurrent"), [("zy", True), ("xx", True), ("yx", False)])
async def test_changed_or_equal_arguments_are_no_reason(store, invoices, is_concurrent):
    old, new = (pay_run([], each, is_concurrent=is_concurrent) for each in ("xy", invoices))
    job = await store.queue(old[0]).add()
    await store.work(*old, until_empty=True)
    await job.send(A, 1), await job.send(A, 2)
    await store.work(*new, until_empty=True)
    assert await job.result(0) is None


async def deployed(store, release):
    """Run a job until it waits for A. Then send that, and let the next release go on."""
    job = await store.queue(release(False)).add()
    await store.work(release(False), until_empty=True)
    await job.send(A, 1)
    await store.work(release(True), until_empty=True)
    return job


async def test_the_first_call_of_a_gather_is_not_repeated_either(store):
    paid = []

    def release(is_new):
        @raftstate.job(name="pay_run")
        async def function(job: AsyncJobContext) -> None:
            invoices = enumerate("zyx" if is_new else "xy")
            await asyncio.gather(*(job.step(f"pay {at}", paid.append, each) for at, each in invoices))
            await job.receive(A)

        return function

    assert (await topics_of(await deployed(store, release)), paid) == ([HELD], ["x", "y"])


async def test_another_lambda_is_another_function(store):
    done = []

    def release(is_new):
        @raftstate.job(name="order")
        async def order(job: AsyncJobContext) -> None:
            await asyncio.gather(job.step("load", int))
            await job.step(
                "charge", *((done.append, "charge") if is_new else (lambda: done.append("charge"),))
            )
            await job.receive(A)
            await job.step("ship", lambda: done.append("ship"))

        return order

    assert (await topics_of(await deployed(store, release)), done) == ([], ["charge", "ship"])


class Account:
    def __init__(self, number: int) -> None:
        self.number = number

    def sync(self, *_: object) -> None:
        pass


@dataclass
class Charge:
    order: int = 7


@dataclass
class Receipt:
    order: int = 7


def post(*_: object) -> None:
    pass


def post_of_module(number):
    exec("def post(*_): pass", module := {"__name__": f"module{number}"})
    return module["post"]


LOOK_ALIKES = {
    "objects": lambda number: (post, Account(number)),
    "objects in data": lambda number: (post, {"account": Account(number)}),
    "methods": lambda number: (Account(number).sync,),
    "closures": lambda number: (lambda *_: number,),
    "modules": lambda number: (post_of_module(number),),
    "classes of data": lambda number: (post, [Charge, Receipt][number]()),
    "short lists": lambda number: (post, [0] * 5 + [number] + [0] * 5),
    "long lists": lambda number: (post, [0] * 50 + [number] + [0] * 50),
}


@pytest.mark.parametrize("form", LOOK_ALIKES)
async def test_a_call_that_only_looks_like_a_changed_one_is_not_held(store, form):
    def release(is_new):
        @raftstate.job(name="order")
        async def order(job: AsyncJobContext) -> None:
            first, second = map(LOOK_ALIKES[form], (0, 1))
            await asyncio.gather(job.step("first", *first, *["an option"] * is_new))
            await job.receive(A)
            await job.step("second", *second)

        return order

    job = await deployed(store, release)
    assert (await topics_of(job), job.status) == ([], "done")


@pytest.mark.parametrize("form", ["an argument", "a method"])
async def test_a_client_that_both_calls_share_hides_no_repeat(store, form):
    def release(is_new):
        @raftstate.job(name="pay_run")
        async def function(job: AsyncJobContext) -> None:
            client = Account(0)
            await asyncio.gather(job.step("load", int))
            for at, each in enumerate("yx" if is_new else "xy"):
                await job.step(f"pay {at}", *((client.sync,) if form == "a method" else (post, client)), each)
                await job.receive(A, name=f"pause {at}")

        return function

    assert await topics_of(await deployed(store, release)) == [HELD]


async def test_a_list_that_grows_is_not_encoded_whole_for_each_step(store, monkeypatch):
    lengths, encoded = [0], fingerprints._encoded
    monkeypatch.setattr(fingerprints, "_encoded", lambda it: lengths.append(len(encoded(it))) or encoded(it))

    @raftstate.job
    async def chat(job: AsyncJobContext) -> None:
        for turn in range(80):
            await asyncio.gather(job.step(f"turn {turn}", len, ["x" * 100] * turn))

    await store.queue(chat).add()
    await store.work(chat, until_empty=True)
    assert 0 < max(lengths) < 4_000


@pytest.mark.parametrize("is_caught", [True, False])
async def test_an_unknown_class_holds_no_job_that_fails_for_another_reason(store, is_caught):
    gone, runs = type("NoSuchKeyError", (KeyError,), {"__module__": "factory"}), []

    def get() -> None:
        raise gone

    def release(is_new):
        gone.__module__ = "an ended process" if is_new else "factory"

        @raftstate.job(name="order", wait=0)
        async def order(job: AsyncJobContext) -> None:
            runs.append(1)
            with suppress(KeyError if is_caught else gone):
                await job.step("get", get)
            if len(runs) == 2:
                raise ConnectionError("the database is restarting")
            await job.receive(A)

        return order

    job = await deployed(store, release)
    assert (await topics_of(job), job.status) == (([], "done") if is_caught else ([HELD], "waiting"))


async def test_a_yes_that_was_sent_before_the_hold_does_not_count(store):
    old, new = pay_run([], "xy"), pay_run([], "yx")
    job = await store.queue(old[0]).add()
    await store.work(*old, until_empty=True)
    await job.send(A, 1), await job.send(HELD, True)
    await store.work(*new, until_empty=True)
    assert await topics_of(job) == [HELD]


@pytest.mark.parametrize("answer", [True, False])
def test_a_person_says_whether_a_call_before_a_cancel_was_added(url, answer):
    with raftstate.connect(url, timeout=60) as store:
        [job] = add_held(store, "held")
        job.send(HELD, answer)
        store.work(new_invoice, until_empty=True)
        job.refresh()
        steps = [event.name for event in job.timeline() if event.kind == "step"]
        is_warned = any(event.kind == "warning" for event in job.timeline())
    expected = ["charge", "<audit>", "refund"] if answer else ["charge"]
    assert (job.status, steps, is_warned) == ("cancelled", expected, not answer)


def test_nothing_but_an_answer_puts_a_held_job_where_any_worker_takes_it(url):
    with raftstate.connect(url, timeout=60) as store:
        [job] = add_held(store, "held")
        job.send("other", 1), job.send(HELD, "yes"), job.wake(), store.queue(invoice).cancel_all()
        job.refresh()
        assert (job.due_at, store.queue(invoice).stats().waiting) == (None, 0)


def test_a_worker_replays_a_held_job_as_soon_as_it_may_claim_it(url):
    with raftstate.connect(url, timeout=60) as store:
        queue = store.queue(invoice)
        [job] = add_cancelled(store, invoice, "held")
        store.work(new_invoice, until_empty=True)
        queue.pause()
        with store.worker(invoice, ttl=2):  # it can't claim the job when it starts
            queue.resume()
            with pytest.raises(raftstate.JobFailedError, match="cancelled"):
                job.result(60)
        assert "refund" in [event.name for event in job.timeline()]


@pytest.mark.parametrize("limits", [{"limit": 1}, {"limit_per_key": 1}])
def test_a_rollback_frees_more_jobs_than_may_run_at_once(url, limits):
    with raftstate.connect(url, timeout=60) as store:
        queue = store.queue(invoice)
        jobs = [queue.add(key=key) for key in "aaabb"]
        store.work(invoice, until_empty=True)
        for job in jobs:
            job.cancel(tidy=True)
        store.work(new_invoice, until_empty=True)
        queue.set_limits(**limits)
        store.work(invoice, until_empty=True, threads=4)
        assert [queue.job(job.id).status for job in jobs] == ["cancelled"] * 5


@pytest.mark.parametrize("is_stored", [False, True])
@pytest.mark.case(167)
async def test_the_winner_of_a_race_stays_the_winner_although_it_gets_a_new_wait(store, is_stored):
    bought, has_bought = [], asyncio.Event()

    def release(has_wait):
        @raftstate.job(name="order")
        async def order(job: AsyncJobContext) -> None:
            async def ask(supplier):
                await job.step(f"quote {supplier}", has_bought.wait if supplier == "slow" else int)
                if has_wait and supplier == "fast":
                    await job.receive(B)
                return supplier

            asking = [asyncio.create_task(ask(each)) for each in ("fast", "slow")]
            winner = await next(iter(asyncio.as_completed(asking)))
            winner = await job.step("winner", str, winner) if is_stored else winner
            await job.step(f"buy from {winner}", bought.append, winner)
            has_bought.set()
            await asyncio.gather(*asking)
            await job.receive(A)

        return order

    job = await store.queue(release(False)).add()
    await store.work(release(False), until_empty=True)
    await job.send(A, 1)
    await store.work(release(True), until_empty=True)
    assert await topics_of(job) == ["b"]
    await job.send(B, 1)
    await store.work(release(True), until_empty=True)
    assert (await job.result(0), bought, "held" in await kinds_of(job)) == (None, ["fast"], False)


async def test_a_background_wait_does_not_wait_behind_a_new_wait(store):
    def release(has_wait):
        @raftstate.job(name="order")
        async def order(job: AsyncJobContext) -> None:
            async def prepare():
                if has_wait:
                    await job.receive(raftstate.Topic("new", int))
                await job.step("prepare", int)

            watchdog = asyncio.create_task(job.receive(B))
            await asyncio.gather(prepare())
            await job.receive(A)
            watchdog.cancel()

        return order

    job = await store.queue(release(False)).add()
    await store.work(release(False), until_empty=True)
    await job.send(A, 1)
    await store.work(release(True), until_empty=True)
    assert sorted(await topics_of(job)) == ["b", "new"]


async def test_an_error_that_unchanged_code_has_handled_in_one_step_is_not_raised_in_another(store):
    attempts = []

    def ship() -> None:
        attempts.append(1)
        if len(attempts) == 1:
            raise ConnectionError

    @raftstate.job
    async def order(job: AsyncJobContext) -> None:
        async def try_to_ship() -> None:
            with suppress(ConnectionError):
                await job.step("ship", ship)

        await job.step("first", try_to_ship)
        await job.receive(A)
        await job.step("second", try_to_ship)

    job = await store.queue(order).add()
    await store.work(order, until_empty=True)
    await job.send(A, 1)
    await store.work(order, until_empty=True)
    assert (await job.result(0), len(attempts)) == (None, 2)
