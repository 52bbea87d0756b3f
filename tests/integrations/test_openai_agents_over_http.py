"""`run_agent` with the OpenAI Agents SDK and a model's server: odd streams, stopped turns and tripwires."""

from __future__ import annotations

import sys
from contextlib import asynccontextmanager
from functools import partial

import pytest

pytest.importorskip("agents", reason="pip install '.[openai-agents]'")

import agents
from agents import Agent, GuardrailFunctionOutput, ToolGuardrailFunctionOutput, function_tool
from agents.mcp import MCPServerStdio

from raftstate.integrations.openai_agents import run_agent
from raftstate.testing import JobDriver
from tests.integrations.dialogues.both import PAY, BothFrameworks
from tests.integrations.dialogues.comparison import job_for
from tests.integrations.dialogues.provider import Provider

agents.set_tracing_disabled(True)


class TestOpenAIAgents(BothFrameworks):
    run = staticmethod(partial(run_agent, run_config={"tool_not_found_behavior": "return_error_to_model"}))

    def agent(self, provider, api, name, pay, *, approves=False, is_offered=lambda: True, servers=()):
        kind = agents.OpenAIChatCompletionsModel if api == "chat" else agents.OpenAIResponsesModel
        tool = function_tool(
            pay, name_override="pay", needs_approval=approves, is_enabled=lambda *_: is_offered()
        )
        return Agent("desk", model=kind(name, provider.client), tools=[tool], mcp_servers=list(servers))

    @asynccontextmanager
    async def stdio_server(self, script):
        options = {"command": sys.executable, "args": [str(script)]}
        async with MCPServerStdio(options, name="browser", client_session_timeout_seconds=60) as server:
            yield [server]


@pytest.mark.gate
@pytest.mark.parametrize("kind", ["Input", "Output", "ToolInput", "ToolOutput"])
async def test_a_tripwire_keeps_its_class_and_ends_the_job_until_somebody_retries_it(async_store, kind):
    verdicts = [True, False]

    def judge(*given):
        if kind.startswith("Tool"):
            return getattr(ToolGuardrailFunctionOutput, "raise_exception" if verdicts.pop(0) else "allow")()
        return GuardrailFunctionOutput(None, verdicts.pop(0))

    async def pay(cents: int) -> str:
        return "paid"

    with Provider(PAY) as provider:
        agent = Agent(
            "desk", model=agents.OpenAIResponsesModel("m", provider.client), tools=[function_tool(pay)]
        )
        guardrail = getattr(agents, f"{kind}Guardrail")(judge)
        if kind == "Input":
            guardrail.run_in_parallel = False
        holder = agent.tools[0] if kind.startswith("Tool") else agent
        setattr(holder, f"{kind.lower().replace('tool', 'tool_')}_guardrails", [guardrail])
        reply = job_for(lambda job, text, chat: run_agent(job, agent, text), retries=5)
        job = await async_store.queue(reply).add("Pay.")
        await JobDriver().run_async(async_store, reply)
        with pytest.raises(getattr(agents, f"{kind}GuardrailTripwireTriggered")):
            await job.result(0)
        assert verdicts == [False]

        await job.retry()
        await JobDriver().run_async(async_store, reply)
        await job.refresh()
    assert (job.status, verdicts) == ("done", [])
