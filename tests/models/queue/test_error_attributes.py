"""An error's attribute comes back equal, or says why it is missing. No error shows a secret."""

from __future__ import annotations

import json
import logging
import subprocess
import sys
import threading
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable
from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum, IntFlag, StrEnum
from pathlib import Path
from typing import Any, NamedTuple
from urllib.error import URLError
from uuid import UUID

import httpx
import msgspec
import pydantic
import pytest

import raftstate
from raftstate.models import AsyncJob, AsyncQueue
from raftstate.models.base.steps.caught import Caught
from tests.models.queue import queues
from tests.models.queue.settling import DAY, fail, settle

queue = queues.queue
KEY = "sesame" + "-123"  # tracebacks show lines of code
URL = f"http://127.0.0.1/generate?key={KEY}"
Runs = Callable[[Exception], Any]


class Reason(StrEnum):
    FRAUD = "fraud"


class Right(IntFlag):
    READ, WRITE = 1, 2


class Pair(Enum):
    BOTH = 1, 2


class Reply(NamedTuple):
    status: int
    more: Any


@dataclass(frozen=True)
class Card:
    more: Any


class Line(msgspec.Struct):
    more: Any


class Price(pydantic.BaseModel):
    more: Any
    cents: int = 0

    @pydantic.field_validator("cents")
    @classmethod
    def convert(cls, euros: int) -> int:
        return euros * 100


class DeclinedError(Exception):
    value: Any = "the default of the class"


def declined(value: object) -> Exception:
    error = DeclinedError("declined")
    error.value, error.code = value, 51
    return error


@pytest.fixture(params=["step", "child"])
def runs(request: pytest.FixtureRequest, queue: AsyncQueue) -> Runs:
    """Return a function that gives the errors that a handler has got in the first run, and in a replay."""

    async def errors_of(error: Exception) -> list[Exception]:
        seen = []

        async def run(job: AsyncJob) -> None:
            if job.parent:
                raise error
            try:
                if request.param == "step":
                    await job.step("pay", fail, error)
                await job.join("paid", [await job.start("pay", queue)])
            except type(error) as got:
                seen.append(got)
                await job.sleep("back off", DAY)

        job = await queue.add()
        await settle(queue, run, 2 * DAY)
        assert (await job.result(0), len(seen)) == (None, 2)
        return seen

    return errors_of


def stored(error: Exception) -> Caught:
    return msgspec.msgpack.decode(msgspec.msgpack.encode(Caught.of(error)), type=Caught)


LEAVES = [
    *(Reason.FRAUD, Right.READ | Right.WRITE, Pair.BOTH, Decimal("9.90"), UUID(int=7), Path("a/b"), b"\xff"),
    *(date(2030, 1, 2), datetime(2030, 1, 2, tzinfo=UTC), timedelta(1), (1, 2.0, True), frozenset("a"), None),
]
WRAPPERS: list[Callable[[Any], object]] = [
    *(lambda it: [it], lambda it: (it,), lambda it: {it}, lambda it: {"a": it}, lambda it: {it: 1}),
    *(lambda it: OrderedDict(a=it), lambda it: Counter([it]), lambda it: Reply(402, it), Card, Line),
    lambda it: Price(more=it, cents=3),
]


@pytest.mark.gate
async def test_values_keep_their_types_at_any_depth(runs: Runs) -> None:
    value = [Card([wrap(leaf) for leaf in LEAVES]) for wrap in WRAPPERS]
    error = declined(value)
    error.args, error.reply = (Reason.FRAUD, (1, 2)), Reply(402, None)
    for got in await runs(error):
        assert (got.value, repr(got.value)) == (value, repr(value))
        assert repr((got.args, got.reply)) == repr((error.args, error.reply))


def local_member() -> Enum:
    class Local(Enum):
        ONE = 1

    return Local.ONE


@pytest.mark.gate
@pytest.mark.parametrize(
    ("value", "why"),
    [
        ([threading.Lock()], "it is a _thread.lock"),
        ("x" * 70_000, "it is too large"),
        ([local_member()], "is not at the top of a module"),
        (defaultdict(list, a=[1]), "must be callable"),
    ],
    ids=["lock", "large", "local class", "defaults"],
)
async def test_a_missing_attribute_says_why_and_costs_no_other(runs: Runs, value: object, why: str) -> None:
    got = (await runs(declined(value)))[1]
    with pytest.raises(AttributeError, match=f"was stored, and has no attribute 'value' .*{why}"):
        _ = got.value
    assert (got.code, got.args, str(got)) == (51, ("declined",), "declined")


def test_a_deploy_may_add_a_field_and_a_renamed_one_is_told(monkeypatch: pytest.MonkeyPatch) -> None:
    caught = stored(declined([Card(7)]))
    monkeypatch.setattr(
        sys.modules[__name__], "Card", make_dataclass("Card", [("more", int), ("new", int, 0)])
    )
    assert caught.exception().value[0].more == 7
    monkeypatch.setattr(sys.modules[__name__], "Card", make_dataclass("Card", [("renamed", int, 0)]))
    with pytest.raises(AttributeError, match="would drop or change a field"):
        _ = caught.exception().value


def test_the_plain_form_is_stored_and_is_read_without_the_exact_one() -> None:
    caught = stored(declined([Reason.FRAUD]))
    assert repr(msgspec.structs.replace(caught, exact={}).exception().value) == "['fraud']"


