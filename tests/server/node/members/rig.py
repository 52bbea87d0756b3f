"""Helpers for tests of the membership of a simulated cluster."""

from __future__ import annotations

from chaos.sim.world.cluster import was_applied
from chaos.sim.world.members import MemberCluster, MemberNode
from raftstate.server.machine.reader import Reader


def write(cluster: MemberCluster, prefix: str, count: int) -> None:
    """Write `count` keys, and wait until all of them are acknowledged."""
    outcomes = [cluster.put(cluster.elect().id, f"{prefix}/{n}", "v" * 50) for n in range(count)]
    cluster.run_until(lambda: all(outcomes), seconds=30)
    assert all(map(was_applied, outcomes))


def agree(cluster: MemberCluster) -> dict[str, int]:
    """Wait until all members have the same state. Return how many keys it has for each prefix."""
    members = [member.id for member in cluster.elect().driver.applied.members]
    nodes = [cluster.nodes[id] for id in members]
    cluster.run_until(lambda: len({node.driver.applied_index for node in nodes}) == 1, seconds=60)
    assert len({node.machine.digest for node in nodes}) == 1
    page = Reader(nodes[0].tables).range(
        b"a", None, limit=0, keys_only=True, count_only=False, bytes_max=1 << 30
    )
    found: dict[str, int] = {}
    for pair in page.kvs:
        prefix = pair.key.decode().partition("/")[0]
        found[prefix] = found.get(prefix, 0) + 1
    return found


def follower_of(cluster: MemberCluster) -> MemberNode:
    leader = cluster.elect()
    return next(node for node in cluster.nodes.values() if node is not leader and node.running)
