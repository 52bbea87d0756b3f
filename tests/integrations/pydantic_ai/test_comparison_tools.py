"""`run_agent` beside `agent.run`: tools, toolsets and approvals."""

from __future__ import annotations

import asyncio
from datetime import date

import pytest

pytest.importorskip("pydantic_ai", reason="pip install '.[pydantic-ai]'")
pytest.importorskip("openai", reason="pip install openai")

from pydantic_ai import (
    Agent,
    ApprovalRequired,
    BinaryContent,
    CallDeferred,
    DeferredToolRequests,
    ImageUrl,
    ModelRetry,
    Tool,
    ToolDefinition,
    ToolReturn,
)
from pydantic_ai.capabilities import (
    Capability,
    IncludeToolReturnSchemas,
    PrepareTools,
)
from pydantic_ai.exceptions import SkipToolExecution, ToolFailed
from pydantic_ai.toolsets import ExternalToolset, FunctionToolset, WrapperToolset

from tests.integrations.dialogues.comparison import Features
from tests.integrations.dialogues.provider import call
from tests.integrations.dialogues.results import LOOK_UP_ALL, Order, look_up
from tests.integrations.pydantic_ai.comparison import APIS, WORK, Invoice, check, payer, raising, with_work

FEATURES = Features()
feature = FEATURES.add


@feature(
    ["Wait.", call("pay", cents=1), call("pay", cents=2)], [call("pay", cents="x")], [call("pay", cents=3)]
)
def function_tools(model, effects):
    return Agent(model, tools=[payer(effects, sequential=True)])


@feature(WORK)
def structured_result(model, effects):
    return with_work(model, lambda ctx: [Invoice(cents=5), {"at": date(2030, 1, 1)}, None])


@feature(LOOK_UP_ALL)
def results_of_all_kinds(model, effects):
    return Agent(model, tools=[look_up])


@feature(["Hello."], WORK)
def iterator_in_a_result(model, effects):
    return with_work(model, lambda ctx: {"orders": iter([Order()])})


@feature(WORK)
def aliases_beside_files(model, effects):
    image = BinaryContent(b"\x89\xff", media_type="image/png", identifier="shot")
    link = ImageUrl("https://shop.example/a", media_type="image/png", identifier="link")
    return with_work(model, lambda ctx: ToolReturn((Order(), image, link, {"inner": image}, ())))


@feature(WORK)
def result_in_an_exception(model, effects):
    return with_work(model, lambda ctx: effects.append("work") or raising(SkipToolExecution(Order()))(ctx))


@feature(WORK)
def files_in_a_result(model, effects):
    image = BinaryContent(b"\x89\xff", media_type="image/png")
    return with_work(model, lambda ctx: ToolReturn("shot", content=["Look:", image], metadata={"a": 1}))


@feature(WORK)
def model_retry(model, effects):
    return with_work(model, raising(ModelRetry("Try again.")))


@feature(WORK)
def tool_failed(model, effects):
    return with_work(model, raising(ToolFailed("It is closed.")))


@feature([call("pay", cents=1)], WORK)
def error_of_a_tool(model, effects):
    return with_work(model, raising(LookupError("gone")), toolsets=[FunctionToolset([payer(effects)])])


@feature([call("pay", cents=1)], [call("made_up")])
def unknown_tool(model, effects):
    return Agent(model, tools=[payer(effects)])


@feature([call("bank_pay", cents=1)])
def toolsets(model, effects):
    agent = Agent(model)
    agent.toolset(lambda ctx: FunctionToolset([payer(effects)]).prefixed("bank").approval_required())
    return agent


@feature([call("pay", cents=1), call("pay", cents=2)])
def approvals(model, effects):
    return Agent(model, tools=[payer(effects, requires_approval=True, sequential=True)])


@feature(WORK)
def external_call(model, effects):
    return with_work(model, raising(CallDeferred({"ticket": 7})), output_type=[str, DeferredToolRequests])


@feature([call("load_capability", id="bank")], [call("pay", cents=1)])
def deferred_capability(model, effects):
    bank = Capability(id="bank", description="Pays.", tools=[payer(effects)], defer_loading=True)
    return Agent(model, capabilities=[bank])


@feature([call("pay", cents=1)], [call("pay", cents=2)])
def mcp_tools(model, effects):
    fastmcp = pytest.importorskip("fastmcp", reason="pip install fastmcp")
    from pydantic_ai.mcp import MCPToolset

    def pay(cents: int) -> Invoice:
        effects.append(cents)
        if cents == 1:
            raise fastmcp.exceptions.ToolError("Too little.")
        return Invoice(cents=cents)

    return Agent(model, toolsets=[MCPToolset(fastmcp.FastMCP("bank", tools=[pay])).approval_required()])


@feature([call("pay", cents=1)], approves=False)
def denied_call(model, effects):
    return Agent(model, tools=[payer(effects, requires_approval=True)])


@feature(WORK)
def timeout_of_a_tool(model, effects):
    return with_work(model, lambda ctx: asyncio.Event().wait(), tool_timeout=0.01)


@feature([call("pay", cents=-1)], [call("pay", cents=1)], [call("pay", cents=500)])
def validator_of_arguments(model, effects):
    def validate(ctx, cents):
        if cents < 0:
            raise ModelRetry("Too little.")
        if cents > 100 and not ctx.tool_call_approved:
            raise ApprovalRequired

    return Agent(model, tools=[payer(effects, args_validator=validate)])


@feature([call("pay", cents=1)])
def blocking_tool_with_a_json_schema(model, effects):
    schema = {"type": "object", "properties": {"cents": {"type": "integer"}}}
    return Agent(model, tools=[Tool.from_schema(lambda cents: effects.append(cents), "pay", "Pays.", schema)])


@feature([call("pay", cents=1)])
def prepared_tools(model, effects):
    only_at_first = PrepareTools(lambda ctx, tools: tools if ctx.run_step == 1 else [])
    return Agent(model, tools=[payer(effects)], capabilities=[only_at_first, IncludeToolReturnSchemas()])


@feature([call("pay", cents=1)])
def tool_choice(model, effects):
    def settings(ctx):
        return {"tool_choice": "required" if ctx.run_step == 1 else "none"}

    return Agent(model, tools=[payer(effects)], model_settings=settings)


@feature([call("search_tools", queries=["pay"])], [call("pay", cents=1)])
def tool_search(model, effects):
    return Agent(model, tools=[payer(effects, defer_loading=True)])


@feature([call("send", cents=1)])
def wrapped_toolset(model, effects):
    class Logging(WrapperToolset):
        async def call_tool(self, name, *given):
            effects.append(name)
            return await super().call_tool(name, *given)

    bank = FunctionToolset([payer(effects)], instructions="Pay in cents.").renamed({"send": "pay"})
    return Agent(model, toolsets=[Logging(bank.filtered(lambda ctx, tool: True).with_metadata(bank=True))])


@feature([call("locate"), call("pay", cents=1)])
def external_toolset(model, effects):
    browser = ExternalToolset([ToolDefinition(name="locate")])
    return Agent(model, tools=[payer(effects)], toolsets=[browser], output_type=[str, DeferredToolRequests])


@pytest.mark.gate
@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("name", FEATURES)
async def test_a_feature_behaves_alike_or_is_listed_as_a_difference(async_store, name, api):
    await check(async_store, FEATURES[name], api)
