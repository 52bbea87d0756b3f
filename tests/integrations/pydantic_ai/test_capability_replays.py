"""`run_agent`: a replay in which a capability's load, state or class differs from the first run."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from functools import partial
from itertools import count

import pytest

import raftstate
from raftstate.testing import JobDriver

pytest.importorskip("pydantic_ai", minversion="2.86", reason="pip install '.[pydantic-ai]'")

from pydantic_ai import Agent, RunContext, Tool
from pydantic_ai.capabilities import (
    AbstractCapability,
    CapabilityState,
    CombinedCapability,
    durable_operation,
)

from raftstate.integrations.pydantic_ai import outcomes, run_agent, steps
from raftstate.models.queue.run import journal
from raftstate.models.queue.timeline.dialogue import ToolCall
from tests.integrations.pydantic_ai.script import Script

PAY = Tool(lambda: "paid", name="pay", requires_approval=True)


def job_of(agent, retries=0):
    @raftstate.job(name="reply", retries=retries, wait=0)
    async def reply(job: raftstate.AsyncJobContext, text: str) -> str:
        return (await run_agent(job, agent, text)).output

    return reply


async def work(store, reply, job):
    await JobDriver().run_async(store, reply, skip=0)
    await job.refresh()


def script_of(tool, arguments="{}"):
    """Return a model that calls a tool, and then waits for two approvals."""
    return Script([(tool, arguments, "c1")], [("pay", "{}", "c2")], [("pay", "{}", "c3")], ["Done."])


async def approve(store, reply, job):
    [wait] = job.waiting_for
    assert wait.question["tool"] == "pay"
    await job.send(wait.topic, True)
    await work(store, reply, job)


async def finish(store, reply, job):
    while job.waiting_for:
        await approve(store, reply, job)
    assert await job.result(0) == "Done."


async def start(store, reply):
    job = await store.queue(reply).add("help")
    await work(store, reply, job)
    return job


@dataclass(kw_only=True)
class Shop(AbstractCapability):
    """Its activation does these things in turn. `failures`: the n-th effects, which fail."""

    things: str = "connect rent"
    failures: tuple[int, ...] = ()
    effects: list[str] = field(default_factory=list)

    async def on_activate(self, ctx):
        for each in self.things.split():
            await getattr(self, each)(ctx)

    def note(self, effect):
        self.effects.append(effect)
        if len(self.effects) in self.failures:
            raise ConnectionError("down")

    async def connect(self, ctx):
        self.note("connect")

    async def rent_or_borrow(self, ctx):
        try:
            await self.rent(ctx)
        except ConnectionError:
            await self.borrow(ctx)

    @durable_operation("rent")
    async def rent(self, ctx: RunContext) -> None:
        self.note("rent")

    @durable_operation("borrow")
    async def borrow(self, ctx: RunContext) -> None:
        self.note("borrow")


def shopping(retries=0, **options):
    shop = Shop(id="shop", description="Sells.", defer_loading=True, **options)
    script = script_of("load_capability", '{"id": "shop"}')
    return shop, job_of(Agent(script.model, tools=[PAY], capabilities=[shop]), retries=retries)


@pytest.mark.parametrize(
    ("things", "failing", "effects"),
    [("connect rent", 1, "connect"), ("rent connect", 2, "rent connect"), ("rent connect", 1, "rent")],
)
async def test_a_replay_does_not_repeat_a_load_that_has_failed(async_store, things, failing, effects):
    shop, reply = shopping(things=things, failures=(failing,))
    await finish(async_store, reply, await start(async_store, reply))
    assert shop.effects == effects.split()


async def test_a_load_that_fails_only_in_a_replay_fails_the_try(async_store):
    shop, reply = shopping(failures=(3,))
    job = await start(async_store, reply)
    await approve(async_store, reply, job)
    assert (job.status, shop.effects) == ("dead", ["connect", "rent", "connect"])
    assert "down" in str(job.error)


async def test_the_next_try_loads_again_and_repeats_no_operation(async_store, caplog):
    shop, reply = shopping(retries=1, failures=(3,))
    await finish(async_store, reply, await start(async_store, reply))
    assert shop.effects == ["connect", "rent", "connect", "connect", "connect"]
    assert "its code has changed" not in caplog.text


async def test_a_failed_replay_of_a_load_does_not_undo_the_first_load(async_store):
    class Leaving(Shop):
        async def on_deactivate(self, ctx):
            await self.leave(ctx)

        @durable_operation("leave")
        async def leave(self, ctx: RunContext) -> None:
            self.note("leave")

    shop, till = Leaving(id="shop", things="rent"), Shop(id="till", things="connect", failures=(2,))
    mall = CombinedCapability([shop, till], id="mall", description="Sells.", defer_loading=True)
    script = script_of("load_capability", '{"id": "mall"}')
    reply = job_of(Agent(script.model, tools=[PAY], capabilities=[mall]), retries=1)
    job = await start(async_store, reply)
    await approve(async_store, reply, job)
    assert (shop.effects, len(till.effects)) == (["rent"], 3)
    await finish(async_store, reply, job)
    assert shop.effects == ["rent", "leave"]


async def test_a_replay_gets_the_error_of_an_operation_that_a_load_has_handled(async_store):
    shop, reply = shopping(things="rent_or_borrow connect", failures=(1,))
    await finish(async_store, reply, await start(async_store, reply))
    assert shop.effects == ["rent", "borrow", "connect", "connect", "connect"]


async def test_a_load_that_was_stored_like_any_tool_keeps_the_steps_of_its_replays(async_store, monkeypatch):
    async def call_like_any_tool(self, name, tool_args, ctx, tool):
        step = partial(self.run.tool, ToolCall(name, ctx.tool_call_id, ""))
        return await outcomes.call_in_step(
            step, name, ctx, lambda own: self.wrapped.call_tool(name, tool_args, own, tool)
        )

    monkeypatch.setattr(journal, "CALL_TIMEOUT_S", 0.1)
    shop, reply = shopping(things="rent")
    with monkeypatch.context() as patch:
        patch.setattr(steps._Toolset, "call_tool", call_like_any_tool)
        job = await start(async_store, reply)
        await approve(async_store, reply, job)
    shop.effects.clear()
    await finish(async_store, reply, job)
    assert shop.effects == []


@dataclass(kw_only=True)
class Cart(AbstractCapability):
    seen: list = field(default_factory=list)
    items = CapabilityState(list[str], tool_access="copy")

    async def after_run(self, ctx, *, result):
        self.seen.append(list(self.items(ctx)))
        return result


@dataclass(kw_only=True)
class Basket(Cart):
    items = CapabilityState(list[str], tool_access="copy")


def filling(cart, wrapper=None):
    async def fill(ctx: RunContext) -> None:
        cart.items(ctx).append("tea")

    return job_of(Agent(script_of("fill").model, tools=[PAY, fill], capabilities=[wrapper or cart]))


async def test_a_replay_takes_a_stored_state_whatever_its_earlier_value(async_store):
    class Stamped(Cart):
        async def before_run(self, ctx):
            self.items(ctx).append(f"run {next(runs)}")

    runs, cart = count(1), Stamped(id="cart")
    reply = filling(cart)
    await finish(async_store, reply, await start(async_store, reply))
    assert cart.seen == [["run 1", "tea"]]


async def test_a_state_outlasts_a_new_name_of_its_class(async_store):
    @dataclass(kw_only=True)
    class Trolley(AbstractCapability):
        items = CapabilityState(list[str], tool_access="copy")
        after_run = Cart.after_run
        seen: list

    job = await start(async_store, filling(Cart(id="cart")))
    trolley = Trolley(id="cart", seen=[])
    await finish(async_store, filling(trolley), job)
    assert trolley.seen == [["tea"]]


async def test_a_tool_changes_the_state_of_a_wrapped_capability(async_store):
    cart = Cart(id="cart")
    reply = filling(cart, cart.prefix_tools("x"))
    await finish(async_store, reply, await start(async_store, reply))
    assert cart.seen == [["tea"]]


async def test_a_state_may_hide_one_of_a_base_class(async_store):
    basket = Basket(id="cart")
    reply = filling(basket)
    await finish(async_store, reply, await start(async_store, reply))
    assert basket.seen == [["tea"]]


async def test_operations_that_change_a_state_at_the_same_time_conflict(async_store):
    class Racing(Cart):
        async def before_run(self, ctx):
            await asyncio.gather(self.add(ctx, "tea"), self.add(ctx, "rum"))

        @durable_operation("add")
        async def add(self, ctx: RunContext, item: str) -> None:
            self.items(ctx).append(item)
            await both.wait()

    both = asyncio.Barrier(2)
    job = await start(async_store, filling(Racing(id="cart")))
    assert "by another call running at the same time" in str(job.error)
