"""The membership in a simulated world: nodes are added, promoted, removed, replaced, and refused."""

from __future__ import annotations

import pytest

from chaos.sim.world.cluster import was_applied
from chaos.sim.world.members import MS, MemberCluster, halted
from chaos.sim.world.sender import Sender
from raftstate.server.machine.reader import Reader
from raftstate.server.machine.rows.user_records import PutUser
from raftstate.server.machine.types import ChangeUsers, Code
from raftstate.server.node.members import change_rules
from raftstate.server.node.members.wiped_peers import WipedPeers
from raftstate.server.node.peers.messages import (
    AddMember,
    Announce,
    MembersChanged,
    Outcome,
    PromoteMember,
    Rejected,
    RemoveMembers,
    ReplaceMember,
    ReplaceRequest,
)
from raftstate.server.raft.types import ConfChange, ConfChangeType, ConfState, Message, MessageType
from tests.server.node.members.rig import agree, follower_of, write
from tests.support.seeds import seeds


@pytest.mark.parametrize("at_leader", [True, False])
def test_a_node_that_was_added_joins_as_a_learner_and_is_promoted_when_it_has_caught_up(
    at_leader: bool,
) -> None:
    cluster = MemberCluster(3, 1)
    asked = cluster.elect() if at_leader else follower_of(cluster)
    changed = cluster.changed(asked.id, AddMember("n4", "h4:7101", "h4:7001"))
    assert changed.ids == [4]
    added = changed.members[-1]
    assert (added.name, added.learner, added.promote, added.incarnation) == ("n4", True, True, 1)
    cluster.run_for(1)
    assert cluster.elect().driver.applied.conf_state == ConfState(voters=(1, 2, 3), learners=(4,))
    node = cluster.join(added)
    cluster.run_until_voters(1, 2, 3, 4)
    assert cluster.elect().driver.applied.member(4) == added.__class__(4, 1, "n4", "h4:7101", "h4:7001")
    outcomes = cluster.put(4, "k", "v")
    cluster.run_until(lambda: outcomes)
    assert was_applied(outcomes)
    cluster.run_until(lambda: Reader(node.tables).get(b"k"))


def test_a_change_through_a_node_that_does_not_know_the_users_yet_is_refused() -> None:
    cluster = MemberCluster(3, 1)
    leader, behind = cluster.elect(), follower_of(cluster)
    cluster.drop_appends_to.add(behind.id)
    closed: list[Outcome] = []
    root = ChangeUsers(PutUser("root", ["admin"], is_new=True))
    leader.driver.submit(root, 1, 5_000 * MS, closed.append)
    cluster.run_until(lambda: closed)
    removed = cluster.change(behind.id, RemoveMembers([f"n{leader.id}"]))
    cluster.run_until(lambda: removed)
    [outcome] = removed
    assert isinstance(outcome, Rejected)
    assert (outcome.fault.code, outcome.applied_never) == (Code.NO_LEADER, True)
    assert "did not know the cluster's users yet" in outcome.fault.message
    cluster.drop_appends_to.clear()
    cluster.run_until(lambda: not behind.driver.applied.users.is_open)
    cluster.changed(behind.id, RemoveMembers([f"n{leader.id}"]))


def test_a_change_that_waits_while_the_cluster_is_closed_is_refused() -> None:
    """The cluster was still open when the change was asked for, so its caller did not have to log in."""
    cluster = MemberCluster(3, 1)
    leader = cluster.elect()
    cluster.run_for(1)
    first = cluster.change(leader.id, AddMember("n4", "h4:1", "h4:2"))
    closed: list[Outcome] = []
    root = ChangeUsers(PutUser("root", ["admin"], is_new=True))
    leader.driver.submit(root, 1, 5_000 * MS, closed.append)
    waiting = cluster.change(leader.id, AddMember("n5", "h5:1", "h5:2"))
    cluster.run_until(lambda: first and closed and waiting)
    assert isinstance(first[0], MembersChanged)
    assert isinstance(waiting[0], Rejected)
    assert (waiting[0].fault.code, waiting[0].applied_never) == (Code.NO_LEADER, True)


