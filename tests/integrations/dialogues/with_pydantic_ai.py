"""Plays a dialogue with Pydantic AI."""

from __future__ import annotations

import json

from pydantic_ai import Agent, ModelRetry, Tool
from pydantic_ai.capabilities import HandleDeferredToolCalls
from pydantic_ai.messages import ModelMessagesTypeAdapter, ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import DeltaToolCall, FunctionModel
from pydantic_ai.toolsets import FunctionToolset

from raftstate.integrations.pydantic_ai import run_agent
from tests.integrations.dialogues.world import TOOLS, Form, Verdict

_DIFFERING = {"timestamp", "request_timestamp", "duration", "run_id", "conversation_id", "usage"}
_DEPLOYED = {"instructions", "instruction_parts", "model_name"}


def plain(messages, left_out=frozenset()):
    """Return messages as JSON data, without what differs between any two runs."""
    return json.loads(
        ModelMessagesTypeAdapter.dump_json(messages),
        object_hook=lambda fields: {
            key: it for key, it in fields.items() if key not in _DIFFERING | left_out
        },
    )


def _agent(world, form):
    def answer(messages, info):
        parts = [part for each in messages for part in each.parts]
        prompt = [part.content for part in parts if part.part_kind == "user-prompt"][-1]
        number = sum(each.kind == "response" and each.run_id == messages[-1].run_id for each in messages)
        turn = world.answer(prompt, number, plain(messages, _DEPLOYED))
        if world.is_structured and not turn.calls:
            return ModelResponse([ToolCallPart("final_result", json.dumps({"text": turn.text}), prompt)])
        calls = [ToolCallPart(each.tool, each.arguments, each.id) for each in turn.calls]
        return ModelResponse([TextPart(turn.text), *calls] if turn.text else calls)

    async def stream(messages, info):
        for index, part in enumerate(answer(messages, info).parts, 1):
            if isinstance(part, TextPart):
                yield part.content[:4]
                yield part.content[4:]
            else:
                yield {index: DeltaToolCall(part.tool_name, part.args, tool_call_id=part.tool_call_id)}

    def tool(name):
        async def call(number: int):
            result = await world.tool(name, number)
            if name == "refuse":
                raise ModelRetry(result)
            return result

        return Tool(call, name=name, requires_approval=name == "pay", max_retries=99)

    tools = [*map(tool, TOOLS)]
    return Agent(
        FunctionModel(answer, stream_function=stream),
        instructions=form.instructions,
        output_type=Verdict if world.is_structured else str,
        **({"toolsets": [FunctionToolset([it]) for it in tools]} if form.is_regrouped else {"tools": tools}),
    )


async def alone(world):
    """Return the output and the history after each prompt."""

    def decide(ctx, requests):
        answers = {it.tool_call_id: world.approves(it.args_as_dict()["number"]) for it in requests.approvals}
        return requests.build_results(approvals=answers)

    agent, history, results = _agent(world, Form()), [], {}
    for prompt in world.turns:
        result = await agent.run(
            prompt, message_history=history, capabilities=[HandleDeferredToolCalls(decide)]
        )
        history = result.all_messages()
        results[prompt] = result.output, plain(history, _DEPLOYED)
    return results


async def in_job(world, form, job, prompt, chat):
    """Return the output and the history."""

    async def handler(ctx, events):
        async for _ in events:
            pass

    options = {"event_stream_handler": handler} if form.has_handler else {}
    result = await run_agent(job, _agent(world, form), prompt, chat=chat, stream=form.stream, **options)
    return result.output, plain(result.all_messages(), _DEPLOYED)
