"""`run_agent` keeps all that a model's answer says beside its items, such as that the turn goes on."""

from __future__ import annotations

import json
from collections import Counter
from dataclasses import fields

import pytest

from raftstate.models.queue.timeline.dialogue import ModelTurn
from raftstate.testing import JobDriver

pytest.importorskip("agents", reason="pip install '.[openai-agents]'")

import agents
import httpx2
from agents import Agent, ModelResponse, ModelSettings, RunConfig, Runner
from agents.testing import ModelStep, ScriptedModel
from openai import AsyncOpenAI

from raftstate.integrations.openai_agents import models
from tests.integrations.openai_desk import Script, desk, item_of, job_of, sse, work

GOES_ON = {"end_turn": False}
PAUSES = {"checkpoint_reason": "pause"}
PERSISTENT = ModelSettings(reasoning={"experimental": {"persistent": {"deadline": "24h"}}})
SUMMARY = {"type": "compaction", "id": "cmp", "encrypted_content": "short"}
UPDATE = {"type": "configuration_update", "id": "cu", "text": {"format": {"type": "text"}}}


def thinker(decision, *more):
    steps = [ModelStep(output=[item_of(each)]) for each in (*more, "42")]
    return ScriptedModel([ModelStep(output=[item_of("Let me think...")], **decision), *steps])


def message(text):
    content = [{"type": "output_text", "text": text, "annotations": []}]
    return {"type": "message", "id": text, "role": "assistant", "status": "completed", "content": content}


def openai_model(*responses):
    """Return OpenAI's model with a transport that gives these responses, and the inputs that it gets."""
    inputs = []

    def answer(request):
        body = json.loads(request.content)
        whole = {"id": f"r{len(inputs)}", "status": "completed"} | responses[len(inputs)]
        inputs.append(body["input"])
        event = {"type": f"response.{whole['status']}", "response": whole}
        return sse(event) if body.get("stream") else httpx2.Response(200, json=whole)

    http = httpx2.AsyncClient(transport=httpx2.MockTransport(answer))
    client = AsyncOpenAI(api_key="none", base_url="http://127.0.0.1:1", http_client=http, max_retries=0)
    return agents.OpenAIResponsesModel("m", client), inputs


@pytest.mark.parametrize("stream", [True, False])
@pytest.mark.parametrize("decision", [GOES_ON, PAUSES])
async def test_a_run_goes_on_after_a_progress_message_or_a_pause(async_store, decision, stream):
    effects, model = Counter(), thinker(decision, ("credit", '{"cents": 5}', "c"))
    job = await work(async_store, reply := job_of(desk(effects, model), stream=stream))
    assert [each.topic for each in job.waiting_for] == ["approve credit c"]
    await job.send("approve credit c", True)
    await work(async_store, reply, job)
    assert (await job.result(0), effects, len(model.calls)) == ("42", Counter(credit=1), 3)


@pytest.mark.parametrize("history", ["chat", "framework"])
async def test_a_chat_keeps_each_item_of_a_paused_turn_once(async_store, history):
    await work(async_store, job_of(Agent("a", model=thinker(PAUSES)), chat=True, history=history))
    script = Script(["Bye."])
    await work(async_store, job_of(Agent("a", model=script), chat=True, history=history))
    contents = [each["content"] for each in script.last_call.input]
    texts = [each if isinstance(each, str) else each[0]["text"] for each in contents]
    assert texts == ["go", "Let me think...", "42", "go"]


async def test_a_pause_counts_against_max_turns(async_store):
    model = thinker(PAUSES)
    job = await work(async_store, job_of(Agent("a", model=model), max_turns=1))
    with pytest.raises(agents.MaxTurnsExceeded):
        await job.result(0)
    assert len(model.calls) == 1


