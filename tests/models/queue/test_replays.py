"""A replay goes the way of the first run, and `retry()` gets past what a job has died of."""

from __future__ import annotations

import asyncio
import errno
import pickle
import re
from dataclasses import dataclass
from datetime import timedelta
from decimal import Decimal
from email.message import Message
from enum import Enum
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock
from urllib.error import HTTPError, URLError

import httpx
import pydantic
import pytest
from pydantic_core import PydanticCustomError

import raftstate
from raftstate.models import AsyncJob, AsyncQueue
from raftstate.models.queue.run.claim import JobClaim
from tests.models.queue import queues
from tests.models.queue.settling import DAY, Function, fail, settle, waits_of

queue = queues.queue


class Reason(Enum):
    NO_FUNDS = 51


@dataclass
class Card:
    status: int


class DeclinedError(Exception):
    def __init__(self, reason: Reason) -> None:
        super().__init__(f"declined: {reason.name}")
        self.reason, self.amount, self.card = reason, Decimal("9.99"), Card(3)


def refusal() -> httpx.HTTPStatusError:
    request = httpx.Request("POST", "http://127.0.0.1/pay", headers={"Authorization": "secret"})
    headers = {"Retry-After": "7", "Set-Cookie": "secret"}
    response = httpx.Response(429, headers=headers, json={"code": "slow"}, request=request)
    return httpx.HTTPStatusError("too many", request=request, response=response)


def caused() -> Exception:
    error = RuntimeError("outer")
    error.__cause__ = KeyError("inner")
    return error


@dataclass(slots=True)
class SlotsError(Exception):
    code: int


@dataclass(frozen=True)
class FrozenError(Exception):
    code: int


@dataclass(frozen=True, slots=True)
class FrozenSlotsError(Exception):
    code: int


class ExitGroup(ExceptionGroup):
    def __new__(cls, errors: list[Exception], code: int) -> ExitGroup:
        group = super().__new__(cls, "the batch has failed", errors)
        group.code = code
        return group


class OwnNewError(OSError):
    def __new__(cls, *_: object, **fields: int) -> OwnNewError:
        return super().__new__(cls, fields["code"])

    def __init__(self, *, code: int) -> None:
        self.code = code


class ProxyError(Exception):
    """Python 3.11 can't format it, because asking for its notes raises a KeyError."""

    def __getattr__(self, name: str) -> int:
        return {"code": 402}[name]


class Order(pydantic.BaseModel, extra="forbid"):
    counts: list[pydantic.PositiveInt]


class Login(pydantic.BaseModel, hide_input_in_errors=True):
    pin: int

    @pydantic.field_validator("pin")
    @classmethod
    def refuse(cls, pin: int) -> int:
        raise PydanticCustomError("weak", "the pin is weak", {"hint": "secret"})


def raised_by(function: Any, **arguments: object) -> Exception:
    with pytest.raises(ValueError) as caught:  # noqa: PT011 - any will do
        function(**arguments)
    return caught.value.with_traceback(None)


