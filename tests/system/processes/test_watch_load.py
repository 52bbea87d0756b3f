"""Many watches on real nodes. Each gets every event once and in order, even if nodes are killed. Watches that
are not read take no memory on their node.
"""

from __future__ import annotations

import asyncio
import signal
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager

import grpc
import pytest

from bench.processes import anonymous_bytes
from raftstate import connect_async
from raftstate.pb.v1 import cluster_pb2, cluster_pb2_grpc, watch_pb2, watch_pb2_grpc
from raftstate.supervisor import LocalCluster
from tests.system.processes.watch_load import Verdict, WatchProcess, Writer, judge, prefix_of

pytestmark = pytest.mark.processes

UNREAD = 100
"""The number of watches on a gRPC stream that is never read."""
FLAT_BYTES = 20 << 20
"""How much a node's own memory may grow within a minute. If it kept the events, it would grow by 2 MB a
second."""
WRITES = 60_000
"""These writes take a minute."""
SAMPLE_WRITES = 500
VALUE_BYTES = 2_000
WARM_UP = 40_000
"""After so many writes, a node keeps as much of the recent log in memory as it ever will (64 MiB). That
growth must not count. By then, the buffers for unread events are full, too."""


@contextmanager
def watching(
    cluster: LocalCluster, *, watches: int, prefixes: int, unread: int = 0
) -> Iterator[WatchProcess]:
    process = WatchProcess(cluster.url, watches=watches, prefixes=prefixes, unread=unread)
    try:
        process.wait_ready()
        yield process
    finally:
        process.close()


async def watched_node(cluster: LocalCluster, watches: int) -> str:
    """Wait until one node has this number of watches, and return its name."""
    async with asyncio.timeout(60), AsyncExitStack() as stack:
        stubs = {}
        for node in cluster.nodes:
            channel = await stack.enter_async_context(grpc.aio.insecure_channel(node.endpoint))
            stubs[node.name] = cluster_pb2_grpc.ClusterStub(channel)
        while True:
            for name, stub in stubs.items():
                status = await stub.Status(cluster_pb2.StatusRequest(), timeout=20, wait_for_ready=True)
                if status.watches == watches:
                    return name


async def kill(cluster: LocalCluster, name: str) -> None:
    """Kill a node and start it again."""
    await asyncio.to_thread(cluster.kill, name)
    await asyncio.to_thread(cluster.restart, name)


async def finish(writer: Writer, process: WatchProcess, watches: int) -> Verdict:
    """End the writes, and check that each watch got every event once and in order."""
    written = await writer.finish()
    verdict = judge(await asyncio.to_thread(process.events), watches, written)
    assert verdict.is_sound, verdict
    return verdict


async def see_all(cluster: LocalCluster, *, watches: int, prefixes: int, per_s: float, step: int) -> None:
    """Check that each watch gets every event while the leader is killed, and then the node that has the
    watches."""
    with watching(cluster, watches=watches, prefixes=prefixes) as process:
        async with connect_async(cluster.url, timeout=30) as client:
            writer = Writer(client, per_s=per_s, prefixes=prefixes)
            await writer.until(step)
            await kill(cluster, await asyncio.to_thread(cluster.wait_for_leader))
            await writer.until(writer.total + step)
            watched = await watched_node(cluster, watches)
            await kill(cluster, watched)
            await writer.until(writer.total + step)
            assert await watched_node(cluster, watches) != watched
            verdict = await finish(writer, process, watches)
        assert verdict.delivered >= 3 * step * watches // prefixes


@pytest.mark.slow
async def test_each_watch_gets_every_event_once_while_nodes_are_killed(shared_cluster: LocalCluster) -> None:
    await see_all(shared_cluster, watches=100, prefixes=10, per_s=300, step=200)


@pytest.mark.prove
@pytest.mark.timeout(600)
async def test_each_of_a_thousand_watches_gets_every_event_once_while_nodes_are_killed(
    cluster: LocalCluster,
) -> None:
    await see_all(cluster, watches=1_000, prefixes=100, per_s=1_000, step=20_000)


@asynccontextmanager
async def unread_stream(address: str, prefixes: int) -> AsyncIterator[None]:
    """Keep a stream with watches open at a node, and never read from it."""
    async with grpc.aio.insecure_channel(address) as channel:
        call = watch_pb2_grpc.WatchStub(channel).Watch()
        for number in range(UNREAD):
            prefix = prefix_of(number % prefixes)
            create = watch_pb2.WatchCreate(watch_id=number + 1, key=prefix, range_end=prefix[:-1] + b"0")
            await call.write(watch_pb2.WatchRequest(create=create))
        yield
        call.cancel()


async def growth_bytes(cluster: LocalCluster, writer: Writer, writes: int) -> dict[str, int]:
    """Return how much each node's own memory grows at most during this number of writes."""
    pids = {node.name: node.pid or 0 for node in cluster.nodes}
    before = {name: anonymous_bytes(pid) for name, pid in pids.items()}
    grown = dict.fromkeys(pids, 0)
    end = writer.total + writes
    while writer.total < end:
        await writer.until(writer.total + SAMPLE_WRITES)
        for name, pid in pids.items():
            grown[name] = max(grown[name], anonymous_bytes(pid) - before[name])
    return grown


@pytest.mark.prove
@pytest.mark.timeout(600)
async def test_watches_that_are_never_read_take_no_memory_on_their_node(cluster: LocalCluster) -> None:
    """100 of a client's 1,000 watches are not read. Another 100 are on a gRPC stream to the same node that is
    not read at all."""
    prefixes = 100
    with watching(cluster, watches=900, prefixes=prefixes, unread=100) as process:
        watched = await watched_node(cluster, 1_000)
        async with (
            unread_stream(cluster.node(watched).endpoint, prefixes),
            connect_async(cluster.url, timeout=30) as client,
        ):
            writer = Writer(client, per_s=1_000, prefixes=prefixes, value_bytes=VALUE_BYTES)
            await writer.until(WARM_UP, timeout_s=300)
            grown = await growth_bytes(cluster, writer, WRITES)
            await finish(writer, process, 900)
        assert max(grown.values()) < FLAT_BYTES, grown


@pytest.mark.prove
@pytest.mark.timeout(600)
async def test_a_paused_client_takes_no_memory_on_its_node_and_misses_no_event(cluster: LocalCluster) -> None:
    prefixes = 100
    with watching(cluster, watches=1_000, prefixes=prefixes) as process:
        async with connect_async(cluster.url, timeout=30) as client:
            writer = Writer(client, per_s=1_000, prefixes=prefixes, value_bytes=VALUE_BYTES)
            await writer.until(WARM_UP, timeout_s=300)
            process.send_signal(signal.SIGSTOP)
            grown = await growth_bytes(cluster, writer, WRITES)
            process.send_signal(signal.SIGCONT)
            await finish(writer, process, 1_000)
        assert max(grown.values()) < FLAT_BYTES, grown
