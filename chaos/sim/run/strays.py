"""A node begins alone under the id of the simulated cluster, and founds another one, because its settings
name no other member. The simulated nodes go on calling it.

A cluster that an earlier release founded gets its birth when all members are upgraded. Until then, its calls
look like those of a member that was removed before its first start. So they are not reason enough to refuse
clients.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from chaos.sim.world.members import MemberCluster

if TYPE_CHECKING:
    from chaos.sim.run.simulation import Simulation

CALL_S = 0.2
NOTICED_S = 1.5
"""A node that begins alone refuses clients when it has led and been called for so long."""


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
    called_ns = 0

    def call() -> None:
        nonlocal called_ns
        others = [other for other in cluster.nodes.values() if other.running and other.id != id]
        for caller in [other for other in others if not other.paused]:
            if cluster.connects(caller, node):
                sim.violated("births", f"n{id}, which has begun alone, admits n{caller.id}")
            if caller.membership.peer_access.identity.own is not None:
                called_ns = called_ns or sim.now_ns
        is_noticed = called_ns and sim.now_ns - called_ns > NOTICED_S * 1e9
        if is_noticed and node.driver.health.may_write:
            sim.violated("births", f"n{id}, which has begun alone, takes writes although others call it")
        if not node.running:
            sim.violated("births", f"n{id}, which has begun alone, ends: {node.failures}")
        if sim.now_ns - began_ns < for_s * 1e9:
            sim.later(CALL_S, call)
        else:
            node.crash()
            sim.tell(f"n{id}, which had begun alone, ends")
            then()

    sim.later(CALL_S, call)
