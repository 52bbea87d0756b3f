"""`run_agent` beside `Runner.run`, for what only the Responses API has."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest

pytest.importorskip("agents", reason="pip install '.[openai-agents]'")

import agents
import agents.mcp
from agents import ModelSettings, RunConfig

from tests.integrations.dialogues.comparison import Features, compare
from tests.integrations.dialogues.results import Order, Receipt
from tests.integrations.openai_comparison import PAY, WORK, alone, desk, fail, in_job, payer, worker

FEATURES = Features()
feature = FEATURES.add
SEARCH = {
    "type": "web_search_call",
    "id": "ws",
    "status": "completed",
    "action": {"type": "search", "query": "a"},
}
REMOTE = {"server_label": "bank", "name": "pay", "arguments": "{}"}
THOUGHT = {"type": "reasoning", "id": "rs_1", "summary": [], "encrypted_content": "hm"}
CALL = {"type": "function_call", "id": "fc", "call_id": "call", "name": "pay", "arguments": '{"cents": 1}'}
PROGRAM, CALLER = {"id": "prog", "call_id": "program"}, {"type": "program", "caller_id": "program"}


@feature([SEARCH, *PAY])
def hosted_tool(model, effects):
    return desk(model, agents.WebSearchTool(), payer(effects, needs_approval=True))


@feature(
    [REMOTE | {"type": "mcp_approval_request", "id": "mcpr"}],
    [REMOTE | {"type": "mcp_call", "id": "mcp", "approval_request_id": "mcpr", "output": "paid"}, "Paid."],
)
def hosted_mcp_tool(model, effects):
    config = {"type": "mcp", "server_label": "bank", "server_url": "https://bank.invalid"}
    return desk(model, agents.HostedMCPTool(config | {"require_approval": "always"}))


@feature(PAY, [{"type": "compaction", "id": "cmp", "encrypted_content": "short"}, "Paid."])
def compaction_by_the_server(model, effects):
    settings = ModelSettings(context_management=[{"type": "compaction", "compact_threshold": 1_000}])
    return desk(model, payer(effects), model_settings=settings)


@feature(PAY)
def prompt_template(model, effects):
    return desk(model, payer(effects), prompt=lambda data: {"id": "pmpt", "variables": {"to": "Ann"}})


@feature([THOUGHT, *PAY], [THOUGHT | {"id": "rs_2"}, "Paid."])
def reasoning_without_ids(model, effects):
    config = RunConfig(reasoning_item_id_policy="omit")
    return desk(model, payer(effects, needs_approval=True)), {"run_config": config}


@feature([CALL | {"namespace": "bank"}])
def tool_search(model, effects):
    tools = [payer(effects, defer_loading=True, needs_approval=True)]
    return desk(
        model, agents.ToolSearchTool(), *agents.tool_namespace(name="bank", description="Pays.", tools=tools)
    )


@feature(
    [PROGRAM | {"type": "program", "code": "pay()", "fingerprint": "f"}, CALL | {"caller": CALLER}],
    [PROGRAM | {"type": "program_output", "id": "out", "result": "paid", "status": "completed"}, "Paid."],
)
def programmatic_tool_calling(model, effects):
    tool = payer(effects, allowed_callers=["programmatic"], needs_approval=True)
    return desk(model, agents.ProgrammaticToolCallingTool(), tool)


@feature(WORK)
def output_type_with_aliases(model, effects):
    return desk(model, worker(lambda ctx: Order(orderId=8), output_type=Order))


@feature(WORK)
def output_type_with_serializers(model, effects):
    return desk(model, worker(lambda ctx: Receipt(cents=5), output_type=Receipt))


@feature(WORK)
def output_type_and_an_error(model, effects):
    return desk(model, worker(fail, output_type=Order))


@feature(WORK)
def output_type_and_a_timeout(model, effects):
    return desk(model, worker(lambda ctx: asyncio.Event().wait(), timeout=0.01, output_type=Order))


@feature(WORK)
def output_type_that_ends_the_run(model, effects):
    tool = worker(lambda ctx: Order(orderId=8), output_type=Order)
    return desk(model, tool, tool_use_behavior="stop_on_first_tool")


@feature(WORK)
def output_schema(model, effects):
    return desk(model, worker(lambda ctx: Order(orderId=8), output_json_schema=Order.model_json_schema()))


@pytest.mark.gate
@pytest.mark.parametrize("name", FEATURES)
async def test_a_feature_of_responses_behaves_alike(async_store, name):
    await compare(async_store, FEATURES[name], partial(agents.OpenAIResponsesModel, "m"), alone, in_job)
