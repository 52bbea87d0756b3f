"""Parts for agents of the OpenAI Agents SDK, and the two sides that are compared: alone, and in a job."""

from __future__ import annotations

import agents
from agents import Agent, Runner, function_tool
from agents.tool_context import ToolContext

from raftstate.integrations.openai_agents import run_agent
from tests.integrations.dialogues.comparison import PROMPTS, outcome_of
from tests.integrations.dialogues.provider import call

agents.set_tracing_disabled(True)

WORK, PAY = [call("work")], [call("pay", cents=1)]


def worker(function, **options):
    """Return the tool `work`, which is a function of the context."""

    async def work(ctx: ToolContext):
        result = function(ctx)
        return await result if hasattr(result, "__await__") else result

    return function_tool(work, **options)


def payer(effects, **options):
    async def pay(cents: int) -> str:
        effects.append(cents)
        return "paid"

    return function_tool(pay, **options)


def desk(model, *tools, **options):
    return Agent("desk", model=model, tools=list(tools), **options)


def fail(ctx):
    raise LookupError("gone")


def told(result):
    usage = result.context_wrapper.usage
    tokens = usage.input_tokens, usage.output_tokens, usage.input_tokens_details.cached_tokens
    return result.final_output, result.last_agent.name, usage.requests, tokens


async def alone(agent, options, approves):
    session = agents.SQLiteSession("chat")

    async def turn(prompt):
        result = await Runner.run(agent, prompt, session=session, **options)
        while result.interruptions:
            state = result.to_state()
            for each in result.interruptions:
                (state.approve if approves else state.reject)(each)
            result = await Runner.run(agent, state, session=session, **options | {"context": None})
        return told(result)

    try:
        return [await outcome_of(turn(each)) for each in PROMPTS]
    finally:
        session.close()


async def in_job(agent, options, job, prompt, chat):
    return told(await run_agent(job, agent, prompt, chat=chat, history="framework", **options))
