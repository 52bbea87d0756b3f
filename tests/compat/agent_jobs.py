"""An agent with operations and a shortened history. This works with 434de23a, and with later code.

`main` takes a store's URL and a prompt. It adds a job, and runs it until it waits or ends.
"""

from __future__ import annotations

import json
import sys
from typing import Any

from pydantic_ai import Agent, ModelResponse, RunContext, TextPart, Tool, ToolCallPart
from pydantic_ai.capabilities import AbstractCapability, ProcessHistory, durable_operation
from pydantic_ai.models.function import FunctionModel

import raftstate
from raftstate.integrations.pydantic_ai import run_agent
from raftstate.testing import JobDriver

effects: list[str] = []


class Billing(AbstractCapability[Any]):
    id = "billing"

    async def before_run(self, ctx: RunContext[Any]) -> None:
        await self.bill(ctx)

    async def after_model_request(self, ctx: RunContext[Any], *, request_context: Any, response: Any) -> Any:
        await self.bill(ctx)
        return response

    @durable_operation("bill")
    async def bill(self, ctx: RunContext[Any]) -> None:
        """Has no effect, because 434de23a repeats it."""


async def look() -> None:
    effects.append("look")


async def pay() -> None:
    effects.append("pay")


def answer(messages: Any, info: Any) -> ModelResponse:
    prompts = [part.content for each in messages for part in each.parts if part.part_kind == "user-prompt"]
    turn = sum(each.kind == "response" and each.run_id == messages[-1].run_id for each in messages)
    effects.append(f"model {turn + 1} has {' '.join(prompts)}")
    if prompts[-1] == "pay" and turn < 3:
        return ModelResponse([ToolCallPart("pay" if turn else "look", {}, f"call_{turn}")])
    return ModelResponse([TextPart("Done.")])


def shorten(messages: list[Any]) -> list[Any]:
    return messages[-1:] if getattr(messages[-1].parts[-1], "content", "") == "forget" else messages


def definition(**options: Any) -> Any:
    tools = [Tool(look), Tool(pay, requires_approval=True)]
    agent = Agent(FunctionModel(answer), tools=tools, capabilities=[Billing(), ProcessHistory(shorten)])

    @raftstate.job(name="reply", retries=0)
    async def reply(job: raftstate.AsyncJobContext, text: str) -> str:
        chat = job.store.conversation("chat")
        return (await run_agent(job, agent, text, chat=chat, stream=False, **options)).output

    return reply


def main() -> None:
    url, prompt = sys.argv[1:]
    with raftstate.connect(url, timeout=60, keys=False) as store:
        store.queue(reply := definition()).add(prompt, id=prompt)
        JobDriver().run(store, reply, skip=0)
    print(json.dumps([raftstate.__file__, effects]))
