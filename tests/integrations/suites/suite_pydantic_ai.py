"""Runs Pydantic AI's conformance suite for durable execution on `durable`, and on `run_agent`."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from itertools import count
from secrets import token_hex

import pytest
from pydantic_ai import Agent
from pydantic_ai.durable_exec.conformance import DurableEngineSuite, EngineRun

import raftstate
from raftstate.integrations.pydantic_ai import RaftDurability, durable, run_agent
from raftstate.models.workflow.rows import CheckpointRows
from raftstate.models.workflow.steps import step_key
from raftstate.testing import JobDriver


class Engine:
    """Runs agents in workflows, as the suite asks for it."""

    name = "raftstate"

    def __init__(self, store: raftstate.AsyncClient) -> None:
        self._store = store
        self._runs: dict[str, tuple[Agent[None, str], str]] = {}
        """The agent and the prompt of each workflow."""

    def durability(self) -> RaftDurability:
        return RaftDurability()

    async def run(self, agent: Agent[None, str], prompt: str) -> EngineRun:
        id = token_hex(8)
        self._runs[id] = agent, prompt
        return await self._run(id)

    async def recover(self, run: EngineRun, *, after: int | None = None) -> EngineRun:
        if after is not None:
            rows = CheckpointRows(self._store, run.id)
            for step in (await self._store.workflow(run.id).steps())[after:]:
                await self._store.delete(step_key(rows, step.name))
        return await self._run(run.id)

    async def _run(self, id: str) -> EngineRun:
        agent, prompt = self._runs[id]
        output: str | BaseException
        async with self._store.workflow(id).claim() as run:
            try:
                with durable(run):
                    output = (await agent.run(prompt)).output
            except Exception as error:  # noqa: BLE001 - the suite checks it
                output = error
            steps = await run.steps()
        return EngineRun(id, output, [step.name.removeprefix(f"{agent.name}__") for step in steps])


class TestRaftstate(DurableEngineSuite):
    @pytest.fixture
    def anyio_backend(self) -> str:
        return "asyncio"

    @pytest.fixture
    async def engine(self, anyio_backend: str) -> AsyncIterator[Engine]:
        async with raftstate.connect_async(os.environ["RAFTSTATE_TEST_URL"]) as store:
            yield Engine(store)


class JobEngine:
    """Runs agents by `run_agent`. Each job then waits, and a message makes it replay."""

    name = "run_agent"

    def __init__(self, store: raftstate.AsyncClient) -> None:
        self._store = store
        self._runs = {}

    def durability(self) -> RaftDurability:
        """The suite needs one. It does nothing outside of `durable`."""
        return RaftDurability()

    async def run(self, agent: Agent[None, str], prompt: str) -> EngineRun:
        outputs: list[str | BaseException] = []

        @raftstate.job(name=token_hex(8), retries=0)
        async def reply(job: raftstate.AsyncJobContext) -> None:
            try:
                outputs.append((await run_agent(job, agent, prompt, stream=False)).output)
            except Exception as error:  # noqa: BLE001 - the suite checks it
                outputs.append(error)
            for number in count():
                await job.receive(raftstate.Topic(f"replay {number}", bool))

        job = await self._store.queue(reply).add()
        self._runs[job.id] = job, reply, outputs
        return await self._run(job.id)

    async def recover(self, run: EngineRun, *, after: int | None = None) -> EngineRun:
        job = self._runs[run.id][0]
        await job.send(job.waiting_for[0].topic, True)
        return await self._run(run.id)

    async def _run(self, id: str) -> EngineRun:
        job, reply, outputs = self._runs[id]
        await JobDriver().run_async(self._store, reply, skip=0)
        await job.refresh()
        assert job.status == "waiting", job.error
        return EngineRun(id, outputs[-1], [each.name for each in await job.timeline() if each.kind == "step"])


class TestRunAgent(TestRaftstate):
    # A replay doesn't repeat these events. The manual lists that; see `test_comparison_context.py`.
    scenarios = {  # noqa: RUF012 - the base class annotates it
        name: each
        for name, each in DurableEngineSuite.scenarios.items()
        if name not in ("RunContext.emit_from_tool", "RunContext.emit_in_unit")
    }

    @pytest.fixture
    def can_fork_mid_run(self) -> bool:
        return False  # after a retry from a step, the calls get new names

    @pytest.fixture
    async def engine(self, anyio_backend: str) -> AsyncIterator[JobEngine]:
        async with raftstate.connect_async(os.environ["RAFTSTATE_TEST_URL"]) as store:
            yield JobEngine(store)
