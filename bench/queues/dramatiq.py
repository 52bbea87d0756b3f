"""dramatiq on one Redis server that syncs every write."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, closing, contextmanager, suppress
from importlib.metadata import version
from pathlib import Path
from typing import Any

from typing_extensions import override

from bench import savers
from bench.processes import last_words, servers
from bench.queues import Data, Function, Queue, Server
from bench.systems import redis as redis_system
from chaos.errors import UnavailableError
from raftstate.supervisor import free_ports

PREFETCH_PER_THREAD = 8
"""A worker sleeps for some ms whenever it has fetched all that it may. With the default, 2, that slows it."""
POLL_MS = 10
"""The longest pause of an idle worker. The default is a second."""


class DramatiqQueue(Queue):
    """See `Queue`. dramatiq has no async calls, so callers and jobs are threads."""

    def __init__(self, broker: Any) -> None:
        self._broker = broker

    @override
    async def add(self, jobs: Iterable[Data], callers: int) -> None:
        from dramatiq import Message

        left = iter(list(jobs))  # threads can't share a generator

        def call() -> None:
            for data in left:
                self._broker.enqueue(Message("default", "job", (data,), {}, {}))

        with ThreadPoolExecutor(callers) as threads:
            await asyncio.gather(*(asyncio.wrap_future(threads.submit(call)) for _ in range(callers)))

    @override
    async def work(self, function: Function, tasks: int) -> None:
        from dramatiq import Worker, actor

        actor(function, actor_name="job", broker=self._broker)
        self._broker.emit_after("process_boot")
        worker = Worker(self._broker, worker_threads=tasks, worker_timeout=POLL_MS)
        worker.queue_prefetch = PREFETCH_PER_THREAD * tasks
        worker.start()
        await asyncio.Future()

    @override
    async def count_done(self) -> None:
        """Return None, because dramatiq keeps no finished jobs."""

    @override
    async def is_empty(self) -> bool:
        # A message stays in this hash until a worker acknowledges its end.
        return not self._broker.client.hlen("dramatiq:default.msgs")


def missing() -> str | None:
    """Return how to install Redis or dramatiq, if one is missing."""
    return redis_system.missing() or savers.missing_module("dramatiq")


@contextmanager
def serve(scratch: Path) -> Iterator[Server]:
    """Run one fresh Redis as the broker."""
    [port] = free_ports(1)
    address = f"redis://127.0.0.1:{port}"
    with servers({"redis": redis_system.command(scratch / "redis", port, port)}, scratch):
        settings = (
            f"dramatiq {version('dramatiq')} on 1 server of Redis {_release(address, scratch)}, no replica,"
            f" appendfsync always, hiredis, threads, a prefetch of {PREFETCH_PER_THREAD} for each thread,"
            f" idle workers poll every {POLL_MS} ms; deletes ended jobs"
        )
        yield Server(address, address, settings)


def _release(address: str, scratch: Path) -> str:
    """Return the server's version as soon as it answers. Raises `UnavailableError`."""
    import redis

    deadline = time.monotonic() + redis_system.START_TIMEOUT_S
    with redis.Redis.from_url(address) as client:
        while time.monotonic() < deadline:
            with suppress(redis.ConnectionError):  # it does not listen yet
                return str(client.info("server")["redis_version"])
            time.sleep(0.05)
    raise UnavailableError(
        f"redis does not serve after {redis_system.START_TIMEOUT_S:g} s: {last_words(scratch)}"
    )


@asynccontextmanager
async def connect(address: str, at_once: int) -> AsyncIterator[DramatiqQueue]:
    """Yield a queue with enough connections for `at_once` threads."""
    from dramatiq.brokers.redis import RedisBroker
    from redis import ConnectionPool, Redis

    # Two more, for the threads that fetch jobs and delayed jobs.
    with closing(ConnectionPool.from_url(address, max_connections=at_once + 2)) as pool:
        for connection in [pool.get_connection() for _ in range(at_once + 2)]:
            pool.release(connection)
        yield DramatiqQueue(RedisBroker(client=Redis(connection_pool=pool)))
