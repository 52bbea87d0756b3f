"""Constant linearizable reads at the leader hide nothing from the meters, whatever the peers' releases."""

from __future__ import annotations

import pytest

from chaos.sim.world.clock import MS
from chaos.sim.world.cluster import SimCluster, SimNode
from raftstate.server.node.consensus.stalls import STUCK_NS
from tests.server.node.consensus.distances import lag_ms, spread, write


def keep_reading(leader: SimNode) -> None:
    """Read so often that every heartbeat has a context."""
    leader.driver.read(10**9, lambda _: keep_reading(leader))


def make_early_release(node: SimNode) -> None:
    """Let a node send no measurements."""
    node.driver.meters.sending = lambda _: None


def restart_as_early_release(cluster: SimCluster, node: SimNode) -> None:
    cluster.crash(node.id)
    node.start()
    make_early_release(node)


def test_reads_show_a_growing_lag_between_two_ticks() -> None:
    cluster, leader = spread(0, 0, 0)
    slow = cluster.nodes[3]
    slow.driver.is_followed = lambda: True
    cluster.run_for(1)
    keep_reading(leader)
    slow.state_is_full = True
    write(cluster)
    written_ns = cluster.time.now_ns
    for _ in range(20):
        cluster.run_for(0.01)
        assert lag_ms(leader) > (cluster.time.now_ns - written_ns) / MS - 10


@pytest.mark.parametrize("was_upgraded", [False, True])
def test_a_stuck_follower_notices_that_under_a_leader_of_an_early_release(was_upgraded: bool) -> None:
    cluster = spread(0, 0, 0)[0] if was_upgraded else SimCluster(3, 1)
    leader, stuck = cluster.nodes[1], cluster.nodes[3]
    if was_upgraded:
        restart_as_early_release(cluster, leader)
    else:
        make_early_release(leader)
    cluster.elect().driver.transfer_leader(leader.id)
    cluster.run_for(1)
    assert cluster.leader() is leader
    keep_reading(leader)
    stuck.state_is_full = True
    write(cluster)
    cluster.run_for(STUCK_NS / 1e9 + 0.5)
    assert stuck.driver.stalls.why_stuck


def test_a_leader_hears_followers_that_went_back_to_an_early_release() -> None:
    cluster, leader = spread(0, 0, 0)
    restart_as_early_release(cluster, cluster.nodes[3])
    keep_reading(leader)
    cluster.run_for(1)
    assert leader.driver.stalls.answering() == {2, 3}