def test_a_learner_that_was_added_without_promotion_votes_only_after_a_manual_promotion() -> None:
    cluster = MemberCluster(3, 2)
    cluster.elect()
    cluster.add(4, promote=False)
    cluster.run_for(3)
    assert cluster.voters() == (1, 2, 3)
    cluster.changed(follower_of(cluster).id, PromoteMember("n4"))
    cluster.run_until_voters(1, 2, 3, 4)


def test_a_single_node_grows_to_three() -> None:
    cluster = MemberCluster(1, 3)
    cluster.elect()
    cluster.add(2)
    cluster.run_until_voters(1, 2)
    cluster.add(3)
    cluster.run_until_voters(1, 2, 3)
    cluster.crash(cluster.elect().id)
    outcomes = cluster.put(cluster.elect().id, "k")
    cluster.run_until(lambda: outcomes)
    assert was_applied(outcomes)


@pytest.mark.case(18)
@pytest.mark.parametrize("seed", seeds(2, 5))
def test_a_removed_node_halts_with_the_reason_and_causes_no_election(seed: int) -> None:
    cluster = MemberCluster(4, seed)
    leader = cluster.elect()
    gone = follower_of(cluster)
    cluster.isolate(gone.id)
    cluster.run_for(2)
    leader = cluster.elect()
    changed = cluster.changed(leader.id, RemoveMembers([f"n{gone.id}"]))
    assert changed.ids == [gone.id]
    cluster.run_until_voters(*(id for id in (1, 2, 3, 4) if id != gone.id))
    term = leader.driver.raw.raft.term
    cluster.run_for(2)
    assert gone.running
    cluster.cut.clear()
    cluster.run_for(3)
    assert (cluster.leader(), leader.driver.raw.raft.term) == (leader, term)
    assert "was removed from the cluster" in halted(gone)


@pytest.mark.parametrize("seed", seeds(2, 5))
def test_several_members_leave_in_one_joint_change_that_ends_by_itself(seed: int) -> None:
    cluster = MemberCluster(5, seed)
    leader = cluster.elect()
    leaving = [id for id in cluster.ids if id != leader.id][:2]
    changed = cluster.changed(leader.id, RemoveMembers([f"n{id}" for id in leaving]))
    assert [member.id for member in changed.members] == [id for id in (1, 2, 3, 4, 5) if id not in leaving]
    cluster.run_until_voters(*(id for id in (1, 2, 3, 4, 5) if id not in leaving))
    cluster.run_for(1)
    assert all("was removed" in halted(cluster.nodes[id]) for id in leaving)


@pytest.mark.case(20)
@pytest.mark.parametrize("seed", seeds(4, 20))
def test_a_leader_removes_itself_and_another_leads_soon(seed: int) -> None:
    cluster = MemberCluster(3, seed)
    leader = cluster.elect()
    changed = cluster.changed(leader.id, RemoveMembers([f"n{leader.id}"]))
    began_ns = cluster.time.now_ns
    assert leader.id not in [member.id for member in changed.members]
    cluster.run_until(lambda: (new := cluster.leader()) is not None and new is not leader)
    assert cluster.time.now_ns - began_ns < 200 * MS
    outcomes = cluster.put(cluster.elect().id, "after")
    cluster.run_until(lambda: outcomes)
    assert was_applied(outcomes)
    assert leader.id not in cluster.voters()
    cluster.run_for(1)
    assert "was removed" in halted(leader)


@pytest.mark.parametrize("seed", seeds(2, 5))
def test_a_leader_that_removed_itself_may_still_get_reports_of_its_log_writes(seed: int) -> None:
    cluster = MemberCluster(3, seed)
    leader = cluster.elect()
    cluster.run_for(0.2)
    leader.disk_delay_ms = 10
    # A stored log may have such an entry.
    leader.driver.raw.propose_conf_change(ConfChange(ConfChangeType.REMOVE_NODE, leader.id))
    for number in range(60):
        cluster.put(leader.id, f"k{number}")
        cluster.run_for(0.001)
    cluster.run_for(1)
    assert leader.id not in leader.driver.raw.raft.tracker.progress
    assert [str(failure) for failure in leader.failures if "was removed" not in str(failure)] == []


