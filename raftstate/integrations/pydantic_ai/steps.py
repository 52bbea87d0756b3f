"""Turns the requests and tool calls of a Pydantic AI run into steps, for `run_agent`.

A capability wraps the run's model and its combined toolset. So the agent needs nothing of ours, and it makes
no difference which toolset has a tool. The first run, too, gets each result as it was stored.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

from pydantic import TypeAdapter
from pydantic_ai.capabilities import AbstractCapability, CapabilityOrdering
from pydantic_ai.durable_exec import conversation_id_from_run_id, record_durable_unit
from pydantic_ai.messages import ModelResponse, PartDeltaEvent, PartStartEvent, TextPart, TextPartDelta
from pydantic_ai.models import CompletedStreamedResponse
from pydantic_ai.models.wrapper import WrapperModel
from pydantic_ai.toolsets import WrapperToolset

from raftstate.integrations._shared.agents.run import AgentRun, Write
from raftstate.integrations._shared.agents.servers import NoEndMarkError, Server, server_of
from raftstate.integrations.pydantic_ai import operations
from raftstate.integrations.pydantic_ai.outcomes import BYTES, call_in_step, load_in_step
from raftstate.models.queue.run.raised import note_task
from raftstate.models.queue.timeline.dialogue import ModelTurn, ToolCall

RESPONSE = TypeAdapter(list[ModelResponse], config=BYTES)


class Steps(AbstractCapability[Any]):
    """The capability. `stream`: whether to ask the model for a stream."""

    def __init__(self, run: AgentRun, stream: bool) -> None:
        self._run = run
        self._stream = stream
        self._ctx: Any = None

    def messages(self) -> tuple[list[Any], list[Any]]:
        """Return all messages so far, and those of this run."""
        messages = self._ctx.messages
        return messages, [each for each in messages if each.run_id == self._ctx.run_id]

    def get_ordering(self) -> CapabilityOrdering:
        """Put other wrappers within the steps, because they may have effects, too."""
        return CapabilityOrdering(position="outermost")

    def get_default_run_id(self) -> str:
        """Return an id that is the same in each replay."""
        return self._run.id

    def get_default_conversation_id(self, run_id: str) -> Any:
        """Return an id that is the same in each replay."""
        return conversation_id_from_run_id(run_id)

    def get_wrapper_model(self, model: Any) -> Any:
        """Make each request a step."""
        return _Model(model, self._run, self._stream)

    def get_wrapper_toolset(self, toolset: Any) -> Any:
        """Make each tool call a step."""
        return _Toolset(toolset, self._run)

    async def wrap_run(self, ctx: Any, *, handler: Any) -> Any:
        """Tell the job that the tasks which make the calls act for this one. Make operations steps."""
        note_task()
        await operations.install(self._run, ctx)
        return await handler()

    async def before_node_run(self, ctx: Any, *, node: Any) -> Any:
        """Keep a context for `messages`. That of `wrap_run` has only a copy of the first ones."""
        self._ctx = ctx
        return node


class _Model(WrapperModel):
    def __init__(self, wrapped: Any, run: AgentRun, stream: bool) -> None:
        super().__init__(wrapped)
        self._run = run
        self._stream = stream

    async def request(self, messages: Any, model_settings: Any, model_request_parameters: Any) -> Any:
        request = partial(self._request, messages, model_settings, model_request_parameters)
        return await self._step(
            request, server_of(self.model_name, str(self.base_url)) if self._stream else None
        )

    @asynccontextmanager
    async def request_stream(
        self, messages: Any, model_settings: Any, model_request_parameters: Any, run_context: Any = None
    ) -> AsyncIterator[Any]:
        """Give the agent's event handler the whole parts of the stored answer."""
        response = await self.request(messages, model_settings, model_request_parameters)
        yield CompletedStreamedResponse(
            response, model_request_parameters=model_request_parameters, replay_events=True
        )

    async def compact_messages(self, request_context: Any, **options: Any) -> Any:
        return await self._step(lambda _: self.wrapped.compact_messages(request_context, **options), None)

    async def _request(self, messages: Any, settings: Any, parameters: Any, write: Write | None) -> Any:
        if write is None:
            return await self.wrapped.request(messages, settings, parameters)
        async with self.wrapped.request_stream(messages, settings, parameters) as events:
            async for event in events:
                match event:
                    case (
                        PartStartEvent(part=TextPart(content=text))
                        | PartDeltaEvent(delta=TextPartDelta(content_delta=text))
                    ):
                        await write(text)
        if not _has_end_mark(events):
            raise NoEndMarkError
        return events.get()

    async def _step(self, request: Callable[[Write | None], Awaitable[Any]], server: Server | None) -> Any:
        has_run = False

        async def ask(write: Write | None) -> ModelTurn:
            nonlocal has_run
            response = await request(write)
            has_run = True
            return ModelTurn(
                model=response.model_name or "",
                text="".join(part.content for part in response.parts if isinstance(part, TextPart)),
                calls=tuple(map(call_of, response.tool_calls)),
                input_tokens=response.usage.input_tokens,
                output_tokens=response.usage.output_tokens,
                native=RESPONSE.dump_json([response]).decode(),
            )

        turn = await self._run.model(ask, server)
        record_durable_unit(executed=has_run)
        return RESPONSE.validate_json(turn.native)[0]


def _has_end_mark(events: Any) -> bool:
    """Return whether a stream has ended with the provider's end mark, or needs none."""
    response = events.get()
    if response.state != "complete":
        return bool(response.state == "suspended")  # the framework will fetch the rest
    if (response.provider_details or {}).keys() & {"finish_reason", "refusal"}:
        return True
    # For Chat Completions, the framework makes up a `finish_reason` if none came, so that proves nothing.
    # A model without a URL runs in this process, so its stream can't be cut off.
    is_made_up = _is_instance(events, "OpenAIStreamedResponse")
    return not is_made_up and (response.finish_reason is not None or not response.provider_url)


def _is_instance(value: object, name: str) -> bool:
    """Like `isinstance`, for a class whose package may not be installed."""
    return any(each.__name__ == name for each in type(value).__mro__)


def call_of(part: Any) -> ToolCall:
    """Return a `ToolCallPart` in our form."""
    return ToolCall(part.tool_name, part.tool_call_id, part.args_as_json_str())


@dataclass
class _Toolset(WrapperToolset[Any]):
    run: AgentRun

    async def get_tools(self, ctx: Any) -> Any:
        tools = await self.wrapped.get_tools(ctx)
        self.wrapped.apply(self._note_stdio_server)  # only now has a dynamic toolset its members
        return tools

    def _note_stdio_server(self, toolset: Any) -> None:
        if _is_instance(getattr(getattr(toolset, "client", None), "transport", None), "StdioTransport"):
            self.run.stdio_servers.add(toolset.id or toolset.client.transport.command)

    async def call_tool(self, name: str, tool_args: dict[str, Any], ctx: Any, tool: Any) -> Any:
        step = partial(self.run.tool, ToolCall(name, ctx.tool_call_id or "", ""))
        call = partial(self.wrapped.call_tool, name, tool_args)
        if tool.tool_def.tool_kind == "capability-load":
            # The activation belongs to the run, so it gets the run's context.
            return await load_in_step(step, name, ctx, partial(call, ctx, tool), self.run)
        return await call_in_step(step, name, ctx, lambda own: call(own, tool))
