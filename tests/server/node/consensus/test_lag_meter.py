"""The lag that nodes measure, in simulated time."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from chaos.sim.world.cluster import SimCluster
from raftstate.server.node.consensus.lag import PEAK_S, RECENT_S
from raftstate.server.node.peers.messages import PeerBody
from raftstate.server.raft.types import Message, MessageType
from tests.server.node.consensus.distances import lag_ms, spread, write


@pytest.mark.parametrize("pause_s", [0.003, 0.037, 0.31])
def test_the_waits_of_a_follower_without_readers_do_not_count(pause_s: float) -> None:
    cluster, leader = spread(0, 0, 0)
    for _ in range(30):
        write(cluster)
        cluster.run_for(pause_s)
        assert 0 < lag_ms(leader) < 5


@pytest.mark.parametrize("is_watched", [False, True])
@pytest.mark.parametrize(
    ("far_ms", "disk_ms", "apply_ms"), [(60, 1, 0), (0, 70, 0), (0, 1, 70), (0, 40, 40), (0, 1, 900)]
)
def test_distance_a_slow_log_and_slow_applying_add_up(
    far_ms: int, disk_ms: int, apply_ms: int, is_watched: bool
) -> None:
    cluster, leader = spread(0, 0, far_ms)
    slow = cluster.nodes[3]
    slow.driver.is_followed = lambda: is_watched
    cluster.run_for(RECENT_S)
    cluster.random.uniform = lambda low, high: (low + high) / 2  # each delay is its mean
    slow.disk_delay_ms = disk_ms
    slow.state.delay_s, slow.state._cold_until_ns = 2 * apply_ms / 1_000, 1 << 62
    write(cluster)
    cluster.run_for(2)
    assert lag_ms(leader) == pytest.approx(far_ms + disk_ms + apply_ms, abs=5)
    assert lag_ms(leader, 2) < 5


@pytest.mark.parametrize("fault", ["state_is_full", "disk_delay_ms"])
def test_the_lag_of_a_follower_that_answers_but_is_stuck_keeps_growing(fault: str) -> None:
    cluster, leader = spread(0, 0, 0)
    setattr(cluster.nodes[3], fault, {"state_is_full": True, "disk_delay_ms": 100_000}[fault])
    write(cluster)
    for passed_ms in (1_000, 2_000):
        cluster.run_for(1)
        assert passed_ms - 210 < lag_ms(leader) <= passed_ms


def test_a_follower_that_never_hears_of_a_commit_lags() -> None:
    cluster, leader = spread(0, 0, 0)

    def hide_commit(_sender: object, to: int, body: PeerBody) -> None:
        if to == 3 and isinstance(body, Message) and body.type is MessageType.HEARTBEAT:
            body.commit = 0

    cluster.on_send = hide_commit
    write(cluster)
    cluster.run_for(1)
    assert 790 < lag_ms(leader) <= 1_000


def test_a_spike_stays_for_a_status_and_longer_for_a_scrape() -> None:
    cluster, leader = spread(0, 0, 0)
    cluster.nodes[3].pause()
    write(cluster)
    cluster.run_for(0.2)
    cluster.nodes[3].resume()
    spike = pytest.approx(200, abs=5)
    for wait_s, expected in ((4, (spike, spike)), (55, (0, spike)), (3, (0, 0))):
        cluster.run_for(wait_s)
        assert (lag_ms(leader), lag_ms(leader, seconds=PEAK_S)) == expected


@pytest.mark.parametrize(
    ("fault", "within_s"),
    [
        (lambda cluster: cluster.crash(3), 0.02),
        (lambda cluster: cluster.isolate(3), 0.41),
        (lambda cluster: cluster.isolate(1), 0.41),
        (lambda cluster: cluster.nodes[3].pause(), 0.41),
        (lambda cluster: cluster.nodes[3].driver.health.limit("state", "damaged", may_read=False), 0.1),
        (lambda cluster: setattr(cluster.nodes[3].driver.lag, "report", lambda _: None), 0.1),
    ],
    ids=["dead", "cut off", "leader cut off", "paused", "refuses reads", "no reports"],
)
def test_the_lag_is_unknown_without_reports(fault: Callable[[SimCluster], None], within_s: float) -> None:
    cluster, leader = spread(0, 0, 0)
    assert lag_ms(leader) is not None
    fault(cluster)
    cluster.run_for(within_s)
    assert lag_ms(leader) is None


def test_a_new_leader_does_not_know_the_lag_of_earlier_writes() -> None:
    cluster, old = spread(0, 0, 0)
    new, stuck = cluster.nodes[2], cluster.nodes[3]
    stuck.state_is_full = True
    write(cluster)
    cluster.run_for(1)
    old.driver.transfer_leader(new.id)
    cluster.run_for(0.5)
    assert lag_ms(new, old.id) < 5
    assert lag_ms(new) is None
    stuck.state_is_full = False
    cluster.run_until(lambda: lag_ms(new) is not None)
