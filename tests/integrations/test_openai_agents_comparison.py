"""`run_agent` beside `Runner.run`, for the SDK's features and the members of its context."""

from __future__ import annotations

import asyncio
import dataclasses
from datetime import date
from functools import partial

import pytest

pytest.importorskip("agents", reason="pip install '.[openai-agents]'")

import agents
import agents.mcp
import mcp.types
from agents import Agent, GuardrailFunctionOutput, ModelSettings, RunConfig, Runner, function_tool, handoff
from agents.extensions import handoff_filters
from agents.tool_context import ToolContext
from pydantic import BaseModel

from tests.integrations.dialogues.comparison import Features, compare
from tests.integrations.dialogues.provider import Ending, Refusal, call
from tests.integrations.dialogues.results import LOOK_UP_ALL, look_up
from tests.integrations.openai_comparison import PAY, WORK, alone, desk, fail, in_job, payer, worker

FEATURES = Features()
feature = FEATURES.add


class Invoice(BaseModel):
    cents: int
    day: date


# ---- prompts and outputs


@feature(["Hello."])
def instructions(model, effects):
    settings = ModelSettings(temperature=0.5, max_tokens=99)
    agent = desk(model, instructions=lambda ctx, agent: f"Help {ctx.context}.", model_settings=settings)
    return agent, {"context": "Ann"}


@feature(['{"cents": 5, "day": "2030-01-02"}'], ["nonsense"])
def output_type(model, effects):
    return desk(model, output_type=Invoice)


@feature(PAY)
def forced_tool(model, effects):
    return desk(model, payer(effects), model_settings=ModelSettings(tool_choice="required"))


@feature(PAY)
def stop_on_first_tool(model, effects):
    return desk(model, payer(effects), tool_use_behavior="stop_on_first_tool")


@feature(PAY)
def function_that_ends_the_run(model, effects):
    def end(ctx, results):
        return agents.ToolsToFinalOutputResult(is_final_output=True, final_output=results[0].output.upper())

    return desk(model, payer(effects), tool_use_behavior=end)


@feature(PAY, ["Take both", Ending("length")])
def answer_that_reaches_the_token_limit(model, effects):
    return desk(model, payer(effects))


@feature(PAY, [Ending("content_filter")])
def content_filter(model, effects):
    return desk(model, payer(effects))


@feature([Refusal("I can't.")])
def refusal(model, effects):
    return desk(model), {"error_handlers": {"model_refusal": lambda data: f"Sorry: {data.error}"}}


@feature(["nonsense"], ["nonsense"])
def handler_of_an_invalid_output(model, effects):
    handlers = {"invalid_final_output": lambda data: Invoice(cents=0, day=date(2030, 1, 2))}
    return desk(model, output_type=Invoice), {"error_handlers": handlers}


@feature(PAY)
def model_from_a_provider(model, effects):
    class Models(agents.ModelProvider):
        def get_model(self, name):
            return model

    return desk("ours", payer(effects)), {"run_config": RunConfig(model_provider=Models())}


# ---- tools


@feature(["Wait.", *PAY, *PAY], [call("pay", cents="x")], [call("pay", cents=3)])
def function_tools(model, effects):
    return desk(model, payer(effects))


@feature(WORK)
def structured_result(model, effects):
    return desk(model, worker(lambda ctx: Invoice(cents=5, day=date(2030, 1, 2))))


@feature(LOOK_UP_ALL)
def results_of_all_kinds(model, effects):
    return desk(model, function_tool(look_up))


@feature(WORK, members="usage")
def added_usage(model, effects):
    return desk(model, worker(lambda ctx: ctx.usage.add(agents.Usage(requests=2, input_tokens=9))))


@feature(WORK)
def image_in_a_result(model, effects):
    parts = [
        agents.ToolOutputText(text="Look:"),
        agents.ToolOutputImage(image_url="data:image/png;base64,AA=="),
    ]
    return desk(model, worker(lambda ctx: parts))


