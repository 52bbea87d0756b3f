"""Which peers may connect, and which of their messages are accepted."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from chaos.sim.world.cluster import CLUSTER_ID
from chaos.sim.world.members import MemberCluster, MemberNode
from chaos.sim.world.memory_tables import MemoryTables
from raftstate.errors import FailedPreconditionError
from raftstate.server.machine.machine import Machine
from raftstate.server.machine.types import MACHINE_VERSION, Member, MemberChange
from raftstate.server.node.members.change_rules import _encode
from raftstate.server.node.members.peer_access import OwnMember, PeerAccess
from raftstate.server.node.peers.frames import Channel, Hello, Reason
from raftstate.server.node.peers.messages import RemoveMembers, ReplaceMember, TransferLeader
from raftstate.server.raft.types import ConfChangeSingle, ConfChangeType, ConfChangeV2, Message, MessageType

COUNTED = (
    MessageType.APP_RESP,
    MessageType.HEARTBEAT_RESP,
    MessageType.VOTE_RESP,
    MessageType.PRE_VOTE_RESP,
    MessageType.READ_INDEX,
)
ASKED = (MessageType.VOTE, MessageType.PRE_VOTE, MessageType.TIMEOUT_NOW)
SAID = (MessageType.APP, MessageType.HEARTBEAT, MessageType.READ_INDEX_RESP)


def accepted_types(node: MemberNode, peer: int, incarnation: int) -> set[MessageType]:
    """Return the types of messages that a node accepts from this incarnation of a peer."""
    takes = node.membership.peer_access.takes
    return {kind for kind in MessageType if takes(peer, incarnation, Message(kind))}


def hello(sender: int, incarnation: int = 1, *, to: int = 1, cluster: int = CLUSTER_ID) -> Hello:
    return Hello(cluster, sender, incarnation, to, Channel.BULK, MACHINE_VERSION)


def replacement(id: int, incarnation: int) -> ConfChangeV2:
    record = Member(id, incarnation, f"n{id}", f"h{id}:1", f"h{id}:2", learner=True, promote=True)
    change = ConfChangeSingle(ConfChangeType.ADD_LEARNER_NODE, id)
    return ConfChangeV2(changes=(change,), context=_encode(MemberChange([record])))


@pytest.mark.case(59)
def test_a_refused_peer_is_told_the_reason() -> None:
    peer_access = MemberCluster(3, 1).nodes[1].membership.peer_access
    wrong = peer_access.admit(hello(2, cluster=78))
    assert (wrong.refusal, wrong.reason) == (
        "this node is of cluster 000000000000004d, the caller of 000000000000004e",
        Reason.WRONG_CLUSTER,
    )
    other = peer_access.admit(hello(2, to=3))
    assert (other.refusal, other.reason) == ("this is node 1, but the caller expects node 3", Reason.NOT_ME)
    assert peer_access.admit(hello(1)).refusal == "node 1 is this node itself"
    welcome = peer_access.admit(hello(2))
    assert (welcome.refusal, welcome.incarnation) == ("", 1)


@pytest.mark.case(19)
def test_messages_of_a_replaced_incarnation_do_not_count_once_the_replacement_is_committed() -> None:
    """The core uses the new configuration at once, but the entry may be applied much later."""
    node = MemberCluster(3, 2).nodes[1]
    assert accepted_types(node, 2, 1) == set(MessageType)
    assert node.membership.peer_access.configuration_changed(replacement(2, 2)) == [2]
    assert accepted_types(node, 2, 1) == set()
    assert not node.membership.peer_access.takes(2, 1, TransferLeader(1))
    assert accepted_types(node, 2, 2) == set(MessageType)
    refused = node.membership.peer_access.admit(hello(2, 1))
    assert (refused.reason, refused.incarnation) == (Reason.REPLACED, 2)
    assert node.membership.peer_access.configuration_changed(replacement(2, 2)) == []


@pytest.mark.case(19)
@pytest.mark.parametrize(("peer", "incarnation"), [(2, 2), (9, 1)])
def test_a_node_that_is_behind_follows_unknown_peers_but_does_not_count_their_answers(
    peer: int, incarnation: int
) -> None:
    """All members that it knows may have left meanwhile, so it must follow others. But a vote of a new
    incarnation does not count as a vote of its predecessor."""
    node = MemberCluster(3, 3).nodes[1]
    assert node.membership.peer_access.admit(hello(peer, incarnation)).refusal == ""
    assert accepted_types(node, peer, incarnation) == set(MessageType) - set(COUNTED)


@pytest.mark.case(19)
def test_an_empty_node_admits_all_peers_of_its_cluster_and_does_not_vote() -> None:
    cluster = MemberCluster(3, 4)
    cluster.elect()
    node = cluster.make_node(4)
    node.checkpoint = MemoryTables()
    Machine.blank(node.checkpoint, CLUSTER_ID)
    cluster.nodes[4] = node
    node.start()
    peer_access = node.membership.peer_access
    assert [peer_access.admit(hello(peer, to=4)).refusal for peer in (1, 2, 3, 9)] == [""] * 4
    assert peer_access.admit(hello(1, to=4, cluster=78)).reason == Reason.WRONG_CLUSTER
    assert accepted_types(node, 1, 1) == set(MessageType) - set(COUNTED) - set(ASKED)
    assert set(SAID) <= accepted_types(node, 1, 1)
    assert not node.driver.health.may_lead
    assert "n4 is new to the cluster" in node.driver.health.alarms[0]


@pytest.mark.case(18)
def test_a_node_that_was_removed_is_turned_away_and_does_not_start_again() -> None:
    cluster = MemberCluster(3, 5)
    leader = cluster.elect()
    gone = next(node for node in cluster.nodes.values() if node is not leader)
    cluster.changed(leader.id, RemoveMembers([f"n{gone.id}"]))
    cluster.run_for(1)
    refused = leader.membership.peer_access.admit(hello(gone.id, to=leader.id))
    assert (refused.reason, refused.refusal) == (
        Reason.REMOVED,
        f"node {gone.id} was removed from the cluster",
    )
    assert accepted_types(leader, gone.id, 1) == set()
    own = OwnMember(CLUSTER_ID, gone.id, 1, f"n{gone.id}", "h:1", "h:2")
    with pytest.raises(FailedPreconditionError, match="was removed from the cluster"):
        PeerAccess(leader.driver, own, Mock(), Mock())  # a start with that state does the same


@pytest.mark.case(19)
def test_a_directory_whose_state_says_that_it_was_replaced_does_not_start() -> None:
    cluster = MemberCluster(3, 6)
    leader = cluster.elect()
    other = next(node for node in cluster.nodes.values() if node is not leader)
    cluster.changed(leader.id, ReplaceMember(f"n{other.id}"))
    cluster.run_for(0.02)
    own = OwnMember(CLUSTER_ID, other.id, 1, f"n{other.id}", "h:1", "h:2")
    with pytest.raises(FailedPreconditionError, match=r"was replaced: this directory is of incarnation 1"):
        PeerAccess(leader.driver, own, Mock(), Mock())


@pytest.mark.gate
def test_a_replaced_node_s_question_does_not_confirm_a_deposed_leader() -> None:
    """The predecessor voted in a later term. The blank node doesn't know that, and follows the old leader."""
    cluster = MemberCluster(3, 1)
    deposed = cluster.elect()
    cluster.run_for(0.2)
    deposed.pause()
    cluster.cut = {way for id in range(1, 5) for way in ((id, deposed.id), (deposed.id, id))}
    cluster.run_until(lambda: cluster.leader() not in (None, deposed))
    leader = cluster.elect()
    (lost,) = set(cluster.ids) - {deposed.id, leader.id}
    cluster.changed(leader.id, RemoveMembers([f"n{deposed.id}"]))
    cluster.add(4)
    cluster.run_until_voters(*sorted((leader.id, lost, 4)))
    cluster.crash(lost)
    members = cluster.changed(leader.id, ReplaceMember(f"n{lost}")).members
    cluster.isolate(lost)
    cluster.cut -= {(deposed.id, lost), (lost, deposed.id)}
    cluster.join(next(member for member in members if member.id == lost))
    sent = set()

    def ask_like_an_older_release(node: MemberNode, _to: int, body: object) -> None:
        if isinstance(body, Message):
            sent.add(body.type)
            if body.type is MessageType.READ_INDEX:
                body.log_term = node.driver.raw.raft.term

    cluster.on_send = ask_like_an_older_release
    deposed.resume()
    cluster.put(deposed.id, "k")
    cluster.read(lost)
    cluster.run_for(0.3)
    assert MessageType.READ_INDEX in sent
    assert MessageType.READ_INDEX_RESP not in sent


@pytest.mark.gate
def test_a_new_incarnation_counts_only_when_the_core_knows_of_the_replacement() -> None:
    """A rebuilt state may be ahead of the core, which still takes the predecessor for a voter."""
    cluster = MemberCluster(5, 7, log_margin=1)
    leader = cluster.elect()
    behind, lost, *_ = (node for node in cluster.nodes.values() if node is not leader)
    cluster.isolate(behind.id)
    cluster.changed(leader.id, ReplaceMember(f"n{lost.id}"))
    behind.membership.peer_access.applied(leader.driver.applied)
    assert accepted_types(behind, lost.id, 2) == set(MessageType) - set(COUNTED)

    cluster.run_until(lambda: leader.storage.first_index() > behind.storage.last_index() + 1)
    cluster.cut.clear()
    cluster.run_until(lambda: behind.driver.applied_index == leader.driver.applied_index)
    assert behind.installed
    assert accepted_types(behind, lost.id, 2) == set(MessageType)
    assert accepted_types(behind, lost.id, 1) == set()
