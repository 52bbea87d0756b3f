"""Linearizable reads on one node: which answers of the leader confirm them, and what they wait for after a
restart."""

from __future__ import annotations

import pytest

from chaos.sim.world.cluster import SimCluster, SimNode, was_applied
from chaos.sim.world.members import MS, MemberCluster
from raftstate.server.machine.reader import Reader
from raftstate.server.node.consensus.read_index import OVERDUE_ROUNDS_MAX, ROUND_NS_MAX, Reads
from raftstate.server.node.peers.messages import Executed, Outcome, PeerBody, Rejected
from raftstate.server.raft.rawnode import RawNode
from raftstate.server.raft.types import Message, MessageType, ReadState
from tests.server.raft.nodes import build, work

PATIENCE_NS = 60_000_000_000


def follower() -> RawNode:
    node = build(node_id=2)
    node.step(Message(MessageType.HEARTBEAT, to=2, from_=1, term=1))
    work(node)
    return node


def read_index_contexts(node: RawNode) -> list[bytes]:
    """Return the contexts of the read-index requests that a follower has sent."""
    return [message.entries[0].data for message in work(node) if message.type is MessageType.READ_INDEX]


@pytest.mark.case(31)
def test_a_late_answer_to_the_first_of_two_requests_confirms_no_read_that_began_in_between() -> None:
    node, now_ns = follower(), 1_000
    reads = Reads(node, lambda: now_ns, bytes(8), lambda: "")
    early: list[int | Rejected] = []
    late: list[int | Rejected] = []
    reads.submit(PATIENCE_NS, early.append)
    reads.flush()
    [first] = read_index_contexts(node)
    now_ns += ROUND_NS_MAX + 1
    reads.expire(9)
    reads.submit(PATIENCE_NS, late.append)
    reads.flush()
    [second] = read_index_contexts(node)
    # The leader chose this commit index before the second read began. Its answer may also arrive twice.
    reads.confirmed([ReadState(5, first)] * 2, 9)
    assert (early, late) == ([1_000], [])
    reads.confirmed([ReadState(7, second)], 9)
    assert (early, late) == ([1_000], [now_ns])


@pytest.mark.parametrize("rounds", [3, OVERDUE_ROUNDS_MAX + 5])
def test_an_answer_confirms_the_reads_of_all_earlier_rounds_whose_answers_were_lost(rounds: int) -> None:
    node, now_ns = follower(), 0
    reads = Reads(node, lambda: now_ns, bytes(8), lambda: "")
    outcomes: list[int | Rejected] = []
    asked: list[tuple[bytes, int]] = []
    for _ in range(rounds):
        reads.submit(PATIENCE_NS, outcomes.append)
        reads.flush()
        asked += [(context, now_ns) for context in read_index_contexts(node)]
        now_ns += ROUND_NS_MAX + 1
        reads.expire(9)
    context, asked_ns = asked[-2]
    reads.confirmed([ReadState(5, context)], 9)
    assert (outcomes, reads.waiting) == ([asked_ns] * (rounds - 1), 1)
    now_ns += PATIENCE_NS
    reads.expire(9)
    assert isinstance(outcomes[-1], Rejected)
    assert (reads.is_waiting, reads.needs_round) == (False, False)


def test_a_read_does_not_wait_for_the_answer_to_a_question_that_no_read_asked() -> None:
    node, now_ns = follower(), 1_000
    reads = Reads(node, lambda: now_ns, bytes(8), lambda: "")
    assert reads.ask()
    [unanswered] = read_index_contexts(node)
    outcomes: list[int | Rejected] = []
    reads.submit(PATIENCE_NS, outcomes.append)
    reads.flush()
    [context] = read_index_contexts(node)
    reads.confirmed([ReadState(5, unanswered)], 9)
    assert outcomes == [], "the leader may have been asked before the read began"
    reads.confirmed([ReadState(7, context)], 9)
    assert outcomes == [now_ns]


def test_a_read_at_a_learner_of_a_sole_voter_does_not_wait_for_a_heartbeat() -> None:
    cluster = MemberCluster(1, 1)
    learner = cluster.add(2, promote=False)
    cluster.run_until(lambda: not learner.driver.applied.is_blank)
    for n in range(10):
        cluster.run_for(1 + n * 0.01)
        acknowledged(cluster, 1, "x", str(n))
        cluster.run_for(0.005)
        asked_ns = cluster.time.now_ns
        outcomes = cluster.read(learner.id)
        cluster.run_until(lambda outcomes=outcomes: outcomes)
        assert isinstance(outcomes[0], int)
        assert cluster.time.now_ns - asked_ns < 10 * MS


