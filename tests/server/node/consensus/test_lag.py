from __future__ import annotations

from chaos.sim.world.cluster import SimCluster
from raftstate.server.node.consensus.replication import COARSE_MAX, COARSE_NS, FINE_MAX, FINE_NS, LogAges

MS = 1_000_000


def test_a_log_is_behind_by_the_age_of_the_first_entry_that_it_lacks() -> None:
    ages = LogAges()
    for at_ms, last_index in ((10, 10), (20, 20), (30, 30)):
        ages.note(at_ms * MS, last_index)
    behind_ms = [ages.behind_ns(50 * MS, match) // MS for match in (0, 9, 10, 19, 20, 29, 30, 31)]
    assert behind_ms == [40, 40, 30, 30, 20, 20, 0, 0]
    ages.clear()
    assert ages.behind_ns(50 * MS, 0) == 0


def test_a_leader_measures_how_far_a_follower_is_behind() -> None:
    cluster = SimCluster(3, 1)
    leader = cluster.elect()
    cluster.run_for(0.5)
    away = next(node.id for node in cluster.nodes.values() if node is not leader)
    progress = leader.driver.raw.raft.tracker.progress[away]
    assert leader.driver.follower_lag_ns(progress.match) == 0
    cluster.cut.add((leader.id, away))
    outcomes = cluster.put(leader.id, "k", "v")
    cluster.run_until(lambda: outcomes)
    since_ns = cluster.time.now_ns
    for _ in range(3):
        cluster.run_for(0.02)
        passed_ns = cluster.time.now_ns - since_ns
        assert passed_ns <= leader.driver.follower_lag_ns(progress.match) <= passed_ns + 20 * MS


def test_the_age_is_overstated_by_less_than_a_millisecond_for_recent_entries() -> None:
    ages = LogAges()
    for tenth in range(100):
        ages.note(tenth * FINE_NS // 10, tenth)
    for tenth in range(1, 100):
        excess_ns = ages.behind_ns(50 * MS, tenth - 1) - (50 * MS - tenth * FINE_NS // 10)
        assert 0 <= excess_ns < FINE_NS


def test_the_age_is_less_precise_for_older_entries_and_limited_for_the_oldest() -> None:
    ages = LogAges()
    end_ms = 2 * COARSE_MAX * COARSE_NS // MS
    for at_ms in range(0, end_ms, 10):
        ages.note(at_ms * MS, at_ms)
    assert (len(ages._fine.samples), len(ages._coarse.samples)) == (FINE_MAX, COARSE_MAX)

    def excess_ms(behind_ms: int) -> int:
        return ages.behind_ns(end_ms * MS, end_ms - behind_ms - 1) // MS - behind_ms

    assert excess_ms(50) == 0
    assert 0 <= excess_ms(60_000) < COARSE_NS // MS
    assert ages.behind_ns(end_ms * MS, 0) == COARSE_MAX * COARSE_NS