@feature(WORK)
def error_for_the_model(model, effects):
    return desk(model, worker(fail))


@feature(PAY, WORK)
def error_of_a_tool(model, effects):
    return desk(model, payer(effects), worker(fail, failure_error_function=None))


@feature(WORK)
def timeout_of_a_tool(model, effects):
    return desk(model, worker(lambda ctx: asyncio.Event().wait(), timeout=0.01))


@feature(PAY, [call("made_up")])
def unknown_tool(model, effects):
    return desk(model, payer(effects), worker(fail, is_enabled=False))


@feature([*PAY, *PAY], PAY, ["Paid."], PAY)
def approvals(model, effects):
    return desk(model, payer(effects, needs_approval=True))


@feature(PAY, approves=False)
def denied_call(model, effects):
    config = RunConfig(tool_error_formatter=lambda given: f"{given.kind}: {given.tool_name}")
    return desk(model, payer(effects, needs_approval=True)), {"run_config": config}


@feature([call("made_up"), *PAY, call("pay", cents=2)])
def options_for_tools(model, effects):
    config = RunConfig(
        tool_not_found_behavior="return_error_to_model",
        tool_execution=agents.ToolExecutionConfig(max_function_tool_concurrency=1),
    )
    return desk(model, payer(effects, needs_approval=True)), {"run_config": config}


@feature([call("function")], [call("method")], [call("partial")], [call("object")])
def tools_with_a_json_schema(model, effects):
    async def pay(ctx, arguments):
        effects.append(ctx.tool_name)
        return "paid"

    class Till:
        async def __call__(self, ctx, arguments):
            return await pay(ctx, arguments)

    invokers = {"function": pay, "method": Till().__call__, "partial": partial(pay), "object": Till()}
    schema = {"type": "object", "properties": {}}
    return desk(model, *(agents.FunctionTool(name, "Pays.", schema, it) for name, it in invokers.items()))


@feature([call("clerk", cents=5, day="2030-01-02")], PAY, ["Inner."])
def agent_as_tool_with_parameters_and_an_extractor(model, effects):
    async def extract(result):
        return f"{result.agent_tool_invocation.tool_name}: {result.final_output}"

    clerk = Agent("clerk", model=model, tools=[payer(effects)])
    return desk(model, clerk.as_tool("clerk", "Pays.", parameters=Invoice, custom_output_extractor=extract))


@feature([call("clerk", input="Pay.")], ["Inner."], differs="effects", listed="on_stream")
def agent_as_tool_that_streams(model, effects):
    def note(event):
        effects.append(event["event"].type)

    clerk = Agent("clerk", model=model, model_settings=ModelSettings(include_usage=True))
    return desk(model, clerk.as_tool("clerk", "Pays.", on_stream=note))


@feature([call("clerk", input="Pay.")], PAY, ["Inner."], differs="requests outcomes", listed="as_tool")
def agent_as_tool_with_few_turns(model, effects):
    tool = Agent("clerk", model=model, tools=[payer(effects)]).as_tool("clerk", "Pays.", max_turns=2)
    return desk(model, tool, tool_use_behavior="stop_on_first_tool")


@feature([call("clerk", input="Pay.")], PAY, ["Inner."])
def agent_as_tool(model, effects):
    clerk = Agent("clerk", model=model, tools=[payer(effects, needs_approval=True)])
    return desk(model, clerk.as_tool("clerk", "Pays."))


@feature(WORK, ["Inner."])
def run_within_a_tool(model, effects):
    async def ask(ctx):
        return (await Runner.run(desk(model), "Inner?", context=ctx.context)).final_output

    return desk(model, worker(ask))