READS = {
    "slots": (SlotsError(code=402), lambda e: e.code),
    "frozen": (FrozenError(402), lambda e: e.code),
    "frozen slots": (FrozenSlotsError(402), lambda e: e.code),
    "own group": (ExitGroup([KeyError("a")], 3), lambda e: (e.code, e.message, repr(e.exceptions))),
    "own __new__": (OwnNewError(code=402), lambda e: e.code),
    "own __getattr__": (ProxyError("declined"), lambda e: (e.code, str(e))),
    "unicode": (raised_by((b"a" * 9_000 + b"\xff").decode), lambda e: (e.encoding, e.start, e.end, e.reason)),
    "pydantic": (
        raised_by(Order, counts=["x", 0]),
        lambda e: (e.title, e.errors(include_url=False, include_input=False), "errors for Order" in str(e)),
    ),
    "pydantic, large input": (
        raised_by(Order, counts="x" * 200_000),
        lambda e: e.errors(include_url=False, include_input=False),
    ),
    "pydantic, no JSON": (raised_by(Order, counts=b"\xff"), lambda e: e.errors()[0]["type"]),
    "pydantic, many errors": (raised_by(Order, counts=[0] * 5_000), lambda e: e.errors()[9]["loc"]),
    "pydantic, long key": (raised_by(Order, counts=[], **{"😀" * 9_000: 1}), lambda e: e.errors()[0]["type"]),
    "pydantic, missing field": (
        raised_by(pydantic.create_model("Settings", port=(int, ...)), a="a" * 50, b="secret", c="c" * 50),
        lambda e: e.errors()[0]["loc"],
    ),
    "pydantic, own type": (raised_by(Login, pin=1), lambda e: (e.errors()[0]["type"], e.errors()[0]["msg"])),
    "pydantic, hidden input": (raised_by(Login, pin="secret"), lambda e: e.errors()[0]["loc"]),
    "http": (
        refusal(),
        lambda e: (
            e.response.status_code,
            e.response.headers["retry-after"],
            e.response.json(),
            e.request.method,
        ),
    ),
    "own": (
        DeclinedError(Reason.NO_FUNDS),
        lambda e: (e.reason, e.amount, e.card, str(e).endswith("declined: NO_FUNDS")),
    ),
    "file": (
        OSError(errno.ENOENT, "no file", "a.txt"),
        lambda e: (e.errno, e.filename, str(e).endswith("'a.txt'")),
    ),
    "group": (
        ExceptionGroup("two", [KeyError(1), OSError()]),
        lambda e: (e.message.endswith("two"), [*map(type, e.exceptions)]),
    ),
    "cause": (caused(), lambda e: repr(e.__cause__)),
}


@pytest.mark.gate
@pytest.mark.parametrize("source", ["step", "child"])
@pytest.mark.parametrize("kind", READS)
async def test_an_error_comes_back_with_its_class_and_its_data(
    store: raftstate.AsyncClient, queue: AsyncQueue, kind: str, source: str
) -> None:
    (error, read), seen = READS[kind], []

    async def run(job: AsyncJob) -> None:
        if job.parent:
            raise error
        try:
            if source == "step":
                await job.step("pay", fail, error)
            await job.join("paid", [await job.start("pay", queue)])
        except type(error) as got:
            seen.append(read(got))
            await job.sleep("back off", DAY)

    job = await queue.add()
    await settle(queue, run, 2 * DAY)
    assert (await job.result(0), seen) == (None, [read(error)] * 2)
    assert not any(b"secret" in row.value for row in (await store.range(*queue._rows.span())).kvs)


@pytest.mark.gate
async def test_a_child_s_error_with_its_own_constructor_is_a_job_failed_error_too(queue: AsyncQueue) -> None:
    seen = []

    async def run(job: AsyncJob) -> None:
        if job.parent:
            raise DeclinedError(Reason.NO_FUNDS)
        try:
            await job.join("paid", [await job.start("pay", queue)])
        except raftstate.JobFailedError as error:
            seen.append(isinstance(error, DeclinedError) and "has failed for good" in error.message)
            await job.sleep("back off", DAY)

    await queue.add()
    await settle(queue, run, 2 * DAY)
    assert seen == [True, True]


@pytest.mark.case(115)
async def test_errors_come_back_in_the_order_in_which_they_happened(queue: AsyncQueue) -> None:
    caught, is_caught = [], asyncio.Event()

    async def late() -> None:
        await is_caught.wait()
        raise KeyError

    async def run(job: AsyncJob) -> None:
        try:
            await asyncio.gather(job.step("late", late), job.step("early", fail, OSError()))
        except (KeyError, OSError) as error:
            caught.append(type(error))
            is_caught.set()
            await job.sleep("back off", DAY)

    await queue.add()
    await settle(queue, run, 2 * DAY)
    assert caught == [OSError, OSError]


@pytest.mark.gate
async def test_a_replay_does_not_begin_a_step_that_a_task_group_has_cancelled(queue: AsyncQueue) -> None:
    effects, has_begun = [], asyncio.Event()

    async def charge() -> None:
        effects.append("charge")
        has_begun.set()
        await asyncio.sleep(600)

    async def book(job: AsyncJob) -> None:
        await has_begun.wait()
        await asyncio.sleep(0.1)
        await job.step("book", fail, KeyError())

    async def run(job: AsyncJob) -> None:
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(job.step("charge", charge))
                group.create_task(book(job))
        except* KeyError:
            await job.step("void", effects.append, "void")
        await job.sleep("later", DAY)

    await queue.add()
    await settle(queue, run, 2 * DAY)
    assert effects == ["charge", "void"]


