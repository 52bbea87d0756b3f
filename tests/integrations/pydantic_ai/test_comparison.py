"""`run_agent` beside `agent.run`, for each feature of Pydantic AI and each member of its `RunContext`."""

from __future__ import annotations

import dataclasses
from contextlib import suppress
from dataclasses import dataclass
from datetime import date, datetime
from functools import partial
from http import HTTPStatus
from types import SimpleNamespace
from typing import Any
from zoneinfo import ZoneInfo

import pytest

pytest.importorskip("pydantic_ai", reason="pip install '.[pydantic-ai]'")
pytest.importorskip("openai", reason="pip install openai")

from pydantic import BaseModel
from pydantic_ai import (
    Agent,
    ApprovalRequired,
    BinaryContent,
    CallDeferred,
    DeferredToolRequests,
    ModelRequest,
    ModelResponse,
    ModelRetry,
    NativeOutput,
    PromptedOutput,
    RunContext,
    TextPart,
    Tool,
    ToolReturn,
    UsageLimits,
    UserPromptPart,
    WebSearchTool,
    capture_run_messages,
)
from pydantic_ai.capabilities import (
    AbstractCapability,
    Capability,
    HandleDeferredToolCalls,
    NativeTool,
    ProcessHistory,
    durable_operation,
)
from pydantic_ai.exceptions import ModelHTTPError, ToolFailed
from pydantic_ai.messages import CustomEvent, repair_messages
from pydantic_ai.models import ModelRequestContext
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.openai import OpenAIChatModel, OpenAICompaction, OpenAIResponsesModel
from pydantic_ai.providers.openai import OpenAIProvider
from pydantic_ai.toolsets import FunctionToolset

from raftstate.integrations.pydantic_ai import run_agent
from tests.integrations.dialogues.comparison import PROMPTS, Features, compare, outcome_of
from tests.integrations.dialogues.provider import call

FEATURES = Features()
feature = FEATURES.add
WORK = [call("work")]


class Invoice(BaseModel):
    cents: int
    day: date = date(2030, 1, 2)


def with_work(model, function, **options):
    """Return an agent whose tool `work` is a function of the context."""

    async def work(ctx: RunContext):
        result = function(ctx)
        return await result if hasattr(result, "__await__") else result

    return Agent(model, tools=[work], **options)


def payer(effects, **options):
    async def pay(cents: int) -> str:
        effects.append(cents)
        return "paid"

    return Tool(pay, **options)


def raising(error):
    def fail(ctx):
        raise error

    return fail


# ---- prompts and outputs


@feature(["Hello."])
def instructions(model, effects):
    agent = Agent(model, instructions="Help.", system_prompt="Be kind.", model_settings={"max_tokens": 99})
    agent.instructions(lambda ctx: f"The user is {ctx.deps}.")
    agent.system_prompt(dynamic=True)(lambda ctx: f"They said {ctx.prompt}")
    return agent, {"deps": "Ann"}


@feature([call("final_result", cents="x")], [call("final_result", cents=5)], [call("final_result", cents=6)])
def output_tool(model, effects):
    return Agent(model, output_type=Invoice)


@feature(['{"cents": 5}'], ['{"cents": 6}'])
def native_output(model, effects):
    return Agent(model, output_type=NativeOutput(Invoice))


@feature(["nonsense"], ["more nonsense"], ['{"cents": 6}'])
def prompted_output(model, effects):
    return Agent(model, output_type=PromptedOutput(Invoice))


@feature(["Bad."], ["Good."])
def output_validator(model, effects):
    agent = Agent(model)
    agent.output_validator(lambda text: raising(ModelRetry("Again."))(None) if text == "Bad." else text)
    return agent


@feature(*[[call("final_result", cents=5)]] * 2, differs="effects", listed="output_type")
def output_function(model, effects):
    def book(cents: int) -> int:
        effects.append(cents)
        return cents

    return Agent(model, output_type=book)


# ---- tools


@feature(
    ["Wait.", call("pay", cents=1), call("pay", cents=2)], [call("pay", cents="x")], [call("pay", cents=3)]
)
def function_tools(model, effects):
    return Agent(model, tools=[payer(effects, sequential=True)])


@feature(WORK)
def structured_result(model, effects):
    return with_work(model, lambda ctx: [Invoice(cents=5), {"at": date(2030, 1, 1)}, None])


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


@feature(WORK, members="tool_call_approved tool_call_metadata")
def approval_from_within_a_tool(model, effects):
    def work(ctx):
        effects.append((ctx.tool_call_approved, ctx.tool_call_metadata))
        if not ctx.tool_call_approved:
            raise ApprovalRequired

    return with_work(model, work)