class Bank(agents.mcp.MCPServer):
    """An MCP server within this process."""

    name = "bank"
    connect = cleanup = list_prompts = get_prompt = None

    def __init__(self, effects):
        super().__init__(require_approval="always")
        self.effects = effects

    async def list_tools(self, *given):
        return [mcp.types.Tool(name="pay", input_schema={"type": "object", "properties": {}})]

    async def call_tool(self, tool_name, arguments, meta=None):
        self.effects.append(arguments)
        image = mcp.types.ImageContent(data="AA==", mime_type="image/png")
        return mcp.types.CallToolResult(content=[mcp.types.TextContent(text="paid"), image])


@feature(PAY, PAY)
def mcp_tools(model, effects):
    return desk(model, mcp_servers=[Bank(effects)])


@feature(PAY, differs="requests", listed="raw_usage")
def raw_usage(model, effects):
    class Hooks(agents.RunHooks):
        async def on_llm_end(self, context, agent, response):
            context.context["usage"] = response.raw_usage

    settings = ModelSettings(preserve_raw_usage=True)
    agent = desk(model, payer(effects), instructions=lambda ctx, _: str(ctx.context), model_settings=settings)
    return agent, {"hooks": Hooks(), "context": {}}


# ---- handoffs


@feature([call("transfer_to_clerk")], PAY)
def handoffs(model, effects):
    clerk = Agent("clerk", model=model, instructions="Pay.", tools=[payer(effects, needs_approval=True)])
    return desk(model, handoffs=[handoff(clerk, on_handoff=lambda ctx: effects.append("handoff"))])


@feature(PAY, [call("transfer_to_clerk")])
def filter_of_a_handoff(model, effects):
    filtered = handoff(Agent("clerk", model=model), input_filter=handoff_filters.remove_all_tools)
    return desk(model, payer(effects), handoffs=[filtered])


@feature(PAY, [call("transfer_to_clerk")])
def nested_history(model, effects):
    agent = desk(model, payer(effects), handoffs=[Agent("clerk", model=model)])
    return agent, {"run_config": RunConfig(nest_handoff_history=True)}


@feature([call("transfer_to_clerk", cents=5, day="2030-01-02")], PAY)
def handoff_with_an_input(model, effects):
    clerk = Agent("clerk", model=model, tools=[payer(effects)])
    typed = handoff(clerk, input_type=Invoice, on_handoff=lambda ctx, invoice: effects.append(invoice))
    return desk(model, handoffs=[typed, handoff(Agent("boss"), is_enabled=False)])


# ---- guardrails and hooks


@feature(differs="requests", listed='history="framework"')
def input_guardrail_that_blocks_the_first_turn(model, effects):
    def check(ctx, agent, given):
        return GuardrailFunctionOutput(None, "Second" not in str(given))

    return desk(model, input_guardrails=[agents.input_guardrail(check, run_in_parallel=False)])


@feature(PAY)
def parallel_input_guardrail(model, effects):
    check = agents.input_guardrail(lambda *given: GuardrailFunctionOutput(None, False))
    return desk(model, payer(effects, needs_approval=True), input_guardrails=[check])


@feature(PAY)
def guardrail_of_a_tool_s_output(model, effects):
    check = agents.tool_output_guardrail(
        lambda data: agents.ToolGuardrailFunctionOutput.reject_content("No.")
    )
    return desk(model, payer(effects, tool_output_guardrails=[check]))


@feature(["Fine."])
def input_guardrail(model, effects):
    def check(ctx, agent, given):
        return GuardrailFunctionOutput(None, "Second" in str(given))

    return desk(model, input_guardrails=[agents.input_guardrail(check, run_in_parallel=False)])


@feature(PAY, ["Secret."])
def output_guardrail(model, effects):
    check = agents.output_guardrail(
        lambda ctx, agent, output: GuardrailFunctionOutput(None, "Secret" in output)
    )
    return desk(model, payer(effects), output_guardrails=[check])


@feature(PAY)
def guardrail_of_an_approved_tool(model, effects):
    check = agents.tool_input_guardrail(lambda data: agents.ToolGuardrailFunctionOutput.reject_content("No."))
    return desk(model, payer(effects, needs_approval=True, tool_input_guardrails=[check]))


