"""A stand-in for the model. For a real one, give its name: `Agent("support", model="NAME")`."""

from collections.abc import AsyncIterator
from typing import Any

import world
from agents import Model, set_tracing_disabled
from agents.testing import assistant_message, function_call
from openai.types.responses import Response, ResponseCompletedEvent, ResponseTextDeltaEvent

set_tracing_disabled(True)  # it would send the runs to OpenAI


class StandIn(Model):
    """Says what `world.decide` says."""

    async def get_response(self, *args: Any, **kwargs: Any) -> Any:
        """Refuse: `run_agent` asks for a stream."""
        raise RuntimeError("this model only streams")

    async def stream_response(  # type: ignore[override]
        self, instructions: str | None, items: Any, *args: Any, **kwargs: Any
    ) -> AsyncIterator[Any]:
        """Yield the words, and then the whole answer."""
        prompts: list[str] = []
        results: list[str] = []
        for item in items:
            if item.get("role") == "user":
                prompts, results = [*prompts, item["content"]], []
            elif item.get("type") == "function_call_output":
                results.append(item["output"])
        text, call = world.decide(prompts, results)
        async for word in world.words(text):
            yield ResponseTextDeltaEvent.model_construct(type="response.output_text.delta", delta=word)
        calls = [] if call is None else [function_call(*call, call_id=f"call_{len(items)}")]
        response = Response.model_construct(id="stand-in", output=[assistant_message(text), *calls])
        yield ResponseCompletedEvent.model_construct(type="response.completed", response=response)


MODEL = StandIn()