@pytest.mark.gate
async def test_errors_within_errors_keep_their_attributes(runs: Runs) -> None:
    inner = ExceptionGroup("inner", [declined([Reason.FRAUD]), URLError(OSError(111, "refused"))])
    group = ExceptionGroup("all", [*(KeyError(number) for number in range(30)), inner])
    group.__cause__ = subprocess.CalledProcessError(2, ["ls", Path("a")], b"out")
    for got in await runs(group):
        first, second = got.exceptions[30].exceptions
        assert (first.value[0] is Reason.FRAUD, second.reason.errno) == (True, 111)
        assert (got.__cause__.cmd, got.__cause__.stdout) == (["ls", Path("a")], b"out")


@pytest.mark.gate
def test_a_large_group_or_a_cycle_stays_small() -> None:
    cycle = declined(None)
    cycle.value = cycle.__cause__ = cycle
    group = ExceptionGroup("all", [cycle, *(declined("x" * 20_000) for _ in range(20))])
    assert len(msgspec.msgpack.encode(Caught.of(group))) <= 100_000
    assert [each.code for each in stored(group).exception().exceptions] == [51] * 21


def response_of(status: int, **more: Any) -> httpx.Response:
    return httpx.Response(status, request=httpx.Request("POST", URL), **more)


def http_error(**more: Any) -> Exception:
    with pytest.raises(httpx.HTTPStatusError) as raised:
        response_of(500, **more).raise_for_status()
    return raised.value


@pytest.mark.gate
async def test_a_response_is_never_cut_silently(runs: Runs) -> None:
    response = (await runs(http_error(text="x" * 50_000, headers={"Set-Cookie": "a=b"})))[1].response
    with pytest.raises(AttributeError, match="was stored"):
        _ = response.text
    with pytest.raises(LookupError, match="without its header 'Set-Cookie'"):
        response.headers.get("Set-Cookie")
    assert ([*response.headers], response.headers.get("other")) == (["content-length", "content-type"], None)


async def test_stripe_s_decline_code_comes_back_without_the_api_key(
    runs: Runs, store: raftstate.AsyncClient, queue: AsyncQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    stripe, requests = pytest.importorskip("stripe"), pytest.importorskip("requests")
    monkeypatch.setattr(stripe, "api_key", KEY)
    intent = {"object": "payment_intent", "id": "pi_1", "metadata": {str(n): "x" * 20 for n in range(200)}}
    body = {"error": {"decline_code": "stolen_card", "message": "No.", "payment_intent": intent}}
    headers = requests.structures.CaseInsensitiveDict({"Request-Id": "req_1"})
    error = stripe.CardError("No.", None, "card_declined", json.dumps(body, indent=2), 402, body, headers)
    for got in await runs(error):
        assert (got.error.decline_code, type(got.error.payment_intent)) == (
            "stolen_card",
            stripe.PaymentIntent,
        )
        assert ({name: vars(got)[name] for name in vars(error)}, got.args) == (vars(error), error.args)
    assert not any(KEY.encode() in row.value for row in (await store.range(*queue._rows.span())).kvs)


# ---- secrets


@pytest.mark.gate
async def test_a_handler_gets_the_secrets_in_every_run(runs: Runs) -> None:
    for got in await runs(http_error()):
        assert (got.request.url, URL in str(got), URL in got.args[0]) == (URL, True, True)


@pytest.mark.parametrize("keep_errors", [(), httpx.HTTPError])
async def test_nothing_that_is_shown_of_a_job_has_a_secret(
    queue: AsyncQueue, caplog: pytest.LogCaptureFixture, keep_errors: Any
) -> None:
    async def run(job: AsyncJob) -> None:
        await job.with_options(keep_errors=keep_errors).step("ask", fail, http_error())

    job = await queue.add()
    await settle(queue, run)
    await job.refresh()
    events = [each async for each in job.events()]
    for shown in (job.error, job.traceback, await job.attempts(), await job.timeline(), events, caplog.text):
        assert (KEY in str(shown), "/generate?key=***" in str(shown)) == (False, True), shown


async def test_a_cut_does_not_uncover_a_secret(queue: AsyncQueue) -> None:
    job, error = await queue.add(), OSError(f"postgresql://ann:{KEY * 500}@host")
    await settle(queue, lambda job: job.step("connect", fail, error))
    await job.refresh()
    assert (job.error, KEY in job.traceback) == ("OSError: postgresql://ann:***@host", False)


async def test_a_long_traceback_shows_where_it_was_cut(queue: AsyncQueue) -> None:
    job = await queue.add()
    await settle(queue, lambda job: job.step("connect", fail, OSError("x" * 5_000 + " end")))
    await job.refresh()
    assert (job.traceback[:4], len(job.traceback)) == ("...x", 4_000)
    assert " end" in job.traceback


async def test_a_workflow_shows_no_secret(store: raftstate.AsyncClient) -> None:
    workflow = store.workflow("report")
    with pytest.raises(raftstate.StepFailedError) as raised:
        async with workflow.claim() as run:
            await run.with_options(keep_errors=httpx.HTTPError).step("ask", fail, http_error())
    for shown in (raised.value, await workflow.runs(), await workflow.failed_attempts()):
        assert (KEY in str(shown), "/generate?key=***" in str(shown)) == (False, True), shown


def test_a_log_record_changes_only_if_it_has_a_secret(caplog: pytest.LogCaptureFixture) -> None:
    log = logging.getLogger("raftstate.queue")
    log.error("it has failed: %s", http_error(), exc_info=http_error())
    log.error("it has failed: %s", "plainly", exc_info=OSError())
    assert (KEY in caplog.text, caplog.text.count("?key=***")) == (False, 2)
    assert (caplog.records[1].args, caplog.records[1].exc_info[0]) == (("plainly",), OSError)
