"""Data, results and messages of typed jobs come back as their classes, and mistakes say what they are."""

import asyncio
import functools
from collections.abc import Iterator
from dataclasses import dataclass
from decimal import Decimal

import pydantic
import pytest

import raftstate
from raftstate import AsyncJobContext, InvalidArgumentError, JobContext
from tests.models.queue.typed import shop
from tests.models.queue.typed.running import DAY, failure_of, run
from tests.models.queue.typed.shop import APPROVAL, Box, Order, box_for


class Request(pydantic.BaseModel):
    dry_run: bool = pydantic.Field(False, alias="dryRun")


REQUESTS = raftstate.Topic("requests", Request)


@pytest.mark.gate
async def test_values_come_back_as_their_classes_in_the_first_run_and_in_a_replay(store):
    seen = []

    @raftstate.job
    def label(job: JobContext, box: Box) -> Decimal:
        return Decimal(len(box.label))

    @raftstate.job
    async def ship(job: AsyncJobContext, request: Request) -> tuple[Box, Decimal]:
        box = await job.step("box", box_for, "book")
        seen.append(
            (request.dry_run, type(box), type(await job.step("again", asyncio.to_thread, box_for, "pen")))
        )
        assert await job.receive(REQUESTS) == Request(dryRun=True)
        return box, await job.call("label", label, box)

    job = await store.queue(ship).add(Request(dryRun=True))
    await job.send(REQUESTS, Request(dryRun=True))
    await run(store, ship, label)
    assert await job.result(0) == (box_for("book"), Decimal(17))
    assert (job.data, seen) == (Request(dryRun=True), [(True, Box, Box)] * 2)
    assert (await store.queue("ship").job(job.id)).data == {"dry_run": True}


async def test_wrong_data_and_messages_are_refused_before_they_are_stored(store):
    queue = store.queue(shop.order)
    with pytest.raises(InvalidArgumentError, match="Order"):
        await queue.add("book")
    job = await queue.add(Order(("book",)))
    with pytest.raises(InvalidArgumentError, match="bool"):
        await job.send(APPROVAL, "yes")
    assert (await queue.stats()).waiting == 1


@pytest.mark.gate
async def test_a_class_gains_a_field_while_a_job_waits_and_an_older_worker_leaves_the_job_to_a_newer(store):
    @dataclass
    class Old:
        text: str

    @dataclass
    class New:
        text: str
        urgent: bool = False

    def deploy(kind):
        async def note(job, data):
            await job.sleep("a while", DAY)
            return [data.text, getattr(data, "urgent", None)]

        note.__annotations__["data"] = kind
        return raftstate.job(wait=DAY)(note)

    old, new = deploy(Old), deploy(New)
    first, second = await store.queue(old).add(Old("a")), await store.queue(new).add(New("b", True))
    await run(store, old, skip=0)
    await second.refresh()
    assert (second.status, second.tries, "'urgent'" in second.error) == ("waiting", 1, True)
    await run(store, new)
    assert [await first.result(0), await second.result(0)] == [["a", False], ["b", True]]


async def test_no_handler_takes_a_result_that_does_not_fit_for_a_failed_step(store):
    effects = []

    def charge() -> int:
        effects.append("charge")
        return 7

    @raftstate.job(retries=0)
    async def pay(job: AsyncJobContext) -> None:
        try:
            await job.step("charge", steps.pop())
        except Exception:  # noqa: BLE001 - as programs do
            await job.step("refund", effects.append, "refund")
        await job.sleep("a while", DAY)

    steps = [box_for, charge]
    job = await store.queue(pay).add()
    await run(store, pay)
    with pytest.raises(InvalidArgumentError, match=r"step 'charge'.*Box"):
        await job.result(0)
    assert effects == ["charge"]


async def test_an_annotation_that_cannot_come_back_is_refused_before_the_function_runs(store):
    calls = []

    def price() -> Iterator[str]:
        calls.append("price")
        return iter("1")

    async def priced(job):
        await job.step("price", price)

    @raftstate.job
    def vague(job: JobContext, data: Iterator[str]) -> None:
        calls.append("vague")

    assert "the result of step 'price'" in await failure_of(store, priced)
    for use in (store.queue, store.worker):
        with pytest.raises(InvalidArgumentError, match="the data of job 'vague'"):
            use(vague)
    assert calls == []


async def test_a_step_without_an_annotation_must_return_plain_data(store):
    async def boxed(job):
        await job.step("box", lambda: box_for("book"))

    assert "nnotat" in await failure_of(store, boxed)


async def unnamed_step(job):
    await job.step(box_for, "book")


def unnamed_call(job):
    job.call(shop.pack, "book")


async def unnamed_sleep(job):
    await job.sleep(60)


