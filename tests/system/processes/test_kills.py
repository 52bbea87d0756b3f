"""Kills real nodes with SIGKILL under load. Every acknowledged write survives, and none is applied twice."""

from __future__ import annotations

import asyncio
import random

import pytest

from raftstate import connect_async
from raftstate.supervisor import LocalCluster
from tests.system.processes.load import Load, check

pytestmark = pytest.mark.processes


@pytest.fixture
def cluster(shared_cluster: LocalCluster) -> LocalCluster:
    return shared_cluster


async def kill_rounds(cluster: LocalCluster, victims: str, rounds: int, seed: int) -> None:
    rng = random.Random(seed)
    async with connect_async(cluster.url, timeout=30) as client:
        load = Load(client, writers=32, prefix="load")
        for _ in range(rounds):
            # Kill after a random number of further acknowledgements, and so at a random moment.
            await load.until(load.total + rng.randrange(100, 600))
            leader = await asyncio.to_thread(cluster.wait_for_leader)
            names = [node.name for node in cluster.nodes]
            if victims == "leader":
                names = [leader]
            elif victims == "follower":
                names = [rng.choice([name for name in names if name != leader])]
            for name in names:
                await asyncio.to_thread(cluster.kill, name)
            for name in names:
                await asyncio.to_thread(cluster.restart, name)
        await load.until(load.total + 200)
        await check(client, await load.stop(), "load")
        statuses = await client.status()
        assert len({status.name for status in statuses}) == 3


@pytest.mark.parametrize(
    "victims",
    ["leader", pytest.param("follower", marks=pytest.mark.slow), pytest.param("all", marks=pytest.mark.slow)],
)
async def test_acknowledged_writes_survive_and_none_is_applied_twice(
    cluster: LocalCluster, victims: str
) -> None:
    await kill_rounds(cluster, victims, rounds=2, seed=1)


@pytest.mark.prove
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("victims", ["leader", "follower", "all"])
async def test_acknowledged_writes_survive_many_kills(cluster: LocalCluster, victims: str) -> None:
    await kill_rounds(cluster, victims, rounds=30, seed=2)
