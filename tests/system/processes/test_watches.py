"""Kills the nodes that serve watches and locks. No event is missed or repeated, and the locks keep
working."""

from __future__ import annotations

import asyncio
import os
import signal
from contextlib import AsyncExitStack, closing
from pathlib import Path

import grpc
import pytest

from cluster.interface import around
from cluster.local import LocalServices
from raftstate import AsyncClient, connect_async
from raftstate.client.watch.stream import Watcher
from raftstate.pb.v1 import common_pb2, watch_pb2, watch_pb2_grpc
from raftstate.supervisor import LocalCluster

pytestmark = [pytest.mark.gate, pytest.mark.processes]


@pytest.fixture
def cluster(shared_cluster: LocalCluster) -> LocalCluster:
    return shared_cluster


def serving(client: AsyncClient, cluster: LocalCluster) -> str:
    """Return the name of the node that serves the client's watches."""
    watcher: Watcher = client._connected().watcher
    return next(node.name for node in cluster.nodes if node.endpoint == watcher._serving)


@pytest.mark.slow
async def test_watches_continue_when_their_node_is_killed_under_load(cluster: LocalCluster) -> None:
    async with (
        connect_async(cluster.url, timeout=30) as client,
        connect_async(cluster.url, timeout=30) as writer,
        client.watch(prefix="k/") as every,
        client.watch("k/3") as one,
    ):
        written: list[tuple[int, bytes]] = []

        async def write(number: int) -> None:
            for value in range(150):
                result = await writer.put(f"k/{number}", b"%d" % value)
                written.append((result.revision, b"%d" % value))

        writing = [asyncio.create_task(write(number)) for number in range(8)]
        got = [await every.next(30)]
        for _ in range(2):
            got += [await every.next(30) for _ in range(200)]
            name = serving(client, cluster)
            await asyncio.to_thread(cluster.kill, name)
            await asyncio.to_thread(cluster.restart, name)
        await asyncio.gather(*writing)
        while len(got) < len(written):
            got.append(await every.next(30))
        assert [(event.revision, event.value) for event in got] == sorted(written)
        own = [await one.next(30) for _ in range(150)]
        assert [event.value for event in own] == [b"%d" % value for value in range(150)]
        # A watch from the past gets all events again, even though nodes were killed in between.
        async with writer.watch(prefix="k/", start_revision=got[0].revision) as past:
            again = [await past.next(30) for _ in got]
        assert again == got


@pytest.mark.prove
async def test_watches_move_away_from_a_paused_node_whose_connections_stay_open(
    cluster: LocalCluster,
) -> None:
    async with connect_async(cluster.url, timeout=30) as client, client.watch("k") as watch:
        name = serving(client, cluster)
        [pid] = [node.pid for node in cluster.nodes if node.name == name]
        assert pid is not None
        os.kill(pid, signal.SIGSTOP)
        try:
            others = ",".join(node.endpoint for node in cluster.nodes if node.name != name)
            async with connect_async(others, timeout=30) as writer:
                result = await writer.put("k", b"1")
                assert (await watch.next(30)).revision == result.revision
            assert serving(client, cluster) != name
        finally:
            os.kill(pid, signal.SIGCONT)


async def test_a_lock_passes_to_the_next_client_while_the_leader_is_down(cluster: LocalCluster) -> None:
    async with (
        connect_async(cluster.url, timeout=30) as one,
        connect_async(cluster.url, timeout=30) as two,
    ):
        first = await one.lock("l").acquire()
        waiting = asyncio.create_task(two.lock("l").acquire())
        while len(await one.range(prefix="l/")) < 2:  # noqa: ASYNC110 - there is nothing else to wait for
            await asyncio.sleep(0.01)
        leader = await asyncio.to_thread(cluster.wait_for_leader)
        await asyncio.to_thread(cluster.kill, leader)
        first.check()
        await first.release()
        second = await waiting
        second.check()
        assert second.token > 1
        await asyncio.to_thread(cluster.restart, leader)
        await second.release()
        assert len(await one.range(prefix="l/")) == 0


@pytest.mark.slow
@pytest.mark.parametrize("role", ["leader", "follower"])
async def test_a_plain_watch_that_requires_a_leader_ends_only_at_the_node_that_is_cut_off(
    tmp_path: Path, role: str
) -> None:
    create = watch_pb2.WatchCreate(watch_id=1, key=b"k", require_leader=True)
    with closing(LocalServices(tmp_path / "cluster")) as nodes:
        await asyncio.to_thread(nodes.start)
        async with asyncio.timeout(60), AsyncExitStack() as stack:
            streams = {}
            for name, endpoint in nodes.endpoints.items():
                channel = await stack.enter_async_context(grpc.aio.insecure_channel(endpoint))
                stream = streams[name] = watch_pb2_grpc.WatchStub(channel).Watch()
                await stream.write(watch_pb2.WatchRequest(create=create))
                assert (await stream.read()).created
            async with connect_async(",".join(nodes.endpoints.values()), timeout=30) as client:
                cut = next(node.name for node in await client.status() if node.role == role)
            nodes.cut(around(cut, nodes.names))
            [ended] = (await streams.pop(cut).read()).canceled
            assert (ended.watch_id, ended.error.code) == (1, common_pb2.ERROR_CODE_NO_LEADER)
            async with connect_async(",".join(map(nodes.endpoints.get, streams)), timeout=30) as client:
                await client.put("k", b"v")
            for stream in streams.values():
                response = await stream.read()
                assert (len(response.events), len(response.canceled)) == (1, 0)