@feature(WORK)
def external_call(model, effects):
    return with_work(model, raising(CallDeferred({"ticket": 7})), output_type=[str, DeferredToolRequests])


@feature(WORK, ["Inner."], members="usage")
def delegation(model, effects):
    async def ask(ctx):
        return (await Agent(model).run("Inner?", usage=ctx.usage)).output

    return with_work(model, ask)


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


# ---- limits and errors


@feature([call("pay", cents=1)])
def request_limit(model, effects):
    return Agent(model, tools=[payer(effects)]), {"usage_limits": UsageLimits(request_limit=1)}


@feature([call("pay", cents=1)], [call("pay", cents=2)])
def token_limit(model, effects):
    return Agent(model, tools=[payer(effects)]), {"usage_limits": UsageLimits(total_tokens_limit=150)}


@feature([call("pay", cents=1)], 403)
def refused_request(model, effects):
    return Agent(model, tools=[payer(effects)])


@feature(503, differs="requests outcomes", listed="model_retries")
def passing_error(model, effects):
    return Agent(model)


@feature(403, ["Hello."])
def fallback_model(model, effects):
    return Agent(FallbackModel(model, type(model)("other", provider=model.provider)))


@feature(["Bad."], ["Good."], differs="requests outcomes", listed="FallbackModel")
def fallback_model_that_judges_answers(model, effects):
    def is_bad(response: ModelResponse) -> bool:
        return response.text == "Bad."

    return Agent(FallbackModel(model, type(model)("other", provider=model.provider), fallback_on=is_bad))


# ---- hooks and the history


@feature([call("pay", cents=1)], [call("pay", cents=2)])
def shortened_history(model, effects):
    def shorten(messages):
        summary = [ModelRequest([UserPromptPart("Before?")]), ModelResponse([TextPart(f"{len(messages)}")])]
        return [*summary, *messages[-2:]] if len(messages) == 5 else messages

    return Agent(model, tools=[payer(effects)], capabilities=[ProcessHistory(shorten)])


@dataclass(kw_only=True)
class Billing(AbstractCapability):
    effects: list
    id: str = "billing"

    async def after_model_request(self, ctx, *, request_context, response):
        assert await self.bill(ctx, 25) == Invoice(cents=25)
        return response

    @durable_operation("bill")
    async def bill(self, ctx: RunContext, cents: int) -> Invoice:
        self.effects.append(cents)
        ctx.usage.input_tokens += 1
        return Invoice(cents=cents)


@feature([call("pay", cents=1)])
def durable_operations(model, effects):
    return Agent(
        model, tools=[payer(effects, requires_approval=True)], capabilities=[Billing(effects=effects)]
    )


@dataclass(kw_only=True)
class Redacting(AbstractCapability):
    effects: list
    id: str = "redacting"

    @durable_operation("redact")
    async def before_model_request(self, ctx: RunContext, request_context: ModelRequestContext):
        self.effects.append("redact")
        return request_context


@feature(differs="effects", listed="@durable_operation")
def durable_operation_on_a_request(model, effects):
    return Agent(model, capabilities=[Redacting(effects=effects)])


@dataclass(kw_only=True)
class Looking(AbstractCapability):
    """Its operation returns a value that JSON would refuse or change."""

    value: object
    id: str = "looking"

    async def after_model_request(self, ctx, *, request_context, response):
        assert repr(await self.look(ctx)) == repr(self.value)
        return response

    @durable_operation("look")
    async def look(self, ctx: RunContext) -> Any:
        ctx.usage.input_tokens += 1
        return self.value


@feature([call("pay", cents=1)])
def durable_operation_with_an_object(model, effects):
    return Agent(model, tools=[payer(effects)], capabilities=[Looking(value=object())])


@feature([call("pay", cents=1)])
def durable_operation_with_bytes(model, effects):
    return Agent(model, tools=[payer(effects)], capabilities=[Looking(value=(1, b"x"))])


@feature([call("pay", cents=1)])
def durable_operation_with_an_enum_that_equals_its_number(model, effects):
    return Agent(model, tools=[payer(effects)], capabilities=[Looking(value={"a": [HTTPStatus.OK]})])


class LookingAtTheClock(Looking):
    @durable_operation("look")
    async def look(self, ctx: RunContext) -> datetime:
        return self.value


@feature([call("pay", cents=1)])
def durable_operation_with_a_time_zone(model, effects):
    looking = LookingAtTheClock(value=datetime(2026, 1, 1, tzinfo=ZoneInfo("Europe/Paris")))
    return Agent(model, tools=[payer(effects)], capabilities=[looking])


@feature([call("pay", cents=1)])
def durable_operation_with_nan(model, effects):
    return Agent(model, tools=[payer(effects)], capabilities=[Looking(value=float("nan"))])


