"""`run_agent` beside `agent.run`: what only OpenAI's Responses API has."""

from __future__ import annotations

from contextlib import suppress

import pytest

pytest.importorskip("pydantic_ai", reason="pip install '.[pydantic-ai]'")
pytest.importorskip("openai", reason="pip install openai")

from pydantic_ai import (
    Agent,
    BinaryImage,
    ImageGenerationTool,
    WebSearchTool,
)
from pydantic_ai.capabilities import (
    NativeTool,
    Thinking,
)
from pydantic_ai.exceptions import ModelHTTPError
from pydantic_ai.models.openai import OpenAICompaction

from tests.integrations.dialogues.comparison import Features
from tests.integrations.dialogues.provider import Refusal, call
from tests.integrations.pydantic_ai.comparison import Changing, check, payer

FEATURES = Features()
feature = FEATURES.add
THOUGHT = {"type": "reasoning", "id": "rs_1", "summary": [], "encrypted_content": "hm"}
IMAGE = {"type": "image_generation_call", "id": "ig_1", "status": "completed", "result": "iVBORw=="}
SEARCH = {
    "type": "web_search_call",
    "id": "ws",
    "status": "completed",
    "action": {"type": "search", "query": "a"},
}
COMPACTED = {"type": "compaction", "id": "cmp", "encrypted_content": "short"}


@feature([SEARCH, call("pay", cents=1)])
def hosted_tool(model, effects):
    tools = [payer(effects, requires_approval=True)]
    return Agent(model, tools=tools, capabilities=[NativeTool(WebSearchTool())])


@feature([call("pay", cents=1)], [COMPACTED, "Paid."])
def compaction_by_the_server(model, effects):
    return Agent(model, tools=[payer(effects)], capabilities=[OpenAICompaction()])


@feature([call("pay", cents=1)], ["Paid."], [COMPACTED], ["Short."])
def compaction_on_demand(model, effects):
    return Agent(model, tools=[payer(effects)], capabilities=[OpenAICompaction(message_count_threshold=4)])


@feature([call("pay", cents=1)], [COMPACTED], ["Paid."])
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


@feature([call("pay", cents=1)], ["Paid."], [COMPACTED], [COMPACTED], ["Short."])
def two_compactions(model, effects):
    return Agent(model, tools=[payer(effects)], capabilities=[CompactingTwice(message_count_threshold=4)])


@feature([call("pay", cents=1)], ["Paid."], 403, [COMPACTED], ["Short."])
def compaction_that_fails(model, effects):
    return Agent(model, tools=[payer(effects)], capabilities=[CompactingTwice(message_count_threshold=4)])


@feature([THOUGHT, call("pay", cents=1)], [THOUGHT | {"id": "rs_2"}, "Paid."])
def thinking(model, effects):
    thinker = type(model)("gpt-6.1-sol", provider=model.provider)
    return Agent(thinker, tools=[payer(effects)], capabilities=[Thinking("high")])


@feature([call("pay", cents=1)], differs="requests", listed="openai_previous_response_id")
def history_on_the_server(model, effects):
    return Agent(model, tools=[payer(effects)], model_settings={"openai_previous_response_id": "auto"})


@feature([IMAGE], [IMAGE | {"id": "ig_2"}])
def image_output(model, effects):
    painter = type(model)("gpt-6.1-sol", provider=model.provider)
    return Agent(painter, output_type=BinaryImage, capabilities=[NativeTool(ImageGenerationTool())])


@feature([Refusal("I can't.")])
def refusal(model, effects):
    return Agent(model)


@pytest.mark.gate
@pytest.mark.parametrize("name", FEATURES)
async def test_a_feature_behaves_alike(async_store, name):
    await check(async_store, FEATURES[name], "responses")
