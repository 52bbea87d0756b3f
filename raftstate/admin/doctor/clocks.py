"""Compares this machine's clock with the store's."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta

from raftstate.admin.doctor.finding import Finding, note, ok, warning
from raftstate.client import Client, NodeStatus
from raftstate.protocol.clocks import describe

CLOCK_MS_MAX = 500
"""Timers, schedules and restores as of a time are off by as much as the clocks."""
_CHECK = "wall clocks"
_ADVICE = "run a time service (chrony) everywhere"


def judge_nodes(nodes_up: Sequence[NodeStatus], asked_ms: int, answered_ms: int) -> Finding:
    """Check that each node's time lies between our request and its response. If not, a clock is wrong."""
    ahead_ms = {
        node.name: max(node.wall_clock_ms - answered_ms, 0) + min(node.wall_clock_ms - asked_ms, 0)
        for node in nodes_up
        if node.wall_clock_ms
    }
    skewed = [f"{name} {_in_words(ms)}" for name, ms in ahead_ms.items() if abs(ms) > CLOCK_MS_MAX]
    if skewed:
        return warning(_CHECK, f"off from this machine's: {', '.join(skewed)}", _ADVICE)
    within_ms = max(map(abs, ahead_ms.values()), default=0) + answered_ms - asked_ms
    return ok(_CHECK, f"within {within_ms:,} ms of this machine's")


def _in_words(ahead_ms: int) -> str:
    amount = f"{abs(ahead_ms):,} ms" if abs(ahead_ms) < 60_000 else timedelta(seconds=abs(ahead_ms) // 1_000)
    return f"by at least {amount} {'ahead' if ahead_ms > 0 else 'behind'}"


def check_server(client: Client) -> Finding:
    """Check the clock of a PostgreSQL or an etcd, as their clients do. Raises the errors of a read."""
    clocks = client._async._clocks
    client._run(client._async._compare_clocks_once(None))
    if not clocks.is_known:
        advice = "programs can't notice a wrong clock here; run a time service (chrony) everywhere"
        return note(_CHECK, "the store does not tell its time", advice)
    if 1_000 * abs(clocks.offset_s) > CLOCK_MS_MAX:
        return warning(_CHECK, describe(clocks.offset_s), _ADVICE)
    return ok(_CHECK, "within two seconds of this machine's")