@dataclass(kw_only=True)
class Changing(AbstractCapability):
    """Its operation changes the run in a way that a step can't store."""

    change: Any
    id: str = "changing"

    async def after_model_request(self, ctx, *, request_context, response):
        if response.tool_calls:
            await self.apply_change(ctx)
        return response

    @durable_operation("change")
    async def apply_change(self, ctx: RunContext) -> None:
        self.change(ctx)


@feature(WORK, [call("pay", cents=1)])
def durable_operation_that_loads_a_capability(model, effects):
    bank = Capability(id="bank", description="Pays.", tools=[payer(effects)], defer_loading=True)
    changing = Changing(change=lambda ctx: ctx.load_capability("bank"))
    return with_work(model, lambda ctx: None, capabilities=[bank, changing])


@feature(differs="effects", listed="instructions")
def hooks(model, effects):
    return Agent(model, instructions=lambda: effects.append("hook"))


@feature(["Hello."], differs="effects", listed="event_stream_handler")
def event_handler(model, effects):
    async def handler(ctx, events):
        effects.extend([type(each) async for each in events])

    return Agent(model), {"event_stream_handler": handler}


# ---- the context

READ = """active_capability_ids available_tool_names capability_active context_window_used deadline deps
discovered_tool_names in_durable_context instrumentation_version last_attempt loaded_capability_ids
max_retries metadata model_id model_settings output_tools partial_output prompt realtime realtime_session
retries retry run_step tool_call_id tool_name tools trace_include_content usage_limits user_id
validation_context""".split()  # noqa: SIM905
OBJECTS = "agent durability instrumentation root_capability tool_manager tracer workspace".split()  # noqa: SIM905
OLD_NAMES = "available_capability_ids capability_loaded"
"""The framework has deprecated them for two names in `READ`."""
METHODS = "capabilities is_tool_available messages model remaining_time tool_name_for_kind"


@feature(WORK, WORK, ["Done."], WORK, members=" ".join([*READ, *OBJECTS, OLD_NAMES, METHODS]))
def reading_the_context(model, effects):
    def read(ctx):
        values = {name: getattr(ctx, name) for name in READ}
        values["active_capability_ids"] = "extra" in values["active_capability_ids"]  # ours is there, too
        effects.append(values | {name: type(getattr(ctx, name)) for name in OBJECTS})
        effects.append([ctx.is_tool_available("work"), ctx.remaining_time(), "extra" in ctx.capabilities])
        effects.append([len(ctx.messages), ctx.model.model_name, ctx.tool_name_for_kind("tool-search")])

    agent = with_work(model, read, capabilities=[Capability(id="extra")], validation_context="checks")
    return agent, {"deps": "Ann", "metadata": {"a": 1}, "model_settings": {"max_tokens": 99}}


@feature(WORK, WORK, ["Done."], WORK, members="run_id conversation_id")
def ids(model, effects):
    seen = []

    def note(ctx):
        seen.extend((ctx.run_id, ctx.conversation_id))
        effects.append([seen.index(each) for each in seen])

    return with_work(model, note)


@feature(WORK, members="enqueue dequeue set_enqueue_priority pending_messages")
def enqueued_messages(model, effects):
    def enqueue(ctx):
        ctx.enqueue("Also this.")
        ctx.dequeue(ctx.enqueue("Not this."))
        ctx.set_enqueue_priority(ctx.enqueue("And later this."), "when_idle")
        return len(ctx.pending_messages)

    return with_work(model, enqueue)


@feature(WORK, WORK, differs="requests", listed="deps")
def changed_deps(model, effects):
    agent = with_work(model, lambda ctx: ctx.metadata.update(count=1), metadata=lambda ctx: {"count": 0})
    agent.instructions(lambda ctx: f"The count is {ctx.metadata['count']}.")
    return agent


@dataclass(kw_only=True)
class Progress(CustomEvent):
    pass


@feature(WORK, differs="outcomes", listed="ctx.emit")
def emitted_events(model, effects):
    class Counting(AbstractCapability):
        async def on_event(self, ctx, *, event):
            ctx.usage.output_tokens += isinstance(event, Progress)

    async def emit(ctx):
        await ctx.emit(Progress())

    return with_work(model, emit, capabilities=[Counting()])


@feature(WORK, members="cancel")
def cancel(model, effects):
    return with_work(model, lambda ctx: effects.append(ctx.cancel()))


@feature(WORK, differs="requests outcomes", listed="ctx.load_capability")
def loading_a_capability(model, effects):
    bank = Capability(id="bank", description="Pays.", tools=[payer(effects)], defer_loading=True)
    return with_work(model, lambda ctx: ctx.load_capability("bank"), capabilities=[bank])


# ---- what only Responses has