async def test_a_time_that_is_over_counts_as_none(queue: AsyncQueue) -> None:
    times = iter([DAY, -DAY])

    async def run(job: AsyncJob) -> object:
        left = next(times)
        await job.start("later", "below", delay=left)
        await job.sleep("until then", left)
        return await job.receive("word", timeout=left.total_seconds(), default="late")

    job = await queue.add()
    await settle(queue, run, 2 * DAY)
    assert await job.result(0) == "late"


@pytest.mark.gate
async def test_only_a_retry_logs_again(store: raftstate.AsyncClient) -> None:
    queue, errors = store.queue("q", wait=0), [OSError()]

    async def leg(job: AsyncJob, name: str, days: int) -> None:
        await job.step(f"book {name}", int)
        await job.log(f"{name} waits")
        await job.sleep(name, days * DAY)
        await job.log(f"{name} is over")

    async def run(job: AsyncJob) -> None:
        await job.log("begins")
        await asyncio.gather(leg(job, "a", 1), leg(job, "b", 2))
        await job.log("ends")
        if errors:
            raise errors.pop()

    job = await queue.add()
    await settle(queue, run, 3 * DAY)
    lines = await job.logs()
    once = ["a is over", "a waits", "b is over", "b waits", "begins", "ends"]
    assert [sorted(line.message for line in lines if line.attempt == n) for n in (1, 2)] == [once, once]


