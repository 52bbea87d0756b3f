"""Stores what a tool has done to a run, and repeats that in each replay."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from copy import copy
from dataclasses import dataclass, field
from importlib import import_module
from itertools import repeat
from typing import Any, NoReturn, cast

from pydantic import ConfigDict, TypeAdapter, ValidationError
from pydantic_ai import ApprovalRequired, CallDeferred, ModelRetry, RunContext, ToolReturn, UserError
from pydantic_ai.durable_exec import record_durable_unit
from pydantic_ai.exceptions import ToolFailed
from pydantic_ai.messages import ModelMessage, ModelRequest, ToolReturnPart, UserPromptPart
from pydantic_ai.usage import RunUsage
from pydantic_core import PydanticSerializationError

from raftstate._util.private_names import PrivateNames, require
from raftstate.integrations._shared.agents.run import AgentRun
from raftstate.integrations.pydantic_ai.loads import Load, LoadRecord
from raftstate.integrations.pydantic_ai.states import (
    Writes,
    dump_states,
    give_copies,
    noting_changes,
    set_states,
)
from raftstate.models.queue.timeline.dialogue import ToolResult

Step = Callable[[Callable[[], Awaitable[ToolResult]]], Awaitable[ToolResult]]
"""Runs a function as a step."""

BYTES = ConfigDict(ser_json_bytes="base64", val_json_bytes="base64")
_SIGNALS = {each.__name__: each for each in (ModelRetry, ToolFailed, ApprovalRequired, CallDeferred)}
"""The exceptions by which a tool talks to the agent. They are results, not failures."""
_PRIVATE_TOOLS = PrivateNames(
    "pydantic-ai-slim", "pydantic_ai.messages", words="_private_tools", since="2.84.0"
)
_QUEUE = PrivateNames(
    "pydantic-ai-slim",
    "pydantic_ai._enqueue",
    "PendingMessageQueue",
    words="_capability_loads",
    since="2.86.0",
)


@dataclass
class _Outcome:
    """All that a tool has done to the run.

    Attributes:
        returned: the value, and then the `content` of a `ToolReturn`, as parts of a request.
        tools: those of a `ToolReturn`.
        private_tools: which of those a browser must not see.
        signal: the name of its exception in `_SIGNALS`, and the arguments.
        usage: that of the agents that it has run with `usage=ctx.usage`.
        enqueued: the messages of each `ctx.enqueue`, with their priority.
        placements: the `placement` of each. An outcome may be stored without them.
        states: the new values of the states of capabilities, as JSON.
        loaded: the capabilities that the hooks of its inner calls have loaded.
        unloaded: those that they have unloaded, and whether the model may load each again.
        load: the record of its operations, if the tool is the model's load of a capability. A load may be
            stored without it. A replay then leaves the activation to the framework's next request.
        cancelled: the whole outcome, if it has called `ctx.cancel()`. That may have neither a value nor a
            signal. The other fields are then unused.
    """

    returned: ModelRequest | None = None
    tools: list[str] | None = None
    private_tools: tuple[str, ...] = ()
    signal: tuple[str, dict[str, Any]] | None = None
    usage: RunUsage | None = None
    enqueued: tuple[tuple[list[ModelMessage], str], ...] = ()
    placements: tuple[str, ...] = ()
    states: dict[str, str] = field(default_factory=dict)
    loaded: tuple[str, ...] = ()
    unloaded: tuple[tuple[str, bool], ...] = ()
    load: LoadRecord | None = None
    cancelled: _Outcome | None = None


# In a list, because a dataclass takes no configuration from outside.
_OUTCOME = TypeAdapter(list[_Outcome], config=BYTES)
_RETURN = TypeAdapter(list[ToolReturnPart], config=BYTES)


def _refused(method: str) -> Callable[..., NoReturn]:
    def refuse(*args: Any, **kwargs: Any) -> NoReturn:
        raise UserError(
            f"under run_agent, a tool can't call ctx.{method}(), because a replay would miss that"
        )

    return refuse


RUN_CHANGES = ("submit_output", "load_capability", "unload_capability", "request_compaction")
"""The methods that `_ContextInStep` refuses."""


@dataclass(repr=False, kw_only=True)
class _ContextInStep(RunContext[Any]):
    """A tool's context. It refuses the changes to the run that we can't store."""

    _on_cancel: Callable[[], None] = field(repr=False)
    """It is a field, because toolsets copy a context by `dataclasses.replace`."""

    def cancel(self) -> None:
        self._on_cancel()

    submit_output = _refused("submit_output")
    load_capability = _refused("load_capability")
    unload_capability = _refused("unload_capability")
    request_compaction = _refused("request_compaction")


def _new_queue() -> Any:
    """Return a queue for messages. Only the framework's own class lets a hook load a capability."""
    return import_module(_QUEUE.module).PendingMessageQueue() if require(_QUEUE) else []


