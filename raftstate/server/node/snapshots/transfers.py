"""Handles all snapshots of a node: the ones that it makes and sends, and the one that it receives.

The core only handles a snapshot's metadata, and its data travels separately. The core's message goes to the
`sender`. On the other node, the `receiver` gives it to the core when the data is there, verified and durable.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from raftstate.server.node.environment import World
from raftstate.server.node.health import Health
from raftstate.server.node.peers.messages import (
    SnapshotChunk,
    SnapshotFinished,
    SnapshotOffer,
    SnapshotPull,
    SnapshotWithdrawn,
)
from raftstate.server.node.snapshots.own import OwnSnapshots
from raftstate.server.node.snapshots.receiver import SnapshotReceiver
from raftstate.server.node.snapshots.sender import SnapshotSender
from raftstate.server.raft.rawnode import RawNode
from raftstate.server.raft.types import Message


class Snapshots:
    """Handles all snapshots of one node.

    Args:
        applied_index: returns the last index applied here.
        is_blank: returns whether this node has no state yet.
        can_read: returns whether a peer's code can read this node's state.
        step: gives the core a message, and takes a turn.
        on_damaged: see `Component.snapshot_damaged`.
    """

    def __init__(
        self,
        raw: RawNode,
        world: World,
        health: Health,
        *,
        cluster_id: int,
        applied_index: Callable[[], int],
        is_blank: Callable[[], bool],
        can_read: Callable[[int], bool],
        step: Callable[[Message], None],
        on_damaged: Callable[[], None],
    ) -> None:
        self.cluster_id = cluster_id
        self._now_ns = world.clock.monotonic_ns
        self._is_blank = is_blank
        self.receiver = SnapshotReceiver(raw, world, health, cluster_id, step)
        self.own = OwnSnapshots(
            world,
            health,
            applied_index=applied_index,
            log_boundary=lambda: max(raw.raft.raft_log.first_index() - 1, world.applier.log_boundary),
            why_not=self._why_no_state,
        )
        self.sender = SnapshotSender(raw, world, self.own, can_read, on_damaged)
        self.handlers: dict[type, Callable[[int, Any], None]] = {
            SnapshotOffer: self.receiver.offered,
            SnapshotPull: self.sender.pulled,
            SnapshotChunk: self.receiver.chunk,
            SnapshotFinished: self.sender.finished,
            SnapshotWithdrawn: self.receiver.withdrawn,
        }
        """The functions for each type of message. They are called with (sender, body)."""

    def _why_no_state(self) -> str:
        if self._is_blank():
            return "it holds no state itself yet"
        return "it is about to install one itself" if self.receiver.is_installing else ""

    def tick(self) -> None:
        """Check the progress of all transfers. Called at every tick."""
        now_ns = self._now_ns()
        self.sender.tick(now_ns)
        self.receiver.tick(now_ns)
        self.own.tick(now_ns)

    def log_needed_from(self) -> int | None:
        """Return the index up to which the log may be cut without harm to followers that need a snapshot;
        None: there are none.
        """
        needed = (self.sender.log_needed_from(), self.own.log_needed_from())
        return min((index for index in needed if index is not None), default=None)

    def progress(self) -> dict[str, tuple[int, int]]:
        """Return "sending" or "receiving" -> (bytes done, total), while that is under way."""
        stages = {"sending": self.sender.progress(), "receiving": self.receiver.progress()}
        return {stage: progress for stage, progress in stages.items() if progress is not None}

    def installed(self) -> None:
        """Take note that this node now uses the received state."""
        self.own.state_replaced()
        self.receiver.installed()

    def stop(self) -> None:
        """End all transfers, and remove all files."""
        self.sender.stop()
        self.receiver.stop()
        self.own.stop()
