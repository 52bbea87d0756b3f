"""`run_agent` beside `agent.run`: the state of capabilities, and their activation."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

import pytest

pytest.importorskip("pydantic_ai", minversion="2.86", reason="pip install '.[pydantic-ai]'")
pytest.importorskip("openai", reason="pip install openai")

from pydantic_ai import Agent, FunctionToolset, ModelRetry, RunContext, StatePart, ToolCallPart
from pydantic_ai.capabilities import AbstractCapability, Capability, CapabilityState, durable_operation
from pydantic_ai.messages import UserSource

from tests.integrations.dialogues.comparison import Features
from tests.integrations.dialogues.provider import call
from tests.integrations.pydantic_ai.comparison import APIS, WORK, check, payer, raising, with_work

FEATURES = Features()
feature = FEATURES.add
LOAD = [call("load_capability", id="shop")]
PAY = [call("pay", cents=1)]


@dataclass(kw_only=True)
class Cart(AbstractCapability):
    id: str | None = "cart"
    items = CapabilityState(list[str], tool_access="copy")

    def get_instructions(self):
        return lambda ctx: f"The cart has {self.items(ctx)}."


@dataclass(kw_only=True)
class CartOfHooks(Cart):
    items = CapabilityState(list[str])


@feature(WORK, WORK, WORK)
def state_that_a_tool_changes(model, effects):
    cart = Cart()
    return with_work(model, lambda ctx: cart.items(ctx).append("tea"), capabilities=[cart])


@feature(WORK)
def state_that_a_tool_changes_before_a_retry(model, effects):
    cart, again = Cart(id=None), raising(ModelRetry("Again."))
    return with_work(model, lambda ctx: cart.items(ctx).append("tea") or again(ctx), capabilities=[cart])


@feature(WORK, WORK)
def state_that_a_tool_changes_through_another(model, effects):
    async def add(ctx: RunContext):
        cart.items(ctx).append("tea")
        ctx.enqueue("Tea is on sale.")

    async def work(ctx):
        await ctx.tool_manager.handle_call(ToolCallPart("add", {}, f"add {ctx.run_step}"))
        return cart.items(ctx)

    cart = Cart()
    return with_work(model, work, capabilities=[cart], toolsets=[FunctionToolset([add])])


@feature(WORK, WORK)
def state_with_an_infinite_number(model, effects):
    class Bidding(Cart):
        items = CapabilityState(list[float], tool_access="copy")

    cart = Bidding()
    return with_work(model, lambda ctx: cart.items(ctx).append(math.inf), capabilities=[cart])


@feature(WORK, differs="requests outcomes", listed="CapabilityState")
def state_of_hooks_that_a_tool_changes(model, effects):
    cart = CartOfHooks()
    return with_work(model, lambda ctx: cart.items(ctx).append("tea"), capabilities=[cart])


@feature(WORK, WORK)
def state_that_an_operation_changes(model, effects):
    class Filling(Cart):
        async def after_model_request(self, ctx, *, request_context, response):
            await self.fill(ctx)
            return response

        @durable_operation("fill")
        async def fill(self, ctx: RunContext) -> None:
            effects.append("fill")
            self.items(ctx).append("tea")

    return with_work(model, lambda ctx: None, capabilities=[Filling()])


@feature(WORK, WORK)
def state_that_an_operation_changes_whose_result_cannot_be_stored(model, effects):
    class Filling(Cart):
        async def after_model_request(self, ctx, *, request_context, response):
            assert await self.fill(ctx) == tuple(self.items(ctx))
            return response

        @durable_operation("fill")
        async def fill(self, ctx: RunContext) -> Any:
            self.items(ctx).append("tea")
            return tuple(self.items(ctx))

    return with_work(model, lambda ctx: None, capabilities=[Filling()])


@feature(WORK, WORK)
def state_of_one_tool_call(model, effects):
    class Noting(AbstractCapability):
        notes = CapabilityState(list[str], scope="tool_call", tool_access="copy")

        async def before_tool_execute(self, ctx, *, call, tool_def, args):
            self.notes(ctx).append("checked")
            return args

    noting = Noting()
    return with_work(model, noting.notes, capabilities=[noting])


@feature(WORK, WORK)
def statements_to_the_model(model, effects):
    class Telling(AbstractCapability):
        def get_state(self, ctx):
            return {"step": str(ctx.run_step)}

    def state(ctx):
        ctx.enqueue(StatePart(key="cart", content={"tea": ctx.run_step}, source=UserSource()))

    return with_work(model, state, capabilities=[Telling()])


@feature(WORK, WORK)
def statements_by_a_capability_s_tool(model, effects):
    async def work(ctx: RunContext):
        ctx.enqueue(StatePart(key="cart", content={"tea": ctx.run_step}))

    return Agent(model, capabilities=[Capability(id="shop", tools=[work])])


@feature(WORK)
def settings_of_a_request(model, effects):
    class Limiting(AbstractCapability):
        async def resolve_model_settings(self, ctx, *, model):
            return {"max_tokens": 77}

    return with_work(model, lambda ctx: None, capabilities=[Limiting()])


@dataclass(kw_only=True)
class Shop(CartOfHooks):
    """It rents a room while it is active."""

    effects: Any
    id: str | None = "shop"

    def get_toolset(self):
        return FunctionToolset([payer(self.effects, requires_approval=True)], id="till")

    async def on_activate(self, ctx):
        self.items(ctx).append(await self.rent(ctx))

    async def on_deactivate(self, ctx):
        await self.leave(ctx)

    @durable_operation("rent")
    async def rent(self, ctx: RunContext) -> str:
        self.effects.append("rent")
        return "room"

    @durable_operation("leave")
    async def leave(self, ctx: RunContext) -> None:
        self.effects.append("leave")


@feature(PAY)
def activation(model, effects):
    return Agent(model, capabilities=[Shop(effects=effects)])


@feature(LOAD, PAY)
def activation_by_the_model(model, effects):
    return Agent(model, capabilities=[Shop(effects=effects, description="Sells.", defer_loading=True)])


@feature([call("load_capability", id="bank")], LOAD)
def loading_an_unknown_capability(model, effects):
    return Agent(model, capabilities=[Shop(effects=effects, description="Sells.", defer_loading=True)])


def with_inner_hook(model, effects, change):
    """Return an agent whose tool calls another one. A hook of that call changes the run."""

    class Hooking(AbstractCapability):
        async def after_tool_execute(self, ctx, *, call, tool_def, args, result):
            if call.tool_name == "add":
                change(ctx)
            return result

    async def add():
        effects.append("add")

    def work(ctx):
        # In a job, a load has the id of the outer call. Anthropic gets that id with the new tools.
        return ctx.tool_manager.handle_call(ToolCallPart("add", {}, ctx.tool_call_id))

    shop = Capability(id="shop", description="Sells.", tools=[payer(effects)], defer_loading=True)
    return with_work(model, work, capabilities=[Hooking(), shop], toolsets=[FunctionToolset([add])])


@feature(WORK, PAY)
def loading_by_a_hook_of_an_inner_call(model, effects):
    return with_inner_hook(model, effects, lambda ctx: ctx.load_capability("shop"))


@feature(LOAD, WORK, LOAD)
def unloading_by_a_hook_of_an_inner_call(model, effects):
    return with_inner_hook(model, effects, lambda ctx: ctx.unload_capability("shop", reloadable=False))


@feature(LOAD)
def private_tools_of_a_loaded_capability(model, effects):
    def private(ctx: RunContext, output: str):
        parts = (part for message in ctx.messages for part in message.parts)
        return f"{[name for part in parts for name in getattr(part, '_private_tools', ())]}"

    tools = [payer(effects, ui_visibility="private")]
    shop = Capability(id="shop", description="Sells.", tools=tools, defer_loading=True)
    agent = Agent(model, capabilities=[shop])
    agent.output_validator(private)
    return agent


@pytest.mark.gate
@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("name", FEATURES)
async def test_a_feature_behaves_alike_or_is_listed_as_a_difference(async_store, name, api):
    await check(async_store, FEATURES[name], api)
