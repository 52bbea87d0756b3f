"""Scrubs a node's state in simulated time, with the product's passes but without its thread."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftstate.errors import DataLossError
from raftstate.server.machine.digest import SumChanges
from raftstate.server.machine.rows.layout import VanishedError
from raftstate.server.machine.verify import Scrub
from raftstate.server.node.consensus.component import Component
from raftstate.server.node.environment import Clock

if TYPE_CHECKING:
    from chaos.sim.world.buffered_tables import BufferedTables
    from chaos.sim.world.cluster import SimNode

PASS_S = 20.0
"""Time between two passes."""
SLICE_S = 0.01
"""Time between two slices, in which entries are applied."""
RETRY_S = 0.5


class Scrubbing(Component):
    """Scrubs a node's state repeatedly, for one life of the node."""

    def __init__(self, node: SimNode, clock: Clock) -> None:
        self._node = node
        self._clock = clock
        self._scrub: Scrub | None = None
        self._tables: BufferedTables | None = None
        self._changes = SumChanges()
        self._passes = 0
        clock.call_later(PASS_S, lambda: self._begin(0))

    def snapshot_damaged(self) -> None:
        self.begin_now()

    def begin_now(self) -> None:
        """Begin a pass now, unless one is running."""
        if self._scrub is None:
            self._begin(self._passes)

    def _begin(self, number: int) -> None:
        if number != self._passes or self._scrub is not None:
            return  # it has begun meanwhile
        if self._may_scrub():
            self._scrub, self._tables = Scrub(lambda: self._changes), self._node.tables
            self._step()
        else:
            self._end(RETRY_S)

    def _may_scrub(self) -> bool:
        node = self._node
        busy = node.applier.is_busy or node.driver.is_installing or node.driver.applied.is_blank
        return not (busy or node.integrity.quarantined)

    def _end(self, rest_s: float) -> None:
        self._scrub = self._tables = None
        self._node.machine.record_sum_changes(None)
        self._passes += 1
        number = self._passes
        self._clock.call_later(rest_s, lambda: self._begin(number))

    def _step(self) -> None:
        node, scrub = self._node, self._scrub
        assert scrub is not None
        if not node.driver.running:
            return
        if self._tables is not node.tables or not self._may_scrub() or scrub.is_lost:
            self._end(RETRY_S)
            return
        if scrub.wants_sums:
            self._changes = SumChanges()
            node.machine.record_sum_changes(self._changes)
        try:
            scrub.step(node.tables)
        except DataLossError as error:
            self._end(PASS_S)
            node.integrity.damaged(error, hidden=isinstance(error, VanishedError))
            return
        if scrub.is_done:
            self._end(PASS_S)
        else:
            self._clock.call_later(SLICE_S, self._step)
