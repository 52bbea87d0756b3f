"""Writes on their way to the log, in a simulated world: each is answered once, and never sent twice."""

from __future__ import annotations

import pytest

from chaos.sim.world import cluster as sim_cluster
from chaos.sim.world.clock import MS
from chaos.sim.world.cluster import SimCluster, was_applied
from raftstate.pb.v1 import pipeline_pb2
from raftstate.server.machine.reader import Reader
from raftstate.server.machine.types import Batch, Code, Register
from raftstate.server.node.consensus.flow.limits import WINDOW_BYTES_MAX, WINDOW_COMMANDS_MAX
from raftstate.server.node.consensus.flow.request import Request
from raftstate.server.node.consensus.writes.entries import EntryFiller
from raftstate.server.node.environment import Timing
from raftstate.server.node.peers.messages import Executed, ForwardReply, Outcome, Rejected
from raftstate.server.raft.roles import Role
from tests.server.node.consensus.rig import value_at


def test_an_isolated_leader_refuses_new_writes_and_reports_old_ones_as_unknown() -> None:
    cluster = SimCluster(3, 5)
    leader = cluster.elect()
    cluster.isolate(leader.id)
    appended = cluster.put(leader.id, "appended")
    cluster.run_until(lambda: leader.driver.raw.raft.state is not Role.LEADER)
    refused = cluster.put(leader.id, "refused")
    began_ns = cluster.time.now_ns
    cluster.run_until(lambda: refused)
    assert cluster.time.now_ns - began_ns < 2_000 * MS
    assert isinstance(refused[0], Rejected)
    assert (refused[0].fault.code, refused[0].applied_never) == (Code.NO_LEADER, True)
    cluster.run_until(lambda: appended)
    assert isinstance(appended[0], Rejected)
    assert (appended[0].fault.code, appended[0].applied_never) == (Code.UNKNOWN_OUTCOME, False)


def test_a_write_is_answered_at_its_deadline_even_if_heartbeats_are_rare(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sim_cluster, "TIMING", Timing(heartbeat_ms=5_000, election_timeout_ms=25_000))
    cluster = SimCluster(3, 5)
    node = cluster.nodes[1]
    outcomes = cluster.put(node.id, "a", timeout_s=1)
    reads: list[int | Rejected] = []
    node.driver.read(1_000 * MS, reads.append)
    cluster.run_for(1.1)
    assert [isinstance(each, Rejected) and each.applied_never for each in (*outcomes, *reads)] == [True] * 2


@pytest.mark.case(12)
def test_a_write_whose_index_another_leader_filled_was_never_applied() -> None:
    cluster = SimCluster(3, 6)
    old = cluster.elect()
    cluster.isolate(old.id)
    lost = []
    for n in range(3):  # in separate entries: the new leader's empty first entry overwrites only one of them
        lost.append(cluster.put(old.id, f"lost/{n}", timeout_s=60))
        cluster.run_for(0.001)
    cluster.run_until(lambda: (new := cluster.leader()) is not None and new is not old)
    new = cluster.elect()
    for n in range(5):
        others = cluster.put(new.id, f"n{n}")
        cluster.run_until(lambda others=others: others)
    cluster.cut.clear()
    cluster.run_until(lambda: all(lost))
    assert [isinstance(outcome, Rejected) and outcome.applied_never for (outcome,) in lost] == [True] * 3
    assert [value_at(old, f"lost/{n}") for n in range(3)] == [None] * 3


@pytest.mark.case(80)
def test_a_forwarded_write_whose_link_breaks_is_unknown_and_is_not_sent_again() -> None:
    cluster = SimCluster(3, 7)
    leader = cluster.elect()
    follower = next(node for node in cluster.nodes.values() if node is not leader)
    cluster.cut.add((leader.id, follower.id))
    outcomes = cluster.put(follower.id, "once")
    cluster.run_for(0.005)
    follower.driver.link_lost(leader.id)
    assert [isinstance(outcome, Rejected) and outcome.applied_never for outcome in outcomes] == [False]
    cluster.cut.clear()
    cluster.run_for(3)
    pair = Reader(cluster.elect().tables).get(b"once")
    assert pair is not None
    assert pair.version == 1


