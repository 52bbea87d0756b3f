"""Plays a dialogue with the OpenAI Agents SDK."""

from __future__ import annotations

import json

from agents import Agent, RunConfig, Runner, function_tool
from agents.testing import ScriptedModel, assistant_message, function_call

from raftstate.integrations.openai_agents import run_agent
from tests.integrations.dialogues.world import TOOLS, Form, Verdict

_CONFIG = RunConfig(tracing_disabled=True)


def _agent(world, form):
    def answer(request):
        items = request.input
        asked_at = max(at for at, each in enumerate(items) if each.get("role") == "user")
        prompt, done = items[asked_at]["content"], {each.get("call_id") for each in items}
        # The SDK forbids a second use of a call's id, so the number is part of it.
        turns = [[f"{it.id} {it.number}" for it in turn.calls] for turn in world.turns[prompt]]
        number = sum(bool(ids) and ids[0] in done for ids in turns)
        turn = world.answer(prompt, number, items)
        text = json.dumps({"text": turn.text}) if world.is_structured and not turn.calls else turn.text
        calls = [
            function_call(each.tool, each.arguments, call_id=id)
            for each, id in zip(turn.calls, turns[number], strict=True)
        ]
        return [assistant_message(text), *calls] if text else calls

    def tool(name):
        async def call(number: int):
            result = await world.tool(name, number)
            if name == "refuse":
                raise ValueError(result)
            return result

        return function_tool(call, name_override=name, needs_approval=name == "pay")

    return Agent(
        "desk",
        model=ScriptedModel([{"responder": answer}] * 20),
        instructions=form.instructions,
        output_type=Verdict if world.is_structured else str,
        tools=[*map(tool, reversed(TOOLS) if form.is_regrouped else TOOLS)],
    )


async def alone(world):
    """Return the output and the history after each prompt."""
    agent, history, results = _agent(world, Form()), [], {}
    for prompt in world.turns:
        result = await Runner.run(agent, [*history, {"role": "user", "content": prompt}], run_config=_CONFIG)
        while result.interruptions:
            state = result.to_state()
            for each in result.interruptions:
                (state.approve if world.approves(json.loads(each.arguments)["number"]) else state.reject)(
                    each
                )
            result = await Runner.run(agent, state, run_config=_CONFIG)
        history = result.to_input_list()
        results[prompt] = result.final_output, history
    return results


async def in_job(world, form, job, prompt, chat):
    """Return the output and the history."""
    agent = _agent(world, form)
    result = await run_agent(job, agent, prompt, chat=chat, stream=form.stream, run_config=_CONFIG)
    return result.final_output, result.to_input_list()
