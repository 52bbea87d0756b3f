"""`run_agent` with OpenAI's own client: its requests, its streams and its errors."""

from __future__ import annotations

import json
from collections import Counter
from datetime import timedelta

import pytest

from raftstate.testing import JobDriver

pytest.importorskip("agents", reason="pip install '.[openai-agents]'")

import agents
import httpx2
from agents import Agent, RunConfig, Runner
from openai import APIError, AsyncOpenAI

from tests.integrations.openai_desk import Script, desk, job_of, sse, work


class Api:
    """OpenAI's API as a transport. It calls `mail`, then fails with `failure`, and then answers."""

    def __init__(self, uses_responses, failure=None):
        self.bodies, self.failure = [], failure
        http = httpx2.AsyncClient(transport=httpx2.MockTransport(self.answer))
        client = AsyncOpenAI(api_key="none", base_url="http://127.0.0.1:1", http_client=http, max_retries=0)
        self.config = RunConfig(
            model_provider=agents.OpenAIProvider(openai_client=client, use_responses=uses_responses)
        )

    def answer(self, request):
        body = json.loads(request.content)
        is_first = "sent" not in request.content.decode().split('"')
        if not is_first and self.failure:
            failure, self.failure = self.failure, None
            return failure
        self.bodies.append(body)
        whole, events = (self.response if "input" in body else self.completion)(is_first)
        return sse(*events) if body.get("stream") else httpx2.Response(200, json=whole)

    def response(self, is_first):
        call = {"type": "function_call", "name": "mail", "arguments": "{}", "call_id": "c1", "id": "f"}
        thought = {"type": "reasoning", "id": "rs", "summary": [], "encrypted_content": "x", "novel": 1}
        text = {"type": "output_text", "text": "Done.", "annotations": []}
        message = {
            "type": "message",
            "id": "m",
            "role": "assistant",
            "status": "completed",
            "content": [text],
        }
        usage = {"input_tokens": 7, "output_tokens": 3, "total_tokens": 10}
        usage |= {
            "input_tokens_details": {"cached_tokens": 2},
            "output_tokens_details": {"reasoning_tokens": 1},
        }
        whole = {"id": "r", "output": [thought, call] if is_first else [message], "usage": usage}
        deltas = [{"type": "response.output_text.delta", "delta": it} for it in ("Do", "ne.") if not is_first]
        return whole, [*deltas, {"type": "response.completed", "response": whole}]

    def completion(self, is_first):
        call = {"index": 0, "id": "c1", "type": "function", "function": {"name": "mail", "arguments": "{}"}}
        message = {"role": "assistant"} | ({"tool_calls": [call]} if is_first else {"content": "Done."})
        common = {"id": "r", "created": 1, "model": "m"}
        common["usage"] = {"prompt_tokens": 7, "completion_tokens": 3, "total_tokens": 10}
        choice = {"index": 0, "finish_reason": "tool_calls" if is_first else "stop"}
        whole = common | {"choices": [choice | {"message": message}]}
        return whole, [common | {"choices": [choice | {"delta": message}]}]


@pytest.mark.gate
@pytest.mark.parametrize("streams", [True, False])
@pytest.mark.parametrize("uses_responses", [True, False])
async def test_openai_s_client_sends_the_same_requests_and_we_follow_retry_after(
    async_store, uses_responses, streams
):
    alone = Api(uses_responses)
    if streams:
        expected = Runner.run_streamed(desk(Counter(), "gpt-5"), "go", run_config=alone.config)
        assert [each async for each in expected.stream_events()]
    else:
        expected = await Runner.run(desk(Counter(), "gpt-5"), "go", run_config=alone.config)
    effects, api = Counter(), Api(uses_responses, httpx2.Response(429, headers={"retry-after": "3600"}))
    reply = job_of(desk(effects, "gpt-5"), run_config=api.config, stream=streams)
    job = await work(async_store, reply)
    [wait] = job.waiting_for
    assert (wait.kind, wait.until - wait.since) == ("sleep", timedelta(hours=1))
    await JobDriver(replay=True).run_async(async_store, reply)
    usage = {"stream_options": {"include_usage": True}} if streams and not uses_responses else {}
    bodies = [each | usage for each in alone.bodies]
    assert (await job.result(0), effects, api.bodies) == ("Done.", Counter(mail=1), bodies)
    assert reply.result.to_input_list() == expected.to_input_list()
    assert reply.result.context_wrapper.usage == expected.context_wrapper.usage
    assert "".join([each.data async for each in job.events() if each.kind == "token"]) == "Done."


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ending", "status"),
    [
        ([], "done"),
        ([{"type": "response.failed", "response": {"error": {"code": "server_error"}}}], "done"),
        ([{"type": "response.incomplete", "response": {"incomplete_details": {"reason": "length"}}}], "dead"),
    ],
)
async def test_a_stream_that_breaks_is_asked_for_again_if_that_may_help(async_store, ending, status):
    effects, api = (
        Counter(),
        Api(True, sse({"type": "response.output_text.delta", "delta": "Never"}, *ending)),
    )
    reply = job_of(desk(effects, None), run_config=api.config)
    job = await async_store.queue(reply).add("go")
    await JobDriver().run_async(async_store, reply)
    await job.refresh()
    assert (job.status, effects) == (status, Counter(mail=1))


async def test_an_error_within_a_stream_may_have_only_a_type(async_store):
    error = APIError("oops", httpx2.Request("POST", "http://127.0.0.1"), body={"type": "server_error"})
    error.retry_after = 0
    job = await work(async_store, job_of(Agent("desk", model=Script(error, ["Done."]))))
    assert await job.result(0) == "Done."
