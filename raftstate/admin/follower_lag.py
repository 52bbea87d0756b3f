"""Finds the followers' lags in the nodes' statuses, for `status`, `doctor` and the web UI."""

from __future__ import annotations

from collections.abc import Sequence

from raftstate.client import NodeStatus

LAG_MS_MAX = 50
"""A higher lag gets a warning. Half of a follower's round trip is allowed on top."""


def follower_lags_ms(nodes: Sequence[NodeStatus]) -> dict[int, float | None]:
    """Return the lag of each member but the leader, by its id; None: unknown.

    A figure counts only if its follower has answered, too, and follows the leader that has measured it.
    """
    nodes_up = [node for node in nodes if not node.error]
    if not nodes_up:
        return {}
    newest = max(nodes_up, key=lambda node: (node.term, node.role == "leader"))
    ids = [*(member.id for member in newest.members), *(node.node_id for node in nodes_up)]
    lags_ms: dict[int, float | None] = dict.fromkeys(ids)
    if newest.role == "leader":
        del lags_ms[newest.node_id]
        following = {node.node_id for node in nodes_up if node.leader_id == newest.node_id}
        lags_ms |= {peer.id: peer.visibility_lag_ms for peer in newest.progress if peer.id in following}
    return lags_ms


def highest_lag_ms(nodes: Sequence[NodeStatus]) -> float | None:
    """Return the highest known lag, or None. A dead follower's unknown lag doesn't hide the others."""
    return max((lag_ms for lag_ms in follower_lags_ms(nodes).values() if lag_ms is not None), default=None)


def lag_text(lag_ms: float | None) -> str:
    """Return a lag with its unit, or "unknown"."""
    return "unknown" if lag_ms is None else f"{lag_ms:,.1f} ms"
