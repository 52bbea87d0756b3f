"""DBOS's workflows, on its fastest path.

A workflow is called directly, so it skips DBOS's queues and their polling, and its result comes from memory.
A workflow that waits for a message stays in memory, so nothing is replayed. Workflows are plain functions on
threads, because DBOS runs those faster than coroutines.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from functools import partial

from typing_extensions import override

from bench.workflows import AT_ONCE, END, Conversation, Effect, RunJob, Workflows

# DBOS reads these as it is imported. They could point it to its cloud, a collector or another database.
for _name in [name for name in os.environ if name.startswith("DBOS")]:
    del os.environ[_name]

from dbos import DBOS  # noqa: E402 - see above

WAIT_S = 3_600
_effects: list[Effect] = []
"""The last one belongs to the current conversation. A workflow's arguments are stored, so it can't be one."""


@DBOS.step()
def _add_one(number: int) -> int:
    return number + 1


@DBOS.workflow()
def _count_up(steps: int, number: int) -> int:
    for _ in range(steps):
        number = _add_one(number)
    return number


@DBOS.step()
def _reply(message: int) -> int:
    _effects[-1](message)
    return message


@DBOS.workflow()
def _converse() -> None:
    while (message := DBOS.recv(timeout_seconds=WAIT_S)) != END:
        _reply(message)


class DbosWorkflows(Workflows):
    """Runs the benchmark's workflows on DBOS."""

    def __init__(self, threads: ThreadPoolExecutor) -> None:
        self._on_thread = partial(asyncio.get_running_loop().run_in_executor, threads)

    @asynccontextmanager
    @override
    async def jobs(self, steps: int) -> AsyncIterator[RunJob]:
        yield partial(self._on_thread, _count_up, steps)

    @asynccontextmanager
    @override
    async def conversation(self, effect: Effect, backlog: int) -> AsyncIterator[Conversation]:
        _effects.append(effect)
        handle = await self._on_thread(DBOS.start_workflow, _converse)
        send = partial(self._on_thread, DBOS.send, handle.workflow_id)
        for message in range(backlog):
            await send(message)
        # No status shows that a workflow waits. The pause before each exchange gives it the time.
        yield Conversation(send, partial(asyncio.sleep, 0))
        await send(END)
        await self._on_thread(handle.get_result)

    @override
    async def count_requests(self, run_job: RunJob) -> None:
        """Return None, because the requests of DBOS aren't counted."""


@asynccontextmanager
async def connect(url: str) -> AsyncIterator[DbosWorkflows]:
    """Launch DBOS. It has no admin server, and without a key for Conductor it talks only to this database."""
    DBOS(config={"name": "bench", "system_database_url": url, "enable_otlp": False, "log_level": "WARNING"})
    DBOS.launch()
    try:
        with ThreadPoolExecutor(AT_ONCE) as threads:
            yield DbosWorkflows(threads)
    finally:
        DBOS.destroy()
