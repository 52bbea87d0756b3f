"""Makes the requests to a model steps. The first run, too, gets each answer as it was stored."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

from agents import ItemHelpers, Model, ModelResponse
from agents.usage import deserialize_usage, serialize_usage
from openai.types.responses import Response, ResponseCompletedEvent

from raftstate._util.private_names import PrivateNames, require
from raftstate.integrations._shared.agents.run import Write
from raftstate.integrations.openai_agents.streams import POSITIONAL, streamed
from raftstate.models.queue.timeline.dialogue import ModelTurn, ToolCall

_CALLS = "function_call", "mcp_approval_request"
PLAIN_FIELDS = "response_id", "request_id", "raw_usage", "checkpoint_reason", "end_turn"
"""The fields of a `ModelResponse` that are stored as they are. A stored answer may lack some."""
_ALL_ITEMS = PrivateNames(
    "openai-agents", "agents.items", "ModelResponse._ordered_output ModelResponse._from_provider_output"
)
"""A `ModelResponse` keeps configuration updates apart from its `output`. These join and split the two."""


@Model.register
class ModelProxy:
    """Stands for a model, and lets `answer` take its requests.

    It is no subclass, so the SDK gets all else from the real model, such as its default settings.
    """

    def __init__(self, model: Any, answer: Callable[[Any, dict[str, Any]], Awaitable[Any]]) -> None:
        self._model = model
        self._answer = answer

    def __getattr__(self, name: str) -> Any:
        return getattr(self._model, name)

    async def get_response(self, **request: Any) -> Any:
        """Return the answer."""
        return await self._answer(self._model, request)

    async def stream_response(self, *args: Any, **request: Any) -> AsyncIterator[Any]:
        """Give the `on_stream` of an agent that is a tool the whole answer at once."""
        answer = await self.get_response(**dict(zip(POSITIONAL, args, strict=False)), **request)
        usage = vars(answer.usage) if answer.usage.requests else None
        output = answer._ordered_output()
        response = Response.model_construct(id=answer.response_id, output=output, usage=usage)
        event = ResponseCompletedEvent(type="response.completed", response=response, sequence_number=0)
        yield Model.with_turn_decision(
            event, end_turn=answer.end_turn, checkpoint_reason=answer.checkpoint_reason
        )


async def ask(model: Any, request: dict[str, Any], write: Write | None) -> ModelTurn:
    """Send a request to a model, and return the answer in our form. With `write`, ask for a stream."""
    require(_ALL_ITEMS)
    answer = await (streamed(model, request, write) if write else model.get_response(**request))
    output = [each.to_dict(mode="json", warnings=False) for each in answer._ordered_output()]
    plain = {name: getattr(answer, name) for name in PLAIN_FIELDS}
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
        native=json.dumps(plain | {"output": output, "usage": serialize_usage(answer.usage)}),
    )


def response_of(turn: ModelTurn) -> Any:
    """Return a stored answer in the SDK's form. Like OpenAI's client, this accepts unknown fields."""
    require(_ALL_ITEMS)
    fields = json.loads(turn.native)
    return ModelResponse._from_provider_output(
        output=Response.model_construct(output=fields["output"]).output,
        usage=deserialize_usage(fields["usage"]),
        **{name: fields.get(name) for name in PLAIN_FIELDS},
    )
