"""Judges whether a cluster serves, and says why not. `status`, `doctor` and the web UI all show this verdict.

It judges by the nodes' answers alone. A node that doesn't answer may only be cut off from this machine, so a
sentence that rests on silence says "from here" or "may".
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from raftstate.client import NodeStatus
from raftstate.protocol.alarms import AlarmKind

_STALLED_MS = 5_000
"""After this long, a leader's silence or an unconfirmed entry is more than a delay."""

_ALARMS = {
    AlarmKind.HALTED: ("does not serve", "has halted"),
    AlarmKind.WRONG_CLUSTER: ("does not serve", "is in the wrong cluster"),
    AlarmKind.NO_READS: ("refuses reads", "has a damaged state"),
    AlarmKind.NO_SPACE: ("refuses writes", "has no space left"),
    AlarmKind.LITTLE_SPACE: ("refuses puts and new leases", "is short of space"),
}
"""What the cluster does if its leader has such an alarm, and what is wrong with a node. Worst first."""


class Summary(NamedTuple):
    """`serves`: whether the cluster takes all reads and writes; None: the answers don't show that."""

    serves: bool | None
    sentence: str


def without_guesses(nodes: list[NodeStatus]) -> list[NodeStatus]:
    """Leave out addresses of the default URL that don't answer, unless they belong to a member."""
    members = {member.client_address for node in nodes for member in node.members}
    return [node for node in nodes if not node.error or node.endpoint in members]


def summary(nodes: Sequence[NodeStatus]) -> Summary:
    """Return the verdict on a cluster, given the statuses of its nodes."""
    # A URL may name one node by two addresses.
    nodes_up = list({node.node_id: node for node in nodes if not node.error}.values())
    if not nodes_up:
        return Summary(False, "The store does not serve from here: nothing answers.")
    newest = max(nodes_up, key=lambda node: (node.term, node.role == "leader", node.applied_index))
    if newest.role != "leader":
        serves, words = _without_leader(newest, nodes_up)
    else:
        serves, words = _refusal(newest) or _with_leader(newest, nodes_up)
    return Summary(serves, f"The cluster {words}.")


def heard_by(leader: NodeStatus) -> set[int]:
    """Return the ids of the peers that a leader hears."""
    return {peer.id for peer in leader.progress if peer.heard}


def _without_leader(newest: NodeStatus, nodes_up: list[NodeStatus]) -> tuple[bool | None, str]:
    """Explain a cluster in which no node that answers leads the newest term."""
    voters = _voters(newest)
    if not voters:
        return False, f"does not serve from here: no leader answers, and {newest.name} has not joined yet"
    silent = voters.keys() - {node.node_id for node in nodes_up}
    for node in nodes_up:
        if node.term == newest.term and node.leader_id in silent and node.leader_silent_ms < _STALLED_MS:
            return None, f"may not serve: {node.name} follows {voters[node.leader_id]}, which does not answer"
    answering = len(voters) - len(silent)
    count = f"{answering} of {len(voters)} voters {'answers' if answering == 1 else 'answer'}"
    if answering <= len(voters) // 2:
        return False, f"does not serve from here: no leader and no majority, only {count}"
    return False, "; ".join([f"does not serve: no leader, although {count}", *_problems(nodes_up)])


def _refusal(leader: NodeStatus) -> tuple[bool | None, str] | None:
    """Return how the leader itself fails its clients; None: it doesn't."""
    # A restricted status has no alarms, but this flag.
    kinds = *leader.alarm_kinds, *[AlarmKind.LITTLE_SPACE] * leader.short_of_space
    for kind, (effect, cause) in _ALARMS.items():
        if kind in kinds:
            return False, f"{effect}: its leader {leader.name} {cause}"
    if leader.disk == "hung":
        return None, f"may not serve: the disk of its leader {leader.name} hangs"
    return None


def _with_leader(leader: NodeStatus, nodes_up: list[NodeStatus]) -> tuple[bool | None, str]:
    """Say whether a majority follows the leader, and can store its writes."""
    voters = _voters(leader)
    answered = {node.node_id for node in nodes_up}
    following = {
        node.node_id for node in nodes_up if (node.term, node.leader_id) == (leader.term, leader.node_id)
    }
    heard = heard_by(leader) - answered
    connected = voters.keys() & {leader.node_id, *following, *heard}
    stalled = {peer.id for peer in leader.progress if peer.lag_ms >= _STALLED_MS or peer.state == "snapshot"}
    stalled |= {
        node.node_id for node in nodes_up if node.disk == "hung" or AlarmKind.HALTED in node.alarm_kinds
    }
    working = connected - stalled
    count = f"{len(working)} of {len(voters)} voters"
    if len(connected) <= len(voters) // 2:
        serves = None
        verdict = f"may not serve: {leader.name} claims to lead, but no majority confirms it"
    elif len(working) <= len(voters) // 2:
        serves = False
        verdict = f"does not serve writes: only {count} can store them in time"
    else:
        # A restricted status withholds the alarms.
        serves, state = (None, "has a leader") if leader.restricted else (True, "serves")
        support = f"with {count}" if len(voters) > 1 else "as the only voter"
        verdict = f"{state}: {leader.name} leads, {support}"
    silent = [member.name for member in leader.members if member.id not in answered]
    silence = [f"no answer from {', '.join(silent)}"] if silent else []
    return serves, "; ".join([verdict, *silence, *_problems(nodes_up)])


def _voters(node: NodeStatus) -> dict[int, str]:
    return {member.id: member.name for member in node.members if not member.learner}


def _problems(nodes_up: list[NodeStatus]) -> list[str]:
    """Name each node that has an alarm, or a slow or hung disk."""
    problems = []
    for node in nodes_up:
        if node.disk == "hung":
            problems.append(f"{node.name}'s disk hangs")
        elif node.alarms:
            causes = (cause for kind, (_, cause) in _ALARMS.items() if kind in node.alarm_kinds)
            problems.append(f"{node.name} {next(causes, 'has an alarm')}")
        elif node.disk == "slow":
            problems.append(f"{node.name}'s disk is slow")
    return problems
