"""Runs an agent of Pydantic AI in a job. `steps` makes its requests and tool calls steps."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any, TypeVar, overload

from pydantic_ai import AgentRunResult, DeferredToolResults, ToolDenied
from pydantic_ai.agent import AbstractAgent
from pydantic_ai.capabilities import HandleDeferredToolCalls
from pydantic_ai.durable_exec import replay_scope
from pydantic_ai.messages import (
    ModelMessagesTypeAdapter,
    ModelRequest,
    ModelResponse,
    SystemPromptPart,
    TextContent,
    TextPart,
    ToolCallPart,
    ToolReturnPart,
    UserContent,
    UserPromptPart,
    repair_messages,
)
from pydantic_ai.output import OutputSpec
from pydantic_core import to_jsonable_python

from raftstate.integrations._shared.agents.calls import StoppedTurn
from raftstate.integrations._shared.agents.chat import HistoryItem, Turn
from raftstate.integrations._shared.agents.run import MODEL_RETRIES, TIMED_OUT, AgentRun, History
from raftstate.integrations.pydantic_ai.compactions import compactions_for
from raftstate.integrations.pydantic_ai.steps import Steps, call_of
from raftstate.models import AsyncConversation
from raftstate.models.interface.running_job import misuse
from raftstate.models.queue.run.calls import Time
from raftstate.models.queue.typed.context import AsyncJobContext

Deps = TypeVar("Deps")
Out = TypeVar("Out")
Prompt = str | Sequence[UserContent] | None


@overload
async def run_agent(
    job: AsyncJobContext,
    agent: AbstractAgent[Deps, Out],
    prompt: Prompt,
    *,
    output_type: None = None,
    deps: Deps = ...,
    chat: AsyncConversation | None = None,
    history: History = "chat",
    message_id: str | None = None,
    name: str = "",
    stream: bool = True,
    approval_timeout: Time | None = None,
    model_retries: int = MODEL_RETRIES,
    **options: Any,
) -> AgentRunResult[Out]: ...
@overload
async def run_agent(
    job: AsyncJobContext,
    agent: AbstractAgent[Deps, Any],
    prompt: Prompt,
    *,
    output_type: OutputSpec[Out],
    deps: Deps = ...,
    chat: AsyncConversation | None = None,
    history: History = "chat",
    message_id: str | None = None,
    name: str = "",
    stream: bool = True,
    approval_timeout: Time | None = None,
    model_retries: int = MODEL_RETRIES,
    **options: Any,
) -> AgentRunResult[Out]: ...
async def run_agent(
    job: AsyncJobContext,
    agent: AbstractAgent[Any, Any],
    prompt: Prompt,
    *,
    chat: AsyncConversation | None = None,
    history: History = "chat",
    message_id: str | None = None,
    name: str = "",
    stream: bool = True,
    approval_timeout: Time | None = None,
    model_retries: int = MODEL_RETRIES,
    **options: Any,
) -> AgentRunResult[Any]:
    """Run an agent in a job, and return the result of `agent.run`.

    Each request to the model and each tool call is a step, and each approval is a question of the job. The
    model's text goes to the job's stream. "Rules for agents in jobs" in the manual lists what differs.

    - A tool that runs another agent is one step. If it calls `run_agent` for that, with the job from `deps`,
      the inner requests and tools are stored, too. Such an inner agent can't wait for an approval.
    - The agent's own `HandleDeferredToolCalls` answers first. External calls end the run with
      `DeferredToolRequests`. A chat's next turn closes them, unless it has `deferred_tool_results=`.
    - A capability's method under `@durable_operation` is a step.

    Args:
        job: the job's context. Its `with_options` apply to the tools, and its `timeout` also to the model.
        agent: any agent. It needs no name and no capability of ours.
        prompt: the user's message.
        chat: the conversation that has the history. It gets the prompt, the growing text, and the answer.
        history: with "framework", the next turn begins with `all_messages()` of this one. So the chat keeps a
            shortened history, and all messages of a stopped turn instead of only its tool calls.
        message_id: the id of the user's message in the chat. If there is none with this id, it is appended.
            None: the job's id, if such a message is pending.
        name: the run's name. A job that runs several agents gives each run its own.
        stream: ask the model for a stream. With False, its text comes all at once.
        approval_timeout: how long to wait for an approval, as for `sleep`. Then the call is denied. None: for
            ever.
        model_retries: how often to ask the model again after a transient error, such as a rate limit.
        options: further arguments of `agent.run`, such as `deps` and `output_type`.
    """
    run = AgentRun(
        job,
        "pydantic-ai",
        name=name,
        chat=chat,
        history=history,
        approval_timeout=approval_timeout,
        model_retries=model_retries,
    )
    if not isinstance(agent, AbstractAgent):
        raise misuse(job, f"this run_agent is for Pydantic AI, and got a {type(agent)}", "agent")
    if chat is not None and (prompt is None or options.keys() & {"message_history", "conversation"}):
        raise misuse(job, "with a chat, give a prompt and no other history", "chat")
    steps = Steps(run, stream)
    capabilities = [
        *(options.pop("capabilities", None) or ()),
        steps,
        HandleDeferredToolCalls(partial(_approve, run)),
    ]
    capabilities += compactions_for(run, agent, capabilities)
    async with run:
        earlier = await run.history(_text_of(prompt), message_id)
        if earlier:
            options["message_history"] = await _message_history(earlier, agent, prompt, options)
        if history == "framework":
            before = _dump(options.get("message_history", []))  # a processor may change them in place
            run.turn_so_far = lambda: _turn(before, *steps.messages())
        with replay_scope():
            result = await agent.run(prompt, capabilities=capabilities, **options)
        await run.require_approved_calls()
        if chat is not None:
            output = to_jsonable_python(result.output, fallback=str, bytes_mode="base64")
            turn = Turn(_dump(result.new_messages()))
            if history == "framework":
                turn = _turn(before, result.all_messages(), result.new_messages())
            await run.finish(output, turn)
    return result


async def _message_history(
    earlier: list[HistoryItem], agent: AbstractAgent[Any, Any], prompt: Prompt, options: dict[str, Any]
) -> Any:
    """Return the chat's history as the framework's messages. `options`: those of `agent.run`."""
    messages = [message for each in earlier for message in _messages(each)]
    if not isinstance(earlier[0], str):  # Pydantic AI adds a system prompt only to a first turn
        given = {key: options[key] for key in options.keys() & {"deps", "model"}}
        parts = await agent.system_prompt_parts(prompt=prompt, **given)
        if parts:
            messages.insert(0, ModelRequest(parts))
    # The last turn may have ended with external calls. While they are open, Pydantic AI refuses a new prompt.
    closes_calls = options.get("deferred_tool_results") is None
    return repair_messages(messages, repair_last_response=closes_calls)


def _turn(before: str, messages: list[Any], new: list[Any]) -> Turn:
    """Return a turn's new messages. If the turn has changed those `before` it, return all messages, too."""
    is_unchanged = _dump(messages[: len(messages) - len(new)]) == before
    return Turn(_dump(new), None if is_unchanged else _dump(messages))


