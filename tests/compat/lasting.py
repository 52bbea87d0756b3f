"""Jobs that wait with a stored order, labels, kept rounds and an agent's chat. This uses only 434de23a's API.

Stored jobs replay these functions. So add programs, but don't change the existing ones.

`main` takes the arguments `URL EFFECTS`, runs all jobs up to their waits, and ends by SIGKILL.
"""

from __future__ import annotations

import asyncio
import importlib
import json
import os
import signal
import sys
from pathlib import Path
from typing import Any

import raftstate
from raftstate import AsyncJobContext, Client, JobContext
from raftstate.testing import JobDriver
from tests.compat.waits import LONG_S

FRAMEWORKS = "pydantic_ai", "agents"
ORDER = "c", "a", "d", "b"
"""The order in which the loads end. It is neither that of their calls, nor that of their names."""
BILLING = raftstate.Topic("billing", str)


class Programs:
    """The definitions of all jobs. Each step appends a line to the file `effects`."""

    def __init__(self, effects: Path) -> None:
        self._effects = effects
        options = {"retries": 3, "wait": 0, "keep": LONG_S, "keep_dead": LONG_S}
        self.race = raftstate.job(**options)(self.races)
        self.bill = raftstate.job(keep_rounds=2, keep_message_ids=LONG_S, **options)(self.bills)
        self.reply = raftstate.job(**options)(self.replies)
        self.all = self.race, self.bill, self.reply

    def _effect(self, text: str) -> str:
        with self._effects.open("a") as file:
            file.write(f"{text}\n")
        return text

    async def races(self, job: AsyncJobContext) -> list[str]:
        """A replay calls no `load`, so only the stored order gives it the same list."""
        turns, seen = [asyncio.Event() for _ in range(len(ORDER) + 1)], []

        async def load(name: str) -> None:
            await turns[ORDER.index(name)].wait()
            self._effect(f"load {name}")

        async def note(name: str) -> None:
            await job.step(f"load {name}", load, name)
            seen.append(name)
            turns[len(seen)].set()

        turns[0].set()
        await asyncio.gather(*map(note, sorted(ORDER)))
        await job.sleep("rest", LONG_S)
        await job.step("pay", self._effect, f"pay {seen[0]}")
        return seen

    def bills(self, job: JobContext, paid: int) -> None:
        month = job.receive(BILLING)
        job.step(f"charge {month}", self._effect, f"charge {month}")
        job.set_labels({"month": month})
        job.log(f"charged {month}")
        job.again(paid + 1)

    async def replies(self, job: AsyncJobContext, prompt: str) -> str:
        """The job's id begins with the package of its framework, which also names the chat."""
        package = job.id.split()[0]
        run = self._with_pydantic_ai if package == "pydantic_ai" else self._with_openai_agents
        return await run(job, prompt, job.store.conversation(package))

    async def refund(self, item: str) -> str:
        return self._effect(f"refunded {item}")

    def _model(self, prompts: list[str], results: list[str]) -> str | None:
        """Answer with all results of tools in the chat. None: the last prompt needs its call first."""
        self._effect(f"model has {len(prompts)} prompts and {len(results)} results")
        return ", ".join(results) if len(results) == len(prompts) else None

    async def _with_pydantic_ai(self, job: AsyncJobContext, prompt: str, chat: Any) -> str:
        from pydantic_ai import Agent, ModelResponse, TextPart, Tool, ToolCallPart
        from pydantic_ai.models.function import FunctionModel

        from raftstate.integrations.pydantic_ai import run_agent

        def answer(messages: Any, info: Any) -> ModelResponse:
            parts = [part for each in messages for part in each.parts]
            text = self._model(
                [part.content for part in parts if part.part_kind == "user-prompt"],
                [part.content for part in parts if part.part_kind == "tool-return"],
            )
            call = ToolCallPart("refund", {"item": prompt}, prompt)
            return ModelResponse([TextPart(text) if text else call])

        agent = Agent(FunctionModel(answer), tools=[Tool(self.refund, requires_approval=True)])
        return (await run_agent(job, agent, prompt, chat=chat, stream=False)).output

    async def _with_openai_agents(self, job: AsyncJobContext, prompt: str, chat: Any) -> str:
        from agents import Agent, RunConfig, function_tool
        from agents.testing import ScriptedModel, assistant_message, function_call

        from raftstate.integrations.openai_agents import run_agent

        def answer(request: Any) -> list[Any]:
            text = self._model(
                [each["content"] for each in request.input if each.get("role") == "user"],
                [each["output"] for each in request.input if "output" in each],
            )
            call = function_call("refund", json.dumps({"item": prompt}), call_id=prompt)
            return [assistant_message(text) if text else call]

        tool = function_tool(self.refund, needs_approval=True)
        agent = Agent("desk", model=ScriptedModel([{"responder": answer}] * 2), tools=[tool])
        config = RunConfig(tracing_disabled=True)
        return (await run_agent(job, agent, prompt, chat=chat, run_config=config)).final_output


def work(store: Client, *definitions: Any) -> None:
    """Run the jobs of these definitions until they wait or end."""
    JobDriver().run(store, *definitions, skip=0)


def bill(store: Client, programs: Programs, month: str) -> bool:
    """Send a month to the loop, and return whether that message is new."""
    return store.queue(programs.bill).send_or_add(
        "loop", BILLING, month, message_id=month, data=0, labels={"customer": "ann"}
    )


def fill(store: Client, programs: Programs) -> None:
    """Add all jobs, and run them until they wait. Each chat has a whole turn, and one with an approval."""
    store.queue(programs.race).add(id="race", owner="ann", labels={"customer": "ann", "kind": "race"})
    for month in ("march", "april", "may"):
        bill(store, programs, month)
    work(store, programs.race, programs.bill)
    bill(store, programs, "june")  # it stays unread
    for package in FRAMEWORKS:
        importlib.import_module(package)  # within the job, this could block its worker for too long
        first, _ = (
            store.queue(programs.reply).add(item, id=f"{package} {item}", owner="ann", group=package)
            for item in ("cup", "pen")
        )
        work(store, programs.reply)
        first.refresh()
        first.send(first.waiting_for[0].name, True)
        work(store, programs.reply)


def steps(job: raftstate.Job, **options: Any) -> list[str]:
    """Return the names of the steps in a job's timeline."""
    return [each.name for each in job.timeline(**options) if each.kind == "step"]


def read(store: Client, programs: Programs) -> dict[str, Any]:
    """Return what users see of each job and chat, as JSON. None of it depends on the day of the test."""
    jobs = {
        job.id: {
            "job": [job.status, job.data, job.owner, job.error],
            "waits": [[each.kind, each.name, each.question] for each in job.waiting_for],
            "labels": job.labels(),
            "steps": steps(job),
            "rounds": [[each.number, *steps(job, round=each.number)] for each in job.rounds()],
            "logs": [each.message for each in job.logs()],
        }
        for definition in programs.all
        for job in store.queue(definition).jobs()
    }
    chats = {name: [each.content for each in store.conversation(name).latest(9)] for name in FRAMEWORKS}
    return json.loads(json.dumps({"jobs": jobs, "chats": chats}))


def main() -> None:
    """Run as the module's docstring describes."""
    url, effects = sys.argv[1:]
    with raftstate.connect(url, timeout=60) as store:
        fill(store, Programs(Path(effects)))
        os.kill(os.getpid(), signal.SIGKILL)
