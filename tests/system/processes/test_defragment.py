"""Defragments real nodes. Their files shrink while clients write and read, and a kill does no harm."""

from __future__ import annotations

import asyncio
import os
import time

import pytest

from raftstate import AsyncClient, NodeStatus, connect_async
from raftstate.supervisor import LocalCluster
from tests.support.waiting import until_async
from tests.system.processes.load import Load, check

pytestmark = pytest.mark.processes

VALUE_BYTES = 16 << 10
STALL_S_MAX = 0.25
"""The longest that a write and a read may take during a defragmentation, on a machine without other work."""


async def fill_and_empty(store: AsyncClient, mb: int) -> None:
    """Fill the nodes' files, and delete almost everything again, so that the files are mostly free space."""
    count = mb * (1 << 20) // VALUE_BYTES
    for start in range(0, count, 512):
        await store.put_many([(f"bulk/{n:06d}", os.urandom(VALUE_BYTES)) for n in range(start, start + 512)])
    await store.put_many([(f"kept/{n:04d}", b"v" * 1_000) for n in range(2_000)])
    revision = (await store.delete("bulk/", prefix=True)).revision
    await store.put("kept/last", b"")
    await store.compact(revision + 1)

    async def history_is_deleted() -> bool:
        return all(node.state_free_bytes > mb << 19 for node in await store.status())

    await until_async(history_is_deleted)


async def status_of(store: AsyncClient, endpoint: str) -> NodeStatus:
    [node] = await store.status(endpoint)
    return node


async def rewritten(store: AsyncClient, endpoint: str) -> NodeStatus:
    async def status_after_it() -> NodeStatus | None:
        node = await status_of(store, endpoint)
        return None if node.rebuild else node

    return await until_async(status_after_it)


class Probe:
    """Writes and reads in turn, and measures the time."""

    def __init__(self, store: AsyncClient) -> None:
        self._store = store
        self._stopping = False
        self.worst_s = 0.0
        self.count = 0
        self._task = asyncio.create_task(self._run())

    async def _run(self) -> None:
        while not self._stopping:
            began = time.monotonic()
            await self._store.put("probe", b"%d" % self.count)
            pair = await self._store.get("probe")
            assert pair is not None
            assert pair.value == b"%d" % self.count
            self.worst_s = max(self.worst_s, time.monotonic() - began)
            self.count += 1

    async def stop(self) -> None:
        self._stopping = True
        await self._task


async def defragment_each(cluster: LocalCluster, mb: int) -> dict[str, tuple[float, int]]:
    """Defragment one node after the other under load. Return for each node the longest time of a write and a
    read during its defragmentation, in seconds, and their number."""
    async with connect_async(cluster.url, timeout=20) as store, connect_async(cluster.url) as other:
        await fill_and_empty(store, mb)
        load = Load(other, writers=4, prefix="load")
        probe = Probe(store)
        worst = {}
        for node in await store.status():
            probe.worst_s, count = 0.0, probe.count
            before = await store.defragment(node.name)
            after = await rewritten(store, node.endpoint)
            worst[node.name] = (probe.worst_s, probe.count - count)
            assert after.state_bytes < before // 4, (before, after.state_bytes)
        await probe.stop()
        ledger = await load.stop()
        await check(store, ledger, "load")
        assert (await store.range("kept/", "kept0", count_only=True)).count == 2_001
        nodes = await store.status()
        for node in nodes:
            assert not node.alarms
    # A thread removes the old files after the node has changed over to the new ones.
    await until_async(lambda: all(len(list(each.data.glob("data/state-*"))) == 1 for each in cluster.nodes))
    assert cluster.deaths() == []
    return worst


@pytest.mark.slow
async def test_a_defragmentation_shrinks_each_node_s_files_while_clients_write_and_read(
    cluster: LocalCluster,
) -> None:
    worst = await defragment_each(cluster, 24)
    assert sum(count for _, count in worst.values()) > 0, worst


@pytest.mark.prove  # other load would falsify the times
async def test_no_write_and_no_read_waits_long_for_a_defragmentation(cluster: LocalCluster) -> None:
    worst = await defragment_each(cluster, 48)
    assert all(stall_s < STALL_S_MAX for stall_s, _ in worst.values()), worst


@pytest.mark.slow
@pytest.mark.parametrize("delay_s", [0.0, 0.15, 0.4])
async def test_a_node_killed_during_a_defragmentation_keeps_its_data(
    cluster: LocalCluster, delay_s: float
) -> None:
    async with connect_async(cluster.url, timeout=20) as store, connect_async(cluster.url) as other:
        await fill_and_empty(store, 24)
        load = Load(other, writers=4, prefix="load")
        node = (await store.status())[1]
        await store.defragment(node.name)
        await asyncio.sleep(delay_s)
        await asyncio.to_thread(cluster.kill, node.name)
        await asyncio.to_thread(cluster.restart, node.name)
        ledger = await load.stop()
        await check(store, ledger, "load")
        async with asyncio.timeout(30):
            while True:
                if len({each.digest for each in await store.status()}) == 1:
                    break
                await asyncio.sleep(0.1)
        assert len(list(cluster.node(node.name).data.rglob("state-*"))) == 1
        async with asyncio.timeout(60):
            while True:  # the kill may have undone a part of the deletion
                found = await status_of(store, node.endpoint)
                if found.state_bytes - found.state_free_bytes < 8 << 20:
                    break
                await asyncio.sleep(0.1)
        await store.defragment(node.name)
        assert (await rewritten(store, node.endpoint)).state_bytes < 8 << 20
