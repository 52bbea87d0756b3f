"""An agent whose provider compacts the history, in a job that waits for an approval. 0.4.0 stored no step for
a compaction. This stores such a job as compacted.tar.xz, and takes that release from git:

    .venv/bin/python -m tests.compat.compacted
"""

from __future__ import annotations

import subprocess
import tempfile
from pathlib import Path
from typing import Any

from pydantic_ai import Agent, CompactionPart, ModelResponse, RunContext, TextPart, Tool, ToolCallPart
from pydantic_ai.capabilities import AbstractCapability, NativeCompaction
from pydantic_ai.models.function import FunctionModel

import raftstate
from raftstate.integrations.pydantic_ai import run_agent
from raftstate.testing import JobDriver

RELEASE = "434de23a"
effects: list[str] = []


class Compacting(FunctionModel):
    async def compact_messages(self, request_context: Any, **options: Any) -> ModelResponse:
        effects.append("compact")
        return ModelResponse([CompactionPart("short", provider_name="function")])


class Asking(AbstractCapability[Any]):
    """Asks for a compaction before each request but the first."""

    async def after_model_request(self, ctx: RunContext[Any], *, request_context: Any, response: Any) -> Any:
        if response.tool_calls:
            ctx.request_compaction()
        return response


async def look() -> str:
    effects.append("look")
    return "looked"


async def pay() -> str:
    effects.append("pay")
    return "paid"


def answer(messages: Any, info: Any) -> ModelResponse:
    effects.append("model")
    last = getattr(messages[-1].parts[-1], "content", "")
    if last == "paid":
        return ModelResponse([TextPart("Done.")])
    tool = "pay" if last == "looked" else "look"
    return ModelResponse([ToolCallPart(tool, {}, f"call_{tool}")])


@raftstate.job(name="reply", retries=0)
async def reply(job: raftstate.AsyncJobContext, text: str) -> str:
    model = Compacting(answer, profile={"supports_compaction_on_demand": True})
    tools = [Tool(look), Tool(pay, requires_approval=True)]
    agent = Agent(model, tools=tools, capabilities=[Asking(), NativeCompaction()])
    return (await run_agent(job, agent, text, stream=False)).output


def begin(url: str) -> None:
    """Run a new job until it waits."""
    with raftstate.connect(url, timeout=60, keys=False) as store:
        store.queue(reply).add("Hi", id="job")
        JobDriver().run(store, reply, skip=0)
    assert effects == ["model", "look", "compact", "model"], effects


def main() -> None:
    """Run as the module's docstring describes."""
    from tests.compat.releases import FOLDER
    from tests.compat.with_turns import python_of
    from tests.compat.with_waits import pack

    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch, "compacted")
        program = f"from tests.compat import compacted; compacted.begin('embedded:{folder}')"
        subprocess.run([*python_of(RELEASE, Path(scratch, RELEASE)), "-c", program], check=True)
        pack(folder, FOLDER / RELEASE)


if __name__ == "__main__":
    main()
