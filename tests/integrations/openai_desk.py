"""A scripted model and a help desk's agent, for the tests of `run_agent` with the OpenAI Agents SDK."""

from __future__ import annotations

import json

import agents
import httpx2
from agents import Agent, Usage, function_tool
from agents.testing import ScriptedModel, assistant_message, function_call

import raftstate
from raftstate.integrations.openai_agents import run_agent
from raftstate.testing import JobDriver

agents.set_tracing_disabled(True)


class Script(ScriptedModel):
    """A model with these answers. Each is an error, or has texts and (tool, arguments, id)."""

    def __init__(self, *turns):
        super().__init__(
            [it if isinstance(it, Exception) else [*map(item_of, it)] for it in turns],
            default_usage=Usage(requests=1, input_tokens=7, output_tokens=3, total_tokens=10),
        )

    @property
    def requests(self):
        return [
            (
                it.system_instructions,
                it.input,
                it.model_settings,
                [each.name for each in it.tools],
                [each.tool_name for each in it.handoffs],
            )
            for it in self.calls
        ]

    @property
    def told(self):
        return [each["output"] for each in self.last_call.input if "output" in each]


def item_of(part):
    if isinstance(part, tuple):
        return function_call(part[0], part[1], call_id=part[2])
    return assistant_message(part) if isinstance(part, str) else part


def job_of(agent, *, retries=0, chat=False, **options):
    @raftstate.job(name="reply", retries=retries, wait=0)
    async def reply(job: raftstate.AsyncJobContext, text: str) -> str:
        given = {"chat": job.store.conversation("chat")} if chat else {}
        reply.result = await run_agent(job, agent, text, **given, **options)
        return str(reply.result.final_output)

    return reply


async def work(store, definition, job=None):
    job = job or await store.queue(definition).add("go")
    await JobDriver(replay=True).run_async(store, definition, skip=0)
    await job.refresh()
    return job


def desk(effects, model, **options):
    @function_tool
    async def mail() -> str:
        effects["mail"] += 1
        return "sent"

    @function_tool(needs_approval=True)
    async def credit(cents: int) -> str:
        effects["credit"] += 1
        return f"credited {cents}"

    return Agent("desk", model=model, tools=[mail, credit], **options)


def sse(*events):
    text = "".join(f"data: {json.dumps(each)}\n\n" for each in events)
    return httpx2.Response(200, text=text, headers={"content-type": "text/event-stream"})
