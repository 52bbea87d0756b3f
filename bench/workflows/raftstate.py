"""Typed async jobs with default settings. This also runs with the raftstate of earlier commits."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count
from unittest.mock import patch

from typing_extensions import override

import raftstate
from bench.workflows import AT_ONCE, END, Conversation, Effect, RunJob, Workflows
from raftstate import AsyncClient, AsyncJobContext

MESSAGE = raftstate.Topic("message", int)
POLL_S = 0.005


async def _add_one(number: int) -> int:
    return number + 1


class RaftstateWorkflows(Workflows):
    """Runs the benchmark's workflows on raftstate."""

    def __init__(self, store: AsyncClient) -> None:
        self._store = store

    @asynccontextmanager
    @override
    async def jobs(self, steps: int) -> AsyncIterator[RunJob]:
        @raftstate.job(name=f"steps-{steps}")
        async def count_up(job: AsyncJobContext, number: int) -> int:
            for step in range(steps):
                number = await job.step(f"step-{step}", _add_one, number)
            return number

        async def run_job(number: int) -> int:
            return await (await queue.add(number)).result()

        queue = self._store.queue(count_up)
        async with self._store.worker(count_up, tasks=AT_ONCE):
            yield run_job

    @asynccontextmanager
    @override
    async def conversation(self, effect: Effect, backlog: int) -> AsyncIterator[Conversation]:
        async def reply(message: int) -> int:
            effect(message)
            return message

        @raftstate.job
        async def converse(job: AsyncJobContext, first: int) -> None:
            for turn in count(first):
                message = await job.receive(MESSAGE, name=f"message-{turn}")
                if message == END:
                    return
                await job.step(f"reply-{turn}", reply, message)

        async def until_parked() -> None:
            await added.refresh()
            while not added.waiting_for:
                await asyncio.sleep(POLL_S)
                await added.refresh()

        added = await self._store.queue(converse).add(0)
        for message in range(backlog):
            await added.send(MESSAGE, message)
        async with self._store.worker(converse):
            yield Conversation(lambda message: added.send(MESSAGE, message), until_parked)
            await added.send(MESSAGE, END)
            await added.result()

    @override
    async def count_requests(self, run_job: RunJob) -> int:
        with (
            patch.object(AsyncClient, "_read", autospec=True, side_effect=AsyncClient._read) as reads,
            patch.object(AsyncClient, "_execute", autospec=True, side_effect=AsyncClient._execute) as writes,
        ):
            await run_job(0)
        return reads.call_count + writes.call_count


@asynccontextmanager
async def connect(url: str) -> AsyncIterator[RaftstateWorkflows]:
    """Connect to a store."""
    async with raftstate.connect_async(url) as store:
        yield RaftstateWorkflows(store)
