"""Runs Pydantic AI's conformance suite for durable execution on raftstate."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from secrets import token_hex

import pytest
from pydantic_ai import Agent
from pydantic_ai.durable_exec.conformance import DurableEngineSuite, EngineRun

import raftstate
from raftstate.integrations.pydantic_ai import RaftDurability, durable
from raftstate.models.workflow.rows import CheckpointRows
from raftstate.models.workflow.steps import step_key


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
