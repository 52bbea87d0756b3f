"""Faults between clients and nodes: writes that arrive unexpectedly late, and leaders with little disk
space.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from chaos.sim.run.clients import write_burst
from chaos.sim.run.faults import Fault
from raftstate.pb.v1.pipeline_pb2 import CommandBatch
from raftstate.server.machine.types import Batch, Close, Item, Register, Registered, SessionId
from raftstate.server.node.consensus.writes.gate import UNLIMITED, Writes
from raftstate.server.node.peers.messages import Executed, Outcome

if TYPE_CHECKING:
    from chaos.sim.run.observed import ObservedNode
    from chaos.sim.run.operators import Operators

TTL_MS = 60_000
CHECKPOINT_S = 0.3
"""After this time, a checkpoint contains everything applied before."""
AWAY_S = 0.05
WRITES, ENDED_S = 8, 0.01
"""Number of open writes when a session or the free space ends, and how long after their start this
happens.
"""
CUT_S, CUT_WRITES = 2.5, 30
"""Length of the cut, and number of writes during it.

The cut is longer than the shortest retention of history, but it ends before a watch leaves a node that hears
no leader. The log keeps fewer entries than are written.
"""


class ClientFaults:
    """Runs the faults between clients and nodes, as a part of `operators`."""

    def __init__(self, operators: Operators) -> None:
        self._operators = operators
        self._sim = operators.sim
        self.handlers: dict[str, Callable[[Fault], str | None]] = {
            "late-write": self._late_write,
            "little-room": self._little_room,
            "lost-session": self._end_session,
            "cut-watch": self._cut_watch,
        }

    def heal(self, node: ObservedNode) -> None:
        """Give a node all the space that it needs."""
        node.driver.gate.set(Writes.ALL, "", UNLIMITED)

    def _little_room(self, fault: Fault) -> str | None:
        """Let the leader, or all nodes, refuse writes that need space. These include retries of the client
        library, which does not know that they were written when there was space.
        """
        leader = self._sim.cluster.leader()
        nodes = self._operators.running() if fault.size < 0.5 or leader is None else [leader]
        if not nodes:
            return None
        self._sim.programs.write_unheard(WRITES)

        def close() -> None:
            for node in nodes:
                gate = node.driver.gate
                gate.set(Writes.FREEING, "there is little room", UNLIMITED)
                self._sim.later(fault.for_s, lambda gate=gate: gate.set(Writes.ALL, "", UNLIMITED))  # type: ignore[misc]

        self._operators.later(ENDED_S, close)
        return ", ".join(f"n{node.id}" for node in nodes)

    def _cut_watch(self, _fault: Fault) -> str | None:
        """Cut off the node that serves the library's watch, for as long as the client tolerates it. Then the
        node gets a snapshot, which may lack changes that the watch has not delivered, if the history is
        short.
        """
        cluster, leader = self._sim.cluster, self._sim.cluster.leader()
        at = self._sim.programs.watched_at
        node = next((node for node in self._operators.running() if node.addresses[1] == at), None)
        if node is None or leader is None or node is leader:
            return None
        cut = {pair for id in cluster.ids if id != node.id for pair in ((node.id, id), (id, node.id))}
        cluster.cut |= cut
        write_burst(self._sim, leader, CUT_WRITES, CUT_S / CUT_WRITES)
        self._sim.later(CUT_S, lambda: cluster.cut.difference_update(cut))
        return f"n{node.id}"

    def _end_session(self, _fault: Fault) -> str | None:
        """End the library's session while the outcome of its writes is unknown."""
        leader = self._sim.cluster.leader()
        session = None if leader is None else self._sim.programs.write_unheard(WRITES)
        if leader is None or session is None:
            return None
        self._sim.later(ENDED_S, lambda: self._submit(leader, Close(session)))
        return f"{WRITES} writes under way"

    def _late_write(self, fault: Fault) -> str | None:
        """A write waits in the sockets of a paused node. Its client gives it up by serial. Another node
        applies that and restarts, and then the write arrives.
        """
        cluster = self._sim.cluster
        leader = cluster.leader()
        if leader is None:
            return None
        others = [node for node in self._operators.running() if node is not leader and not node.paused]
        asked = self._operators.pick(fault, others)
        if asked is None or len(others) < 2:
            return None
        again = next(node for node in others if node is not asked)

        def registered(outcome: Outcome) -> None:
            if not isinstance(outcome, Executed) or not isinstance(outcome.result, Registered):
                return
            session = outcome.result.session
            if self._sim.healing or not asked.running or asked.paused:
                return
            asked.pause()
            epoch = asked.epoch
            self._submit(asked, self._write(session, 2))
            self._submit(leader, self._write(session, 3, given_up=2), given_up)
            self._sim.later(
                2 * CHECKPOINT_S + AWAY_S + 0.5,
                lambda: asked.resume() if asked.epoch == epoch and asked.paused else None,
            )

        def given_up(outcome: Outcome) -> None:
            if isinstance(outcome, Executed):
                self._operators.later(CHECKPOINT_S, restart)

        def restart() -> None:
            if again.running:
                cluster.crash(again.id)
                self._operators.restart_later(again, AWAY_S)

        self._submit(leader, Register(self._operators.random.getrandbits(64), TTL_MS), registered)
        return f"to n{asked.id}, and n{again.id} starts again before it arrives"

    def _write(self, session: SessionId, serial: int, *, given_up: int = 0) -> Item:
        """Return a write of a session whose first serial is still outstanding."""
        batch = CommandBatch(floor=1, given_up=[given_up] if given_up else [])
        batch.session.index, batch.session.nonce = session.index, session.nonce
        put = batch.commands.add(serial=serial).put
        put.key, put.value = b"late", self._sim.new_value()
        return Batch(batch.SerializeToString())

    def _submit(
        self, node: ObservedNode, item: Item, reply: Callable[[Outcome], None] = lambda _: None
    ) -> None:
        if node.running:
            node.call(node.epoch, lambda: node.driver.submit(item, 1, 5_000_000_000, reply))