@pytest.mark.case(107)
def test_a_sole_voter_confirms_a_read_at_once_unless_committed_entries_wait() -> None:
    cluster = SimCluster(1, 3)
    node = cluster.elect()
    written = cluster.put(node.id, "a")
    cluster.run_until(lambda: written)
    assert cluster.read(node.id) == [node.driver.world.clock.boot_ns()]
    cluster.crash(node.id)
    node.state_is_full = True
    node.start()
    reads = [cluster.read(node.id)]
    cluster.run_for(0.5)
    assert node.driver.raw.read_index_if_alone() == node.storage.last_index()
    reads.append(cluster.read(node.id))
    assert reads == [[], []]
    node.state_is_full = False
    cluster.run_until(lambda: all(reads))
    assert [isinstance(outcome, int) for [outcome] in reads] == [True, True]
    assert Reader(node.tables).get(b"a") is not None


@pytest.mark.case(70)
def test_an_answer_to_a_request_from_before_a_restart_confirms_no_read() -> None:
    cluster = SimCluster(3, 1)
    leader = cluster.elect()
    node = next(each for each in cluster.nodes.values() if each is not leader)
    held: list[PeerBody] = []

    def hold(_sender: int, to: int, body: PeerBody) -> list[float]:
        is_answer = type(body) is Message and body.type is MessageType.READ_INDEX_RESP
        if to == node.id and is_answer:
            held.append(body)
            return []
        return [0.001]

    def ask() -> tuple[list[int | Rejected], PeerBody]:
        outcomes = cluster.read(node.id)
        cluster.run_until(lambda: held)
        return outcomes, held.pop()

    cluster.tamper = hold
    _, early = ask()
    cluster.crash(node.id)
    node.start()
    cluster.run_until(lambda: node.driver.raw.raft.lead == leader.id)
    acknowledged(cluster, leader.id, "x", "written since")
    outcomes, answer = ask()
    cluster.deliver(leader.id, node.id, early)
    cluster.run_for(0.01)
    assert outcomes == []
    cluster.deliver(leader.id, node.id, answer)
    cluster.run_until(lambda: outcomes)
    assert not isinstance(outcomes[0], Rejected)
    assert value_at(node, "x") == b"written since"


def value_at(node: SimNode, key: str) -> bytes | None:
    pair = Reader(node.tables).get(key.encode())
    return None if pair is None else pair.value


def acknowledged(cluster: SimCluster, node_id: int, key: str, value: str) -> int:
    """Write, and return the index of the entry that holds the write."""
    outcomes: list[Outcome] = cluster.put(node_id, key, value)
    cluster.run_until(lambda: outcomes)
    assert was_applied(outcomes)
    assert isinstance(outcomes[0], Executed)
    return outcomes[0].index


def restarted_behind(size: int) -> tuple[SimCluster, SimNode, int]:
    """Return a cluster, a restarted node that has applied nothing of its log yet, and the index of a write
    that this node had acknowledged."""
    cluster = SimCluster(size, 3)
    leader = cluster.elect()
    node = leader if size == 1 else next(each for each in cluster.nodes.values() if each is not leader)
    for number in range(5):
        index = acknowledged(cluster, node.id, "x", str(number))
    cluster.run_for(0.5)
    assert value_at(node, "x") == b"4"
    cluster.crash(node.id)
    node.state_is_full = True
    node.start()
    assert (value_at(node, "x"), node.storage.last_index() >= index) == (None, True)
    return cluster, node, index


@pytest.mark.case(34)
@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("kind", ["linearizable", "session"])
def test_a_restarted_node_serves_no_read_before_it_has_applied_its_acknowledged_writes(
    size: int, kind: str
) -> None:
    cluster, node, index = restarted_behind(size)
    seen: list[bytes | Rejected | None] = []

    def answered(outcome: int | Rejected) -> None:
        seen.append(outcome if isinstance(outcome, Rejected) else value_at(node, "x"))

    if kind == "linearizable":
        node.driver.read(PATIENCE_NS, answered)
    else:
        node.driver.wait_for(index, PATIENCE_NS, answered)
    cluster.run_for(2)
    assert seen == [], "the node answered before it had applied its log"
    node.state_is_full = False
    cluster.run_until(lambda: seen)
    assert seen == [b"4"]


@pytest.mark.case(34)
@pytest.mark.parametrize("size", [1, 3])
def test_a_restarted_node_refuses_a_read_at_its_deadline_and_says_how_far_it_has_applied(
    size: int,
) -> None:
    cluster, node, index = restarted_behind(size)
    linearizable: list[int | Rejected] = []
    session: list[int | Rejected] = []
    node.driver.read(1_000_000_000, linearizable.append)
    node.driver.wait_for(index, 1_000_000_000, session.append)
    cluster.run_until(lambda: linearizable and session)
    assert isinstance(linearizable[0], Rejected)
    assert isinstance(session[0], Rejected)
    assert f"log index {index}, and this node has applied 0" in session[0].fault.message