def test_a_leader_that_removed_itself_refuses_writes_at_once() -> None:
    cluster = MemberCluster(3, 4)
    leader = cluster.elect()
    cluster.changed(leader.id, RemoveMembers([f"n{leader.id}"]))
    outcomes = cluster.put(leader.id, "k")
    assert isinstance(outcomes[0], Rejected)
    assert outcomes[0].applied_never
    assert "was removed" in outcomes[0].fault.message


@pytest.mark.case(19)
@pytest.mark.parametrize("seed", seeds(3, 10))
def test_a_wiped_node_comes_back_as_a_new_incarnation_and_votes_once_it_has_caught_up(seed: int) -> None:
    cluster = MemberCluster(3, seed)
    leader = cluster.elect()
    lost = follower_of(cluster)
    write(cluster, "before", 30)
    cluster.crash(lost.id)
    write(cluster, "meanwhile", 30)
    changed = cluster.changed(cluster.elect().id, ReplaceMember(f"n{lost.id}"))
    record = next(member for member in changed.members if member.id == lost.id)
    assert (record.incarnation, record.learner, record.promote) == (2, True, True)
    state = leader.driver.applied.conf_state
    assert (state.learners, lost.id in state.voters) == ((lost.id,), False)
    assert leader.driver.raw.raft.tracker.progress[lost.id].match == 0
    node = cluster.join(record)
    cluster.run_until_voters(1, 2, 3)
    assert (record.incarnation, len(node.installed)) == (2, 1)
    write(cluster, "after", 5)
    assert agree(cluster) == {"before": 30, "meanwhile": 30, "after": 5}


@pytest.mark.gate
@pytest.mark.case(19)
@pytest.mark.case(19)
def test_an_old_directory_that_is_started_by_mistake_does_not_replace_its_successor() -> None:
    """The old directory has lost its log, and asks to be replaced. It also asks just after elections, when
    the new leader has not heard from any node yet."""
    cluster = MemberCluster(3, 3)
    changed = cluster.changed(cluster.elect().id, ReplaceMember("n3"))
    successor = cluster.join(next(member for member in changed.members if member.id == 3))
    cluster.run_until_voters(1, 2, 3)
    for node in cluster.nodes.values():
        WipedPeers(node.driver, Sender(node, node.epoch), node.membership)
    for _ in range(60):
        leader = cluster.elect()
        leader.driver.transfer_leader(leader.id % 2 + 1)
        for _ in range(8):
            cluster.run_for(0.05)
            for node in (cluster.nodes[1], cluster.nodes[2]):
                node.receive(3, ReplaceRequest(1, "old:9", 7, True))
    assert cluster.elect().driver.applied.member(3).incarnation == 2  # type: ignore[union-attr]
    assert successor.failures == []
    assert all(node.membership.addresses.announced == {} for node in cluster.nodes.values())


def test_messages_of_a_replaced_incarnation_do_not_count_and_it_halts() -> None:
    cluster = MemberCluster(3, 7)
    leader = cluster.elect()
    old = follower_of(cluster)
    other = next(id for id in (1, 2, 3) if id not in (old.id, leader.id))
    cluster.run_until(lambda: old.driver.applied.birth)
    cluster.isolate(old.id)
    cluster.run_for(2)
    cluster.changed(cluster.elect().id, ReplaceMember(f"n{old.id}"))
    # The acknowledgements of the old node don't count, even where they would complete a majority.
    cluster.cut.clear()
    cluster.isolate(other)
    outcomes = cluster.put(cluster.elect().id, "k", timeout_s=60)
    cluster.run_for(2)
    assert outcomes == []
    assert "was replaced" in halted(old)
    assert "incarnation 2" in halted(old)


def test_a_replacement_that_is_asked_for_twice_is_made_once_if_the_incarnation_is_named() -> None:
    cluster = MemberCluster(3, 8)
    lost = follower_of(cluster)
    cluster.crash(lost.id)
    leader = cluster.elect()
    for already in (False, True):
        changed = cluster.changed(leader.id, ReplaceMember(f"n{lost.id}", incarnation=1))
        record = next(member for member in changed.members if member.id == lost.id)
        assert (changed.already, record.incarnation) == (already, 2)


