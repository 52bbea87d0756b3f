"""Nodes whose addresses change, in a simulated cluster: how other nodes learn the new ones, and what is
recorded."""

from __future__ import annotations

import msgspec
import pytest

from chaos.sim.world.members import MemberCluster
from raftstate.server.node.members.addresses import UNKNOWN_LEADER_NS
from raftstate.server.node.peers.messages import AddMember, Announce
from tests.server.node.members.rig import follower_of, write


def test_a_node_that_was_away_while_the_leader_moved_learns_the_leader_s_new_address() -> None:
    cluster = MemberCluster(3, 20)
    away = follower_of(cluster)
    cluster.crash(away.id)
    leader = cluster.elect()
    leader.crash()
    leader.addresses = ("moved:1", "moved:2")
    leader.start()
    cluster.run_until(
        lambda: "moved:1" in {each.peer_address for each in cluster.elect().driver.applied.members}
    )
    leader = cluster.elect()
    if leader.addresses[0] != "moved:1":
        leader.driver.transfer_leader(next(id for id in (1, 2, 3) if id not in (leader.id, away.id)))
        cluster.run_until(lambda: (new := cluster.leader()) is not None and new.addresses[0] == "moved:1")
    leader = cluster.elect()
    write(cluster, "k", 3)
    cluster.cut.add((away.id, leader.id))  # its answers go to the leader's old address
    away.start()
    cluster.run_until(lambda: leader.id in away.membership.addresses.announced)
    assert away.membership.addresses.announced[leader.id].peer_address == "moved:1"


def test_a_leader_announces_its_address_to_a_member_whose_own_connection_broke() -> None:
    # Only the member's connection to the leader broke. The leader's own connection stands, so it dials no new
    # one that would announce its address.
    cluster = MemberCluster(3, 20)
    leader, silent = cluster.elect(), follower_of(cluster)
    told: list[tuple[int, Announce]] = []
    silent.driver._handlers[Announce] = lambda sender, body: told.append((sender, body))
    cluster.cut.add((silent.id, leader.id))
    leader.driver.link_lost(silent.id)
    cluster.run_until(lambda: (leader.id, Announce(*leader.addresses)) in told)


def test_a_moved_node_announces_its_address_though_the_leader_s_connection_to_it_broke() -> None:
    cluster = MemberCluster(3, 20)
    leader, moved = cluster.elect(), follower_of(cluster)
    [other] = [node for node in cluster.nodes.values() if node not in (leader, moved)]
    cluster.cut |= {(moved.id, other.id), (other.id, moved.id)}
    cluster.crash(moved.id)
    moved.addresses = ("moved:1", "moved:2")
    moved.start()
    moved.driver.link_lost(leader.id)
    cluster.run_until(lambda: "moved:1" in {member.peer_address for member in leader.driver.applied.members})


def test_a_leader_learns_the_address_of_a_moved_node_through_another_member() -> None:
    cluster = MemberCluster(3, 21)
    leader = cluster.elect()
    moved = follower_of(cluster)
    moved.crash()
    moved.addresses = ("moved:1", "moved:2")
    cluster.cut |= {(leader.id, moved.id), (moved.id, leader.id)}  # as if the leader had moved, too
    moved.start()
    cluster.run_until(lambda: "moved:1" in {member.peer_address for member in leader.driver.applied.members})


@pytest.mark.parametrize("at_leader", [True, False])
def test_the_new_addresses_of_a_restarted_node_are_recorded(
    at_leader: bool,
) -> None:
    cluster = MemberCluster(3, 18)
    node = cluster.elect() if at_leader else follower_of(cluster)
    cluster.crash(node.id)
    node.addresses = ("other:9", "other:8")
    node.start()
    cluster.run_until(
        lambda: all(
            (record := each.driver.applied.member(node.id)) is not None
            and (record.peer_address, record.client_address) == ("other:9", "other:8")
            for each in cluster.nodes.values()
        )
    )
    assert all(each.changes_seen for each in cluster.nodes.values())
    index = cluster.elect().driver.raw.raft.raft_log.last_index()
    cluster.run_for(3)
    assert cluster.elect().driver.raw.raft.raft_log.last_index() == index  # the change is proposed only once


@pytest.mark.parametrize("both", [True, False])
def test_nodes_that_exchanged_their_addresses_are_recorded_at_the_new_ones(both: bool) -> None:
    cluster = MemberCluster(3, 18)
    leader = cluster.elect()
    others = [node for node in cluster.nodes.values() if node is not leader]
    records = [leader.driver.applied.member(node.id) for node in others]
    for node, record in zip(others, reversed(records), strict=True):
        assert record is not None
        cluster.crash(node.id)
        node.addresses = (record.peer_address if both else node.addresses[0], record.client_address)
    for node in others:
        node.start()

    def recorded() -> bool:
        members = {member.id: member for member in cluster.elect().driver.applied.members}
        return all(
            (members[node.id].peer_address, members[node.id].client_address) == node.addresses
            for node in others
        )

    cluster.run_until(recorded)


def test_a_new_member_gets_the_current_address_of_the_leader() -> None:
    # The record of a store that was embedded has no address. Without the current one, a new member could not
    # answer its leader.
    cluster = MemberCluster(1, 18)
    node = cluster.elect()
    cluster.crash(node.id)
    node.addresses = ("other:9", "other:8")
    node.start()
    changed = cluster.changed(cluster.elect().id, AddMember("n2", "h2:1", "h2:2"))
    record = next(member for member in changed.members if member.id == node.id)
    assert (record.peer_address, record.client_address) == ("other:9", "other:8")


def test_a_node_that_follows_a_leader_it_has_never_heard_of_says_what_to_do(
    caplog: pytest.LogCaptureFixture,
) -> None:
    cluster = MemberCluster(3, 1)
    leader = cluster.elect()
    node = cluster.nodes[leader.id % 3 + 1]
    cluster.run_until(lambda: node.driver.raw.raft.lead == leader.id)
    cluster.run_for(UNKNOWN_LEADER_NS / 1e9 + 1)
    assert "never heard of" not in caplog.text
    known = node.driver.applied
    others = tuple(member for member in known.members if member.id != leader.id)
    node.driver.applied = msgspec.structs.replace(known, members=others)
    cluster.run_for(UNKNOWN_LEADER_NS / 1e9 + 2)
    assert caplog.text.count("never heard of") == 1
    assert f"`raftstate member replace n{node.id} --out DIR`" in caplog.text
