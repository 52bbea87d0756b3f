"""Faults in the nodes' states: vanished rows, wrong digests, and a disk that makes nothing of the state
durable.

The vanished rows were written at the beginning, and no client reads or writes them. The scrub decides how
long a key may be "not found" before anybody notices, and no client may see that here.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from chaos.sim.run.faults import Fault
from raftstate.server.machine.rows.tables import Table

if TYPE_CHECKING:
    from chaos.sim.run.observed import ObservedNode
    from chaos.sim.run.operators import Operators

BALLAST = [b"ballast%d" % number for number in range(12)]
BALLAST_VALUE = b"ballast"
"""Keys that exist from the beginning, and their value."""
STALE_S = 4.0
"""For this long before a crash, no state becomes durable, so that the replay is long."""
COLD_APPLY_S = 0.2


class StateFaults:
    """Runs the faults in the nodes' states, as a part of `Operators`."""

    def __init__(self, operators: Operators) -> None:
        self._operators = operators
        self._sim = operators.sim
        self.handlers: dict[str, Callable[[Fault], str | None]] = {
            "lost-row": self._lose_row,
            "odd-digest": self._odd_digest,
            "cold-crash": self._cold_crash,
        }

    def _sound(self) -> list[ObservedNode]:
        """Return the running nodes if the cluster can do without one of them and no state is wrong; otherwise
        nothing.
        """
        leader = self._sim.cluster.leader()
        if leader is None or not self._operators.may_lose():
            return []
        return [node for node in self._operators.expected(leader) if node.running]

    def are_sound(self) -> bool:
        """Whether no state is damaged or wrong. A node with such a state needs others to repair it."""
        return not any(
            node.is_odd or node.integrity.quarantined or missing(node) for node in self._operators.nodes()
        )

    def _lose_row(self, fault: Fault) -> str | None:
        node = self._operators.pick(fault, self._sound())
        if node is None:
            return None
        key = BALLAST[int(fault.size * len(BALLAST)) % len(BALLAST)]
        for tables in (node.tables, node.checkpoint):
            tables.lose(Table.INDEX, key)
        return f"{key.decode()} of n{node.id}"

    def _odd_digest(self, fault: Fault) -> str | None:
        sound, leader = self._sound(), self._sim.cluster.leader()
        node = leader if leader in sound and fault.size < 0.5 else self._operators.pick(fault, sound)
        if node is None:
            return None
        node.is_odd = True
        node.machine.digest ^= 1
        return f"n{node.id}"

    def _cold_crash(self, fault: Fault) -> str | None:
        """A node crashes whose state has not become durable for a while. It replays slowly."""
        node = self._operators.pick(fault, self._operators.running())
        if node is None:
            return None
        node.checkpoints_stall = True
        self._operators.later(STALE_S, lambda: self._operators.crash_cold(node, COLD_APPLY_S, 0.1))
        return f"n{node.id}, {STALE_S:.0f} s behind its last checkpoint"


def missing(node: ObservedNode) -> list[bytes]:
    """Return the permanent keys that are missing in a node's state."""
    if node.machine.applied_index < node.simulation.ballast_index:
        return []
    return [key for key in BALLAST if node.tables.get(Table.INDEX, key) is None]
