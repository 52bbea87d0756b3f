"""Judges whether a node may stop without stopping the writes. `may-stop`, `doctor` and `status` all show this
verdict. A node's own `/readyz` follows the same rules, as far as one node can know.

A voter counts as down unless it could confirm a write now. So does a node that waits for its vote.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from raftstate.client import MemberStatus, NodeStatus
from raftstate.protocol.alarms import AlarmKind

BEHIND_MS = 1_000
"""A voter is behind if it lacks a committed entry of this age."""
_UNAPPLIED_MS = 5_000
"""It is also behind if it shows writes this late. It then sends its clients away, and should not lead."""
_DISABLING_ALARMS = {AlarmKind.HALTED, AlarmKind.WRONG_CLUSTER, AlarmKind.NO_READS, AlarmKind.NO_SPACE}


@dataclass(frozen=True, slots=True)
class Spare:
    """How many more failures a cluster survives."""

    voters: tuple[str, ...]
    """The names of the members that have a vote, or wait for one."""
    down: dict[str, str]
    """Those of them that count as down, each with the reason, such as "is behind"."""
    obstacle: str = ""
    """Why the answers allow no count; empty: they do."""

    @property
    def tolerated(self) -> int:
        """How many voters may fail while all are well."""
        return (len(self.voters) - 1) // 2

    @property
    def count(self) -> int:
        """How many more voters may fail."""
        return 0 if self.obstacle else max(0, self.tolerated - len(self.down))

    @property
    def reasons(self) -> str:
        """All that lowers the count, in words."""
        return self.obstacle or "; ".join(f"{name} {reason}" for name, reason in self.down.items())

    def may_stop(self, name: str | None = None) -> bool:
        """Return whether the writes go on without this member. None: without any one member."""
        if self.obstacle:
            return False
        if name is None:
            return self.count > 0
        return name not in self.voters or len({*self.down, name}) <= self.tolerated


def spare_voters(nodes: Sequence[NodeStatus]) -> Spare:
    """Return the verdict on a cluster, given the statuses of its nodes. At least one must have answered."""
    nodes_up = {node.node_id: node for node in nodes if not node.error}
    newest = max(nodes_up.values(), key=lambda node: (node.term, node.role == "leader", node.applied_index))
    members = [member for member in newest.members if not member.learner or member.promote]
    names = tuple(member.name for member in members)
    if newest.role != "leader":
        return Spare(names, {}, "no leader answers")
    if newest.restricted:
        return Spare(names, {}, "this user lacks the right status, so the voters' progress is withheld")
    reasons = {member.name: _why_down(member, nodes_up.get(member.id), newest) for member in members}
    return Spare(names, {name: reason for name, reason in reasons.items() if reason})


def _why_down(member: MemberStatus, node: NodeStatus | None, leader: NodeStatus) -> str:
    """`node`: the member's own answer. Without one, it may only be out of reach, so the leader decides."""
    peer = next((peer for peer in leader.progress if peer.id == member.id), None)
    if node is None and (peer is None or not peer.heard):
        return "does not answer"
    if member.learner:
        return "has no vote yet"
    if node is not None:
        if node.disk == "hung":
            return "has a hung disk"
        if node.stopping:
            return "is stopping"
        if _DISABLING_ALARMS.intersection(node.alarm_kinds):
            return "has an alarm"
        if node is not leader and (node.term, node.leader_id) != (leader.term, leader.node_id):
            return "does not follow the leader"
    if peer is None:
        return ""
    if not peer.heard:
        return "does not answer the leader"
    if peer.state == "snapshot":
        return "gets a snapshot"
    is_late = peer.state != "replicate" or peer.lag_ms >= BEHIND_MS
    # A new leader doesn't know the age of older entries. But while a voter lacks them, its lag is unknown.
    shows_late = peer.visibility_lag_ms is None or peer.visibility_lag_ms >= _UNAPPLIED_MS
    return "is behind" if shows_late or (is_late and peer.match_index < leader.commit_index) else ""
