"""A model that answers from a script."""

from __future__ import annotations

import asyncio

from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import DeltaToolCall, FunctionModel

from tests.integrations.dialogues.with_pydantic_ai import plain


class Script:
    """A model that gives these answers to each prompt. An answer has texts and (tool, arguments, id).

    `failures`: the errors that the n-th turn raises first, after a text.
    """

    def __init__(self, *turns, failures=None):
        self.turns, self.failures, self.requests = turns, failures or {}, []
        self.model = FunctionModel(self._answer, stream_function=self._stream)

    def _turn(self, messages):
        self.requests.append(plain(messages))
        last_run = messages[-1].run_id
        return sum(each.kind == "response" and each.run_id == last_run for each in messages)

    def _fail(self, number):
        if self.failures.get(number + 1):
            raise self.failures[number + 1].pop(0)

    def _answer(self, messages, info):
        self._fail(number := self._turn(messages))
        parts = self.turns[number]
        return ModelResponse([TextPart(it) if isinstance(it, str) else ToolCallPart(*it) for it in parts])

    async def _stream(self, messages, info):
        number = self._turn(messages)
        if self.failures.get(number + 1):
            yield "Never mind"
            await asyncio.sleep(0.05)
        self._fail(number)
        for index, part in enumerate(self.turns[number], 1):
            if isinstance(part, str):
                yield part[:3]
                yield part[3:]
            else:
                yield {index: DeltaToolCall(part[0], part[1], tool_call_id=part[2])}