@pytest.mark.gate
async def test_a_job_does_not_park_while_a_line_is_being_written(
    queue: AsyncQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def slowly(run: JobClaim, *puts: Any) -> None:
        await asyncio.sleep(0.3)
        await write(run, *puts)

    write, job = JobClaim.write, await queue.add()
    monkeypatch.setattr(JobClaim, "write", slowly)
    await settle(queue, lambda job: asyncio.gather(job.log("once"), job.sleep("a", DAY)), 2 * DAY)
    assert [line.message for line in await job.logs()] == ["once"]


@pytest.mark.gate
async def test_a_replay_that_takes_another_way_writes_its_new_lines(queue: AsyncQueue) -> None:
    async def run(job: AsyncJob) -> None:
        if not next(answers):
            await job.sleep("poll", DAY)
        await job.log("it has come")
        if job.data:
            await job.step("load", int)

    for has_step in (False, True):
        answers, job = iter([False, True]), await queue.add(has_step)
        await settle(queue, run, 2 * DAY)
        assert [line.message for line in await job.logs()] == ["it has come"]


def odd(**attributes: object) -> Exception:
    error = RuntimeError("odd")
    vars(error).update(attributes)
    return error


@pytest.mark.gate
@pytest.mark.parametrize(
    "error",
    [
        HTTPError("http://127.0.0.1/", 404, "Not Found", Message(), None),
        URLError(OSError("refused")),
        odd(
            headers={"x": "\udcff"}.items().mapping,
            response=Mock(status_code=500),
            request=SimpleNamespace(method="\udcff", url=1),
        ),
    ],
    ids=lambda error: type(error).__name__,
)
async def test_an_error_with_odd_insides_can_be_replayed_printed_and_pickled(
    queue: AsyncQueue, error: Exception
) -> None:
    seen = []

    async def run(job: AsyncJob) -> None:
        try:
            await job.step("fetch", fail, error)
        except type(error) as got:
            seen.append(str(got))
            await job.sleep("back off", DAY)
            raise

    job = await queue.add()
    await settle(queue, run, 2 * DAY)
    with pytest.raises(type(error), match=re.escape(str(error))) as raised:
        await job.result(0)
    assert seen == [str(error)] * 2
    copy = pickle.loads(pickle.dumps(raised.value))
    assert (str(copy), isinstance(copy, type(error))) == (str(raised.value), True)


# ---- retry()


async def state_after_retry(queue: AsyncQueue, job: AsyncJob, run: Function) -> str:
    await settle(queue, run, 2 * DAY)
    await job.refresh()
    assert job.status == "dead"
    assert await job.retry()
    await settle(queue, run)
    await job.refresh()
    return job.status


@pytest.mark.gate
async def test_retry_lets_a_wait_that_has_timed_out_wait_again(queue: AsyncQueue) -> None:
    async def run(job: AsyncJob) -> object:
        await job.receive("optional", timeout=timedelta(hours=1), default=None)
        try:
            return await job.receive("approval", timeout=DAY)
        except raftstate.WaitTimeoutError as error:
            raise LookupError("nobody has approved") from error

    job = await queue.add()
    assert (await state_after_retry(queue, job, run), await waits_of(job)) == ("waiting", ["approval"])


async def test_retry_repeats_a_step_whose_result_could_not_be_stored(queue: AsyncQueue) -> None:
    results = iter([{1}, [1]])
    assert (
        await state_after_retry(queue, await queue.add(), lambda job: job.step("a", next, results)) == "done"
    )


@pytest.mark.gate
async def test_retry_takes_the_dead_children_along(queue: AsyncQueue) -> None:
    ran = []

    async def run(job: AsyncJob) -> None:
        ran.append(job.data)
        if job.data == "top":
            await job.join("all", [await job.start(name, queue, name) for name in ("middle", "a", "fine")])
        elif job.data == "middle":
            await job.join("all", [await job.start("b", queue, "b")])
        elif job.data != "fine" and ran.count(job.data) == 1:
            raise OSError

    assert await state_after_retry(queue, await queue.add("top"), run) == "done"
    assert [ran.count(name) for name in ("a", "b", "fine")] == [2, 2, 1]


@pytest.mark.gate
@pytest.mark.case(118)
@pytest.mark.parametrize(("undoes", "status"), [(False, "done"), (True, "dead")])
async def test_retry_clears_no_error_that_a_step_has_followed(
    queue: AsyncQueue, caplog: pytest.LogCaptureFixture, undoes: bool, status: str
) -> None:
    errors = [OSError()]

    async def run(job: AsyncJob) -> None:
        try:
            ship = job.step("ship", lambda: fail(errors.pop()) if errors else None)
            await asyncio.gather(ship, job.step("sibling", int))
        except OSError:
            if undoes:
                await job.step("refund", int)
            await job.sleep("cool down", DAY)
            raise

    assert await state_after_retry(queue, await queue.add(), run) == status
    assert ("may have undone its work" in caplog.text) == undoes


@pytest.mark.gate
async def test_retry_says_that_a_kept_error_stays(
    queue: AsyncQueue, caplog: pytest.LogCaptureFixture
) -> None:
    def run(job: AsyncJob) -> object:
        return job.with_options(keep_errors=KeyError).step("charge", fail, KeyError())

    assert await state_after_retry(queue, await queue.add(), run) == "dead"
    assert "will probably fail again: keep_errors= has stored the error of step 'charge'" in caplog.text


@pytest.mark.gate
async def test_retry_clears_no_timeout_that_a_handler_s_own_task_has_followed(queue: AsyncQueue) -> None:
    async def leg(job: AsyncJob) -> None:
        try:
            await job.receive("approval", timeout=DAY)
        except raftstate.WaitTimeoutError:
            await asyncio.gather(job.step("refund", int))
            raise

    assert await state_after_retry(queue, await queue.add(), lambda job: asyncio.gather(leg(job))) == "dead"


@pytest.mark.gate
async def test_retry_does_not_warn_if_only_the_handler_has_failed(
    queue: AsyncQueue, caplog: pytest.LogCaptureFixture
) -> None:
    errors = [OSError()]

    async def run(job: AsyncJob) -> None:
        try:
            await job.receive("approval", timeout=DAY)
        except raftstate.WaitTimeoutError:
            await job.step("refund", lambda: fail(errors.pop()) if errors else None)

    assert await state_after_retry(queue, await queue.add(), run) == "done"
    assert "fail again" not in caplog.text
