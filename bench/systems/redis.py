"""Redis: a durable primary and two durable replicas as local processes, and its asyncio client."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING

from typing_extensions import override

from bench.processes import last_words, servers
from bench.systems import Store
from bench.systems.workloads import Operation, mixed, reading
from chaos.errors import UnavailableError
from raftstate.supervisor import free_ports

if TYPE_CHECKING:
    from redis.asyncio import Redis

WORKLOADS = ("put", "get", "get-follower", "mixed", "txn")
START_TIMEOUT_S = 30.0
REPLICA_TIMEOUT_MS = 30_000
CONNECTIONS_MAX = 4096


def missing() -> str | None:
    """Return how to install Redis or its Python client, if one is missing."""
    if shutil.which("redis-server") is None:
        return "redis is not installed (Debian: apt-get install redis-server)"
    if find_spec("redis") is None:
        return "the Python client of redis is not installed (pip install -e '.[peers]')"
    return None


class RedisStore(Store):
    """The primary, and the replica that serves reads."""

    settings = (
        "1 primary and 2 replicas, appendfsync always, WAIT 1 with every write, redis-py with hiredis and"
        " a connection for each request under way; reads ask one node, without a quorum"
    )

    def __init__(self, primary: Redis, replica: Redis, pids: list[int]) -> None:
        self.pids = pids
        self._primary = primary
        self._replica = replica

    @override
    async def put(self, key: bytes, value: bytes) -> object:
        return await self._put(key, value, only_if_there=False)

    @asynccontextmanager
    @override
    async def workload(self, name: str) -> AsyncIterator[Operation]:
        match name:
            case "put":
                yield self.put
            case "get":
                yield reading(self._primary.get)
            case "get-follower":
                yield reading(self._replica.get)
            case "mixed":
                yield mixed(self.put, reading(self._primary.get))
            case "txn":
                yield partial(self._put, only_if_there=True)

    async def _put(self, key: bytes, value: bytes, *, only_if_there: bool) -> object:
        """Write in one round trip, including the wait until a replica has it."""
        async with self._primary.pipeline(transaction=False) as both:
            both.set(key, value, xx=only_if_there)
            both.wait(1, REPLICA_TIMEOUT_MS)
            _, replicas = await both.execute()
        if replicas < 1:
            raise TimeoutError(f"no replica had a write after {REPLICA_TIMEOUT_MS:,} ms")
        return replicas


def command(folder: Path, port: int, primary: int) -> list[str]:
    """Make the folder of a durable server, and return its command. `primary`: the primary's port."""
    folder.mkdir()
    options = {
        "port": port,
        "bind": "127.0.0.1",
        "dir": folder,
        "appendonly": "yes",
        "appendfsync": "always",
        "save": "",
        "maxclients": CONNECTIONS_MAX + 100,
        "repl-diskless-sync-delay": 0,
    }
    words = [
        "redis-server",
        *(word for name, value in options.items() for word in (f"--{name}", str(value))),
    ]
    return words if port == primary else [*words, "--replicaof", "127.0.0.1", str(primary)]


@asynccontextmanager
async def start(scratch: Path) -> AsyncIterator[RedisStore]:
    """Start three fresh servers of Redis, and stop them at the end."""
    from redis.asyncio import Redis

    ports = free_ports(3)
    names = [f"redis-{number}" for number in range(3)]
    commands = {
        name: command(scratch / name, port, ports[0]) for name, port in zip(names, ports, strict=True)
    }
    with servers(commands, scratch) as pids:
        async with AsyncExitStack() as stack:
            nodes = [
                await stack.enter_async_context(
                    Redis(host="127.0.0.1", port=port, max_connections=CONNECTIONS_MAX)
                )
                for port in ports
            ]
            await _until_replicated(nodes, scratch)
            yield RedisStore(nodes[0], nodes[1], list(pids.values()))


async def _until_replicated(nodes: list[Redis], scratch: Path) -> None:
    """Return once both replicas follow the primary. Raises `UnavailableError`."""
    from redis.exceptions import RedisError

    fault: object = "the replicas are not connected"
    try:
        async with asyncio.timeout(START_TIMEOUT_S):
            while True:
                try:
                    found = [await node.info("replication") for node in nodes[1:]]
                except RedisError as error:
                    fault = error
                else:
                    if all(each["master_link_status"] == "up" for each in found):
                        return
                await asyncio.sleep(0.05)
    except TimeoutError:
        raise UnavailableError(
            f"redis does not replicate after {START_TIMEOUT_S:g} s: {fault};"
            f" it printed: {last_words(scratch)}"
        ) from None
