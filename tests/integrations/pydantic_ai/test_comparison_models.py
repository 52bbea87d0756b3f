"""`run_agent` beside `agent.run`: limits, errors, and the choice of a model."""

from __future__ import annotations

import dataclasses

import pytest

pytest.importorskip("pydantic_ai", reason="pip install '.[pydantic-ai]'")
pytest.importorskip("openai", reason="pip install openai")

from pydantic_ai import (
    Agent,
    ModelResponse,
    UsageLimits,
)
from pydantic_ai.capabilities import (
    Hooks,
    ResolveModelId,
    RetryOnModelErrors,
    SelectModel,
)
from pydantic_ai.models.concurrency import ConcurrencyLimitedModel
from pydantic_ai.models.fallback import FallbackModel

from tests.integrations.dialogues.comparison import Features
from tests.integrations.dialogues.provider import Ending, call
from tests.integrations.pydantic_ai.comparison import APIS, check, other_model, payer

FEATURES = Features()
feature = FEATURES.add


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
    return Agent(FallbackModel(model, other_model(model)))


@feature(["Bad."], ["Good."], differs="requests outcomes", listed="FallbackModel")
def fallback_model_that_judges_answers(model, effects):
    def is_bad(response: ModelResponse) -> bool:
        return response.text == "Bad."

    return Agent(FallbackModel(model, other_model(model), fallback_on=is_bad))


@feature([call("pay", cents=1)], [call("pay", cents=2)])
def tool_call_limit(model, effects):
    return Agent(model, tools=[payer(effects)]), {"usage_limits": UsageLimits(tool_calls_limit=1)}


@feature(403, differs="requests", listed='history="framework"')
def refused_first_request(model, effects):
    return Agent(model)


@feature(503, [call("pay", cents=1)])
def retries_of_the_framework(model, effects):
    return Agent(model, tools=[payer(effects)], capabilities=[RetryOnModelErrors()])


@feature([call("pay", cents=1)])
def concurrency_limits(model, effects):
    return Agent(ConcurrencyLimitedModel(model, limiter=1), tools=[payer(effects)], max_concurrency=1)


@feature([call("pay", cents=1)])
def selected_model(model, effects):
    other = other_model(model)
    select = SelectModel(lambda ctx: model if ctx.run_step == 1 else other)
    return Agent(tools=[payer(effects)], capabilities=[select])


@feature([call("pay", cents=1)])
def resolved_model(model, effects):
    return Agent("ours", tools=[payer(effects)], capabilities=[ResolveModelId(lambda ctx, id: model)])


@feature([call("pay", cents=1)])
def model_that_a_hook_swaps(model, effects):
    async def swap(ctx, request):
        return dataclasses.replace(request, model=other_model(model))

    return Agent(model, tools=[payer(effects)], capabilities=[Hooks(before_model_request=swap)])


@pytest.mark.gate
@pytest.mark.filterwarnings("ignore:`FallbackModel` response handlers")
@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("name", FEATURES)
async def test_a_feature_behaves_alike_or_is_listed_as_a_difference(async_store, name, api):
    await check(async_store, FEATURES[name], api)


OF_ANTHROPIC = Features()


@OF_ANTHROPIC.add(["Wait. ", Ending("pause_turn")], [call("pay", cents=1)])
def paused_turn(model, effects):
    return Agent(model, tools=[payer(effects)])


@pytest.mark.gate
@pytest.mark.parametrize("name", OF_ANTHROPIC)
async def test_a_feature_of_anthropic_behaves_alike(async_store, name):
    await check(async_store, OF_ANTHROPIC[name], "messages")
