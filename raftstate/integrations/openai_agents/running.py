"""Runs an agent of the OpenAI Agents SDK in a job. `steps` makes its requests and tool calls steps."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager
from copy import copy
from functools import partial
from typing import Any, Generic

import agents
from agents import Agent, ItemHelpers, RunConfig, Runner, RunResult, TResponseInputItem
from pydantic import TypeAdapter
from pydantic_core import to_jsonable_python
from typing_extensions import TypeVar

from raftstate.integrations._shared.agents.calls import StoppedTurn
from raftstate.integrations._shared.agents.chat import HistoryItem, Turn
from raftstate.integrations._shared.agents.model_errors import causes_of
from raftstate.integrations._shared.agents.run import MODEL_RETRIES, TIMED_OUT, AgentRun, History, ask_all
from raftstate.integrations.openai_agents.steps import Steps
from raftstate.integrations.openai_agents.turn_session import TurnSession
from raftstate.models import AsyncConversation
from raftstate.models.base.steps.kept import make_final
from raftstate.models.interface.running_job import misuse
from raftstate.models.queue.run.calls import Time
from raftstate.models.queue.timeline.dialogue import ToolCall
from raftstate.models.queue.typed.context import AsyncJobContext

Context = TypeVar("Context")
Out = TypeVar("Out", default=Any)
_TRIPWIRES = (
    agents.InputGuardrailTripwireTriggered,
    agents.OutputGuardrailTripwireTriggered,
    agents.ToolInputGuardrailTripwireTriggered,
    agents.ToolOutputGuardrailTripwireTriggered,
)


class AgentResult(RunResult, Generic[Out]):
    """The SDK's `RunResult`. Its output has a type, and it names the user's agents instead of our copies."""

    final_output: Out
    _users_agent: Agent[Any]

    @property
    def last_agent(self) -> Agent[Any]:
        """The agent that has given the output."""
        return self._users_agent


async def run_agent(
    job: AsyncJobContext,
    agent: Agent[Context],
    prompt: str | list[TResponseInputItem],
    *,
    context: Context | None = None,
    output_type: type[Out] | None = None,
    chat: AsyncConversation | None = None,
    history: History = "chat",
    message_id: str | None = None,
    name: str = "",
    stream: bool = True,
    approval_timeout: Time | None = None,
    model_retries: int = MODEL_RETRIES,
    **options: Any,
) -> AgentResult[Out]:
    """Run an agent in a job, and return the result of `Runner.run`.

    Each request to the model, each tool call and each handoff is a step, and each approval is a question of
    the job. The model's text goes to the job's stream. "Rules for agents in jobs" in the manual lists what
    differs.

    - A handoff's step includes its `on_handoff`.
    - An agent from `as_tool` has its own steps and approvals, and takes one more of its `max_turns`. Don't
      give it a `session=`. With its own `run_config=` or a timeout, it is one step, and can't wait for an
      approval.
    - A guardrail's tripwire raises the SDK's exception, and the job is not retried.
    - If the model pauses at a checkpoint, the run goes on, within `max_turns`. An expired reasoning deadline
      raises `AgentsException` instead, and the job is not retried.
    - Hooks get copies of the agents.
    - The SDK turns a tool's exception into text for the model, and that text is stored. With
      `failure_error_function=None`, the try fails instead.
    - Hosted tools run within the model's request, so a repeated request repeats them.
    - Local shell, computer, apply_patch and custom tools are refused. So is a `Handoff` that `handoff()` has
      not made.
    - MCP's `custom_data`, and a stream's `raw_usage` and `request_id`, are not kept.

    Args:
        job: the job's context. Its `with_options` apply to the tools, and its `timeout` also to the model.
        agent: an agent with function tools, MCP servers or hosted tools. It needs nothing of ours.
        prompt: the user's message, or input items.
        context: for the tools. A replay doesn't repeat their changes to it.
        output_type: the type that `final_output` must have. It doesn't change what the model is asked for.
        chat: the conversation that has the history. It gets the prompt, the growing text, and the answer.
        history: with "framework", the chat acts as a session of the SDK: it keeps all items of a stopped
            turn, and `session_input_callback` and `session_settings` shorten what the model gets.
        message_id: the id of the user's message in the chat. If there is none with this id, it is appended.
            None: the job's id, if such a message is pending.
        name: the run's name. A job that runs several agents gives each run its own.
        stream: ask the model for a stream. With False, its text comes all at once.
        approval_timeout: how long to wait for an approval, as for `sleep`. Then the call is denied. None: for
            ever.
        model_retries: how often to ask the model again after a transient error, such as a rate limit.
        options: further arguments of `Runner.run`, such as `run_config` and `max_turns`. `session`,
            `conversation_id`, a sandbox and an `input_queue` are refused, because a replay would change them
            again.
    """
    run = AgentRun(
        job,
        "openai-agents",
        name=name,
        chat=chat,
        history=history,
        approval_timeout=approval_timeout,
        model_retries=model_retries,
    )
    if not isinstance(agent, Agent):
        raise misuse(job, f"this run_agent is for the OpenAI Agents SDK, and got a {type(agent)}", "agent")
    given = options.pop("run_config", None) or {}
    config = RunConfig(**given) if isinstance(given, dict) else given
    _check_arguments(job, prompt, chat, options | vars(config))
    origins: dict[int, Any] = {}
    steps = Steps(run, config, stream, origins)
    resume = partial(Runner.run, await steps.copy_of(agent), run_config=steps.config, **options)
    asked = ItemHelpers.input_to_new_input_list(prompt)
    async with run, AsyncExitStack() as cleanup:
        if isinstance(given, dict) and "model_provider" not in given:  # as the SDK closes one of its own
            cleanup.push_async_callback(config.model_provider.aclose)
        cleanup.enter_context(_final_tripwires(run))
        earlier = [item for each in await run.history(_text_of(asked), message_id) for item in _items(each)]
        session = TurnSession(run.id, earlier) if history == "framework" else None
        if session is not None:
            resume = partial(resume, session=session)
            earlier = []
            run.turn_so_far = lambda: _turn(session.added)
        result = await resume(earlier + asked if earlier else prompt, context=context)
        while result.interruptions or result.checkpoint_reason:
            _check_deadline(result)
            result = await resume(await _decided(result, origins))
        await run.require_approved_calls()
        if output_type is not None:
            result.final_output = TypeAdapter(output_type).validate_python(result.final_output)
        if chat is not None:
            turn = copy(result)
            turn.input = asked  # a handoff's filter may have changed the input
            output = to_jsonable_python(result.final_output, fallback=str, bytes_mode="base64")
            await run.finish(output, _turn(turn.to_input_list() if session is None else session.added))
    return _with_users_agents(result, origins)


def _check_arguments(
    job: AsyncJobContext, prompt: object, chat: AsyncConversation | None, options: dict[str, Any]
) -> None:
    for each in ("session", "conversation_id", "sandbox", "input_queue"):
        if options.get(each) is not None:
            raise misuse(job, f"run_agent takes no {each}, because a replay would change it again", each)
    if not isinstance(prompt, str | list):
        raise misuse(job, f"prompt must be a str or a list of input items; got {prompt!r:.80}", "prompt")
    if chat is not None and options.get("previous_response_id"):
        raise misuse(job, "with a chat, give no other history", "chat")


def _check_deadline(result: Any) -> None:
    """End the job if the model has used up its time for reasoning. Only the user may grant it more."""
    if result.checkpoint_reason == "reasoning_deadline_exceeded":
        error = agents.AgentsException(
            "the model has reached its reasoning deadline without an answer, and run_agent doesn't renew it;"
            " give the agent a smaller task"
        )
        make_final(error)
        raise error


def _with_users_agents(result: Any, origins: dict[int, Any]) -> AgentResult[Any]:
    """Return the result with the user's agents in place of our copies."""
    for item in result.new_items:
        vars(item).update({key: origins[id(it)][0] for key, it in vars(item).items() if id(it) in origins})
    result._users_agent = origins[id(result.last_agent)][0]
    result.__class__ = AgentResult
    return result  # type: ignore[no-any-return]


