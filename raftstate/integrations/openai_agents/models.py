"""Makes the requests to a model steps. The first run, too, gets each answer as it was stored."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing
from typing import Any

from agents import ItemHelpers, Model, ModelBehaviorError, ModelResponse, Usage
from agents.models.fake_id import normalize_response_id
from agents.usage import deserialize_usage, serialize_usage
from openai.types.responses import Response, ResponseCompletedEvent

from raftstate.integrations._shared.agents.run import Write
from raftstate.models.queue.timeline.dialogue import ModelTurn, ToolCall

_CALLS = "function_call", "mcp_approval_request"
_POSITIONAL = (
    "system_instructions",
    "input",
    "model_settings",
    "tools",
    "output_schema",
    "handoffs",
    "tracing",
)
"""The SDK gives these to `stream_response` by position, so a model may call them otherwise."""


@Model.register
class ModelProxy:
    """Stands for a model, and lets `answer` take its requests.

    It is no subclass, so the SDK gets all else from the real model, such as its default settings.
    """

    def __init__(self, model: Any, answer: Callable[[Any, dict[str, Any]], Awaitable[Any]]) -> None:
        self._model, self._answer = model, answer

    def __getattr__(self, name: str) -> Any:
        return getattr(self._model, name)

    async def get_response(self, **request: Any) -> Any:
        """Return the answer."""
        return await self._answer(self._model, request)

    async def stream_response(self, *args: Any, **request: Any) -> AsyncIterator[Any]:
        """Give the `on_stream` of an agent that is a tool the whole answer at once."""
        answer = await self.get_response(**dict(zip(_POSITIONAL, args, strict=False)), **request)
        usage = vars(answer.usage) if answer.usage.requests else None
        response = Response.model_construct(id=answer.response_id, output=answer.output, usage=usage)
        yield ResponseCompletedEvent(type="response.completed", response=response, sequence_number=0)


async def ask(model: Any, request: dict[str, Any], stream: bool, write: Write) -> ModelTurn:
    """Send a request to a model, and return the answer in our form."""
    answer = await (_streamed(model, request, write) if stream else model.get_response(**request))
    output = [each.to_dict(mode="json", warnings=False) for each in answer.output]
    return ModelTurn(
        model=str(getattr(model, "model", "")),
        text="".join(ItemHelpers.extract_text(each) or "" for each in answer.output),
        calls=tuple(
            ToolCall(each["name"], each.get("call_id") or each["id"], each["arguments"])
            for each in output
            if each["type"] in _CALLS
        ),
        input_tokens=answer.usage.input_tokens,
        output_tokens=answer.usage.output_tokens,
        native=json.dumps(vars(answer) | {"output": output, "usage": serialize_usage(answer.usage)}),
    )


def response_of(turn: ModelTurn) -> Any:
    """Return a stored answer in the SDK's form. Like OpenAI's client, this accepts unknown fields."""
    fields = json.loads(turn.native)
    output = Response.model_construct(output=fields["output"]).output
    return ModelResponse(**fields | {"output": output, "usage": deserialize_usage(fields["usage"])})


async def _streamed(model: Any, request: dict[str, Any], write: Write) -> Any:
    items, response, named = [], None, dict(request)
    async with aclosing(model.stream_response(*[named.pop(each) for each in _POSITIONAL], **named)) as events:
        async for event in events:
            if event.type == "response.output_text.delta":
                await write(event.delta)
            elif event.type == "response.output_item.done":
                items.append(event.item)  # some servers leave the items out of the last event
            elif event.type == "response.completed":
                response = event.response
            elif event.type in ("response.failed", "response.incomplete", "response.error", "error"):
                ended = getattr(event, "response", None)
                cause = (ended.error or ended.incomplete_details) if ended else event
                error = ModelBehaviorError(f"the model's stream has ended with {event.type}: {cause}")
                error.code = getattr(cause, "code", None)  # tells whether to ask again
                raise error
    if response is None:
        raise ConnectionError("the model's stream has ended before its answer was complete")
    usage = deserialize_usage(response.usage.to_dict(warnings=False)) if response.usage else Usage()
    usage.requests = 1
    return ModelResponse(response.output or items, usage, normalize_response_id(response.id))
