"""A node's status, for people and metrics.

May live here: copies of the state. A status does not change when the node does.
"""

from __future__ import annotations

import copy
from typing import TYPE_CHECKING

import msgspec

from raftstate.server.raft.membership import TrackerConfig
from raftstate.server.raft.progress import Progress
from raftstate.server.raft.ready import SoftState
from raftstate.server.raft.roles import Role
from raftstate.server.raft.types import NONE, HardState

if TYPE_CHECKING:
    from raftstate.server.raft.raft import Raft


class BasicStatus(msgspec.Struct, frozen=True):
    """A node's own state: cheap to make."""

    id: int
    hard_state: HardState
    soft_state: SoftState
    applied: int
    lead_transferee: int = NONE
    """The target of a leadership transfer in progress, if this node leads."""


class Status(msgspec.Struct, frozen=True):
    """A node's own state, its configuration and, if it leads, the progress of every member."""

    basic: BasicStatus
    config: TrackerConfig
    progress: dict[int, Progress]
    """By ascending id; empty unless this node leads."""


def basic_status(raft: Raft) -> BasicStatus:
    """Return the state of `raft` without its peers."""
    return BasicStatus(
        id=raft.id,
        hard_state=HardState(raft.term, raft.vote, raft.raft_log.committed),
        soft_state=SoftState(raft.lead, raft.state),
        applied=raft.raft_log.applied,
        lead_transferee=raft.lead_transferee,
    )


def status(raft: Raft) -> Status:
    """Return the state of `raft`, with a copy of all progress if it leads."""
    progress = {}
    if raft.state is Role.LEADER:
        progress = {node_id: copy.deepcopy(peer) for node_id, peer in raft.tracker.visit()}
    return Status(basic=basic_status(raft), config=raft.tracker.config, progress=progress)
