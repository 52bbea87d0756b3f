"""raftstate: three durable nodes as local processes, and its asyncio client."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import grpc.aio
from typing_extensions import override

from bench import load
from bench.systems import SelfHealing
from bench.systems.plain_grpc import pipelined_put, unary_get, unary_put
from bench.systems.workloads import PREFIX, Operation, Watched, checkpoints, mixed, reading
from raftstate import AsyncClient, AsyncMirror, AsyncWatch, Put, RaftstateError, connect_async, where
from raftstate.supervisor import SERVE_COMMAND, START_TIMEOUT_S, LocalCluster

WORKLOADS = tuple(load.WORKLOADS)


class RaftstateStore(SelfHealing):
    """A client of the cluster, and one that reads from a follower."""

    errors = RaftstateError

    def __init__(
        self, cluster: LocalCluster, client: AsyncClient, of_follower: AsyncClient, transport: str
    ) -> None:
        self.settings = (
            f"3 nodes, fsync before every acknowledgement, AsyncClient over {transport};"
            " reads of a follower are bounded by 50 ms"
        )
        self.address = cluster.url
        self.endpoints = cluster.endpoints
        self._cluster = cluster
        self._client = client
        self._of_follower = of_follower
        self.put = self.put_anywhere = client.put

    @property
    def pids(self) -> list[int]:
        """The process ids of the nodes that run."""
        return [node.pid for node in self._cluster.nodes if node.pid is not None]

    @asynccontextmanager
    @override
    async def workload(self, name: str) -> AsyncIterator[Operation]:
        client = self._client
        match name:
            case "put":
                yield client.put
            case "put-unary":
                async with self.channel() as channel:
                    yield unary_put(channel)
            case "get-unary" | "get-unary-follower":
                async with self.channel(to_leader=name == "get-unary") as channel:
                    yield unary_get(channel)
            case "put-pipeline":
                async with self.channel() as channel, pipelined_put(channel) as put:
                    yield put
            case "get":
                yield reading(client.get)
            case "get-follower":
                yield reading(partial(self._of_follower.get, consistency="bounded", if_stale="wait"))
            case "mixed":
                yield mixed(client.put, reading(client.get))
            case "txn":
                yield partial(_put_if_there, client)
            case "mirror":
                async with client.mirror(PREFIX) as mirror:
                    yield partial(_read_mirror, mirror)
            case "watch":
                async with client.watch(prefix=PREFIX) as watch:
                    watched = Watched()
                    following = asyncio.create_task(_follow(watch, watched))
                    try:
                        yield partial(_put_and_see, client, watched)
                    finally:
                        following.cancel()
            case "checkpoint":
                yield checkpoints(client)

    @asynccontextmanager
    async def channel(self, *, to_leader: bool = True) -> AsyncIterator[grpc.aio.Channel]:
        """Yield a connected gRPC channel to the leader or a follower, without TLS."""
        leader = await asyncio.to_thread(self._cluster.wait_for_leader)
        node = next(node for node in self._cluster.nodes if (node.name == leader) is to_leader)
        async with grpc.aio.insecure_channel(node.endpoint) as channel:
            await channel.channel_ready()
            yield channel

    async def put_for_revision(self, key: bytes) -> int:
        """Put a key, and return the revision of that write."""
        return (await self._client.put(key, b"1")).revision

    async def read_at_follower(self, key: bytes) -> tuple[int, float | None]:
        """Return a key's revision from a bounded read, and the answer's greatest age in ms."""
        pair = await self._of_follower.get(key, consistency="bounded", if_stale="wait")
        return (0, None) if pair is None else (pair.mod_revision, pair.staleness_ms)

    async def watch_at_follower(self, key: bytes) -> AsyncGenerator[int]:
        """Yield 0 once the follower watches a key, and then the revision of each change."""
        async with self._of_follower.watch(key) as watch:
            yield 0
            async for event in watch:
                yield event.revision

    @override
    async def leader_pid(self) -> int:
        async with asyncio.timeout(START_TIMEOUT_S):
            while True:
                nodes = await self._client.status()
                leaders = [node.name for node in nodes if node.role == "leader"]
                if len(leaders) == 1 and not any(node.error for node in nodes):
                    pid = self._cluster.node(leaders[0]).pid
                    assert pid is not None
                    return pid
                await asyncio.sleep(0.1)


async def _put_if_there(client: AsyncClient, key: bytes, value: bytes) -> object:
    return await client.txn().when(where(key).exists()).then(Put(key, value)).commit()


async def _read_mirror(mirror: AsyncMirror, key: bytes, _: bytes) -> object:
    return mirror[key.removeprefix(PREFIX)]


async def _follow(watch: AsyncWatch, watched: Watched) -> None:
    async for event in watch:
        watched.reached(event.revision)


async def _put_and_see(client: AsyncClient, watched: Watched, key: bytes, value: bytes) -> None:
    await watched.until((await client.put(key, value)).revision)


@asynccontextmanager
async def writer(address: str) -> AsyncIterator[Operation]:
    """Connect to a running cluster, and yield a put."""
    async with connect_async(address, timeout=30) as client:
        yield client.put


def missing() -> None:
    """Return None, because raftstate needs nothing else."""


@asynccontextmanager
async def start(
    scratch: Path,
    tls: Path | None = None,
    command: Sequence[str] = SERVE_COMMAND,
    transport: str = "its own TCP streams",
    **options: Any,
) -> AsyncIterator[RaftstateStore]:
    """See `System.start`.

    Args:
        scratch: the folder for the nodes' files.
        tls: the certificates of the nodes; None: no TLS.
        command: runs a node.
        transport: how the client reaches such nodes, for the report.
        options: further arguments of `LocalCluster`. With `--against`, that may be another commit's.
    """
    cluster = LocalCluster(scratch / "raftstate", nodes=3, port=0, tls=tls, command=command, **options)
    try:
        await asyncio.to_thread(cluster.start)
        leader = await asyncio.to_thread(cluster.wait_for_leader)
        follower = next(node.endpoint for node in cluster.nodes if node.name != leader)
        async with (
            connect_async(cluster.url, timeout=30) as client,
            connect_async(follower, timeout=30, tls=tls) as of_follower,
        ):
            yield RaftstateStore(cluster, client, of_follower, transport)
    finally:
        await asyncio.to_thread(cluster.stop)
