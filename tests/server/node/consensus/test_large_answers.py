"""Writes with large answers take small steps through the log, and each gets its answer."""

import msgspec
import pytest

from chaos.sim.world.clock import MS
from chaos.sim.world.cluster import SimCluster
from raftstate.server.machine import machine
from raftstate.server.machine.types import Code, Envelope
from raftstate.server.node.consensus.flow.request import Request
from raftstate.server.node.consensus.writes.entries import READING_MAX, EntryFiller
from raftstate.server.node.files.applier import ROOM_WAIT_NS
from raftstate.server.node.peers.messages import UNKNOWN_BYTES, Basis, Executed, Forward
from tests.server.machine.rig import batch, op_range, txn

READ = batch(txn(1, (), [op_range(b"large")]))
VALUE = "x" * 10_000


def cluster_with_value():
    cluster = SimCluster(3, 1)
    leader = cluster.elect()
    cluster.put(leader.id, "large", VALUE)
    cluster.run_for(1)
    return cluster, leader


def submit(node, count, answer_bytes, basis=None):
    outcomes = []
    for client in range(count):
        node.driver.submit(READ, 1, 60_000 * MS, outcomes.append, client, 1, answer_bytes, basis)
    return outcomes


def values_in(outcomes):
    assert all(isinstance(each, Executed) for each in outcomes)
    return [each.result.answers[0].txn.responses[0].kvs[0].value.decode() for each in outcomes]


def items_per_entry(cluster, leader, node, answer_bytes, basis):
    first = leader.storage.last_index() + 1
    outcomes = submit(node, 10, answer_bytes, basis)
    cluster.run_for(0.5)
    assert values_in(outcomes) == [VALUE] * 10
    entries = leader.storage.entries(first, leader.storage.last_index() + 1, 1 << 30)
    return [
        count for each in entries if (count := len(msgspec.msgpack.decode(each.data, type=Envelope).items))
    ]


@pytest.mark.parametrize(
    ("answer_bytes", "reads", "written_bytes", "counts"),
    [
        (UNKNOWN_BYTES, None, 1, [3, 3, 3, 1]),
        (100, None, 1, [3, 3, 3, 1]),
        (100, 1, 1, [10]),
        (100, 1, 100_000, [10]),
        (100, 100, 100_000, [5, 5]),
        (100, 1_000, 100_000, [3, 3, 3, 1]),
        (0, None, 100_000, [10]),
    ],
)
def test_an_entry_has_few_requests_whose_answers_may_be_larger_than_expected(
    answer_bytes, reads, written_bytes, counts
):
    cluster, leader = cluster_with_value()
    basis = reads and Basis(leader.driver.applied_index, reads)
    cluster.put(leader.id, "other", "x" * written_bytes)
    cluster.run_for(60)  # a follower may be this far behind
    assert items_per_entry(cluster, leader, leader, answer_bytes, basis) == counts


def test_writes_that_an_estimate_has_seen_do_not_count():
    cluster, leader = cluster_with_value()
    cluster.put(leader.id, "other", "x" * 100_000)
    assert (
        items_per_entry(cluster, leader, leader, 100, Basis(leader.driver.applied_index, 1_000))[0]
        > READING_MAX
    )


def test_a_follower_tells_the_leader_the_basis_of_its_estimate():
    cluster, leader = cluster_with_value()
    follower, sent = next(node for node in cluster.nodes.values() if node is not leader), []
    cluster.on_send = lambda _node, _to, body: isinstance(body, Forward) and sent.append(body.basis)
    basis = Basis(follower.driver.applied_index, 1)
    items_per_entry(cluster, leader, follower, 100, basis)
    assert sent == [basis] * 10


@pytest.mark.parametrize(
    ("term", "proposals", "counts"), [(1, 10, [10]), (2, 10, [3, 3, 3, 1]), (1, 3_000, [3, 3, 3, 1])]
)
def test_an_estimate_from_before_what_the_leader_remembers_proves_nothing(term, proposals, counts):
    filler = EntryFiller()
    for index in range(proposals):
        filler.fill([], 1, index)
    requests = [
        Request(READ, 1, 10, 0, 0, None, False, answer_bytes=100, basis=Basis(5, 1)) for _ in range(10)
    ]
    assert list(map(len, filler.fill(requests, term, proposals))) == counts


def test_a_follower_forwards_only_as_much_as_its_link_can_bring_back():
    cluster, leader = cluster_with_value()
    follower, sent = next(node for node in cluster.nodes.values() if node is not leader), []
    cluster.on_send = lambda _node, _to, body: isinstance(body, Forward) and sent.append(len(outcomes))
    outcomes = submit(follower, 6, answer_bytes=8_000_000)
    cluster.run_for(2)
    assert values_in(outcomes) == [VALUE] * 6
    assert max(forwarded - answered for forwarded, answered in enumerate(sent, 1)) == 2


def test_a_write_that_waits_too_long_behind_large_answers_says_so():
    cluster, leader = cluster_with_value()
    follower, outcomes = next(node for node in cluster.nodes.values() if node is not leader), []
    submit(follower, 100, answer_bytes=8_000_000)
    follower.driver.submit(READ, 1, 1 * MS, outcomes.append, "last", 1, 8_000_000)
    cluster.run_until(lambda: outcomes)
    assert "would return about 8,000,000 bytes" in outcomes[0].fault.message


def test_applying_waits_once_for_answers_that_do_not_leave():
    cluster, leader = cluster_with_value()
    leader.applier.answers_bytes_max, leader.events.has_room = 1, lambda: False
    outcomes = submit(leader, 4 * READING_MAX, UNKNOWN_BYTES)
    cluster.run_for(0.8 * ROOM_WAIT_NS / 1e9)
    assert values_in(outcomes) == [VALUE] * READING_MAX
    assert leader.driver.applied_index == leader.driver.raw.raft.raft_log.applied == outcomes[0].index
    cluster.run_for(0.4 * ROOM_WAIT_NS / 1e9)
    assert values_in(outcomes) == [VALUE] * 4 * READING_MAX


@pytest.mark.parametrize("is_cold", [False, True])
def test_a_write_whose_answer_is_not_kept_is_unknown_and_all_nodes_agree(monkeypatch, is_cold):
    monkeypatch.setattr(machine, "ENTRY_ANSWERS_BYTES_MAX", 25_000)
    cluster, leader = cluster_with_value()
    monkeypatch.setattr(leader.applier._budget, "is_cold", lambda: is_cold)
    outcomes = submit(leader, 4, answer_bytes=0)
    cluster.run_for(0.5)
    assert values_in(outcomes[:2]) == [VALUE] * 2
    assert [(each.fault.code, each.applied_never) for each in outcomes[2:]] == [
        (Code.UNKNOWN_OUTCOME, False)
    ] * 2
    assert len({node.machine.digest for node in cluster.nodes.values()}) == 1
