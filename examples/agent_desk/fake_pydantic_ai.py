"""A stand-in for the model. For a real one, give its name: `Agent("openai:NAME")`."""

from collections.abc import AsyncIterator

import world
from pydantic_ai.messages import ModelMessage, ToolReturnPart, UserPromptPart
from pydantic_ai.models.function import AgentInfo, DeltaToolCall, DeltaToolCalls, FunctionModel


async def stream(messages: list[ModelMessage], info: AgentInfo) -> AsyncIterator[str | DeltaToolCalls]:
    prompts: list[str] = []
    results: list[str] = []
    for part in (part for message in messages for part in message.parts):
        if isinstance(part, UserPromptPart):
            prompts, results = [*prompts, str(part.content)], []
        elif isinstance(part, ToolReturnPart):
            results.append(str(part.content))
    text, call = world.decide(prompts, results)
    async for word in world.words(text):
        yield word
    if call is not None:
        yield {1: DeltaToolCall(*call, tool_call_id=f"call_{len(results) + 1}")}


MODEL = FunctionModel(stream_function=stream, model_name="stand-in")