@pytest.mark.gate
@pytest.mark.case(21)
def test_a_learner_far_behind_is_not_promoted_by_hand_or_by_itself(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(change_rules, "PROMOTE_LAG_MAX", 5)
    cluster = MemberCluster(3, 9)
    leader = cluster.elect()
    cluster.drop_appends_to = {4}  # node 4 gets the snapshot, and then no entry
    changed = cluster.changed(leader.id, AddMember("n4", "h4:7101", "h4:7001"))
    refused = cluster.refusal(leader.id, PromoteMember("n4"))
    assert refused.fault.code is Code.FAILED_PRECONDITION
    assert "n4 does not answer the leader" in refused.fault.message
    node = cluster.join(changed.members[-1])
    for n in range(100):
        write(cluster, f"load/{n}", 1)
        cluster.run_for(0.02)
    assert node.membership.peer_access.joined
    refused = cluster.refusal(leader.id, PromoteMember("n4"))
    assert "entries behind" in refused.fault.message
    assert "the limit is 5; wait until it has caught up" in refused.fault.message
    assert cluster.voters() == (1, 2, 3)
    cluster.drop_appends_to = set()
    cluster.run_until_voters(1, 2, 3, 4)


@pytest.mark.case(22)
def test_a_removal_that_would_lose_the_quorum_is_refused_with_the_reason() -> None:
    cluster = MemberCluster(3, 10)
    leader = cluster.elect()
    dead, alive = (id for id in (1, 2, 3) if id != leader.id)
    cluster.crash(dead)
    cluster.run_for(2)
    refused = cluster.refusal(leader.id, RemoveMembers([f"n{alive}"]))
    assert refused.fault.code is Code.FAILED_PRECONDITION
    assert f"without n{alive} the cluster would lose its quorum" in refused.fault.message
    assert f"2 voters, of which 2 must answer, and 1 do (not n{dead})" in refused.fault.message
    cluster.changed(leader.id, RemoveMembers([f"n{dead}"]))
    assert len(cluster.voters()) == 2
    refused = cluster.refusal(leader.id, RemoveMembers([f"n{leader.id}", f"n{alive}"]))
    assert "no voter would be left" in refused.fault.message


def test_a_replacement_without_a_quorum_of_the_others_is_refused() -> None:
    cluster = MemberCluster(2, 11)
    leader = cluster.elect()
    other = 3 - leader.id
    refused = cluster.refusal(leader.id, ReplaceMember(f"n{other}"))
    assert f"without n{other} 1 of 2 voters answer, and 2 must" in refused.fault.message
    assert "leads" in cluster.refusal(leader.id, ReplaceMember(f"n{leader.id}")).fault.message


@pytest.mark.case(16)
def test_while_a_change_is_under_way_another_waits_and_is_refused_if_it_takes_too_long() -> None:
    cluster = MemberCluster(3, 12)
    leader = cluster.elect()
    add = [AddMember(f"n{number}", f"h{number}:1", f"h{number}:2") for number in (4, 5)]
    first, second = (cluster.change(leader.id, request) for request in add)
    cluster.run_until(lambda: first and second)
    assert all(isinstance(outcome[0], MembersChanged) for outcome in (first, second))
    assert [member.name for member in leader.driver.applied.members] == ["n1", "n2", "n3", "n4", "n5"]
    # Without a quorum the first change can't end.
    for other in (1, 2, 3):
        if other != leader.id:
            cluster.nodes[other].pause()
    began_ns = cluster.time.now_ns
    stuck = cluster.change(leader.id, RemoveMembers(["n4"]), timeout_s=1)
    before = leader.driver.raw.raft.raft_log.last_index()
    refused = cluster.change(leader.id, RemoveMembers(["n5"]), timeout_s=0.2)
    cluster.run_until(lambda: refused)
    assert isinstance(refused[0], Rejected)
    assert refused[0].applied_never
    assert "another membership change is under way" in refused[0].fault.message
    assert leader.driver.raw.raft.raft_log.last_index() == before
    cluster.run_until(lambda: stuck)
    assert isinstance(stuck[0], Rejected)
    assert (stuck[0].applied_never, stuck[0].fault.code) == (False, Code.UNKNOWN_OUTCOME)
    assert cluster.time.now_ns - began_ns < 1_100 * MS


@pytest.mark.gate
@pytest.mark.case(15)
def test_no_change_begins_before_the_leader_has_committed_an_entry_of_its_term() -> None:
    cluster = MemberCluster(3, 13)
    old = cluster.elect()
    new = follower_of(cluster)
    for node in cluster.nodes.values():
        node.disk_delay_ms = 30
    cluster.crash(old.id)
    cluster.run_until(lambda: new.driver.raw.raft.lead != old.id and cluster.leader())
    leader = cluster.elect()
    raft = leader.driver.raw.raft
    assert raft.raft_log.term_or_zero(raft.raft_log.committed) < raft.term
    before = raft.raft_log.last_index()
    outcomes = cluster.change(leader.id, AddMember("n4", "h4:1", "h4:2"))
    assert raft.raft_log.last_index() == before
    cluster.run_until(lambda: outcomes)
    assert isinstance(outcomes[0], MembersChanged)


@pytest.mark.case(15)
def test_a_leader_that_can_t_commit_an_entry_of_its_term_says_so() -> None:
    cluster = MemberCluster(3, 13)
    leader = cluster.elect()
    cluster.isolate(leader.id)
    raft = leader.driver.raw.raft
    assert raft.raft_log.term_or_zero(raft.raft_log.committed) < raft.term
    outcomes = cluster.change(leader.id, AddMember("n4", "h4:1", "h4:2"), timeout_s=0.1)
    cluster.run_until(lambda: outcomes)
    assert isinstance(outcomes[0], Rejected)
    assert (outcomes[0].applied_never, outcomes[0].fault.code) == (True, Code.NO_LEADER)
    assert "has not committed an entry of it yet" in outcomes[0].fault.message


def test_a_change_without_a_leader_is_refused_as_not_applied() -> None:
    cluster = MemberCluster(3, 14)
    leader = cluster.elect()
    cluster.isolate(leader.id)
    cluster.run_for(2)
    refused = cluster.refusal(leader.id, RemoveMembers(["n1"]))
    assert refused.fault.code is Code.NO_LEADER


def test_a_change_forwarded_to_a_leader_whose_link_breaks_is_unknown_and_not_sent_again() -> None:
    cluster = MemberCluster(3, 15)
    leader = cluster.elect()
    cluster.run_for(0.1)
    asked = follower_of(cluster)
    cluster.cut.add((leader.id, asked.id))
    outcomes = cluster.change(asked.id, AddMember("n4", "h4:1", "h4:2"))
    cluster.run_for(0.005)
    asked.driver.link_lost(leader.id)
    assert isinstance(outcomes[0], Rejected)
    assert (outcomes[0].applied_never, outcomes[0].fault.code) == (False, Code.UNKNOWN_OUTCOME)
    cluster.cut.clear()
    cluster.run_for(2)
    assert [member.name for member in cluster.elect().driver.applied.members].count("n4") == 1


def test_a_change_waits_while_the_newest_applied_entry_of_the_leader_is_damaged() -> None:
    # The leader reads the term of this entry to see whether it may begin a change. The damage must delay the
    # request, and not end it without an answer.
    cluster = MemberCluster(3, 19)
    write(cluster, "before", 3)
    leader = cluster.elect()
    for node in cluster.nodes.values():
        if node is not leader:
            cluster.cut |= {(leader.id, node.id), (node.id, leader.id)}  # no node can repair the entry yet
    # The term of the last entry is cached, so a later entry must follow the damaged one.
    cluster.put(leader.id, "later", "v")
    cluster.run_for(0.05)
    leader.storage.rotten.add(leader.driver.applied_index)
    outcomes: list[object] = []
    leader.membership.submit(AddMember("n4", "h4:1", "h4:2"), 5 * 10**9, outcomes.append)
    leader.receive(follower_of(cluster).id, Announce("b:1", "b:2"))
    assert outcomes == []
    cluster.cut.clear()
    cluster.run_until(lambda: outcomes)
    assert isinstance(outcomes[0], MembersChanged)


def test_a_change_that_another_leader_overwrote_is_refused_as_not_applied() -> None:
    cluster = MemberCluster(3, 16)
    old = cluster.elect()
    cluster.run_for(0.1)
    cluster.isolate(old.id)
    appended = cluster.change(old.id, AddMember("n4", "h4:1", "h4:2"), timeout_s=60)
    cluster.run_until(lambda: (new := cluster.leader()) is not None and new is not old)
    write(cluster, "k", 3)
    cluster.cut.clear()
    cluster.run_until(lambda: appended)
    assert isinstance(appended[0], Rejected)
    assert appended[0].applied_never
    assert cluster.voters() == (1, 2, 3)
    assert old.names == ["n1", "n2", "n3"]


def test_an_embedded_node_refuses_membership_changes() -> None:
    cluster = MemberCluster(1, 19)
    node = cluster.elect()
    node.membership._own = node.membership._own._replace(alone=True)
    refused = cluster.refusal(node.id, AddMember("n2", "h2:1", "h2:2"))
    assert "raftstate serve --data DIR" in refused.fault.message


@pytest.mark.gate
@pytest.mark.case(23)
def test_a_member_that_missed_a_change_learns_the_configuration_from_the_snapshot() -> None:
    cluster = MemberCluster(3, 20)
    behind = follower_of(cluster)
    cluster.isolate(behind.id)
    cluster.run_for(2)
    cluster.add(4)
    cluster.run_until(lambda: cluster.voters() == (1, 2, 3, 4))
    for n in range(60):
        write(cluster, f"cut/{n}", 1)
    leader = cluster.elect()
    cluster.run_until(lambda: leader.storage.first_index() > behind.storage.last_index() + 1)
    cluster.cut.clear()
    expected = ConfState(voters=(1, 2, 3, 4))
    cluster.run_until(lambda: behind.driver.applied.conf_state == expected)
    assert len(behind.installed) == 1
    assert behind.driver.raw.raft.tracker.conf_state() == expected


def test_a_leader_hands_over_while_a_removal_waits_to_be_applied() -> None:
    cluster = MemberCluster(3, 1)
    leader = cluster.elect()
    cluster.run_for(1)
    leaving = next(id for id in cluster.ids if id != leader.id)
    leader.state_is_full = True  # entries are committed but not applied
    cluster.change(leader.id, RemoveMembers([f"n{leaving}"]))
    cluster.run_until(lambda: leaving not in leader.driver.raw.raft.tracker.voter_nodes())
    assert leaving in leader.driver.applied.conf_state.voters
    leader.driver.health.limit("disk", "full", may_lead=False)
    other = next(id for id in cluster.ids if id not in (leader.id, leaving))
    cluster.run_until(lambda: leader.driver.raw.raft.lead == other)


@pytest.mark.case(19)
def test_an_empty_node_survives_a_heartbeat_whose_commit_index_is_beyond_its_log() -> None:
    cluster = MemberCluster(3, 1)
    leader = cluster.elect()
    done = cluster.put(leader.id, "key")
    cluster.run_until(lambda: done)
    lost = next(id for id in cluster.ids if id != leader.id)
    cluster.crash(lost)
    cluster.run_for(1)
    changed = cluster.changed(leader.id, ReplaceMember(f"n{lost}"))
    fresh = cluster.join(next(member for member in changed.members if member.id == lost))
    raft = leader.driver.raw.raft
    fresh.receive(
        leader.id, Message(MessageType.HEARTBEAT, to=lost, from_=leader.id, term=raft.term, commit=1)
    )
    assert fresh.failures == []
    cluster.run_until_voters(1, 2, 3)


def test_a_learner_that_is_cut_off_forgets_its_leader() -> None:
    cluster = MemberCluster(3, 5)
    leader = cluster.elect()
    learner = cluster.add(4, promote=False)
    cluster.run_until(lambda: learner.running and not learner.driver.applied.is_blank)
    assert learner.driver.raw.raft.lead == leader.id
    cluster.isolate(learner.id)
    cluster.run_until(lambda: not learner.driver.raw.raft.lead, 2)
    cluster.cut.clear()
    cluster.run_until(lambda: learner.driver.raw.raft.lead == leader.id, 2)