OF_RESPONSES = Features()
SEARCH = {
    "type": "web_search_call",
    "id": "ws",
    "status": "completed",
    "action": {"type": "search", "query": "a"},
}
COMPACTED = {"type": "compaction", "id": "cmp", "encrypted_content": "short"}


@OF_RESPONSES.add([SEARCH, call("pay", cents=1)])
def hosted_tool(model, effects):
    tools = [payer(effects, requires_approval=True)]
    return Agent(model, tools=tools, capabilities=[NativeTool(WebSearchTool())])


@OF_RESPONSES.add([call("pay", cents=1)], [COMPACTED, "Paid."])
def compaction_by_the_server(model, effects):
    return Agent(model, tools=[payer(effects)], capabilities=[OpenAICompaction()])


@OF_RESPONSES.add([call("pay", cents=1)], ["Paid."], [COMPACTED], ["Short."])
def compaction_on_demand(model, effects):
    return Agent(model, tools=[payer(effects)], capabilities=[OpenAICompaction(message_count_threshold=4)])


@OF_RESPONSES.add([call("pay", cents=1)], [COMPACTED], ["Paid."])
def compaction_that_an_operation_requests(model, effects):
    capabilities = [
        OpenAICompaction(message_count_threshold=99),
        Changing(change=lambda ctx: ctx.request_compaction()),
    ]
    return Agent(model, tools=[payer(effects)], capabilities=capabilities)


class CompactingTwice(OpenAICompaction):
    """Asks the provider twice, and goes on if the first request fails."""

    async def compact_history(self, ctx, request):
        with suppress(ModelHTTPError):
            await super().compact_history(ctx, request)
        return await super().compact_history(ctx, request)


@OF_RESPONSES.add([call("pay", cents=1)], ["Paid."], [COMPACTED], [COMPACTED], ["Short."])
def two_compactions(model, effects):
    return Agent(model, tools=[payer(effects)], capabilities=[CompactingTwice(message_count_threshold=4)])


@OF_RESPONSES.add([call("pay", cents=1)], ["Paid."], 403, [COMPACTED], ["Short."])
def compaction_that_fails(model, effects):
    return Agent(model, tools=[payer(effects)], capabilities=[CompactingTwice(message_count_threshold=4)])


# ---- the two sides


def told(result):
    usage = result.usage
    for each in getattr(result.output, "calls", ()):
        each.args = each.args_as_dict()  # the manual lists this difference
    return result.output, usage.requests, usage.tool_calls, usage.input_tokens, usage.output_tokens


async def alone(agent, options):
    approve = HandleDeferredToolCalls(
        lambda ctx, asked: asked.build_results(approve_all=True) if asked.approvals else None
    )
    chat = SimpleNamespace(messages=[])

    async def turn(prompt):
        with capture_run_messages() as messages:
            try:
                history = repair_messages(chat.messages)
                return told(
                    await agent.run(prompt, message_history=history, capabilities=[approve], **options)
                )
            finally:
                chat.messages = list(messages)

    return [await outcome_of(turn(each)) for each in PROMPTS]


async def in_job(agent, options, job, prompt, chat):
    return told(await run_agent(job, agent, prompt, chat=chat, history="framework", **options))


@pytest.mark.gate
@pytest.mark.filterwarnings("ignore:`FallbackModel` response handlers")
@pytest.mark.parametrize(
    "api", ["chat", *(pytest.param(each, marks=pytest.mark.slow) for each in ("responses", "messages"))]
)
@pytest.mark.parametrize("name", FEATURES)
async def test_a_feature_behaves_alike_or_is_listed_as_a_difference(async_store, name, api):
    await compare(async_store, FEATURES[name], partial(model_for, api), alone, in_job)


@pytest.mark.gate
@pytest.mark.parametrize("name", OF_RESPONSES)
async def test_a_feature_of_responses_behaves_alike(async_store, name):
    await compare(async_store, OF_RESPONSES[name], partial(model_for, "responses"), alone, in_job)


def model_for(api, client):
    if api != "messages":
        kind = OpenAIChatModel if api == "chat" else OpenAIResponsesModel
        return kind("m", provider=OpenAIProvider(openai_client=client))
    anthropic = pytest.importorskip("anthropic", reason="pip install anthropic")
    from pydantic_ai.models.anthropic import AnthropicModel
    from pydantic_ai.providers.anthropic import AnthropicProvider

    client = anthropic.AsyncAnthropic(base_url=str(client.base_url), api_key="fake", max_retries=0)
    provider = AnthropicProvider(anthropic_client=client)
    return AnthropicModel("claude-opus-4-6", provider=provider, settings={"max_tokens": 999})


def test_each_member_of_the_context_is_compared_or_listed():
    FEATURES.check_members({*dir(RunContext), *(each.name for each in dataclasses.fields(RunContext))})
