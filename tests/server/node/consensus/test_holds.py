"""A node counts how long it holds writes back, and why. All times here are simulated."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from chaos.sim.world.cluster import SimCluster
from raftstate.server.metrics import metrics
from tests.server.node.consensus.leases import Fleet
from tests.server.node.consensus.load import Bulk, crowded, puts, submit


def read(metric, node):
    return metric.read(SimpleNamespace(driver=node.driver))


def held_s(node):
    samples = read(metrics.raftstate_server_admission_held_seconds_total, node)
    return {reason: total_s for (reason,), total_s in samples if total_s}


@pytest.mark.parametrize(("role", "reason"), [("leader", "log_busy"), ("follower", "forwarding")])
def test_the_wait_behind_another_write_is_counted(role, reason):
    cluster, node = crowded(role)
    for _ in range(2):
        submit(node, "bulk", puts(10))
    cluster.run_for(1)
    waits = read(metrics.raftstate_server_admission_wait_duration_seconds, node)
    assert (waits.counts[0], sum(waits.counts)) == (1, 2)
    assert held_s(node) == {reason: pytest.approx(waits.sum)}


def test_the_wait_for_a_leader_counts_while_it_lasts():
    cluster = SimCluster(3, 1)
    cluster.isolate(1)
    cluster.put(1, "k", timeout_s=1)
    cluster.run_for(0.5)
    assert held_s(cluster.nodes[1]) == {"no_leader": pytest.approx(0.5)}
    assert read(metrics.raftstate_server_requests_held, cluster.nodes[1]) == 1
    cluster.run_for(2)
    assert held_s(cluster.nodes[1]) == {"no_leader": pytest.approx(1, abs=0.03)}


def test_distant_nodes_are_limited_by_the_rate_of_applying():
    totals_s = held_s(Bulk(80, one_way_ms=40).leader)
    assert max(totals_s, key=totals_s.get) == "apply_rate"


def test_gathered_renewals_are_counted_but_raise_no_alert():
    fleet = Fleet()
    fleet.gather()
    assert read(metrics.raftstate_server_requests_held, fleet.leader) == 0
    fleet.cluster.run_for(1)
    assert held_s(fleet.leader) == {"gathering": pytest.approx(0.1)}
