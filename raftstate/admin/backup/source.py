"""Chooses the node from which a backup reads."""

from __future__ import annotations

from collections.abc import Sequence

from raftstate.client import NodeStatus

LAG_MS_MAX = 1_000
"""A follower that shows writes later than this is struggling, or catches up."""


def choose_source(nodes: Sequence[NodeStatus]) -> NodeStatus | None:
    """Return the healthy follower with the fewest clients, because a backup delays their reads.

    If none is known to be healthy, return the follower that has applied most. None: there is no follower.
    """
    followers = [node for node in nodes if node.role != "leader"]
    keeping_up = {
        peer.id
        for node in nodes
        for peer in node.progress
        if peer.heard and max(peer.lag_ms, peer.visibility_lag_ms or 0) <= LAG_MS_MAX
    }
    healthy = [
        node
        for node in followers
        if node.node_id in keeping_up and node.disk in ("ok", "") and not (node.alarms or node.stopping)
    ]
    if healthy:
        return min(healthy, key=lambda node: (node.clients, -node.applied_index))
    return max(followers, key=lambda node: node.applied_index, default=None)
