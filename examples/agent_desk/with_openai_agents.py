"""The agent on the OpenAI Agents SDK, and the job that answers a message."""

from datetime import timedelta
from decimal import Decimal

import world
from agents import Agent, RunContextWrapper, function_tool
from fake_openai_agents import MODEL

import raftstate
from raftstate.integrations.openai_agents import run_agent


@function_tool
async def invoices(ctx: RunContextWrapper[str]) -> list[world.Receipt]:
    return await world.invoices(ctx.context)


@function_tool(needs_approval=True)
async def grant_credit(ctx: RunContextWrapper[str], amount: Decimal) -> str:
    return await world.credit(ctx.context, amount, raftstate.idempotency_key())


agent = Agent[str]("support", model=MODEL, tools=[invoices, grant_credit])


@raftstate.job(retries=5, keep=timedelta(days=30))
async def reply(job: raftstate.AsyncJobContext, turn: world.Turn) -> str:
    chat, limit = job.store.conversation(turn.customer), timedelta(days=3)
    result = await run_agent(
        job, agent, turn.text, context=turn.customer, output_type=str, chat=chat, approval_timeout=limit
    )
    return result.final_output
