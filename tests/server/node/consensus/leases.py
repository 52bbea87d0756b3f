"""Grants leases in a simulated cluster, and tells when they end."""

from __future__ import annotations

from collections.abc import Sequence

from chaos.sim.world.clock import MS
from chaos.sim.world.cluster import SimCluster, SimNode
from raftstate.server.machine.limits import BATCH_COMMANDS_MAX
from raftstate.server.machine.reader import Reader
from tests.server.node.consensus.load import renewal, submit
from tests.server.node.consensus.rig import done

TTL_MS = 5_000
LEASE = 77


def has_lease(node: SimNode, lease: int = LEASE) -> bool:
    return Reader(node.tables).lease(lease, 0) is not None


def granted(cluster: SimCluster, node_id: int, ttl_ms: int = TTL_MS, ids: Sequence[int] = (LEASE,)) -> int:
    """Grant leases, and wait until all nodes have them. Return the time (ms) before the request, when the
    leases can have begun at the earliest."""
    asked_ms = cluster.time.now_ns // MS
    for at in range(0, len(ids), BATCH_COMMANDS_MAX):
        done(cluster, cluster.grant(node_id, ids[at : at + BATCH_COMMANDS_MAX], ttl_ms))
    cluster.run_until(lambda: all(has_lease(node, ids[-1]) for node in cluster.nodes.values()))
    return asked_ms


def ended_ms(cluster: SimCluster, lease: int = LEASE, seconds: float = 30) -> int:
    """Run until a live node no longer has the lease, and return the time (ms)."""
    cluster.run_until(
        lambda: any(not has_lease(node, lease) for node in cluster.nodes.values() if node.alive), seconds
    )
    return cluster.time.now_ns // MS


class Fleet:
    """A cluster with 200 leases, of whose TTL a third has passed."""

    def __init__(self, ttl_ms=10_000):
        self.cluster = SimCluster(3, 19)
        self.leader = self.cluster.elect()
        self.follower = self.cluster.nodes[self.leader.id % 3 + 1]
        done(self.cluster, self.cluster.grant(self.leader.id, range(1, 201), ttl_ms))
        self.cluster.run_for(ttl_ms / 3_000)

    def renew(self, lease, client=None, node=None, timeout_s=5.0):
        return submit(node or self.leader, client or lease, renewal(lease), timeout_s)

    def gather(self, node=None):
        """Let two renewals overlap, and return the outcomes of a third, which waits."""
        for outcomes in [self.renew(198), self.renew(199)]:
            done(self.cluster, outcomes)
        waiting = self.renew(200, node=node)
        self.cluster.run_for(0.003)
        assert len(self.leader.driver.backlog) == 1
        return waiting

    def took_ms(self, outcomes):
        began_ns = self.cluster.time.now_ns
        done(self.cluster, outcomes)
        return (self.cluster.time.now_ns - began_ns) / MS
