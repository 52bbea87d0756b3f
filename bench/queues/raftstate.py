"""raftstate's queue on three durable nodes."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path

from typing_extensions import override

from bench.queues import Data, Function, Queue, Server, add_in_tasks
from raftstate import AsyncClient, connect_async
from raftstate.models import AsyncJob
from raftstate.models.queue.stored.rows import JobRows, are_empty
from raftstate.supervisor import LocalCluster

NAME = "bench"


class RaftstateQueue(Queue):
    """A queue of raftstate, on any engine."""

    def __init__(self, store: AsyncClient) -> None:
        self._queue = store.queue(NAME)
        self.is_empty = partial(are_empty, [JobRows(store, NAME)])

    @override
    async def add(self, jobs: Iterable[Data], callers: int) -> None:
        await add_in_tasks(self._queue.add, jobs, callers)

    @override
    async def count_done(self) -> int:
        return (await self._queue.stats()).done

    @override
    async def work(self, function: Function, tasks: int) -> None:
        async def do(job: AsyncJob) -> None:
            function(job.data)

        await self._queue.work(do, tasks=tasks)


def missing() -> None:
    """Return None, because raftstate needs nothing else."""


@contextmanager
def serve(scratch: Path) -> Iterator[Server]:
    """Run a fresh cluster of three nodes."""
    with LocalCluster(scratch / "raftstate", nodes=3, port=0) as cluster:
        cluster.wait_for_leader()
        settings = "3 nodes, fsync on a majority before every acknowledgement, AsyncClient; keeps ended jobs"
        yield Server(cluster.url, cluster.url, settings)


@asynccontextmanager
async def connect(address: str, at_once: int) -> AsyncIterator[RaftstateQueue]:
    """Yield a queue whose client has connected. One client serves any number of callers."""
    async with connect_async(address, timeout=30) as store:
        queue = RaftstateQueue(store)
        await queue.is_empty()  # the client connects at its first call
        yield queue
