"""What the tests of queues share."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime
from functools import partial
from typing import Any

import pytest

import raftstate
from raftstate.client.api.models.queues import QueueCalls
from raftstate.models import AsyncJob, AsyncQueue
from raftstate.models.base import records


class Clock:
    """The time of day of the models, which stands still unless a test moves it."""

    def __init__(self) -> None:
        self.now_s = datetime(2030, 1, 7, 6, 0, tzinfo=UTC).timestamp()  # a Monday

    def time_ns(self) -> int:
        return int(self.now_s) * 1_000_000_000


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    made = Clock()
    monkeypatch.setattr(records, "time", made)
    return made


def queue_on(store: Any, name: str, **settings: Any) -> AsyncQueue:
    """Return a queue on any store. Its workers leave the timeouts of agents alone."""
    queue = QueueCalls.queue(store, name, **settings)
    queue._chore = partial(asyncio.sleep, 0)
    return queue


async def echo(job: AsyncJob) -> object:
    return job.data


@pytest.fixture
def queue(store: raftstate.AsyncClient) -> AsyncQueue:
    return store.queue("q", retries=0, wait=0)


async def order_of(queue: AsyncQueue) -> list[object]:
    """Run all jobs, one at a time, and return their data in that order."""
    ran: list[object] = []

    async def note(job: AsyncJob) -> None:
        ran.append(job.data)

    await queue.work(note, tasks=1, until_empty=True)
    return ran


async def ids(queue: AsyncQueue, status: str | None = None) -> list[str]:
    return [job.id async for job in queue.jobs(status=status)]


class Held:
    """A function that keeps its jobs until it is stopped."""

    def __init__(self) -> None:
        self.began: asyncio.Queue[AsyncJob] = asyncio.Queue()
        self.stopped: asyncio.Queue[str] = asyncio.Queue()

    async def __call__(self, job: AsyncJob) -> None:
        self.began.put_nowait(job)
        try:
            await asyncio.Event().wait()
        finally:
            self.stopped.put_nowait(job.id)
