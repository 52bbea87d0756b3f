"""A deposed leader meets a node that has forgotten the later term."""

from __future__ import annotations

import pytest

from chaos.sim.world.cluster import SimCluster, SimNode, was_applied
from raftstate.server.raft import election
from raftstate.server.raft.roles import Role
from raftstate.server.raft.types import NONE


def connect_only(cluster: SimCluster, *nodes: SimNode) -> None:
    ids = {node.id for node in nodes}
    cluster.cut = {(a, b) for a in cluster.ids for b in cluster.ids if not {a, b} <= ids}


def win(cluster: SimCluster, node: SimNode, term: int) -> None:
    raft = node.driver.raw.raft
    raft.become_follower(term - 1, NONE)
    election.stand(raft, election.Campaign.TRANSFER)
    node.driver.turn()
    cluster.run_until(lambda: raft.state is Role.LEADER)


@pytest.mark.parametrize("writes", [0, 5], ids=["a shorter log", "a longer log"])
def test_a_commit_that_has_outlived_its_term_neither_halts_a_deposed_leader_nor_lets_it_commit(writes):
    cluster = SimCluster(5, seed=1)
    first = cluster.elect()
    cluster.run_for(0.2)
    deposed, forgetful, *voters = (node for node in cluster.nodes.values() if node is not first)
    term = first.driver.raw.raft.term
    connect_only(cluster, first, forgetful)
    first.driver.raw.propose_entries([b""] * 4)
    cluster.run_for(0.1)
    index = forgetful.storage.last_index()

    connect_only(cluster, deposed, *voters)
    win(cluster, deposed, term + 1)
    for _ in range(writes):
        deposed.driver.raw.propose(b"")
    deposed.pause()
    committed = deposed.driver.committed_index

    connect_only(cluster, first, forgetful, *voters)
    forgetful.disk_delay_ms = 60_000
    win(cluster, first, term + 2)
    cluster.run_until(lambda: forgetful.driver.applied_index == index)
    forgetful.take_checkpoint()
    forgetful.crash()
    forgetful.disk_delay_ms = 1
    connect_only(cluster, deposed, forgetful)
    forgetful.start()
    assert (forgetful.driver.raw.raft.term, forgetful.driver.committed_index) == (term, index)

    deposed.resume()
    cluster.run_for(0.2)
    assert forgetful.driver.raw.raft.lead == deposed.id
    assert (deposed.failures, deposed.driver.committed_index) == ([], committed)

    cluster.cut.clear()
    cluster.run_until(lambda: deposed.driver.applied_index > index)
    outcomes = cluster.put(deposed.id, "k")
    cluster.run_until(lambda: was_applied(outcomes))
    assert not any(node.failures for node in cluster.nodes.values())
