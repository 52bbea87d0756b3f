"""A follower lets committed entries wait, until its timer or somebody else needs them."""

from __future__ import annotations

import pytest

from chaos.sim.world.cluster import SimCluster, SimNode, was_applied
from raftstate.server.node.consensus.flow import deferral
from raftstate.server.node.startup import APPLYING_BYTES_MAX
from raftstate.server.raft.types import ConfChange, ConfChangeType

WAIT_S = 5


@pytest.fixture(autouse=True)
def _long_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deferral, "LAZY_S", WAIT_S)


def put(cluster: SimCluster, leader: SimNode, value: str = "v") -> int:
    """Write a key, let the followers hear of the commit, and return its index."""
    outcomes = cluster.put(leader.id, "k", value)
    cluster.run_until(lambda: outcomes)
    cluster.run_for(0.2)
    return outcomes[0].index


def waiting() -> tuple[SimCluster, SimNode, SimNode]:
    """Return a cluster, its leader, and a follower on which three entries wait."""
    cluster = SimCluster(3, 1)
    leader = cluster.elect()
    cluster.run_for(WAIT_S + 1)
    follower = next(node for node in cluster.nodes.values() if node is not leader)
    first, _, last = (put(cluster, leader) for _ in range(3))
    assert (follower.driver.applied_index, follower.driver.committed_index) == (first - 1, last)
    return cluster, leader, follower


def test_the_entries_of_one_wait_are_applied_as_one_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, leader, follower = waiting()
    applier, sizes = follower.driver.world.applier, []
    apply = applier.apply
    monkeypatch.setattr(
        applier, "apply", lambda entries, *rest: sizes.append(len(entries)) or apply(entries, *rest)
    )
    cluster.run_for(WAIT_S)
    assert (sizes, follower.driver.applied_index) == ([3], leader.driver.applied_index)


def test_a_read_ends_the_wait() -> None:
    cluster, leader, follower = waiting()
    outcomes = cluster.read(follower.id)
    cluster.run_until(lambda: outcomes, seconds=0.2)
    assert follower.driver.applied_index == leader.driver.applied_index


def test_waiting_for_an_entry_applies_it_at_once() -> None:
    _, leader, follower = waiting()
    outcomes = []
    follower.driver.wait_for(leader.driver.applied_index, 10**9, outcomes.append)
    assert [type(outcome) for outcome in outcomes] == [int]


def test_a_part_that_follows_ends_the_wait_and_prevents_the_next() -> None:
    cluster, leader, follower = waiting()
    follower.driver.is_followed = lambda: True
    for _ in range(2):
        assert put(cluster, leader) == follower.driver.applied_index


def test_many_arriving_bytes_end_the_wait() -> None:
    cluster, leader, follower = waiting()
    before = leader.driver.applied_index
    put(cluster, leader, "v" * deferral.ARRIVED_BYTES_MAX)
    assert follower.driver.applied_index == before


def test_a_follower_does_not_wait_for_more_entries_than_a_transaction_takes() -> None:
    cluster, leader, follower = waiting()
    assert put(cluster, leader, "v" * APPLYING_BYTES_MAX) == follower.driver.applied_index


def test_a_change_of_the_members_ends_the_wait() -> None:
    cluster, leader, follower = waiting()
    leader.driver.raw.propose_conf_change(ConfChange(ConfChangeType.UPDATE_NODE, follower.id))
    leader.driver.turn()
    cluster.run_for(0.2)
    assert follower.driver.applied_index == leader.driver.raw.raft.raft_log.last_index()


def test_a_follower_that_takes_leadership_over_does_not_wait() -> None:
    cluster, leader, follower = waiting()
    leader.driver.transfer_leader(follower.id)
    cluster.run_for(0.5)
    assert cluster.leader() is follower
    assert follower.driver.applied_index == follower.driver.raw.raft.raft_log.last_index()


def test_a_former_leader_applies_at_once_while_its_writes_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deferral, "LAZY_S", 60)
    cluster = SimCluster(3, 1)
    old = cluster.elect()
    cluster.run_for(0.5)
    cluster.tamper = lambda _sender, to, _body: [] if to == old.id else [0.001]
    outcomes = cluster.put(old.id, "k")
    cluster.run_until(lambda: cluster.leader() not in (None, old))
    cluster.tamper = None
    cluster.run_until(lambda: outcomes)
    assert was_applied(outcomes)