@contextmanager
def _final_tripwires(run: AgentRun) -> Iterator[None]:
    """Let a tripwire end the job. Otherwise each try would ask the guardrail again, until it says yes."""
    try:
        yield
    except Exception as error:
        if any(isinstance(each, _TRIPWIRES) for each in causes_of(error)):  # the SDK wraps a tool's errors
            make_final(error)
            run.withdraw_text()
        raise


def _turn(items: list[Any]) -> Turn:
    return Turn(json.dumps(to_jsonable_python(items)))


def _items(message: HistoryItem) -> Any:
    """Return an item of the chat's history as the SDK's input items."""
    if isinstance(message, str):
        return json.loads(message)
    if not isinstance(message, StoppedTurn):
        return [{"role": message.role, "content": message.text}]
    items = [{"role": "user", "content": message.prompt}]
    for call in message.calls:
        items.append(
            {"type": "function_call", "call_id": call.id, "name": call.tool, "arguments": call.arguments}
        )
        items.append({"type": "function_call_output", "call_id": call.id, "output": call.result})
    return items


async def _decided(result: Any, origins: dict[int, Any]) -> Any:
    """Ask about the open approvals, each in the run of its agent. Return the state to go on with."""
    state = result.to_state()
    items = result.interruptions
    calls = [(origins[id(it.agent)][1], ToolCall(it.name, it.call_id, it.arguments or "")) for it in items]
    answers = await ask_all([partial(run.approve, [call]) for run, call in calls])
    for item, [answer] in zip(items, answers, strict=True):
        if answer:
            state.approve(item)
        else:
            state.reject(item, rejection_message=TIMED_OUT if answer is None else None)
    return state


def _text_of(items: list[Any]) -> str:
    contents = [each["content"] for each in items if each.get("role") == "user"]
    parts = [part for each in contents for part in ([{"text": each}] if isinstance(each, str) else each)]
    return "\n".join(each["text"] for each in parts if "text" in each)