def _dump(messages: list[Any]) -> str:
    dumped: bytes = ModelMessagesTypeAdapter.dump_json(messages, by_alias=True)  # as the model has read them
    return dumped.decode()


async def _approve(run: AgentRun, ctx: Any, requests: Any) -> Any:
    """Ask about the calls that the agent's own handlers have left open."""
    calls = [
        # The person must see what the tool will get, also if a validator has changed it.
        replace(each, args=requests.validated_args.get(each.tool_call_id, each.args))
        for each in requests.approvals
    ]
    answers = await run.approve([call_of(each) for each in calls])
    approvals = {
        call.tool_call_id: ToolDenied(TIMED_OUT) if answer is None else answer
        for call, answer in zip(calls, answers, strict=True)
    }
    return DeferredToolResults(approvals=approvals) if approvals else None


def _text_of(prompt: Prompt) -> str:
    parts = [prompt] if isinstance(prompt, str) else prompt or ()
    texts = (each.content if isinstance(each, TextContent) else each for each in parts)
    return "\n".join(each for each in texts if isinstance(each, str))


def _messages(item: HistoryItem) -> Any:
    if isinstance(item, str):
        return ModelMessagesTypeAdapter.validate_json(item)
    if isinstance(item, StoppedTurn):
        messages: list[Any] = [ModelRequest([UserPromptPart(item.prompt)])]
        for call in item.calls:
            messages.append(ModelResponse([ToolCallPart(call.tool, call.arguments, call.id)]))
            messages.append(ModelRequest([ToolReturnPart(call.tool, call.result, call.id)]))
        return messages
    if item.role == "assistant":
        return [ModelResponse([TextPart(item.text)])]
    return [ModelRequest([(UserPromptPart if item.role == "user" else SystemPromptPart)(item.text)])]