@pytest.mark.case(80)
def test_writes_forwarded_to_a_paused_leader_are_unknown_once_another_node_leads() -> None:
    cluster = SimCluster(3, 11)
    leader = cluster.elect()
    followers = [node for node in cluster.nodes.values() if node is not leader]
    leader.pause()
    writes = [cluster.put(node.id, f"by {node.id}", timeout_s=60) for node in followers]
    reads = [cluster.read(node.id, timeout_s=60) for node in followers]
    cluster.run_until(lambda: any(node.driver.raw.raft.state is Role.LEADER for node in followers))
    cluster.run_for(0.3)
    assert [[isinstance(each, Rejected) and each.applied_never for each in write] for write in writes] == [
        [False],
        [False],
    ]
    assert [[isinstance(each, int) for each in read] for read in reads] == [[True], [True]]


def test_a_follower_shows_a_forwarded_write_without_another_message() -> None:
    cluster = SimCluster(3, 8)
    leader = cluster.elect()
    cluster.run_for(1)
    follower = next(node for node in cluster.nodes.values() if node is not leader)
    outcomes = cluster.put(follower.id, "a")
    cluster.run_until(lambda: outcomes)
    cluster.isolate(follower.id)
    shown: list[int | Rejected] = []
    follower.driver.wait_for(outcomes[0].index, 1_000 * MS, shown.append)
    cluster.run_until(lambda: shown)
    assert value_at(follower, "a") is not None
    assert not follower.driver.reads.is_waiting


def test_a_repeated_answer_to_a_forwarded_write_is_ignored() -> None:
    cluster = SimCluster(3, 8)
    leader = cluster.elect()
    follower = next(node for node in cluster.nodes.values() if node is not leader)
    outcomes = cluster.put(follower.id, "a")
    cluster.run_until(lambda: outcomes)
    follower.driver.receive(leader.id, ForwardReply(1))
    assert len(outcomes) == 1


@pytest.mark.gate
def test_large_writes_take_turns_at_the_leader_and_all_succeed() -> None:
    cluster = SimCluster(3, 18)
    leader = cluster.elect()
    raft = leader.driver.raw.raft
    value = "v" * (6 << 20)
    outcomes = [cluster.put(leader.id, f"k{number}", value) for number in range(10)]
    most = 0
    while not all(outcomes):
        cluster.time.step()
        most = max(most, raft.uncommitted_bytes)
    assert all(map(was_applied, outcomes))
    indexes = [item[0].index for item in outcomes if isinstance(item[0], Executed)]
    assert indexes == sorted(indexes)
    assert WINDOW_BYTES_MAX // 2 < most < WINDOW_BYTES_MAX


def full_batch() -> pipeline_pb2.CommandBatch:
    batch = pipeline_pb2.CommandBatch()
    for serial in range(1, 513):
        batch.commands.add(serial=serial).put.key = b"k"
    return batch


@pytest.mark.gate
@pytest.mark.case(106)
def test_in_overload_writes_wait_in_order_and_the_log_stays_close_to_the_state() -> None:
    cluster = SimCluster(3, 19)
    leader = cluster.elect()
    cluster.run_for(0.2)
    outcomes = [cluster.submit(leader.id, full_batch()) for _ in range(10)]
    most = 0
    while not all(outcomes):
        cluster.time.step()
        most = max(most, leader.driver.raw.raft.raft_log.last_index() - leader.driver.applied_index)
    assert 512 < most * 512 <= WINDOW_COMMANDS_MAX
    indexes = [each[0].index for each in outcomes if isinstance(each[0], Executed)]
    assert indexes == list(range(indexes[0], indexes[0] + 10))


