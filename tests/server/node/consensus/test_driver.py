"""The driver in a simulated world: writes, reads, leadership and loss, without sockets or real time."""

from __future__ import annotations

import pytest

from chaos.sim.world.clock import MS
from chaos.sim.world.cluster import TIMING, SimCluster, SimNode, was_applied
from raftstate.errors import InvariantError, StorageError
from raftstate.server.machine.rows.user_records import PutUser
from raftstate.server.machine.types import ChangeUsers, Code, Register
from raftstate.server.metrics import probes
from raftstate.server.node.consensus.component import Component
from raftstate.server.node.consensus.heartbeat_codec import HeartbeatAnswer
from raftstate.server.node.environment import Timing
from raftstate.server.node.peers.frames import FrameError
from raftstate.server.node.peers.messages import Announce, Executed, Outcome, Rejected, TransferLeader
from raftstate.server.raft.roles import Role
from raftstate.server.raft.types import Entry, Message, MessageType
from tests.server.node.consensus.rig import value_at
from tests.support.seeds import seeds


@pytest.mark.parametrize("seed", seeds(2, 5))
def test_a_write_through_any_node_is_applied_on_all(seed: int) -> None:
    cluster = SimCluster(3, seed)
    cluster.elect()
    for node_id in cluster.ids:
        outcomes = cluster.put(node_id, f"k{node_id}", "v")
        cluster.run_until(lambda outcomes=outcomes: outcomes)
        assert was_applied(outcomes)
    cluster.run_for(0.2)
    assert [[value_at(node, f"k{i}") for i in cluster.ids] for node in cluster.nodes.values()] == [
        [b"v"] * 3
    ] * 3
    assert len({node.machine.digest for node in cluster.nodes.values()}) == 1


def test_a_single_node_is_its_own_majority() -> None:
    cluster = SimCluster(1, 0)
    cluster.elect()
    outcomes = cluster.put(1, "a")
    cluster.run_until(lambda: outcomes)
    assert was_applied(outcomes)


