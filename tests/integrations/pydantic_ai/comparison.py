"""Parts for the agents of `test_comparison_*.py`, and the two sides that those tests compare."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import date
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
from pydantic import BaseModel
from pydantic_ai import (
    Agent,
    RunContext,
    Tool,
    capture_run_messages,
)
from pydantic_ai.capabilities import (
    AbstractCapability,
    HandleDeferredToolCalls,
    durable_operation,
)
from pydantic_ai.messages import repair_messages
from pydantic_ai.models.openai import OpenAIChatModel, OpenAIResponsesModel
from pydantic_ai.providers.openai import OpenAIProvider

from raftstate.integrations.pydantic_ai import run_agent
from tests.integrations.dialogues.comparison import PROMPTS, compare, outcome_of
from tests.integrations.dialogues.provider import call

APIS = ["chat", *(pytest.param(each, marks=pytest.mark.slow) for each in ("responses", "messages"))]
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


def other_model(model):
    return type(model)("other", provider=model.provider, settings=model.settings)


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


# ---- the two sides


def told(result):
    usage = result.usage
    for each in getattr(result.output, "calls", ()):
        each.args = each.args_as_dict()  # the manual lists this difference
    return result.output, usage.requests, usage.tool_calls, usage.input_tokens, usage.output_tokens


async def alone(agent, options, approves):
    def decide(ctx, asked):
        approvals = {each.tool_call_id: approves for each in asked.approvals}
        return asked.build_results(approvals=approvals) if approvals else None

    options = options | {"capabilities": [HandleDeferredToolCalls(decide)]}
    chat = SimpleNamespace(messages=[])

    async def turn(prompt):
        with capture_run_messages() as messages:
            try:
                history = repair_messages(chat.messages)
                return told(await agent.run(message_history=history, **_with_prompt(prompt, options)))
            finally:
                chat.messages = list(messages)

    return [await outcome_of(turn(each)) for each in PROMPTS]


async def in_job(agent, options, job, prompt, chat):
    options = _with_prompt(prompt, options)
    prompt = options.pop("user_prompt")
    return told(await run_agent(job, agent, prompt, chat=chat, history="framework", **options))


def _with_prompt(text, options):
    """Return the arguments of a run. A feature's option `files` goes into the prompt."""
    options = dict(options)
    files = options.pop("files", None)
    return options | {"user_prompt": [text, *files] if files else text}


async def check(store, feature, api):
    """Compare the two sides on one API of the provider."""
    await compare(store, feature, partial(model_for, api), alone, in_job)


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
