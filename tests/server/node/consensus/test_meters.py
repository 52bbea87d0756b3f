"""Constant linearizable reads at the leader hide nothing from the meters."""

from __future__ import annotations

from chaos.sim.world.clock import MS
from chaos.sim.world.cluster import SimNode
from raftstate.server.node.consensus.stalls import STUCK_NS
from tests.server.node.consensus.distances import lag_ms, spread, write


def keep_reading(leader: SimNode) -> None:
    """Read so often that every heartbeat has a context."""
    leader.driver.read(10**9, lambda _: keep_reading(leader))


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


def test_a_stuck_follower_notices_that_while_the_leader_reads() -> None:
    cluster, leader = spread(0, 0, 0)
    stuck = cluster.nodes[3]
    keep_reading(leader)
    stuck.state_is_full = True
    write(cluster)
    cluster.run_for(STUCK_NS / 1e9 + 0.5)
    assert stuck.driver.stalls.why_stuck


def test_a_leader_that_reads_hears_a_follower_that_has_restarted() -> None:
    cluster, leader = spread(0, 0, 0)
    cluster.crash(3)
    cluster.nodes[3].start()
    keep_reading(leader)
    cluster.run_for(1)
    assert leader.driver.stalls.answering() == {2, 3}
