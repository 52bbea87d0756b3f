"""Delays syncs with strace, to show that an acknowledgement waits for the disks of a majority."""

from __future__ import annotations

import asyncio
import os
import shutil
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import ExitStack, asynccontextmanager

import pytest

from cluster.disks import delayed_syncs
from raftstate import connect_async
from raftstate.supervisor import LocalCluster

DELAY_S = 0.15
"""This is much longer than a real fdatasync takes. A leader steps down if its log write hangs for 0.4 s, so
the delay is shorter."""

HANG_S = 60.0

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(
        shutil.which("strace") is None and "CI" not in os.environ, reason="strace is not installed"
    ),
]


@pytest.fixture
def cluster(shared_cluster: LocalCluster) -> LocalCluster:
    return shared_cluster


@asynccontextmanager
async def slow_disks(
    cluster: LocalCluster, names: Sequence[str], delay_s: float = DELAY_S
) -> AsyncIterator[None]:
    """Delay each sync of these nodes before it begins."""
    with ExitStack() as delays:
        for name in names:
            delays.enter_context(delayed_syncs(cluster.node(name).pid, delay_s))
        yield


async def put_times(cluster: LocalCluster, rounds: int = 5) -> list[float]:
    """Return the duration of some puts in seconds, sorted."""
    async with connect_async(cluster.url, timeout=30) as client:
        await client.put("warm", b"up")
        times = []
        for number in range(rounds):
            began = time.perf_counter()
            await client.put(f"k{number}", b"v")
            times.append(time.perf_counter() - began)
        return sorted(times)


async def leadership(cluster: LocalCluster) -> tuple[str, int]:
    """Return the leader's name and its term."""
    await asyncio.to_thread(cluster.wait_for_leader)
    async with connect_async(cluster.url, timeout=30) as client:
        leaders = [node for node in await client.status() if node.role == "leader"]
    newest = max(leaders, key=lambda node: node.term)
    return newest.name, newest.term


async def fastest_put_s(cluster: LocalCluster, slow: Callable[[str], list[str]]) -> float:
    """Return the duration of the fastest of some puts while the disks of some nodes are slow.

    `slow` gets the leader's name, and returns the names of these nodes. If the leader changes meanwhile, the
    puts are repeated: on a loaded machine a slow disk may count as hanging, and then the leader hands over.
    """
    for _ in range(10):
        led = await leadership(cluster)
        async with slow_disks(cluster, slow(led[0])):
            times = await put_times(cluster)
            if await leadership(cluster) == led:
                return times[0]
    raise AssertionError("the leader changed in each of ten attempts")


async def test_a_put_waits_for_the_disk_of_the_leader(cluster: LocalCluster) -> None:
    assert await fastest_put_s(cluster, lambda leader: [leader]) >= DELAY_S


async def test_a_put_waits_for_the_disk_of_a_follower(cluster: LocalCluster) -> None:
    names = [node.name for node in cluster.nodes]
    assert await fastest_put_s(cluster, lambda leader: [n for n in names if n != leader]) >= DELAY_S


async def test_a_put_does_not_wait_for_the_slower_follower(cluster: LocalCluster) -> None:
    """This is the control. The follower's disk hangs for longer than the put may take."""
    leader = await asyncio.to_thread(cluster.wait_for_leader)
    follower = next(node.name for node in cluster.nodes if node.name != leader)
    async with slow_disks(cluster, [follower], HANG_S), connect_async(cluster.url) as client:
        await client.put("k", b"v", timeout=HANG_S / 2)