async def asked_without_await(job):
    if job.receive(APPROVAL):
        await job.step("ship", pytest.fail, "shipped")


async def slept_without_await(job):
    job.sleep("cool off", DAY)
    await job.step("ship", pytest.fail, "shipped")


async def returned_without_await(job):
    return job.step("box", box_for, "book")


async def read_without_await(job):
    return job.step("box", box_for, "book").label


async def step_of_a_definition(job):
    await job.step("pack", shop.pack, "book")


async def call_of_a_function(job):
    await job.call("pack", box_for, "book")


async def called_directly(job):
    shop.pack(job, "book")


def async_step_in_a_plain_job(job):
    job.step("nap", asyncio.sleep, 0)


async def receive_without_a_topic(job):
    await job.receive("approval")


async def own_kind(job):
    await job.emit("end")


@pytest.mark.parametrize(
    ("function", "text"),
    [
        (unnamed_step, 'job.step() takes a name first, as in job.step("a name", load, path)'),
        (unnamed_call, "job.call() takes a name first"),
        (unnamed_sleep, "job.sleep() takes a name first"),
        (asked_without_await, "job.receive(<topic 'approval'>) was not awaited"),
        (slept_without_await, "job.sleep('cool off') was not awaited"),
        (returned_without_await, "job.step('box') was not awaited"),
        (read_without_await, "job.step('box') was not awaited"),
        (step_of_a_definition, "run it as a child, with job.call('pack', ...)"),
        (call_of_a_function, "a child must be a definition"),
        (called_directly, "job 'pack' is a definition, so a worker calls it"),
        (async_step_in_a_plain_job, "define the job with `async def`"),
        (receive_without_a_topic, "receive takes a topic"),
        (own_kind, "has its own events of the kind 'end'"),
    ],
    ids=lambda each: getattr(each, "__name__", ""),
)
async def test_a_mistake_in_a_call_says_what_to_do(store, function, text):
    assert text in await failure_of(store, function)


def two_arguments(job, first, second):
    pass


def yielding(job):
    yield


def wrong_handler(job):
    try:
        job.sleep("a while", DAY)
    except raftstate.JobCancelledError:
        job.step("undo", print)


async def test_mistakes_in_definitions_and_workers_say_what_to_do(store):
    mistakes = {
        "Put further arguments into a dataclass": lambda: raftstate.job(two_arguments),
        "can't yield": lambda: raftstate.job(yielding),
        "not JobCancelledError": lambda: raftstate.job(wrong_handler),
        'as in name="mail"': lambda: raftstate.job("mail"),
        "retries": lambda: raftstate.job(retries=-1)(unnamed_call),
        "cron": lambda: raftstate.job(schedule="every day"),
        "give them to @raftstate.job": lambda: store.queue(shop.pack, retries=1),
        "write @raftstate.job above": lambda: store.worker(box_for),
        "at least one": store.worker,
        "a name or a definition": lambda: store.queue(box_for),
        "two definitions have the name": lambda: store.worker(
            shop.pack, raftstate.job(name="pack")(own_kind)
        ),
        r"give it to store.work\(\)": lambda: store.queue(shop.pack).worker(shop.pack),
    }
    for text, mistake in mistakes.items():
        with pytest.raises(InvalidArgumentError, match=text):
            mistake()


async def test_a_plain_decorator_may_stand_between_a_definition_and_its_coroutine_function(store):
    async def box(job: AsyncJobContext, item: str) -> Box:
        return await job.step("box", box_for, item)

    definition = raftstate.job(functools.wraps(box)(lambda *arguments: box(*arguments)))
    job = await store.queue(definition).add("book")
    await run(store, definition)
    assert await job.result(0) == box_for("book")


@pytest.mark.gate
async def test_a_message_that_does_not_fit_tells_the_way_back(store):
    @raftstate.job(retries=0)
    async def ask(job: AsyncJobContext) -> bool:
        return await job.receive(raftstate.Topic("answer", bool), name="first")

    job = await store.queue(ask).add()
    await job.send("answer", "yes")
    await run(store, ask)
    with pytest.raises(InvalidArgumentError, match=r"Expected `bool`.*from_step='first'"):
        await job.result(0)
    await job.retry(from_step="first")
    await job.send("answer", True)
    await run(store, ask)
    assert await job.result(0) is True


@dataclass
class Flat:
    name: str
    numbers: list[int]


@pytest.mark.parametrize("wrong", [Flat(7, []), Flat("a", ["b"]), Flat("a", None), Flat("a", [[1]])])
async def test_a_simple_dataclass_with_a_wrong_field_is_refused(store, wrong):
    @raftstate.job
    def counting(job: JobContext, given: Flat) -> None:
        pass

    with pytest.raises(InvalidArgumentError, match="would not come back as Flat"):
        await store.queue(counting).add(wrong)