@pytest.mark.parametrize("on_stream", [None, lambda event: None])
@pytest.mark.parametrize("decision", [GOES_ON, PAUSES])
async def test_an_agent_that_is_a_tool_may_go_on_but_not_pause(async_store, decision, on_stream):
    outer = Script([("ask", '{"input": "?"}', "o")], ["Done."])
    ask = Agent("b", model=thinker(decision)).as_tool("ask", "", on_stream=on_stream)
    job = await work(async_store, job_of(Agent("a", model=outer, tools=[ask])))
    if decision is GOES_ON:
        assert (await job.result(0), outer.told) == ("Done.", ["42"])
    else:
        assert "An agent tool paused" in str(job.error)


@pytest.mark.parametrize("stream", [True, False])
async def test_an_expired_reasoning_deadline_ends_the_job(async_store, stream):
    details = {"reason": "reasoning_deadline_exceeded"}
    model, inputs = openai_model({"status": "incomplete", "incomplete_details": details, "output": []})
    reply = job_of(Agent("a", model=model, model_settings=PERSISTENT), stream=stream, retries=3)
    job = await async_store.queue(reply).add("go")
    await JobDriver().run_async(async_store, reply)
    with pytest.raises(agents.AgentsException, match="doesn't renew"):
        await job.result(0)
    await job.refresh()
    assert (job.tries, len(inputs)) == (1, 1)


@pytest.mark.parametrize("stream", [True, False])
async def test_a_configuration_update_keeps_its_position_in_the_history(async_store, stream):
    responses = (
        {"output": [SUMMARY, UPDATE, message("Wait.")], "end_turn": False},
        {"output": [message("42")]},
    )
    model, expected = openai_model(*responses)
    alone = await Runner.run(Agent("a", model=model, model_settings=PERSISTENT), "go")
    model, inputs = openai_model(*responses)
    reply = job_of(Agent("a", model=model, model_settings=PERSISTENT), stream=stream)
    assert await (await work(async_store, reply)).result(0) == "42"
    assert (inputs, reply.result.to_input_list()) == (expected, alone.to_input_list())
    assert [each.output for each in reply.result.raw_responses] == [it.output for it in alone.raw_responses]
    assert UPDATE["type"] in [each.get("type") for each in inputs[1]]


@pytest.mark.parametrize("more", [{}, {"_configuration_updates": [], "_updated_effort": None}])
def test_an_answer_that_an_earlier_release_has_stored_is_read(more):
    native = {"output": [message("42")], "usage": {"requests": 1}, "response_id": "r"} | more
    answer = models.response_of(ModelTurn(model="m", text="42", native=json.dumps(native)))
    assert (answer.to_input_items(), answer.response_id, answer.end_turn) == ([message("42")], "r", None)


# ---- new fields of the SDK


def test_each_field_of_an_answer_is_stored_or_is_set_later_by_the_runner():
    converted = {"output", "_configuration_updates", "usage"}
    set_by_runner = {"_accepted_tool_result_digests", "_omitted_mcp_arguments", "_updated_effort"}
    assert {each.name for each in fields(ModelResponse)} == {*models.PLAIN_FIELDS, *converted, *set_by_runner}


def test_each_field_of_a_run_s_config_is_judged():
    """If a new field brings input or has effects outside the steps, `run_agent` must refuse it."""
    replaced = "model model_provider"
    refused = "input_queue sandbox"
    run_again = """call_model_input_filter handoff_history_mapper handoff_input_filter input_guardrails
        output_guardrail_blocked_message output_guardrails session_input_callback tool_error_formatter"""
    settings = """group_id input_guardrail_input_format model_settings nest_handoff_history
        reasoning_item_id_policy run_handoff_input_guardrails session_settings tool_execution
        tool_name_collision_policy tool_not_found_behavior trace_id trace_include_sensitive_data
        trace_metadata tracing tracing_disabled workflow_name"""
    judged = f"{replaced} {refused} {run_again} {settings}".split()
    assert {each.name for each in fields(RunConfig)} == set(judged)
