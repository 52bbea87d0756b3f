"""Busy runs: many clients renew leases, and now and then bulk writers meet a shortage of CPU.

Only in these runs does the leader wait for a follower's lag, because applying on the loop takes no time in
others.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from chaos.sim.run.clients import write_burst
from chaos.sim.world.clock import MS
from raftstate.server.node.environment import HARMLESS_LAG_NS, ApplyTime

if TYPE_CHECKING:
    from chaos.sim.run.simulation import Simulation

BUSY_EVERY, BUSY_HOLDERS = 13, 12
"""Every thirteenth seed is busy, and has this many holders of leases."""
BULK_EVERY_S, SHORTAGE_S = 3.0, 0.2
BULK_WRITES, BULK_OPERATIONS = 6, 250
CONTENDED = ApplyTime(took_ns=HARMLESS_LAG_NS + MS, waited_ns=6 * MS)
"""The leader waits only for a follower that needs this long."""


def is_busy(seed: int) -> bool:
    """Return whether a seed's run is busy."""
    return seed % BUSY_EVERY == BUSY_EVERY - 1


def write_bulk(sim: Simulation) -> None:
    """Send large writes to the leader during a shortage of CPU, again and again until the heal."""

    def end_shortage() -> None:
        sim.cluster.apply_time = None

    if sim.healing:
        return
    leader = sim.cluster.leader()
    if leader is not None:
        sim.cluster.apply_time = CONTENDED
        write_burst(sim, sim.cluster.nodes[leader.id], BULK_WRITES, 0.001, BULK_OPERATIONS)
        sim.later(SHORTAGE_S, end_shortage)
    sim.later(BULK_EVERY_S, lambda: write_bulk(sim))
