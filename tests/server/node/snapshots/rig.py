"""Simulated clusters with a follower that the log can't help any more."""

from __future__ import annotations

from collections.abc import Callable

from chaos.sim.world.cluster import SimCluster, SimNode, was_applied
from raftstate.server.node.peers.messages import (
    PeerBody,
    SnapshotChunk,
    SnapshotFinished,
    SnapshotOffer,
    SnapshotPull,
    SnapshotWithdrawn,
)

SNAPSHOT_BODIES = (SnapshotOffer, SnapshotPull, SnapshotChunk, SnapshotFinished, SnapshotWithdrawn)


def write(cluster: SimCluster, node_id: int, prefix: str, count: int) -> None:
    """Write `count` keys, and wait until all of them are acknowledged."""
    outcomes = [cluster.put(node_id, f"{prefix}/{n}", "v" * 50) for n in range(count)]
    cluster.run_until(lambda: all(outcomes))
    assert all(map(was_applied, outcomes))


def cluster_with_one_behind(seed: int, *, margin: int = 5, writes: int = 60) -> tuple[SimCluster, SimNode]:
    """Return three nodes, and the one that was down while the others wrote and cut their logs. It needs a
    snapshot."""
    cluster = SimCluster(3, seed, log_margin=margin)
    leader = cluster.elect()
    write(cluster, leader.id, "before", 3)
    behind = next(node for node in cluster.nodes.values() if node is not leader)
    cluster.run_for(0.3)
    cluster.crash(behind.id)
    cluster.run_until(cluster.leader)
    for n in range(writes // 3):
        write(cluster, cluster.elect().id, f"meanwhile/{n}", 3)  # one log entry
    cluster.run_for(0.5)
    last = behind.storage.last_index()
    assert all(node.storage.first_index() > last + 1 for node in cluster.nodes.values() if node.alive)
    return cluster, behind


def same_state(cluster: SimCluster) -> bool:
    """Return whether all nodes have applied all committed entries, with the same result."""
    nodes = list(cluster.nodes.values())
    if not all(node.alive for node in nodes):
        return False
    committed = max(node.driver.raw.raft.raft_log.committed for node in nodes)
    return all(node.driver.applied_index == committed for node in nodes) and (
        len({node.machine.digest for node in nodes}) == 1
    )


def healthy(cluster: SimCluster) -> None:
    """Wait until all nodes have the same state, and check that none has failed."""
    cluster.run_until(lambda: same_state(cluster), seconds=60)
    assert [node.failures for node in cluster.nodes.values()] == [[], [], []]
    dumps = [node.tables.dump() for node in cluster.nodes.values()]
    assert dumps[0] == dumps[1] == dumps[2]


def tamper_with_snapshots(
    cluster: SimCluster, tamper: Callable[[int, int, PeerBody], list[float] | None]
) -> None:
    """Let `tamper` set the delays of all messages about snapshots. If it returns None, the delay is an
    ordinary one."""

    def decide(sender: int, to: int, body: PeerBody) -> list[float]:
        decided = tamper(sender, to, body) if isinstance(body, SNAPSHOT_BODIES) else None
        return [cluster.random.uniform(0.0001, 0.002)] if decided is None else decided

    cluster.tamper = decide


def steps_of_an_install(seed: int) -> tuple[SimCluster, SimNode]:
    """Return a cluster at the moment when a follower is offered a snapshot, and that follower."""
    cluster, behind = cluster_with_one_behind(seed, margin=3, writes=30)
    offered: list[PeerBody] = []

    def note(_sender: int, _to: int, body: PeerBody) -> list[float] | None:
        if isinstance(body, SnapshotOffer):
            offered.append(body)
        return None

    tamper_with_snapshots(cluster, note)
    behind.start()
    cluster.run_until(lambda: offered)
    return cluster, behind
