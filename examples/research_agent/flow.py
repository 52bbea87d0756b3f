"""The agent's jobs. `raftstate queue work flow` runs them."""

import asyncio
from datetime import timedelta

import agent
from agent import Approval, Report, Request

import raftstate
from raftstate import AsyncJobContext

APPROVAL = raftstate.Topic("approval", Approval)
NIGHTLY = raftstate.Schedule("0 3 * * *", Request(user="cron", topic="news"), owner="cron")

agent.set_up_tracing()


@raftstate.job(retries=5, rate=(8, 1))  # eight calls a second, of all workers together
async def ask(job: AsyncJobContext, prompt: str) -> str:
    return await job.stream("answer", agent.model, prompt)


@raftstate.job(retries=2, keep=timedelta(days=90), schedule=NIGHTLY)
async def research(job: AsyncJobContext, request: Request) -> Report:
    await job.emit("planning")
    plan = await job.call("plan", ask, f"plan {request.topic}")
    await job.emit("searching")
    retrying, queries = job.with_options(retries=2), enumerate(agent.queries(request.topic, plan))
    hits = await asyncio.gather(*(retrying.step(f"search {n}", agent.search, query) for n, query in queries))
    top = (await job.step("digest", agent.digest, hits))[0].title
    approval = await job.receive(
        APPROVAL, timeout=timedelta(days=2), default=None, question=f"Report on {top}?"
    )
    if approval is None or not approval.ok:
        return Report(text="", approved=False)
    await job.emit("writing")
    return Report(text=await job.call("write", ask, f"report {top}"), approved=True)