def own_context(ctx: Any) -> Any:
    """Return a context with its own usage, messages and states. So parallel tools' changes stay apart."""
    own = copy(ctx)
    own.__class__ = _ContextInStep
    own.pending_messages = _new_queue()
    own.usage = ctx.usage + RunUsage()
    own._on_cancel = ctx.cancel
    if ctx.tool_manager is not None and ctx.tool_manager.ctx is not None:
        # A tool may call others through the manager. What they do belongs to its step.
        manager = own.tool_manager = copy(ctx.tool_manager)
        manager.ctx = copy(manager.ctx)
        manager.ctx.pending_messages = own.pending_messages
        manager.ctx.usage = own.usage
    give_copies(own)
    return own


class _Cancel:
    """Takes a tool's `ctx.cancel()`, and ends only the tool. Cancelling the run would interrupt the step."""

    def __init__(self, ctx: Any) -> None:
        self._ctx = ctx
        self._loop = asyncio.get_running_loop()
        self._task = cast("asyncio.Task[Any]", asyncio.current_task())
        self._is_over = False
        self._has_interrupted = False
        self.is_requested = False
        self._cancels = 0

    def request(self) -> None:
        """Cancel the tool at its next `await`. Any thread may call this."""
        was_requested, self.is_requested = self.is_requested, True
        if self._is_over:  # a task has outlived the tool
            self._ctx.cancel()
        elif not was_requested:
            self._loop.call_soon_threadsafe(self._interrupt)

    def _interrupt(self) -> None:
        if not self._is_over:
            self._has_interrupted = self._task.cancel()
            # Count only now: before Python 3.13, a task group that fails leaves a cancel in the count.
            self._cancels = self._task.cancelling()

    async def outcome_of(self, name: str, call: Awaitable[Any]) -> tuple[_Outcome, str]:
        """Like `_outcome_of`. A cancel wins over the tool's error, as it does in the framework."""
        try:
            return await _outcome_of(name, call)
        except (Exception, asyncio.CancelledError) as error:
            is_cancel = isinstance(error, asyncio.CancelledError)
            is_cancelled_by_others = is_cancel and self._task.cancelling() > self._cancels
            if not self.is_requested or is_cancelled_by_others:
                raise
            return _Outcome(), "It has cancelled the run."
        finally:
            self._is_over = True
            if self._has_interrupted:
                self._task.uncancel()


async def call_in_step(step: Step, name: str, ctx: Any, function: Callable[[Any], Awaitable[Any]]) -> Any:
    """Call a function with a context of its own. Return its stored value, or raise its stored signal."""
    outcome, writes = await _stored_outcome(step, name, ctx, function)
    return await _apply(outcome, writes or {}, ctx)


async def load_in_step(
    step: Step, name: str, ctx: Any, function: Callable[[], Awaitable[Any]], run: AgentRun
) -> Any:
    """Like `call_in_step`, for the model's load of a capability. A replay repeats one that has succeeded."""
    record = None

    async def load(stored: LoadRecord | None) -> Any:
        nonlocal record
        own = Load(run, stored)
        record = own.record
        with own.taking_operations():
            return await function()

    outcome, writes = await _stored_outcome(step, name, ctx, lambda _: load(None), lambda: record)
    if writes is None and outcome.load is not None and outcome.returned is not None:
        try:
            await load(outcome.load)
        except Exception as error:
            # The model was told of a success, so neither it nor a hook may get this error.
            cause = error.__cause__ if isinstance(error, ModelRetry | ToolFailed) else None
            raise run.running.fail(cause if isinstance(cause, Exception) else error) from error
    return await _apply(outcome, writes or {}, ctx)


