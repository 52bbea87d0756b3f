"""`run_agent` beside `agent.run`: hooks, event handlers and processors of the history."""

from __future__ import annotations

import pytest

pytest.importorskip("pydantic_ai", reason="pip install '.[pydantic-ai]'")
pytest.importorskip("openai", reason="pip install openai")

from pydantic_ai import (
    Agent,
    ModelRequest,
    ModelResponse,
    ModelRetry,
    RetryModelRequest,
    TextPart,
    UserPromptPart,
)
from pydantic_ai.capabilities import (
    Hooks,
    ProcessHistory,
)
from pydantic_ai.exceptions import SkipModelRequest, SkipToolExecution

from tests.integrations.dialogues.comparison import Features
from tests.integrations.dialogues.provider import call
from tests.integrations.pydantic_ai.comparison import APIS, WORK, check, payer, with_work

FEATURES = Features()
feature = FEATURES.add


@feature([call("pay", cents=1)], [call("pay", cents=2)])
def shortened_history(model, effects):
    def shorten(messages):
        summary = [ModelRequest([UserPromptPart("Before?")]), ModelResponse([TextPart(f"{len(messages)}")])]
        return [*summary, *messages[-2:]] if len(messages) == 5 else messages

    return Agent(model, tools=[payer(effects)], capabilities=[ProcessHistory(shorten)])


@feature(differs="effects", listed="instructions")
def hooks(model, effects):
    return Agent(model, instructions=lambda: effects.append("hook"))


@feature(["Hello."], differs="effects", listed="event_stream_handler")
def event_handler(model, effects):
    async def handler(ctx, events):
        effects.extend([type(each) async for each in events])

    return Agent(model), {"event_stream_handler": handler}


@feature(["Hello."], ["Summary."], differs="requests", listed="ProcessHistory")
def summary_by_another_agent(model, effects):
    async def summarize(messages):
        if len(messages) == 1:
            return messages
        summary = await Agent(model).run("Sum up.", message_history=messages[:-1])
        return [*summary.new_messages(), messages[-1]]

    return Agent(model, capabilities=[ProcessHistory(summarize)])


@feature([call("pay", cents=1)], [call("pay", cents=2)])
def hooks_of_a_tool(model, effects):
    async def before(ctx, *, call, tool_def, args):
        if args["cents"] == 2:
            raise SkipToolExecution("skipped")
        return {"cents": 10}

    async def after(ctx, *, result, **given):
        return result.upper()

    hooks = Hooks(before_tool_execute=before, after_tool_execute=after)
    return Agent(model, tools=[payer(effects)], capabilities=[hooks])


async def tell_the_model(ctx, *, error, **given):
    return repr(error)


@feature(WORK)
def hook_that_handles_the_error_of_a_tool(model, effects):
    def work(ctx):
        effects.append("work")
        raise LookupError("gone")

    return with_work(model, work, capabilities=[Hooks(tool_execute_error=tell_the_model)])


@feature(WORK, differs="outcomes", listed="ctx.usage")
def usage_of_a_tool_that_fails(model, effects):
    def work(ctx):
        ctx.usage.input_tokens += 1
        raise LookupError("gone")

    return with_work(model, work, capabilities=[Hooks(tool_execute_error=tell_the_model)])


@feature([call("pay", cents=1)], 403)
def hook_that_handles_the_error_of_a_model(model, effects):
    async def excuse(ctx, *, request_context, error):
        return ModelResponse([TextPart(f"Sorry, {error.status_code}.")])

    return Agent(model, tools=[payer(effects)], capabilities=[Hooks(model_request_error=excuse)])


@feature(403, [call("pay", cents=1)])
def hook_that_asks_the_model_again(model, effects):
    async def ask_again(ctx, *, request_context, error):
        raise RetryModelRequest

    return Agent(model, tools=[payer(effects)], capabilities=[Hooks(model_request_error=ask_again)])


@feature([call("pay", cents=1)])
def hook_that_skips_a_request(model, effects):
    async def skip(ctx, request):
        if ctx.run_step == 2:
            raise SkipModelRequest(ModelResponse([TextPart("From the cache.")]))
        return request

    return Agent(model, tools=[payer(effects)], capabilities=[Hooks(before_model_request=skip)])


@feature(["Bad."], ["Good."])
def hook_that_rejects_an_answer(model, effects):
    async def judge(ctx, *, request_context, response):
        if response.text == "Bad.":
            raise ModelRetry("Again.")
        return response

    return Agent(model, capabilities=[Hooks(after_model_request=judge)])


@pytest.mark.gate
@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("name", FEATURES)
async def test_a_feature_behaves_alike_or_is_listed_as_a_difference(async_store, name, api):
    await check(async_store, FEATURES[name], api)
