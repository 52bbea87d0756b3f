"""Changes of members outlast crashes, and don't count on a node whose disk hangs."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from chaos.sim.world.members import MemberCluster
from chaos.sim.world.throttle import HUNG
from raftstate.server.machine.types import Code
from raftstate.server.node.members.wiped_peers import WipedPeers
from raftstate.server.node.peers.messages import (
    ChangeMembersReply,
    PromoteMember,
    Rejected,
    RemoveMembers,
    ReplaceMember,
    ReplaceRequest,
)
from tests.server.node.members.crashes import CHANGES, survive_crashes
from tests.server.node.members.rig import follower_of, write


@pytest.mark.prove
@pytest.mark.timeout(3_600)
@pytest.mark.parametrize("busy", [False, True])
@pytest.mark.parametrize(("kind", "voters"), CHANGES)
def test_a_change_survives_every_crash(kind: str, voters: int, busy: bool) -> None:
    survive_crashes(kind, voters, busy=busy)


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "voters"), CHANGES)
def test_a_change_survives_a_sample_of_crashes(kind: str, voters: int) -> None:
    survive_crashes(kind, voters, busy=True, sample=20)


@pytest.mark.parametrize("kind", ["remove-follower", "remove-leader"])
def test_a_cluster_of_two_shrinks_through_crashes(kind: str) -> None:
    survive_crashes(kind, 2, busy=True, sample=8)


@pytest.mark.case(137)
def test_a_leaving_voter_runs_until_the_last_one_cannot_forget_the_change() -> None:
    cluster = MemberCluster(2, 1)
    leader, leaving = cluster.elect(), follower_of(cluster)
    cluster.run_for(0.2)
    cluster.change(leader.id, RemoveMembers([f"n{leaving.id}"]))
    cluster.run_until(lambda: leader.driver.raw.raft.tracker.is_singleton())
    leader.log_throttle.set(HUNG)
    cluster.run_for(0.05)
    cluster.crash(leader.id)
    leader.log_throttle.set(0)
    cluster.run_for(1)
    leader.start()
    write(cluster, "after", 1)
    assert leaving.running


@pytest.mark.case(138)
def test_a_promotion_is_answered_when_a_majority_has_stored_its_commit() -> None:
    cluster = MemberCluster(2, 1)
    cluster.add(3, promote=False)
    cluster.run_until(lambda: cluster.elect().driver.raw.raft.tracker.progress[3].match)
    changed = cluster.changed(cluster.elect().id, PromoteMember("n3"))
    commits = sorted(node.storage.initial_state()[0].commit for node in cluster.nodes.values())
    assert commits[1] >= changed.index


@pytest.mark.case(139)
def test_a_demoted_node_with_a_longer_log_tells_the_last_voter_of_the_commit() -> None:
    cluster = MemberCluster(2, 1)
    leader, leaving = cluster.elect(), follower_of(cluster)
    cluster.change(leader.id, RemoveMembers([f"n{leaving.id}"]))
    cluster.run_until(lambda: leader.driver.applied.conf_state.learners)
    leader.log_throttle.set(HUNG)
    cluster.run_until(lambda: leaving.storage.last_index() > leader.storage.last_index())
    cluster.crash(leader.id)
    leader.log_throttle.set(0)
    leader.start()
    write(cluster, "after", 1)
    assert leader.driver.applied.conf_state.learners == (leaving.id,)


@pytest.mark.case(141)
@pytest.mark.parametrize("replaces", [False, True])
def test_a_voter_whose_disk_has_just_hung_in_an_idle_cluster_does_not_count(replaces: bool) -> None:
    cluster = MemberCluster(3, 1)
    leader = cluster.elect()
    hung, healthy = (id for id in cluster.ids if id != leader.id)
    cluster.run_for(0.5)
    cluster.nodes[hung].log_throttle.set(HUNG)
    request = ReplaceMember(f"n{healthy}") if replaces else RemoveMembers([f"n{healthy}"])
    fault = cluster.refusal(leader.id, request).fault
    assert (fault.code, fault.message) == (
        Code.FAILED_PRECONDITION,
        f"with this change the cluster could lose its quorum. n{hung} answers, but does not store new entries"
        " in time: look at its disk",
    )
    cluster.changed(leader.id, RemoveMembers([f"n{hung}"]))
    write(cluster, "after", 1)


def test_a_voter_with_a_slow_disk_counts() -> None:
    cluster = MemberCluster(3, 1)
    leader = cluster.elect()
    slow, healthy = (id for id in cluster.ids if id != leader.id)
    cluster.run_for(0.5)
    cluster.nodes[slow].log_throttle.set(0.5)
    cluster.changed(leader.id, RemoveMembers([f"n{healthy}"]))


def slow_and_busy(cluster: MemberCluster, delay_s: float) -> None:
    def keep_writing() -> None:
        if leader := cluster.leader():
            cluster.put(leader.id, "k")
        cluster.time.call_later(delay_s / 4, keep_writing)

    for node in cluster.nodes.values():
        node.log_throttle.set(delay_s)
    keep_writing()


@pytest.mark.gate
@pytest.mark.case(160, 161)
@pytest.mark.parametrize(("leads", "delay_s"), [(False, 4), (True, 2)])
def test_a_voter_is_removed_although_all_disks_are_slow(leads: bool, delay_s: float) -> None:
    cluster = MemberCluster(3, 1)
    leader = cluster.elect()
    cluster.run_for(0.3)
    slow_and_busy(cluster, delay_s)
    cluster.run_for(0.1)
    leaving = leader if leads else follower_of(cluster)
    outcomes = cluster.change(leader.id, RemoveMembers([f"n{leaving.id}"]), timeout_s=60)
    cluster.run_until(lambda: outcomes, 61)
    assert not isinstance(outcomes[0], Rejected)
    assert {member.id for member in outcomes[0].members} == {1, 2, 3} - {leaving.id}


@pytest.mark.gate
def test_a_learner_is_promoted_although_all_disks_are_slow() -> None:
    cluster = MemberCluster(1, 1)
    leader, _ = cluster.elect(), cluster.add(2)
    cluster.run_until(lambda: leader.driver.raw.raft.tracker.progress[2].match)
    slow_and_busy(cluster, 7)
    cluster.run_until_voters(1, 2, seconds=60)


@pytest.mark.gate
def test_a_wiped_node_is_replaced_once_although_all_disks_are_slow() -> None:
    cluster = MemberCluster(3, 1)
    leader, wiped, network = cluster.elect(), follower_of(cluster), Mock()
    WipedPeers(leader.driver, network, leader.membership)
    cluster.run_for(0.3)
    cluster.crash(wiped.id)
    slow_and_busy(cluster, 1.2)
    for _ in range(30):
        leader.receive(wiped.id, ReplaceRequest(1, "", 7, True))
        cluster.run_for(0.5)
    assert network.send.call_args.args[1].incarnation == 2


def test_a_learner_whose_disk_hangs_is_promoted_only_afterwards() -> None:
    cluster = MemberCluster(1, 1)
    leader, learner = cluster.elect(), cluster.add(2)
    cluster.run_until(lambda: leader.driver.raw.raft.tracker.progress[2].match)
    learner.log_throttle.set(HUNG)
    before = leader.storage.last_index()
    cluster.run_for(7)
    assert (cluster.voters(), leader.storage.last_index()) == ((1,), before + 1)
    learner.log_throttle.set(0)
    cluster.run_until_voters(1, 2)


@pytest.mark.case(142)
@pytest.mark.parametrize("asked", [1, 2, 3])
def test_a_leader_hands_over_before_its_removal_whichever_node_is_asked(asked: int) -> None:
    cluster = MemberCluster(3, 1)
    leader = cluster.elect()
    cluster.run_for(0.2)
    outcomes = cluster.change(asked, RemoveMembers([f"n{leader.id}"]))
    cluster.run_until(lambda: cluster.leader() not in (None, leader))
    assert cluster.voters() == (1, 2, 3)
    cluster.run_until(lambda: outcomes)
    assert not isinstance(outcomes[0], Rejected)
    assert leader.id not in [member.id for member in outcomes[0].members]


@pytest.mark.case(163)
def test_a_leader_keeps_its_vote_if_its_successor_s_disk_hangs_after_the_probe() -> None:
    cluster = MemberCluster(3, 1)
    leader = cluster.elect()
    hung, well = (node for node in cluster.nodes.values() if node is not leader)
    cluster.run_for(0.3)
    well.log_throttle.set(0.2)
    outcomes = cluster.change(leader.id, RemoveMembers([f"n{leader.id}"]))
    cluster.run_for(0.05)
    hung.log_throttle.set(HUNG)
    cluster.put(leader.id, "k")
    cluster.run_until(lambda: outcomes)
    assert cluster.voters() == (1, 2, 3)
    assert f"n{hung.id} answers, but does not store" in outcomes[0].fault.message


@pytest.mark.parametrize("delay_s", [0, 0.6])
def test_a_leader_stays_if_nobody_takes_over(delay_s: float) -> None:
    cluster = MemberCluster(2, 1)
    leader = cluster.elect()
    follower_of(cluster).driver.health.limit("state", "wrong", may_lead=False, as_last_resort=True)
    cluster.run_for(0.2)
    if delay_s:
        slow_and_busy(cluster, delay_s)
    refusal = cluster.refusal(leader.id, RemoveMembers([f"n{leader.id}"]))
    assert "none of the voters that would stay has taken leadership over" in refusal.fault.message
    assert cluster.voters() == (1, 2)


def test_a_node_answers_its_own_removal_without_the_leader_s_reply() -> None:
    cluster = MemberCluster(3, 1)
    leader, asked = cluster.elect(), follower_of(cluster)
    cluster.run_for(0.2)
    cluster.tamper = lambda _sender, _to, body: [] if isinstance(body, ChangeMembersReply) else [0.001]
    outcomes = cluster.change(asked.id, RemoveMembers([f"n{asked.id}"]))
    cluster.run_until(lambda: len(leader.names) == 2)
    cluster.cut.add((leader.id, asked.id))
    asked.driver.link_lost(leader.id)
    cluster.run_until(lambda: outcomes)
    assert not isinstance(outcomes[0], Rejected)
    assert [member.name for member in outcomes[0].members] == leader.names


@pytest.mark.parametrize("count", [1, 2])
def test_the_leader_answers_a_removed_node_before_it_ends_their_link(count: int) -> None:
    cluster = MemberCluster(5, 1)
    leader = cluster.elect()
    leaving = [id for id in cluster.ids if id != leader.id][:count]
    cluster.run_for(0.2)
    cluster.drop_appends_to.add(leaving[0])

    def end_link() -> None:
        if len(leader.names) < 5:
            cluster.tamper = lambda _sender, to, _body: [] if to in leaving else [0.001]

    leader.membership._on_changed = end_link
    changed = cluster.changed(leaving[0], RemoveMembers([f"n{id}" for id in leaving]))
    assert {member.id for member in changed.members} == {*cluster.ids} - {*leaving}


@pytest.mark.gate
def test_the_next_change_waits_for_the_end_of_an_answered_removal_on_slow_disks() -> None:
    cluster = MemberCluster(5, 1)
    leader = cluster.elect()
    cluster.run_for(0.2)
    names = [f"n{id}" for id in cluster.ids if id != leader.id]
    for node in cluster.nodes.values():
        node.log_throttle.set(2)
    for leaving in (names[:2], names[2:3]):
        outcomes = cluster.change(leader.id, RemoveMembers(leaving), timeout_s=60)
        cluster.run_until(outcomes.__len__, 61)
        assert not isinstance(outcomes[0], Rejected)


@pytest.mark.case(143)
def test_a_removal_that_ends_after_its_first_step_is_unknown_and_not_refused() -> None:
    cluster = MemberCluster(3, 1)
    leader, leaving = cluster.elect(), follower_of(cluster)
    outcomes = cluster.change(leader.id, RemoveMembers([f"n{leaving.id}"]), timeout_s=2)
    cluster.run_until(lambda: leader.driver.applied.conf_state.learners)
    cluster.isolate(leader.id)
    cluster.run_until(lambda: outcomes)
    assert isinstance(outcomes[0], Rejected)
    assert (outcomes[0].applied_never, outcomes[0].fault.code) == (False, Code.UNKNOWN_OUTCOME)
    assert "may still be learners" in outcomes[0].fault.message