async def _stored_outcome(
    step: Step,
    name: str,
    ctx: Any,
    function: Callable[[Any], Awaitable[Any]],
    load_record: Callable[[], LoadRecord | None] = lambda: None,
) -> tuple[_Outcome, Writes | None]:
    """Call a function in a step. Return its outcome, and its changes to states. None: it was replayed."""
    writes = None

    async def call() -> ToolResult:
        nonlocal writes
        own = own_context(ctx)
        before = ctx.usage + RunUsage()
        cancel = _Cancel(ctx)
        own._on_cancel = cancel.request
        with noting_changes() as writes:
            outcome, text = await cancel.outcome_of(name, function(own))
        outcome.load = load_record()
        outcome.states = dump_states(writes)
        for each in getattr(own.pending_messages, "_capability_loads", ()):  # also changes of the tools
            outcome.loaded += tuple(getattr(each, "loaded", ()))
            outcome.unloaded += tuple((id, each.reloadable) for id in getattr(each, "unloaded", ()))
        outcome.usage = None if own.usage == before else own.usage - before
        outcome.enqueued = tuple((each.messages, each.priority) for each in own.pending_messages)
        outcome.placements = tuple(each.placement for each in own.pending_messages)
        try:
            if outcome.returned is not None:
                part = outcome.returned.parts[0]
                part.content = _as_data(part)
                text = part.model_response_str()
            stored = _Outcome(cancelled=outcome) if cancel.is_requested else outcome
            return ToolResult(text=text, native=_OUTCOME.dump_json([stored]).decode())
        except (PydanticSerializationError, ValidationError):
            # If we raised, a retry would run the tool again. Let the step refuse the value: that is final.
            return ToolResult(text="", native=outcome.returned or outcome.signal)  # type: ignore[arg-type]

    result = await step(call)
    record_durable_unit(executed=writes is not None)
    return _OUTCOME.validate_json(result.native)[0], writes


def _as_data(part: Any) -> Any:
    """Return a tool's value as JSON data and files. If the model would read those otherwise, return text."""
    data = _RETURN.validate_json(_RETURN.dump_json([part], by_alias=True))[0]
    text = part.model_response_str()
    return data.content if part.files or data.model_response_str() == text else text


async def _outcome_of(name: str, call: Awaitable[Any]) -> tuple[_Outcome, str]:
    """Await a tool, and return its outcome. For a signal, also return the text to show."""
    has_private_tools = require(_PRIVATE_TOOLS)  # this may raise, so it comes before the tool's effects
    try:
        value = await call
    except (ModelRetry, ToolFailed) as signal:
        kind = "ModelRetry" if isinstance(signal, ModelRetry) else "ToolFailed"
        return _Outcome(signal=(kind, {"message": signal.message})), f"{kind}: {signal.message}"
    except ApprovalRequired as signal:
        return _Outcome(signal=("ApprovalRequired", {"metadata": signal.metadata})), "It needs an approval."
    except CallDeferred as signal:
        arguments = {"metadata": signal.metadata, "kind": signal.kind}
        return _Outcome(signal=("CallDeferred", arguments)), "It is deferred."
    whole = value if isinstance(value, ToolReturn) else ToolReturn(value)
    part = ToolReturnPart(name, whole.return_value, metadata=whole.metadata)
    content = [] if whole.content is None else [UserPromptPart(whole.content)]
    private_tools = tuple(whole._private_tools) if has_private_tools else ()
    return _Outcome(ModelRequest([part, *content]), whole.tools, private_tools), ""


async def _apply(outcome: _Outcome, writes: Writes, ctx: Any) -> Any:
    """Repeat the tool's changes to the run. Then return its value, or raise its signal."""
    if outcome.cancelled is not None:
        ctx.cancel()
        outcome = outcome.cancelled
    set_states(outcome.states, writes, ctx)
    for id in outcome.loaded:
        ctx.load_capability(id)
    for id, reloadable in outcome.unloaded:
        ctx.unload_capability(id, reloadable=reloadable)
    if outcome.usage is not None:
        ctx.usage.incr(outcome.usage)
    for (messages, priority), placement in zip(
        outcome.enqueued, outcome.placements or repeat("append"), strict=False
    ):
        # As parts, a lone request goes next to the tool's result.
        ctx.enqueue(
            *(messages[0].parts if len(messages) == 1 else messages), priority=priority, placement=placement
        )
    if outcome.signal is not None:
        raise _SIGNALS[outcome.signal[0]](**outcome.signal[1])
    if outcome.returned is None:
        return await asyncio.Future()  # until the run's cancel reaches this task
    part, *more = outcome.returned.parts
    if not more and part.metadata is None and outcome.tools is None:
        return part.content
    content = more[0].content if more else None
    whole = ToolReturn(part.content, content=content, metadata=part.metadata, tools=outcome.tools)
    whole._private_tools = list(outcome.private_tools)
    return whole
