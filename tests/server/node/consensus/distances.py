"""Simulated clusters whose nodes are far apart, and the lag between them."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable

from chaos.sim.run.distances import Distances
from chaos.sim.run.simulation import Simulation
from chaos.sim.run.wire import SimWire
from chaos.sim.world.clock import MS
from chaos.sim.world.cluster import SimCluster, SimNode
from raftstate.client import AsyncClient
from raftstate.server.node.consensus.lag import RECENT_S
from raftstate.server.node.environment import Timing

DEFAULT, FAR = Timing(80, 400), Timing(80, 1_000)


def spread(*to_middle_ms: float, timing: Timing = DEFAULT) -> tuple[SimCluster, SimNode]:
    """Return a cluster that node 1 has led for a while, and that node."""
    cluster = SimCluster(len(to_middle_ms), 1, timing=timing)
    cluster.distance_s = Distances(to_middle_ms).one_way_s
    leader = cluster.nodes[1]
    leader.driver.raw.campaign()
    leader.driver.turn()
    assert cluster.elect() is leader
    cluster.run_for(3)
    return cluster, leader


def connect(sim: Simulation, endpoints: tuple[str, ...]) -> AsyncClient:
    return AsyncClient(endpoints, transport=lambda: SimWire(sim, random.Random(1)))


def play(one_way_ms: float, act: Callable[[Simulation, AsyncClient], Awaitable[None]]) -> None:
    """Run a program with the client library against three equally distant nodes."""
    sim = Simulation(1, 0, [], Distances((one_way_ms / 2,)))
    endpoints = tuple(node.addresses[1] for node in sim.cluster.nodes.values())

    async def program() -> None:
        async with connect(sim, endpoints) as client:
            await client.put("k", b"v")
            await asyncio.sleep(1)
            await act(sim, client)

    with sim.programs.in_this_world(), sim.cluster.loop.running():
        task = sim.cluster.loop.create_task(program())
        sim.cluster.run_until(task.done, 60)
        task.result()


def lag_ms(leader: SimNode, peer: int = 3, seconds: int = RECENT_S) -> float | None:
    lag_ns = leader.driver.lag.highest_ns(peer, seconds)
    return None if lag_ns is None else lag_ns / MS


def write(cluster: SimCluster) -> None:
    """Write at node 1, and wait for the acknowledgement."""
    outcomes = cluster.put(1, "k")
    cluster.run_until(lambda: outcomes)