@pytest.mark.parametrize("seed", seeds(3, 10))
def test_acknowledged_writes_survive_a_crash_of_the_leader(seed: int) -> None:
    cluster = SimCluster(3, seed)
    leader = cluster.elect()
    done = [cluster.put(node_id, f"k{n}", str(n)) for n in range(30) for node_id in cluster.ids]
    cluster.run_until(lambda: sum(map(was_applied, done)) > 20)
    cluster.crash(leader.id)
    acknowledged = [n // 3 for n, outcomes in enumerate(done) if was_applied(outcomes)]
    cluster.run_until(lambda: (new := cluster.leader()) is not None and new.id != leader.id)
    outcomes = cluster.put(cluster.elect().id, "after")
    cluster.run_until(lambda: outcomes)
    survivor = cluster.elect()
    assert all(value_at(survivor, f"k{n}") == str(n).encode() for n in acknowledged)


@pytest.mark.parametrize("seed", seeds(3, 10))
def test_acknowledged_writes_survive_a_crash_of_all_nodes(seed: int) -> None:
    cluster = SimCluster(3, seed)
    cluster.elect()
    done = [cluster.put(1 + n % 3, f"k{n}", str(n)) for n in range(60)]
    cluster.run_until(lambda: sum(map(was_applied, done)) > 25)
    for node in cluster.nodes.values():
        if cluster.random.random() < 0.5:
            node.take_checkpoint()
        node.crash()
    acknowledged = [n for n, outcomes in enumerate(done) if was_applied(outcomes)]
    for node in cluster.nodes.values():
        node.start()
    outcomes = cluster.put(cluster.elect().id, "after")
    cluster.run_until(lambda: outcomes)
    survivor = cluster.elect()
    assert all(value_at(survivor, f"k{n}") == str(n).encode() for n in acknowledged)


@pytest.mark.parametrize("seed", seeds(5, 20))
def test_a_reset_connection_to_the_leader_starts_an_election_before_the_timeout(seed: int) -> None:
    cluster = SimCluster(3, seed)
    leader = cluster.elect()
    cluster.run_for(0.1)
    before_ns = cluster.time.now_ns
    cluster.crash(leader.id)
    cluster.run_until(lambda: (new := cluster.leader()) is not None and new.id != leader.id)
    assert cluster.time.now_ns - before_ns < 150 * MS


def test_a_reset_of_one_connection_does_not_depose_a_live_leader() -> None:
    cluster = SimCluster(3, 4)
    leader = cluster.elect()
    term = leader.driver.raw.raft.term
    follower = next(node for node in cluster.nodes.values() if node is not leader)
    follower.driver.link_lost(leader.id)
    cluster.run_for(2)
    assert (cluster.leader(), leader.driver.raw.raft.term) == (leader, term)


@pytest.mark.parametrize("seed", seeds(5, 20))
def test_a_live_leader_that_loses_all_its_followers_connections_at_once_leads_on(seed: int) -> None:
    cluster = SimCluster(3, seed)
    leader = cluster.elect()
    cluster.run_for(1)
    term = leader.driver.raw.raft.term
    followers = [node for node in cluster.nodes.values() if node is not leader]
    for follower in followers:
        follower.driver.link_lost(leader.id)
        leader.driver.link_lost(follower.id)
    cluster.run_for(0.01)
    assert [node.driver.raw.raft.lead for node in followers] == [leader.id] * 2
    cluster.run_for(2)
    assert (cluster.leader(), leader.driver.raw.raft.term) == (leader, term)


@pytest.mark.parametrize("seed", seeds(5, 20))
def test_a_node_with_watches_gets_new_commits_at_once_also_from_a_new_leader(seed: int) -> None:
    cluster = SimCluster(3, seed)
    for node in cluster.nodes.values():
        node.driver.is_followed = lambda: True  # type: ignore[method-assign]
    old = cluster.elect()
    cluster.run_for(1)
    cluster.isolate(old.id)
    cluster.run_until(lambda: cluster.leader() not in (None, old))
    leader = cluster.elect()
    watching = next(node for node in cluster.nodes.values() if node not in (old, leader))
    for n in range(10):
        outcomes = cluster.put(leader.id, "x", str(n))
        cluster.run_until(lambda outcomes=outcomes: outcomes)
        cluster.run_for(0.01)
        assert value_at(watching, "x") == str(n).encode()


@pytest.mark.parametrize("at_leader", [True, False])
def test_a_linearizable_read_sees_the_newest_acknowledged_write(at_leader: bool) -> None:
    cluster = SimCluster(3, 9)
    leader = cluster.elect()
    follower = next(node for node in cluster.nodes.values() if node is not leader)
    reader = leader if at_leader else follower
    for n in range(20):
        outcomes = cluster.put(leader.id, "x", str(n))
        cluster.run_until(lambda outcomes=outcomes: outcomes)
        read = cluster.read(reader.id)
        cluster.run_until(lambda read=read: read)
        assert isinstance(read[0], int)
        assert value_at(reader, "x") == str(n).encode()


@pytest.mark.case(32)
def test_an_isolated_leader_confirms_no_read() -> None:
    cluster = SimCluster(3, 10)
    leader = cluster.elect()
    written = cluster.put(leader.id, "x")
    # The leader has now committed an entry of its term, so it may confirm reads.
    cluster.run_until(lambda: written)
    cluster.isolate(leader.id)
    read = cluster.read(leader.id, timeout_s=1)
    cluster.run_until(lambda: read)
    assert isinstance(read[0], Rejected)


@pytest.mark.case(32)
@pytest.mark.parametrize("seed", seeds(2, 5))
def test_a_resumed_leader_serves_no_state_older_than_its_successor_s_writes(seed: int) -> None:
    cluster = SimCluster(3, seed)
    old = cluster.elect()
    written = cluster.put(old.id, "x", "before")
    cluster.run_until(lambda: written)
    old.pause()
    cluster.isolate(old.id)
    cluster.run_until(lambda: cluster.leader() not in (None, old))
    written = cluster.put(cluster.elect().id, "x", "after")
    cluster.run_until(lambda: written)
    assert was_applied(written)
    old.resume()
    assert old.driver.raw.raft.state is Role.LEADER
    seen: list[bytes | Rejected | None] = []

    def answered(outcome: int | Rejected) -> None:
        seen.append(outcome if isinstance(outcome, Rejected) else value_at(old, "x"))

    old.driver.read(60_000 * MS, answered)
    cluster.run_for(0.2)
    assert seen == []
    cluster.cut.clear()
    cluster.run_until(lambda: seen)
    assert seen == [b"after"]


def test_after_a_stall_a_follower_reads_its_sockets_before_it_counts_a_tick() -> None:
    cluster = SimCluster(3, 24)
    leader = cluster.elect()
    cluster.run_for(0.2)
    follower = next(node for node in cluster.nodes.values() if node is not leader)
    raft = follower.driver.raw.raft
    cluster.isolate(follower.id)
    cluster.run_until(lambda: raft.election_elapsed == raft.randomized_election_ticks - 1)
    follower.pause()
    cluster.cut.clear()
    cluster.run_for(1)
    leaders: list[int] = []
    component = Component()
    component.leader_changed = leaders.append  # type: ignore[method-assign]
    follower.driver.add(component)
    follower.resume()
    cluster.run_for(1)
    assert (raft.lead, raft.term, leaders) == (leader.id, leader.driver.raw.raft.term, [])


@pytest.mark.case(68)
def test_a_leader_whose_log_write_hangs_hands_leadership_over() -> None:
    cluster = SimCluster(3, 11)
    leader = cluster.elect()
    cluster.run_for(0.1)
    leader.disk_delay_ms = 60_000
    outcomes = cluster.put(leader.id, "a", timeout_s=30)
    # The hand-over happens long before the leader would step down by itself.
    cluster.run_until(lambda: (new := cluster.leader()) is not None and new is not leader, seconds=0.8)
    cluster.run_until(lambda: value_at(cluster.elect(), "a") is not None, seconds=3)
    # The old leader can't apply an entry that it can't store. Its client learns at the deadline that the
    # outcome is unknown.
    assert outcomes == []


@pytest.mark.case(29)
def test_a_transfer_to_a_node_that_does_not_answer_is_abandoned_and_writes_go_on() -> None:
    cluster = SimCluster(3, 12)
    leader = cluster.elect()
    target = next(node_id for node_id in cluster.ids if node_id != leader.id)
    cluster.isolate(target)
    leader.driver.transfer_leader(target)
    outcomes = cluster.put(leader.id, "a")
    cluster.run_until(lambda: outcomes, seconds=3)
    assert was_applied(outcomes)
    assert cluster.leader() is leader


def test_a_follower_passes_a_transfer_request_on_to_the_leader() -> None:
    cluster = SimCluster(3, 13)
    leader = cluster.elect()
    follower = next(node for node in cluster.nodes.values() if node is not leader)
    cluster.run_for(0.1)
    follower.driver.transfer_leader(follower.id)
    cluster.run_until(lambda: cluster.leader() is follower, seconds=1)


def test_an_error_during_a_proposal_makes_its_outcome_unknown_and_stops_all_sending(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = SimCluster(3, 2)
    leader = cluster.elect()
    cluster.run_for(0.2)
    raw, propose, sent = leader.driver.raw, leader.driver.raw.propose_entries, []

    def broken(datas: list[bytes]) -> None:
        propose(datas)
        raise InvariantError("something contradicts itself")

    monkeypatch.setattr(raw, "propose_entries", broken)
    cluster.on_send = lambda node, _to, body: sent.append(body) if node is leader else None
    outcomes = cluster.put(leader.id, "a", "1")
    while not leader.failures:
        cluster.time.step()
    sent.clear()
    cluster.run_for(0.1)
    (outcome,) = outcomes
    assert isinstance(outcome, Rejected)
    assert (outcome.fault.code, outcome.applied_never) == (Code.UNKNOWN_OUTCOME, False)
    assert not leader.driver.running
    assert sent == []
    assert leader.write_since_ns is None


def test_a_failed_log_write_halts_the_node_and_answers_waiting_writes() -> None:
    cluster = SimCluster(3, 14)
    leader = cluster.elect()
    outcomes = cluster.put(leader.id, "a")
    leader.driver.halt(OSError("the disk is gone"))
    assert len(leader.failures) == 1
    assert isinstance(outcomes[0], Rejected)
    late = cluster.put(leader.id, "b")
    assert isinstance(late[0], Rejected)
    assert late[0].applied_never


def test_sessions_of_silent_clients_expire_by_the_lease_clock() -> None:
    cluster = SimCluster(3, 15)
    leader = cluster.elect()
    outcomes: list[Outcome] = []
    leader.driver.submit(Register(5, 10_000), 1, 5_000 * MS, outcomes.append)
    cluster.run_until(lambda: outcomes)
    cluster.run_for(9)
    assert leader.machine.session_count == 1
    cluster.run_for(5)
    assert [node.machine.session_count for node in cluster.nodes.values()] == [0, 0, 0]


def test_the_same_seed_gives_the_same_run() -> None:
    def run() -> list[object]:
        cluster = SimCluster(3, 16)
        leader = cluster.elect()
        outcomes = [cluster.put(1 + n % 3, f"k{n}") for n in range(20)]
        cluster.run_until(lambda: all(outcomes))
        indexes = [item[0].index for item in outcomes if isinstance(item[0], Executed)]
        return [leader.id, cluster.time.now_ns, leader.machine.digest, *indexes]

    assert run() == run()


@pytest.mark.gate
def test_a_new_leader_s_lease_clock_does_not_count_the_time_before_its_election() -> None:
    cluster = SimCluster(3, 2)
    lonely, second, third = cluster.nodes.values()
    cluster.crash(second.id)
    cluster.crash(third.id)
    cluster.run_for(900)
    second.start()
    third.start()
    cluster.elect()
    cluster.run_for(0.2)
    if cluster.leader() is lonely:
        lonely.driver.transfer_leader(second.id)
        cluster.run_until(lambda: cluster.leader() is second)
    first = cluster.elect()
    outcomes: list[Outcome] = []
    first.driver.submit(Register(9, 600_000), 1, 5_000 * MS, outcomes.append)
    cluster.run_until(lambda: outcomes)
    cluster.run_for(2)
    before_ms = first.machine.lease_clock_ms
    first.driver.transfer_leader(lonely.id)
    cluster.run_until(lambda: cluster.leader() is lonely)
    cluster.run_for(4)
    assert before_ms < lonely.machine.lease_clock_ms < before_ms + 7_000
    assert lonely.machine.session_count == 1


def test_a_follower_does_not_forward_a_transfer_request_of_another_node() -> None:
    cluster = SimCluster(3, 18)
    leader = cluster.elect()
    cluster.run_for(0.1)
    first, second = [node for node in cluster.nodes.values() if node is not leader]
    first.driver.receive(second.id, TransferLeader(second.id))
    cluster.run_for(1)
    assert cluster.leader() is leader


def test_a_closed_cluster_refuses_a_transfer_through_a_node_that_does_not_know_the_users() -> None:
    cluster = SimCluster(3, 18)
    leader = cluster.elect()
    closed: list[Outcome] = []
    root = ChangeUsers(PutUser("root", ["admin"], is_new=True))
    leader.driver.submit(root, 1, 5_000 * MS, closed.append)
    cluster.run_until(lambda: closed)
    successor = next(node for node in cluster.nodes.values() if node is not leader)
    leader.driver.receive(successor.id, TransferLeader(successor.id))
    cluster.run_for(1)
    assert cluster.leader() is leader
    successor.driver.transfer_leader(successor.id)
    cluster.run_until(lambda: cluster.leader() is successor)


def test_a_follower_that_serves_reads_learns_of_a_commit_at_once() -> None:
    cluster = SimCluster(3, 1)
    leader = cluster.elect()
    cluster.run_for(0.5)
    cluster.tamper = lambda *_: [0.0001]
    read_from, other = [node for node in cluster.nodes.values() if node is not leader]
    reads = cluster.read(read_from.id)
    cluster.run_until(lambda: reads)
    before = leader.driver.committed_index
    cluster.put(leader.id, "k")
    cluster.run_until(lambda: leader.driver.committed_index > before)
    cluster.run_for(0.001)
    known = [node.driver.committed_index - before for node in (read_from, other)]
    assert known == [1, 0]
    cluster.run_for(TIMING.heartbeat_ms / 1_000)
    assert other.driver.committed_index == before + 1


def test_a_leader_makes_announcements_of_commits_only_while_a_follower_has_readers() -> None:
    cluster = SimCluster(3, 1)
    leader = cluster.elect()
    follower = next(node for node in cluster.nodes.values() if node is not leader)
    announces = []
    for has_readers in (False, True, False):
        cluster.run_for(0.5)
        if has_readers:
            reads = cluster.read(follower.id)
            cluster.run_until(lambda reads=reads: reads)
        outcomes = cluster.put(leader.id, "k")
        cluster.run_until(lambda outcomes=outcomes: outcomes)
        announces.append(leader.driver.raw.raft.announces_commits)
    assert announces == [False, True, False]


def test_a_leader_that_is_not_fit_to_lead_hands_over_and_does_not_stand_again() -> None:
    cluster = SimCluster(3, 22)
    unfit = cluster.elect()
    unfit.driver.health.limit("disk", "its disk is full", may_lead=False)
    cluster.run_until(lambda: unfit.driver.raw.raft.state is not Role.LEADER, 0.3)
    for node in cluster.nodes.values():
        if node is not unfit:
            cluster.crash(node.id)
    cluster.run_for(5)
    assert unfit.driver.raw.raft.state is Role.FOLLOWER
    unfit.driver.health.lift("disk")
    cluster.run_until(lambda: unfit.driver.raw.raft.state is Role.PRE_CANDIDATE, 2)


@pytest.mark.parametrize("is_with_leader", [False, True])
def test_a_cut_off_node_that_may_not_stand_forgets_its_leader(is_with_leader: bool) -> None:
    cluster = SimCluster(5, 22)
    leader = cluster.elect()
    cluster.run_for(0.2)
    unfit, *others = (node for node in cluster.nodes.values() if node is not leader)
    unfit.driver.health.limit("disk", "its disk is full", may_lead=False)
    for node in others if is_with_leader else [unfit]:
        cluster.isolate(node.id)
    cluster.run_for(2)
    heard_ns = unfit.driver.leadership.leader_heard_ns
    cluster.run_for(1)  # a leader that is cut off, too, keeps asking it for its vote
    assert unfit.driver.leadership.leader_heard_ns == heard_ns
    assert [check.name for check in probes.ready(unfit.driver) if check.reason] == ["leader"]
    cluster.cut.clear()
    cluster.run_until(lambda: not any(check.reason for check in probes.ready(unfit.driver)))


@pytest.mark.parametrize("kind", [kind for kind in MessageType if kind is not MessageType.READ_INDEX])
def test_a_message_without_a_term_from_a_peer_changes_nothing(kind: MessageType) -> None:
    cluster = SimCluster(3, 0)
    leader = cluster.elect()
    follower = next(node for node in cluster.nodes.values() if node is not leader)
    for node, sender in ((follower, leader.id), (leader, follower.id)):
        raft, last = node.driver.raw.raft, node.storage.last_index()
        before = (
            raft.state,
            raft.term,
            raft.vote,
            raft.lead,
            raft.raft_log.last_index(),
            raft.raft_log.committed,
        )
        entry = Entry(index=last + 1, term=raft.term)
        message = Message(kind, to=node.id, from_=sender, index=last, log_term=raft.term, entries=[entry])
        node.receive(sender, message)
        raft = node.driver.raw.raft
        assert node.driver.halted is None
        assert before == (
            raft.state,
            raft.term,
            raft.vote,
            raft.lead,
            raft.raft_log.last_index(),
            raft.raft_log.committed,
        )


@pytest.mark.parametrize("event", ["log_damaged", "state_exchanged"])
def test_a_disk_error_in_an_event_handler_halts_the_node(event: str) -> None:
    cluster = SimCluster(1, 0)
    node = cluster.elect()
    written = cluster.put(1, "a")
    cluster.run_until(lambda: written)
    error = StorageError("reading: input/output error")

    def fail(*_: object) -> None:
        raise error

    component = Component()
    setattr(component, event, fail)
    node.driver.add(component)
    if event == "log_damaged":
        node.storage.rotten.add(node.storage.last_index())
        node.storage.find_damage()
        cluster.run_for(0.2)
    else:
        node.driver.state_rebuilt(node.driver.applied_index)
    assert node.failures == [error]


def add_failing_part(node: SimNode, error: Exception) -> None:
    """Add a part that can't handle announcements."""

    def fail(_sender: int, _body: Announce) -> None:
        raise error

    component = Component()
    component.handlers = {Announce: fail}
    node.driver.add(component)


def test_an_error_in_a_message_handler_closes_the_connection_and_the_node_goes_on(
    caplog: pytest.LogCaptureFixture,
) -> None:
    cluster = SimCluster(1, 0)
    node = cluster.elect()
    add_failing_part(node, KeyError("strange"))
    with pytest.raises(FrameError, match=r"Announce could not be handled: KeyError\('strange'\)"):
        node.driver.receive(2, Announce("a:1", "a:2"))
    assert "message not handled" in caplog.text
    written = cluster.put(1, "a")
    cluster.run_until(lambda: written)
    assert (was_applied(written), node.failures) == (True, [])


def test_a_disk_error_in_a_message_handler_halts_the_node() -> None:
    cluster = SimCluster(1, 0)
    node = cluster.elect()
    error = StorageError("reading: input/output error")
    add_failing_part(node, error)
    node.driver.receive(2, Announce("a:1", "a:2"))
    assert node.failures == [error]


def sent_by(cluster: SimCluster, kind: MessageType) -> list[Message]:
    """Return a list that gets the messages of this kind from now on."""
    sent: list[Message] = []
    cluster.on_send = lambda _sender, _to, body: getattr(body, "type", None) is kind and sent.append(body)
    return sent


def test_watching_followers_acknowledge_an_entry_and_not_its_commit() -> None:
    cluster = SimCluster(3, 1)
    for node in cluster.nodes.values():
        node.driver.is_followed = lambda: True  # type: ignore[method-assign]
    leader = cluster.elect()
    cluster.run_for(1)
    acknowledgements = sent_by(cluster, MessageType.APP_RESP)
    cluster.put(leader.id, "x", "1")
    cluster.run_for(0.015)
    assert [value_at(node, "x") for node in cluster.nodes.values()] == [b"1"] * 3
    assert len(acknowledgements) == 2


def test_under_constant_reads_each_tick_brings_one_report_from_each_follower() -> None:
    cluster = SimCluster(3, 1)
    leader = cluster.elect()
    cluster.run_for(1)
    answers = sent_by(cluster, MessageType.HEARTBEAT_RESP)

    def read(_outcome: object = None) -> None:
        leader.driver.read(10**9, read)

    read()
    cluster.run_for(20 * TIMING.heartbeat_ms / 1_000)
    reports = [answer for answer in answers if HeartbeatAnswer.read(answer).log_write_ns]
    assert len(answers) > 200
    assert 38 <= len(reports) <= 42
    assert not leader.driver.stalls.doubts_leader()
    assert all(leader.driver.lag.highest_ns(peer) is not None for peer in leader.driver.raw.raft.peers)


def test_calls_that_are_answered_at_once_need_no_timer() -> None:
    cluster = SimCluster(3, 1)
    leader = cluster.elect()
    cluster.run_for(1)
    ticked_ns = leader.driver.ticked_ns
    cluster.run_until(lambda: leader.driver.ticked_ns != ticked_ns)
    cluster.tamper = lambda *_: [0.0001]
    outcomes, reads = cluster.put(leader.id, "x"), cluster.read(leader.id)
    cluster.run_until(lambda: outcomes and reads)
    assert not leader.driver._deadline_check_scheduled
    cluster.run_for(TIMING.heartbeat_ms / 1_000)
    assert not leader.driver._deadline_check_scheduled


@pytest.mark.parametrize("timeout_s", [0.005, 0.03, 0.079, 0.081, 0.17, 0.3])
@pytest.mark.parametrize("heartbeat_ms", [80, 600])
def test_calls_end_soon_after_their_deadline_whatever_the_ticks(timeout_s: float, heartbeat_ms: int) -> None:
    cluster = SimCluster(3, 1, timing=Timing(heartbeat_ms, 5 * heartbeat_ms))
    cluster.run_for(15)
    leader = cluster.elect()
    cluster.isolate(leader.id)
    answers = [cluster.put(leader.id, "x", timeout_s=timeout_s), cluster.read(leader.id, timeout_s)]
    cluster.run_for(timeout_s + 0.021)
    assert all(isinstance(outcome, Rejected) for (outcome,) in answers)


@pytest.mark.parametrize("node_id", [1, 2])
def test_a_read_gets_its_round_as_soon_as_the_previous_one_is_answered(node_id: int) -> None:
    cluster = SimCluster(3, 1)
    cluster.elect().driver.transfer_leader(1)
    cluster.run_for(1)
    cluster.crash(3)  # its answers would bring further turns
    cluster.tamper = lambda *_: [0.001]
    for _ in range(5):
        cluster.run_for(0.033)
        cluster.read(node_id)
        cluster.run_for(0.0005)
        second = cluster.read(node_id)
        cluster.run_for(0.004)
        assert second


def test_an_error_in_the_answer_to_a_late_call_does_not_end_the_ticks() -> None:
    cluster = SimCluster(3, 1)
    driver = cluster.elect().driver
    cluster.run_for(1)
    ticked_ns = driver.ticked_ns
    cluster.run_until(lambda: driver.ticked_ns != ticked_ns)
    driver.wait_for(1 << 40, TIMING.heartbeat_ms * MS, lambda _: 1 / 0)  # the next tick answers it
    with pytest.raises(ZeroDivisionError):
        cluster.run_for(1)
    cluster.run_for(1)
    assert cluster.time.now_ns - driver.ticked_ns <= TIMING.heartbeat_ms * MS
