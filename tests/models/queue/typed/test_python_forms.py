"""Typed jobs take Python's forms of callables and annotations, and their calls behave as coroutines do."""

import asyncio
import functools
import inspect
import json
import sys
from dataclasses import dataclass
from typing import Generic, NotRequired, TypeVar

import pytest
from typing_extensions import ReadOnly, TypedDict

import raftstate
from raftstate import InvalidArgumentError
from raftstate.models.codec.shapes import result_shape, shape_of
from tests.models.queue.typed.running import failure_of, run
from tests.models.queue.typed.shop import Box

T = TypeVar("T")


@dataclass
class Hit:
    title: str


async def result_of(store, function, data=None):
    definition = raftstate.job(name="form", retries=0)(function)
    job = await store.queue(definition).add(data)
    await run(store, definition)
    return await job.result(timeout=5)


async def one() -> int:
    return 1


# ---- calls as coroutines


async def test_a_task_of_a_call_has_a_repr_and_a_state_before_and_after_it_runs(store):
    async def look(job):
        task = asyncio.create_task(job.step("one", one))
        before = repr(task), inspect.getcoroutinestate(task.get_coro())
        await task
        return [*before, repr(task), inspect.getcoroutinestate(task.get_coro())]

    pending, created, finished, closed = await result_of(store, look)
    assert "pending" in pending
    assert "finished" in finished
    assert (created, closed) == (inspect.CORO_CREATED, inspect.CORO_CLOSED)


async def test_an_awaitable_can_delegate_to_a_call(store):
    @dataclass
    class Traced:
        call: object

        def __await__(self):
            return (yield from self.call.__await__())

    async def traced(job):
        return await Traced(job.step("one", one))

    assert await result_of(store, traced) == 1


@pytest.mark.parametrize("use", [list, bool, inspect.getcoroutinestate])
async def test_a_call_that_is_used_without_await_still_fails_the_try(store, use):
    async def forgets(job):
        use(job.step("one", one))

    assert "was not awaited" in await failure_of(store, forgets)


async def test_calls_that_an_error_keeps_from_their_turn_lack_no_await(store):
    async def declined() -> int:
        await asyncio.sleep(0.01)
        raise KeyError("card")

    async def limited(job):
        turns = asyncio.Semaphore(1)

        async def in_turn(call):
            async with turns:
                return await call

        try:
            async with asyncio.TaskGroup() as group:
                for number, function in enumerate([declined, one, one, one]):
                    group.create_task(in_turn(job.step(f"try {number}", function)))
        except* KeyError:
            pass
        return await job.step("fallback", one)

    assert await result_of(store, limited) == 1


# ---- callables as jobs


def passing(function):
    return functools.wraps(function)(lambda *args: function(*args))


def made_async(function):
    @functools.wraps(function)
    async def call(*args):
        return function(*args)

    return call


def echo(job, hit: Hit) -> Hit:
    return hit


class Echo:
    async def __call__(self, job, hit: Hit) -> Hit:
        return hit


@pytest.mark.parametrize(
    "function",
    [
        functools.partial(Echo()),
        functools.partial(passing(Echo.__call__), None),
        passing(made_async(echo)),
        passing(Echo()),
        Echo().__call__,
    ],
)
async def test_a_coroutine_function_is_found_behind_all_that_wraps_it(store, function):
    assert await result_of(store, function, Hit("bees")) == Hit("bees")


def test_a_method_without_an_instance_and_a_callable_without_a_name_say_what_to_do():
    with pytest.raises(InvalidArgumentError, match="bound method"):
        raftstate.job(Echo.__call__)
    with pytest.raises(InvalidArgumentError, match="has no name"):
        raftstate.job(Echo())


# ---- annotations


@pytest.mark.skipif(sys.version_info < (3, 14), reason="annotations are evaluated at once")
async def test_a_job_may_name_classes_that_come_later_or_only_for_type_checkers(store):
    def later(job: OnlyForCheckers, hit: Later) -> Later:  # noqa: F821
        return hit

    definition = raftstate.job(later)

    @dataclass
    class Later:
        title: str

    job = await store.queue(definition).add(Later("bees"))
    await run(store, definition)
    assert await job.result() == Later("bees")


class Table(Generic[T]):
    def rows(self) -> list[T]: ...

    def parse(self, text: str, kind: type[T]) -> list[T]: ...


class Pages(Table[list[T]]):
    pass


class Hits(Pages[Hit]):
    pass


def extract(kind: type[T], text: str) -> T | None: ...


@pytest.mark.parametrize(
    ("function", "args", "value"),
    [
        (Table[Hit]().rows, (), [Hit("bees")]),
        (Hits().rows, (), [[Hit("bees")]]),
        (Table().parse, ("text", Hit), [Hit("bees")]),
        (extract, (Hit, "text"), Hit("bees")),
        (extract, (int, "text"), 7),
        (functools.partial(extract, Hit), ("text",), Hit("bees")),
        (asyncio.to_thread, (extract, Hit, "text"), Hit("bees")),
    ],
)
def test_a_type_variable_is_known_from_the_class_of_a_method_or_from_an_argument(function, args, value):
    shape = result_shape(function, args, "the result")
    assert shape.decode(shape.encode(value, "result"), "the result") == value


class Filter(TypedDict):
    title: "ReadOnly[NotRequired[str]]"


def test_a_read_only_key_may_be_optional():
    assert shape_of(Filter, "the data").convert({}, "the data") == {}


async def test_a_class_that_is_given_by_name_is_the_type_of_the_result(store):
    @raftstate.job
    async def extracting(job: raftstate.AsyncJobContext) -> bool:
        return type(await job.step("box", extract_box, "book", kind=Box)) is Box

    job = await store.queue(extracting).add()
    await run(store, extracting)
    assert await job.result(0)


Extracted = TypeVar("Extracted")


def extract_box(label: str, *, kind: type[Extracted]) -> Extracted:
    return kind(label)


def test_a_function_without_its_context_is_refused():
    def doubled(number: int) -> int:
        return 2 * number

    async def mixed_up(job: raftstate.JobContext) -> None:
        pass

    for function, wanted in ((doubled, "JobContext"), (mixed_up, "AsyncJobContext")):
        with pytest.raises(raftstate.InvalidArgumentError, match=f"write `job: raftstate.{wanted}`"):
            raftstate.job(function)


@pytest.mark.gate
async def test_odd_characters_reach_a_client_that_splits_lines(store):
    @raftstate.job
    def talking(job: raftstate.JobContext) -> str:
        return job.stream("text", iter, ["a\u2028b\x85 \ud83d", "\ude00"])

    job = await store.queue(talking).add()
    await run(store, talking)
    lines = "".join([each async for each in job.events().sse()]).splitlines()
    events = [json.loads(line.removeprefix("data: ")) for line in lines if line.startswith("data: ")]
    assert "".join(each["data"] for each in events if each["kind"] == "token") == "a\u2028b\x85 \U0001f600"
