"""The agent on Pydantic AI, and the job that answers a message."""

from datetime import timedelta
from decimal import Decimal

import world
from fake_pydantic_ai import MODEL
from pydantic_ai import Agent, RunContext

import raftstate
from raftstate.integrations.pydantic_ai import run_agent

agent = Agent(MODEL, deps_type=str)


@agent.tool
async def invoices(ctx: RunContext[str]) -> list[world.Receipt]:
    return await world.invoices(ctx.deps)


@agent.tool(requires_approval=True)
async def grant_credit(ctx: RunContext[str], amount: Decimal) -> str:
    return await world.credit(ctx.deps, amount, raftstate.idempotency_key())


@raftstate.job(retries=5, keep=timedelta(days=30))
async def reply(job: raftstate.AsyncJobContext, turn: world.Turn) -> str:
    chat, limit = job.store.conversation(turn.customer), timedelta(days=3)
    result = await run_agent(job, agent, turn.text, deps=turn.customer, chat=chat, approval_timeout=limit)
    return result.output
