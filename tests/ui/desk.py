"""A job that stores what an agent's run stores, without a framework."""

from __future__ import annotations

import raftstate
from raftstate.integrations._shared.agents.chat import Turn
from raftstate.integrations._shared.agents.run import AgentRun
from raftstate.integrations._shared.agents.servers import server_of
from raftstate.models.queue.timeline.dialogue import ModelTurn, ToolCall, ToolResult

NATIVE = "only a framework reads this"


async def play(job, turns, **options):
    """Run a script. A turn is a text and its calls; a call is a tool, its arguments, and how it goes.

    That is its result, or the script of an agent that it runs. "ask" needs an approval, and "fail" raises.
    """

    async def use(call, how):
        async def function():
            if how == "fail":
                raise OSError("the mail server is down")
            text = await play(job, how) if isinstance(how, list) else "credited" if how == "ask" else how
            return ToolResult(text=text, native=NATIVE)

        async def needs_approval():
            return ToolResult(text="It needs an approval.", native=NATIVE)

        if how == "ask":
            await run.tool(call, needs_approval)
        if how != "ask" or await run.approve([call]) == [True]:
            await run.tool(call, function)

    async with AgentRun(job, "test", **options) as run:
        await run.history("help", "m1")
        for number, (text, *uses) in enumerate(turns, 1):
            calls = tuple(ToolCall(tool, f"c{number}{at}", given) for at, (tool, given, _) in enumerate(uses))

            async def answer(write, text=text, calls=calls):
                tokens = {"input_tokens": 1_000, "output_tokens": 20}
                return ModelTurn(model="small-1", text=text, calls=calls, native=NATIVE, **tokens)

            await run.model(answer, server_of("small-1", ""))
            for call, (_, _, how) in zip(calls, uses, strict=True):
                await use(call, how)
        await run.finish(text, Turn("[]"))
    return text


def desk(*turns, has_chat=False, **options):
    """Return the definition of a job that runs a script."""

    @raftstate.job(name="desk", retries=0)
    async def reply(job: raftstate.AsyncJobContext, text: str) -> str:
        chat = job.store.conversation(f"chat {job.id}") if has_chat else None
        return await play(job, turns, chat=chat, **options)

    return reply
