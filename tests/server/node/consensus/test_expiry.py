"""Many leases end in short rounds, and still soon. All times here are simulated."""

from __future__ import annotations

import pytest

from chaos.sim.world.clock import MS
from chaos.sim.world.cluster import SimCluster
from tests.server.node.consensus.leases import granted
from tests.server.node.consensus.rig import done

LEASES, COST_NS = 4_000, 50_000

pytestmark = pytest.mark.gate


def expiring(one_way_ms):
    """Return a cluster and its leader, which has begun to end leases, and takes `COST_NS` for each."""
    cluster = SimCluster(3, 3)
    leader = cluster.elect()
    granted(cluster, leader.id, 3_000, range(1, LEASES + 1))
    cluster.distance_s = lambda _sender, _to: one_way_ms / 1e3
    apply = leader.machine.apply

    def apply_slowly(*arguments, **options):
        results = apply(*arguments, **options)
        cluster.time.now_ns += COST_NS * sum(len(result.items) for result in results)
        return results

    leader.machine.apply = apply_slowly
    cluster.run_until(lambda: leader.machine.lease_count < LEASES)
    return cluster, leader


def test_a_put_waits_for_few_of_the_expired_leases():
    cluster, leader = expiring(0)
    while before := leader.machine.lease_count:
        done(cluster, cluster.put(leader.id, "k"))
        assert (before - leader.machine.lease_count) * COST_NS < 15 * MS


@pytest.mark.parametrize("one_way_ms", [0, 10, 50])
def test_distance_does_not_add_a_round_trip_for_each_few_leases(one_way_ms):
    cluster, leader = expiring(one_way_ms)
    began_ns = cluster.time.now_ns
    cluster.run_until(lambda: not leader.machine.lease_count)
    assert cluster.time.now_ns - began_ns < 2 * LEASES * COST_NS + 10 * one_way_ms * MS
