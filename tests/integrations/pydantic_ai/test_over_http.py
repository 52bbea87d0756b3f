"""`run_agent` with Pydantic AI and a model's server: odd streams, stopped turns and shortened histories."""

from __future__ import annotations

import sys
from contextlib import asynccontextmanager

import pytest

pytest.importorskip("pydantic_ai", reason="pip install '.[pydantic-ai]'")
pytest.importorskip("openai", reason="pip install openai")

from pydantic_ai import Agent, ModelRequest, ModelResponse, ModelRetry, TextPart, Tool, UserPromptPart
from pydantic_ai.capabilities import ProcessHistory
from pydantic_ai.models.openai import OpenAIChatModel, OpenAIResponsesModel
from pydantic_ai.providers.openai import OpenAIProvider

from raftstate.integrations.pydantic_ai import run_agent
from tests.integrations.dialogues.both import PILLS, BothFrameworks, texts
from tests.integrations.dialogues.comparison import job_for, play
from tests.integrations.dialogues.provider import Provider
from tests.integrations.pydantic_ai.comparison import model_for


def model_of(provider, api="chat", name="m"):
    kind = OpenAIChatModel if api == "chat" else OpenAIResponsesModel
    return kind(name, provider=OpenAIProvider(openai_client=provider.client))


class TestPydanticAI(BothFrameworks):
    run = staticmethod(run_agent)

    def agent(self, provider, api, name, pay, *, approves=False, is_offered=lambda: True, servers=()):
        tool = Tool(
            pay, name="pay", requires_approval=approves, prepare=lambda _, it: it if is_offered() else None
        )
        return Agent(model_of(provider, api, name), tools=[tool], toolsets=servers)

    @asynccontextmanager
    async def stdio_server(self, script):
        pytest.importorskip("fastmcp", reason="pip install fastmcp")
        from fastmcp.client import StdioTransport
        from pydantic_ai.mcp import MCPToolset

        transport = StdioTransport(
            sys.executable, [str(script)], keep_alive=False, log_file=script.with_suffix(".log")
        )
        async with MCPToolset(transport, id="browser", init_timeout=120) as server:
            yield [server]


@pytest.mark.gate
async def test_a_summary_stands_for_the_earlier_turns_until_one_of_them_is_edited(async_store):
    def shorten(messages):
        summary = [ModelRequest([UserPromptPart("Before?")]), ModelResponse([TextPart("Summary.")])]
        return [*summary, messages[-1]] if messages[-1].parts[-1].content == "two" else messages

    async def sent(prompt, history="framework"):
        reply = job_for(lambda job, text, chat: run_agent(job, agent, text, chat=chat, history=history))
        await play(async_store, reply, prompt)
        return [each["content"] for each in provider.bodies[-1]["messages"] if each["role"] == "user"]

    chat = async_store.conversation("chat")
    with Provider() as provider:
        agent = Agent(model_of(provider), capabilities=[ProcessHistory(shorten)])
        await sent("one")
        await sent("two")
        await chat.append({"role": "user", "content": "aside"})
        assert await sent("three") == ["Before?", "two", "aside", "three"]
        assert await sent("four", "chat") == ["one", "two", "aside", "three", "four"]
        await chat.edit((await chat.messages())[0].id, {"role": "user", "content": "ONE"})
        assert await sent("five") == ["ONE", "two", "aside", "three", "four", "five"]


@pytest.mark.gate
async def test_a_stream_of_anthropic_without_an_end_mark_is_asked_for_again(async_store):
    with Provider([PILLS]) as provider:
        provider.cut, agent = {1}, Agent(model_for("messages", provider.client))
        reply = job_for(lambda job, text, chat: run_agent(job, agent, text))
        await play(async_store, reply, "Both?")
    assert (provider.streamed, reply.outcomes["Both?"].output) == ([True, False], PILLS)


@pytest.mark.gate
@pytest.mark.parametrize("history", ["chat", "framework"])
async def test_an_answer_that_a_validator_rejects_reaches_the_model_but_no_message(async_store, history):
    def validate(text: str) -> str:
        if text == "Bad.":
            raise ModelRetry("Again.")
        return text

    with Provider(["Bad."], ["Good."]) as provider:
        agent = Agent(model_of(provider))
        agent.output_validator(validate)
        reply = job_for(lambda job, text, chat: run_agent(job, agent, text, chat=chat, history=history))
        await play(async_store, reply, "Hi")
        await play(async_store, reply, "Bye")
    answers = [each["content"] for each in provider.bodies[-1]["messages"] if each["role"] == "assistant"]
    assert answers == ["Bad.", "Good."]
    assert await texts(async_store) == ["Hi", "Good.", "Bye", "Done."]
    assert await async_store.conversation("chat").unfinished() == []
