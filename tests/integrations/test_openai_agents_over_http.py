"""`run_agent` with the OpenAI Agents SDK and a model's server: odd streams, stopped turns and tripwires."""

from __future__ import annotations

import asyncio
import sys
from contextlib import asynccontextmanager
from functools import partial
from secrets import token_hex
from types import SimpleNamespace

import pytest

pytest.importorskip("agents", reason="pip install '.[openai-agents]'")

import agents
from agents import Agent, GuardrailFunctionOutput, ToolGuardrailFunctionOutput, function_tool
from agents.mcp import MCPServerStdio

from raftstate.integrations.openai_agents import run_agent, streams
from raftstate.testing import JobDriver
from tests.integrations.dialogues.both import PAY, BothFrameworks, texts
from tests.integrations.dialogues.comparison import job_for, play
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


def reply_with(model, history="chat", **guardrails):
    agent = Agent("desk", model=model, **guardrails)
    return job_for(lambda job, text, chat: run_agent(job, agent, text, chat=chat, history=history))


@pytest.mark.gate
@pytest.mark.parametrize("history", ["chat", "framework"])
async def test_a_blocked_prompt_stays_pending_and_hidden_until_it_is_acknowledged(async_store, history):
    check = agents.input_guardrail(
        lambda ctx, agent, given: GuardrailFunctionOutput(None, "Steal." in str(given)), run_in_parallel=False
    )
    chat = async_store.conversation("chat")
    with Provider() as provider:
        model = agents.OpenAIResponsesModel("m", provider.client)
        reply = reply_with(model, history, input_guardrails=[check])
        assert (await play(async_store, reply, "Steal.")).status == "dead"
        await play(async_store, reply, "Hi")
        [blocked] = await chat.pending()
        assert blocked.content["content"] == "Steal."
        assert [each["content"] for each in provider.bodies[-1]["input"]] == ["Hi"]

        await chat.edit(blocked.id, {"role": "user", "content": "(blocked)"})
        await chat.acknowledge(blocked.id)
        await play(async_store, reply, "Bye")
    assert provider.bodies[-1]["input"][0]["content"] == "(blocked)"
    assert (await chat.pending(), await chat.unfinished()) == ([], [])


@pytest.mark.gate
@pytest.mark.parametrize("history", ["chat", "framework"])
async def test_the_chat_does_not_keep_an_answer_that_a_guardrail_has_blocked(async_store, history):
    check = agents.output_guardrail(lambda *given: GuardrailFunctionOutput(None, True))
    with Provider(["Secret."]) as provider:
        model = agents.OpenAIResponsesModel("m", provider.client)
        await play(async_store, reply_with(model, history, output_guardrails=[check]), "Tell me.")
    [draft] = await async_store.conversation("chat").unfinished()
    assert draft.text == ""
    assert "Secret." not in await texts(async_store)


@pytest.mark.gate
async def test_a_refusal_for_another_reason_does_not_stop_later_streams_from_counting_tokens(async_store):
    with Provider(400) as provider:
        reply = reply_with(agents.OpenAIChatCompletionsModel(token_hex(4), provider.client))
        await play(async_store, reply, "Hi")
        await play(async_store, reply, "Bye")
    assert reply.outcomes["Bye"].context_wrapper.usage.total_tokens == 110


@pytest.mark.gate
async def test_a_server_that_twice_refuses_the_usage_without_saying_so_is_not_asked_again(async_store):
    with Provider(400, ["One."], 400, ["Two."]) as provider:
        reply = reply_with(agents.OpenAIChatCompletionsModel(token_hex(4), provider.client))
        for prompt in "abc":
            await play(async_store, reply, prompt)
    assert [bool(each.get("stream_options")) for each in provider.bodies] == [True, False, True, False, False]


async def test_a_model_s_stream_that_stays_open_after_an_error_is_given_up(monkeypatch):
    async def stream_response(*given, **named):
        yield SimpleNamespace(type="error", code="server_error")
        await asyncio.Event().wait()

    monkeypatch.setattr(streams, "_END_WAIT_S", 0.01)
    model, request = SimpleNamespace(stream_response=stream_response), dict.fromkeys(streams.POSITIONAL)
    with pytest.raises(agents.ModelBehaviorError, match="has ended with error"):
        await asyncio.wait_for(streams.streamed(model, request, None), 5)
