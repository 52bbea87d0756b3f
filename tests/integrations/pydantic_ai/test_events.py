"""Durable runs of Pydantic AI's agents that wait: for answers from outside, and for some time."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import pytest

import raftstate
from raftstate.errors import FailedPreconditionError, InvalidArgumentError
from raftstate.models import AsyncJob
from raftstate.testing import JobDriver

pytest.importorskip("pydantic_ai", reason="pip install '.[pydantic-ai]'")

from pydantic_ai import Agent, ModelResponse, TextPart, Tool, ToolCallPart
from pydantic_ai.capabilities import AbstractCapability, HandleDeferredToolCalls
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.tools import DeferredToolResults

from raftstate.integrations.pydantic_ai import RaftDurability, durable
from raftstate.integrations.pydantic_ai.events import fail_external_event, resolve_external_event
from raftstate.integrations.pydantic_ai.waiters import Waiter


class Office:
    """An agent that asks for an approval, and those whom it asks."""

    def __init__(self, store: raftstate.AsyncClient, timeout: timedelta | None = None) -> None:
        self.store = store
        self.done: list[str] = []
        self.tokens: asyncio.Queue[str] = asyncio.Queue()
        self.agent = Agent(
            FunctionModel(self._answer),
            name="clerk",
            tools=[Tool(self.pay, requires_approval=True)],
            capabilities=[RaftDurability(), HandleDeferredToolCalls(self._ask, timeout=timeout)],
        )

    def _answer(self, messages: list[Any], info: Any) -> ModelResponse:
        if len(messages) == 1:
            return ModelResponse(parts=[ToolCallPart("pay", {}, tool_call_id="call")])
        return ModelResponse(parts=[TextPart(str(messages[-1].parts[0].content))])

    def pay(self) -> str:
        self.done.append("paid")
        return "thanks"

    async def _ask(self, ctx: Any, requests: Any, token: str) -> None:
        self.done.append("asked")
        self.tokens.put_nowait(token)

    async def work(self) -> str:
        async with self.store.workflow("w").claim(strict=True) as run:
            with durable(run):
                return (await self.agent.run("Pay the bill.")).output


APPROVED = DeferredToolResults(approvals={"call": True})


async def test_a_run_waits_for_an_approval_also_after_its_worker_has_died(
    async_store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def dies(*_: Any) -> None:
        raise RuntimeError("the worker dies")

    office = Office(async_store)
    with monkeypatch.context() as patch:
        patch.setattr(Waiter, "_until_answered", dies)
        with pytest.raises(RuntimeError, match="the worker dies"):
            await office.work()
    worker, token = asyncio.create_task(office.work()), office.tokens.get_nowait()
    await resolve_external_event(async_store, token, APPROVED)
    await fail_external_event(async_store, token, "too late")
    assert await worker == "thanks"
    assert await office.work() == "thanks"
    assert office.done == ["asked", "paid"]
    await async_store.workflow("w").delete()
    with pytest.raises(FailedPreconditionError, match="'w' does not wait with this token"):
        await resolve_external_event(async_store, token, APPROVED)
    assert [row.key async for row in async_store.scan(prefix="")] == [b"\x07workflow life\x00\x07w\x00"]


async def test_a_wait_can_end_without_an_answer(async_store: raftstate.AsyncClient) -> None:
    office = Office(async_store)
    worker = asyncio.create_task(office.work())
    await fail_external_event(async_store, await office.tokens.get(), "nobody is here")
    assert "nobody is here" in await worker
    assert office.done == ["asked"]


async def test_a_wait_that_has_timed_out_stays_so(async_store: raftstate.AsyncClient) -> None:
    office = Office(async_store, timeout=timedelta(microseconds=1))
    answer = await office.work()
    assert "No resolution arrived within" in answer
    await resolve_external_event(async_store, office.tokens.get_nowait(), APPROVED)
    assert await office.work() == answer
    assert office.done == ["asked"]


async def test_a_slow_store_is_not_the_timeout_of_a_wait(
    async_store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def slow(*_: object) -> None:
        raise raftstate.DeadlineError("no node answered")

    office = Office(async_store, timeout=timedelta(days=3))
    with monkeypatch.context() as patch:
        patch.setattr(Waiter, "_until_answered", slow)
        with pytest.raises(raftstate.DeadlineError, match="no node answered"):
            await office.work()
    await resolve_external_event(async_store, office.tokens.get_nowait(), APPROVED)
    assert await office.work() == "thanks"


@pytest.mark.parametrize("token", ["", "x", "W10=", "MQ==", "WzEsMiwzXQ=="])
async def test_a_token_that_no_run_has_given_out_is_refused(
    async_store: raftstate.AsyncClient, token: str
) -> None:
    with pytest.raises(InvalidArgumentError, match="no token of a waiting run"):
        await resolve_external_event(async_store, token, None)


async def test_the_next_worker_waits_only_for_the_rest_of_the_time(
    async_store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    slept: list[float] = []

    async def sleep(seconds: float) -> None:
        slept.append(seconds)

    class Polls(AbstractCapability[None]):
        async def before_run(self, ctx: Any) -> None:
            for seconds in (1_000, 2_000):
                await durability.durable_sleep(seconds)

    ours = SimpleNamespace(**{**vars(asyncio), "sleep": sleep})
    monkeypatch.setattr("raftstate.integrations.pydantic_ai.durability.asyncio", ours)

    durability = RaftDurability()
    answer = FunctionModel(lambda messages, info: ModelResponse(parts=[TextPart("done")]))
    agent = Agent(answer, name="clerk", capabilities=[durability, Polls()])
    for _ in range(2):
        async with async_store.workflow("w").claim() as run:
            with durable(run):
                await agent.run("Wait.")
    assert len(slept) == 4
    assert slept[:2] == [pytest.approx(1_000, abs=99), pytest.approx(2_000, abs=99)]
    assert slept[2] < slept[0]
    assert slept[3] < slept[1]


@pytest.mark.parametrize("answer", ["approved", "failed", "none"])
async def test_a_job_frees_its_worker_while_its_agent_waits(
    async_store: raftstate.AsyncClient, answer: str
) -> None:
    office = Office(async_store, timedelta(days=3))
    queue, driver = async_store.queue(f"clerks of {answer}", retries=0), JobDriver()

    async def work(job: AsyncJob) -> str:
        with durable(job.with_options(retries=1)):
            return (await office.agent.run("Pay the bill.")).output

    job = await queue.add()
    await driver.run_async({queue: work}, skip=0)
    await job.refresh()
    assert (job.status, [wait.kind for wait in job.waiting_for]) == ("waiting", ["message"])
    token = office.tokens.get_nowait()
    if answer == "approved":
        await resolve_external_event(async_store, token, APPROVED)
    if answer != "none":
        await fail_external_event(async_store, token, "nobody is here")
    await driver.run_async({queue: work})
    told = {"approved": "thanks", "failed": "nobody is here", "none": "No resolution arrived within 3 days"}
    assert told[answer] in await job.result(timeout=0)
    assert office.done == (["asked", "paid"] if answer == "approved" else ["asked"])
    await resolve_external_event(async_store, token, APPROVED)
    await job.delete()
    with pytest.raises(FailedPreconditionError, match="does not wait with this token"):
        await resolve_external_event(async_store, token, APPROVED)


async def test_a_job_frees_its_worker_while_its_agent_sleeps(async_store: raftstate.AsyncClient) -> None:
    durability, requests = RaftDurability(), []

    def model(messages: list[Any], info: Any) -> ModelResponse:
        requests.append(len(messages))
        return ModelResponse(parts=[ToolCallPart("nap", {}) if len(messages) == 1 else TextPart("awake")])

    async def nap() -> None:
        await RaftDurability.from_agent(agent).durable_sleep(86_400)

    tools = [Tool(nap, durable=False)]
    agent = Agent(FunctionModel(model), name="sleeper", tools=tools, capabilities=[durability])

    async def work(job: AsyncJob) -> str:
        with durable(job):
            return (await agent.run("Sleep.")).output

    queue, driver = async_store.queue("sleepers", retries=0), JobDriver()
    job = await queue.add()
    await driver.run_async({queue: work}, skip=0)
    await job.refresh()
    assert (job.status, [wait.kind for wait in job.waiting_for]) == ("waiting", ["sleep"])
    await driver.run_async({queue: work})
    assert (await job.result(timeout=0), requests) == ("awake", [1, 3])
    await job.delete()


@pytest.mark.gate
@pytest.mark.parametrize("agents", ["ship", "refund", "ship refund"])
@pytest.mark.parametrize("form", ["handled", "handled in a task", "beside a sibling"])
async def test_a_typed_job_keeps_the_errors_of_agents_that_it_has_handled(async_store, agents, form):
    calls = Counter()

    def act(name: str) -> None:
        calls[name] += 1
        if name != "refund" and calls[name] == 1:
            raise ConnectionError(name)

    async def model(messages, _):
        act(messages[0].parts[0].content)
        return ModelResponse(parts=[TextPart("done")])

    agent = Agent(FunctionModel(model), name="clerk", capabilities=[RaftDurability()])

    @raftstate.job(name=f"{agents}, {form}")
    async def order(job: raftstate.AsyncJobContext) -> None:
        async def do(name: str) -> None:
            await (agent.run(name) if name in agents else job.step(name, act, name))

        async def ship_or_refund() -> None:
            with suppress(ConnectionError):
                return await do("ship")
            await do("refund")
            return act("crash")

        async def sibling() -> None:
            await asyncio.sleep(0.3)
            await do("refund")

        with durable(job):
            if form == "beside a sibling":
                for each in filter(None, await asyncio.gather(do("ship"), sibling(), return_exceptions=True)):
                    raise each
            else:
                await (ship_or_refund() if form == "handled" else asyncio.create_task(ship_or_refund()))

    job = await async_store.queue(order).add()
    await JobDriver().run_async(async_store, order)
    await job.result(0)
    assert (calls["ship"], calls["refund"]) == (2 if form == "beside a sibling" else 1, 1)
