"""Says in one sentence whether a cluster serves, and why not, for `status`.

It judges by the nodes' answers alone. A node that doesn't answer may only be cut off from this machine, so a
sentence that rests on silence says "from here" or "may".
"""

from __future__ import annotations

from collections.abc import Sequence

from raftstate.admin.follower_lag import heard_by
from raftstate.client import NodeStatus

_STALLED_MS = 5_000
"""After this long, a leader's silence or an unconfirmed entry is more than a delay."""

_REFUSALS = {
    "It refuses clients": "does not serve: its leader {} is in the wrong cluster",
    "answers no reads": "refuses reads: the state of its leader {} is damaged",
    "no reads are answered": "refuses reads: the state of its leader {} is damaged",
    "only reads go on": "refuses writes: its leader {} has no space left",
    "no puts and no new leases": "refuses puts and new leases: its leader {} is short of space",
}
"""What a leader's alarm means for clients, worst first. Nodes report alarms only as text."""


def summary(nodes: Sequence[NodeStatus]) -> str:
    """Return the sentence. At least one of the nodes must have answered."""
    # A URL may name one node by two addresses.
    nodes_up = list({node.node_id: node for node in nodes if not node.error}.values())
    newest = max(nodes_up, key=lambda node: (node.term, node.role == "leader", node.applied_index))
    if newest.role != "leader":
        return f"The cluster {_without_leader(newest, nodes_up)}."
    return f"The cluster {_refusal(newest) or _with_leader(newest, nodes_up)}."


def _without_leader(newest: NodeStatus, nodes_up: list[NodeStatus]) -> str:
    """Explain a cluster in which no node that answers leads the newest term."""
    voters = _voters(newest)
    if not voters:
        return f"does not serve from here: no leader answers, and {newest.name} has not joined yet"
    silent = voters.keys() - {node.node_id for node in nodes_up}
    for node in nodes_up:
        if node.term == newest.term and node.leader_id in silent and node.leader_silent_ms < _STALLED_MS:
            return f"may not serve: {node.name} follows {voters[node.leader_id]}, which does not answer"
    answering = len(voters) - len(silent)
    count = f"{answering} of {len(voters)} voters {'answers' if answering == 1 else 'answer'}"
    if answering <= len(voters) // 2:
        return f"does not serve from here: no leader and no majority, only {count}"
    return "; ".join([f"does not serve: no leader, although {count}", *_problems(nodes_up)])


def _refusal(leader: NodeStatus) -> str:
    """Return why the leader itself fails its clients; empty: it doesn't."""
    if _has_halted(leader):
        return f"does not serve: its leader {leader.name} has halted"
    for phrase, meaning in _REFUSALS.items():
        if any(phrase in alarm for alarm in leader.alarms):
            return meaning.format(leader.name)
    if leader.disk == "hung":
        return f"may not serve: the disk of its leader {leader.name} hangs"
    return ""


def _with_leader(leader: NodeStatus, nodes_up: list[NodeStatus]) -> str:
    """Say whether a majority follows the leader, and can store its writes."""
    voters = _voters(leader)
    answered = {node.node_id for node in nodes_up}
    following = {
        node.node_id for node in nodes_up if (node.term, node.leader_id) == (leader.term, leader.node_id)
    }
    heard = heard_by(leader) - answered
    connected = voters.keys() & {leader.node_id, *following, *heard}
    stalled = {peer.id for peer in leader.progress if peer.lag_ms >= _STALLED_MS}
    stalled |= {node.node_id for node in nodes_up if node.disk == "hung" or _has_halted(node)}
    working = connected - stalled
    count = f"{len(working)} of {len(voters)} voters"
    if len(connected) <= len(voters) // 2:
        verdict = f"may not serve: {leader.name} claims to lead, but no majority confirms it"
    elif len(working) <= len(voters) // 2:
        verdict = f"does not serve writes: only {count} can store them in time"
    else:
        state = "has a leader" if leader.restricted else "serves"  # its alarms are withheld
        support = f"with {count}" if len(voters) > 1 else "as the only voter"
        verdict = f"{state}: {leader.name} leads, {support}"
    silent = [member.name for member in leader.members if member.id not in answered]
    silence = [f"no answer from {', '.join(silent)}"] if silent else []
    return "; ".join([verdict, *silence, *_problems(nodes_up)])


def _voters(node: NodeStatus) -> dict[int, str]:
    return {member.id: member.name for member in node.members if not member.learner}


def _has_halted(node: NodeStatus) -> bool:
    return any(alarm.startswith("halted:") for alarm in node.alarms)


def _problems(nodes_up: list[NodeStatus]) -> list[str]:
    """Name each node that has an alarm, or a slow or hung disk."""
    problems = []
    for node in nodes_up:
        if node.disk == "hung":
            problems.append(f"{node.name}'s disk hangs")
        elif node.alarms:
            problems.append(f"{node.name} has an alarm")
        elif node.disk == "slow":
            problems.append(f"{node.name}'s disk is slow")
    return problems
