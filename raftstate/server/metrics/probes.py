"""The checks behind the liveness and readiness probes.

Live: the event loop turns (the probe is answered) and the driver ticks. If not, restart the node. Ready:
the node can serve every request. If not, send it no traffic; a restart does not help. So a node with a slow
or hung disk is live.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from raftstate.server.node.consensus.driver import Driver
from raftstate.server.node.health import STOPPING
from raftstate.server.raft.types import NONE

TICKS_SILENT_NS_MAX = 5_000_000_000
"""The driver ticks with every heartbeat. After this much silence its timer is broken, or the loop is stuck
for good.
"""
READY_LAG_ENTRIES_MAX = 5_000
"""How many committed entries a ready node may still have to apply. That is a second's worth at high load, and
reads wait for it.
"""


class Check(NamedTuple):
    """The result of one check. `reason`: what is wrong, or empty."""

    name: str
    reason: str


def alive(driver: Driver, now_ns: int) -> Iterator[Check]:
    """Yield the liveness checks. `now_ns` is monotonic."""
    yield Check("driver", f"the node has halted: {driver.halted}" if driver.halted is not None else "")
    silent_ns = now_ns - driver.ticked_ns
    stuck = driver.running and silent_ns > max(TICKS_SILENT_NS_MAX, 2_000_000 * driver.timing.heartbeat_ms)
    yield Check("ticks", f"the driver last ticked {silent_ns / 1e9:.1f} s ago" if stuck else "")


def ready(driver: Driver) -> Iterator[Check]:
    """Yield the readiness checks."""
    raft = driver.raw.raft
    is_running = driver.running and STOPPING not in driver.health.limits
    yield Check("running", "" if is_running else "the node is starting or stopping, or has halted")
    yield Check("leader", "" if raft.lead != NONE else driver.leadership.describe_leader())
    behind = raft.raft_log.committed - driver.applied_index
    too_slow = f"{behind} committed entries are not applied yet; at most {READY_LAG_ENTRIES_MAX} are allowed"
    yield Check(
        "applied", driver.health.why_not_ready() or (too_slow if behind > READY_LAG_ENTRIES_MAX else "")
    )
    blank = "this node is joining the cluster and has no data yet" if driver.applied.is_blank else ""
    yield Check("readable", driver.health.why_not_read() or blank)
    yield Check("joined", _why_not_joined(driver))


def _why_not_joined(driver: Driver) -> str:
    """Whoever restarts the nodes by their readiness must not stop the next one while this one is no help."""
    raft = driver.raw.raft
    if raft.lead != NONE and not driver.stalls.has_caught_up:
        return "this node is catching up with the leader"
    member = driver.applied.member(raft.id)
    if member is not None and member.learner and member.promote:
        return "this node waits for its vote"
    return ""
