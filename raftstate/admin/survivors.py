"""Chooses the node to `recover` after a majority is lost. `status` and `doctor` both show this advice."""

from __future__ import annotations

from collections.abc import Sequence

from raftstate.client import NodeStatus


def best_survivor(nodes: Sequence[NodeStatus]) -> NodeStatus | None:
    """Return the node that has the most. None: a majority of the voters answers, or no node has data.

    Logs compare as in an election: by the term of the last entry, and then by its index. Revisions don't
    decide, because a node applies only what it knows to be committed.
    """
    nodes_up = [node for node in nodes if not node.error and node.members]
    if not nodes_up or any(node.role == "leader" for node in nodes_up):
        return None
    members = max(nodes_up, key=lambda node: node.applied_index).members
    voter_ids = {member.id for member in members if not member.learner}
    voters = {node.node_id: node for node in nodes_up if node.node_id in voter_ids}
    if len(voters) > len(voter_ids) // 2:
        return None
    candidates = list(voters.values()) or nodes_up
    # A restricted status has no such term, and neither has that of an older node.
    has_terms = all(node.last_log_term for node in candidates)
    return max(candidates, key=lambda node: (node.last_log_term if has_terms else 0, node.last_log_index))


def recovery_advice(nodes: Sequence[NodeStatus]) -> str:
    """Return what to do if the silent voters never come back; empty: no recovery is called for."""
    best = best_survivor(nodes)
    if best is None:
        return ""
    why = "it has the most of the nodes that answer"
    if best.role == "learner":
        why += ", but it is a learner, so prefer any voter that still has its data"
    return f"if the other voters are lost for good, run `raftstate recover DIR` on {best.name}: {why}"