def test_entries_that_another_leader_has_replaced_hold_no_write_back() -> None:
    cluster = SimCluster(3, 19)
    first = cluster.elect()
    cluster.run_for(0.2)
    first.driver.requests.window_commands_max = 10
    cluster.isolate(first.id)
    for number in range(10):
        cluster.put(first.id, f"lost{number}")
        cluster.run_for(0.001)
    cluster.run_until(lambda: cluster.leader() not in (None, first))
    cluster.cut.clear()
    cluster.run_for(0.5)
    cluster.elect().driver.transfer_leader(first.id)
    cluster.run_until(lambda: cluster.leader() is first)
    outcomes = cluster.submit(first.id, full_batch())
    cluster.run_until(lambda: outcomes)
    assert isinstance(outcomes[0], Executed)


def test_a_write_whose_turn_does_not_come_is_refused_at_its_deadline_and_says_why() -> None:
    cluster = SimCluster(3, 19)
    leader = cluster.elect()
    cluster.run_for(0.2)
    for node in cluster.nodes.values():
        if node is not leader:
            cluster.crash(node.id)
    value = "v" * (6 << 20)
    outcomes = [cluster.put(leader.id, f"k{number}", value, timeout_s=0.3) for number in range(4)]
    cluster.run_until(lambda: all(outcomes))
    faults = [(item[0].fault, item[0].applied_never) for item in outcomes if isinstance(item[0], Rejected)]
    assert [never for _, never in faults] == [False, True, True, True]
    assert faults[3][0].code is Code.RESOURCE_EXHAUSTED
    assert "write less at once" in faults[3][0].message


def test_an_abandoned_write_is_not_proposed() -> None:
    cluster = SimCluster(3, 20)
    leader = cluster.elect()
    batch = pipeline_pb2.CommandBatch()
    batch.commands.add(serial=1).put.key = b"abandoned"
    outcomes: list[Outcome] = []
    request = leader.driver.submit(Batch(batch.SerializeToString()), 1, 5_000 * MS, outcomes.append)
    assert request is not None
    request.abandon()
    later = cluster.put(leader.id, "later")
    cluster.run_until(lambda: later)
    assert (value_at(leader, "abandoned"), value_at(leader, "later")) == (None, b"")
    assert (outcomes, leader.driver.backlog.size_bytes) == ([], 0)


def request(size: int, commands: int = 1, *, register: bool = False) -> Request:
    item = Register(1, 10_000) if register else Batch(b"x" * size)
    return Request(item, commands, size, 0, 0, None, forwarded=False)


def test_entries_are_filled_to_a_mebibyte_or_512_commands_and_end_with_a_registration() -> None:
    sizes = [
        request(700_000),
        request(300_000),
        request(100_000),
        request(10, 500),
        request(10, 20),
        request(64, register=True),
    ]
    last = request(3_000_000)
    assert EntryFiller().fill([*sizes, last], 1, 0) == [sizes[:2], sizes[2:4], sizes[4:6], [last]]


def test_an_answer_to_a_request_from_before_a_restart_does_not_answer_a_new_request() -> None:
    cluster = SimCluster(3, 1)
    leader = cluster.elect()
    follower, other = [node for node in cluster.nodes.values() if node is not leader]
    cluster.run_for(0.2)
    leader.disk_delay_ms = other.disk_delay_ms = 300
    cluster.put(follower.id, "old")
    cluster.run_for(0.02)
    cluster.crash(follower.id)
    follower.start()
    cluster.run_until(lambda: follower.driver.raw.raft.lead == leader.id)
    for node in cluster.nodes.values():
        node.disk_delay_ms = 5_000
    outcomes = cluster.put(follower.id, "new", timeout_s=2)
    # "old" commits long before "new" can, and its answer goes to the restarted forwarder.
    cluster.run_until(lambda: outcomes)
    assert isinstance(outcomes[0], Rejected)
    assert not outcomes[0].applied_never


@pytest.mark.gate
def test_an_answered_request_releases_its_bytes() -> None:
    cluster = SimCluster(3, 17)
    leader = cluster.elect()
    outcomes = [cluster.put(leader.id, f"k{n}", "v" * 1000, timeout_s=86_400) for n in range(10)]
    cluster.run_until(lambda: all(outcomes))
    waiting = [request for _, _, request in leader.driver.requests._deadlines]
    assert all(request.item is None for request in waiting)
    cluster.run_for(61)
    assert leader.driver.requests._deadlines == []
