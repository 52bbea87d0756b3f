"""A node begins alone under the id of the simulated cluster, and founds another one, because its settings
name no other member. The simulated nodes go on calling it.

The first call comes at any moment of its start, and the caller may have no birth yet. A client writes to the
node after each call. None of these writes may be acknowledged.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from chaos.sim.world.members import MemberCluster
from raftstate.server.node.peers.messages import Executed, Outcome

if TYPE_CHECKING:
    from chaos.sim.run.simulation import Simulation

CALL_S = 0.2
START_S = 0.05
"""The node has been elected, and has its birth, within this time."""


def begin_alone(sim: Simulation, id: int, for_s: float, then: Callable[[], None]) -> None:
    """Run a node that has begun alone, and call `then` when it has ended.

    Args:
        sim: the simulation.
        id: the node's id, which the simulated cluster knows or has given out.
        for_s: how long it runs.
        then: makes it what it should have been.
    """
    cluster = sim.cluster
    began_ns = sim.now_ns
    alone = MemberCluster(1, cluster.seed + id, first_id=id, time=cluster.time)
    node = alone.nodes[id]
    writes: list[list[Outcome]] = []

    def call() -> None:
        others = [other for other in cluster.nodes.values() if other.running and other.id != id]
        for caller in [other for other in others if not other.paused]:
            if alone.connects(caller, node):  # the cluster remembers connections to the node before it
                sim.violated("births", f"n{id}, which has begun alone, admits n{caller.id}")
            writes.append(alone.put(id, "stray"))
        if any(isinstance(outcome, Executed) for outcomes in writes for outcome in outcomes):
            sim.violated("births", f"n{id}, which has begun alone, takes writes although others call it")
        if not node.running:
            sim.violated("births", f"n{id}, which has begun alone, ends: {node.failures}")
        if sim.now_ns - began_ns < for_s * 1e9:
            sim.later(CALL_S, call)
        else:
            node.crash()
            sim.tell(f"n{id}, which had begun alone, ends")
            then()

    sim.later(START_S * alone.random.random() ** 3, call)  # most of the start happens at its beginning
