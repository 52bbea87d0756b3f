"""Handovers while forwarded writes wait for admission. All times here are simulated."""

from __future__ import annotations

import pytest

from raftstate.server.node.peers.messages import Executed
from tests.server.node.consensus.load import MS, PUT, Bulk, puts, submit


class Idle(Bulk):
    def _send(self):
        pass


def forward_transactions():
    rig, outcomes = Idle(80, one_way_ms=1), []
    for _ in range(100):
        rig.followers[0].driver.submit(PUT, 1, 10_000 * MS, outcomes.append, "bulk", 63)
    rig.cluster.run_for(0.02)
    return rig, outcomes


@pytest.mark.parametrize("counts", [(0, 15, 15), (20, 15, 0)])
def test_a_handover_takes_the_forwarded_writes_if_several_nodes_write(counts):
    rig = Idle(1, one_way_ms=1)
    measured = [submit(rig.leader, "first", puts(100)) for _ in range(5)]
    rig.cluster.run_until(lambda: all(measured))
    nodes = zip([rig.leader, *rig.followers], counts, strict=True)
    writes = [submit(node, client, puts(100)) for node, count in nodes for client in range(count)]
    rig.cluster.run_for(0.004)
    rig.leader.driver.transfer_leader(rig.followers[1].id)
    rig.cluster.run_until(lambda: all(writes))
    assert sum(not isinstance(outcome, Executed) for (outcome,) in writes) == 0


def test_a_handover_leaves_no_outcome_unknown():
    rig, outcomes = forward_transactions()
    rig.leader.driver.transfer_leader(rig.followers[1].id)
    rig.cluster.run_until(lambda: len(outcomes) == 100)
    assert sum(not isinstance(each, Executed) and not each.applied_never for each in outcomes) == 0


def test_a_handover_to_the_leader_itself_does_not_open_the_log():
    rig, _ = forward_transactions()
    rig.leader.driver.transfer_leader(rig.leader.id)
    assert rig.small_write_ms() < 60