@feature(differs="effects", listed="input_guardrails")
def effect_in_a_guardrail(model, effects):
    check = agents.input_guardrail(lambda *given: GuardrailFunctionOutput(effects.append("check"), False))
    return desk(model, input_guardrails=[check])


@feature(differs="effects", listed="hooks")
def hooks(model, effects):
    class Hooks(agents.RunHooks):
        async def on_agent_start(self, context, agent):
            effects.append(agent.name)

    return desk(model), {"hooks": Hooks()}


# ---- limits, errors and the history


@feature(PAY)
def max_turns(model, effects):
    return desk(model, payer(effects)), {"max_turns": 1}


@feature(PAY)
def error_handler(model, effects):
    return desk(model, payer(effects)), {
        "max_turns": 1,
        "error_handlers": {"max_turns": lambda data: "Later."},
    }


@feature(PAY, 403)
def refused_request(model, effects):
    return desk(model, payer(effects))


@feature(503, differs="requests outcomes", listed="model_retries")
def passing_error(model, effects):
    return desk(model)


@feature(403, PAY)
def retry_policy(model, effects):
    retry = agents.ModelRetrySettings(max_retries=1, policy=lambda _: agents.RetryDecision(True, delay=0))
    return desk(model, payer(effects), model_settings=ModelSettings(retry=retry))


@feature(PAY)
def shortened_history(model, effects):
    config = RunConfig(session_input_callback=lambda history, new: history[-1:] + new)
    return desk(model, payer(effects)), {"run_config": config}


@feature(PAY)
def limit_of_the_session(model, effects):
    return desk(model, payer(effects)), {"run_config": RunConfig(session_settings={"limit": 2})}


@feature(PAY)
def filter_of_the_input(model, effects):
    def mark(data):
        return dataclasses.replace(data.model_data, instructions=f"{len(data.model_data.input)} items")

    return desk(model, payer(effects)), {"run_config": RunConfig(call_model_input_filter=mark)}


# ---- the context

READ = (
    "context qualified_tool_name tool_arguments tool_call_id tool_input tool_name tool_namespace turn_input"
)
OTHERS = "agent run_config tool_call usage get_approval_status get_rejection_message is_tool_approved"


@feature(WORK, WORK, ["Done."], WORK, members=f"{READ} {OTHERS} from_agent_context")
def reading_the_context(model, effects):
    def read(ctx):
        effects.append({name: getattr(ctx, name) for name in READ.split()})
        effects.append(
            [ctx.agent.name, ctx.run_config.workflow_name, ctx.tool_call.name, ctx.usage.total_tokens]
        )
        asked = ctx.get_approval_status, ctx.get_rejection_message, ctx.is_tool_approved
        effects.append([each("work", ctx.tool_call_id) for each in asked])
        effects.append(ToolContext.from_agent_context(ctx, "id", ctx.tool_call).context)

    options = {"context": "Ann", "run_config": RunConfig(workflow_name="desk")}
    return desk(model, worker(read, needs_approval=True)), options


@feature(WORK, WORK, differs="requests", listed="context")
def changed_agent(model, effects):
    change = worker(lambda ctx: setattr(ctx.agent, "instructions", "Changed."))
    return desk(model, change, instructions="As at first.")


# ---- the two sides


@pytest.mark.gate
@pytest.mark.parametrize(
    "kind",
    [agents.OpenAIResponsesModel, pytest.param(agents.OpenAIChatCompletionsModel, marks=pytest.mark.slow)],
)
@pytest.mark.parametrize("name", FEATURES)
async def test_a_feature_behaves_alike_or_is_listed_as_a_difference(async_store, name, kind):
    await compare(async_store, FEATURES[name], lambda client: kind("m", client), alone, in_job)


def test_each_member_of_the_context_is_compared_or_listed():
    FEATURES.check_members({*dir(ToolContext), *(each.name for each in dataclasses.fields(ToolContext))})
