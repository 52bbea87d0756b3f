"""In overload, clients take turns, renewals pass, and hopeless writes are refused at once."""

from __future__ import annotations

import pytest

from chaos.sim.world.cluster import SimCluster
from raftstate.pb.v1 import pipeline_pb2
from raftstate.server.machine.types import Batch, Code
from raftstate.server.node.consensus.flow import backlog, limits
from raftstate.server.node.peers.messages import Executed
from tests.server.node.consensus.load import crowded, puts, renewal, submit


@pytest.mark.case(126)
@pytest.mark.parametrize("role", ["leader", "follower"])
def test_a_small_write_and_a_renewal_pass_the_bulk(role):
    cluster, node = crowded(role)
    bulk = [submit(node, "bulk", puts(10)) for _ in range(20)]
    cluster.run_until(lambda: bulk[0])
    small, renewed = submit(node, "other", puts(1)), submit(node, "bulk", renewal())
    cluster.run_until(lambda: all([*bulk, small, renewed]))
    indexes = [outcomes[0].index for outcomes in bulk]
    assert indexes == sorted(indexes)
    assert max(small[0].index, renewed[0].index) < indexes[4]


def test_two_bulk_writers_get_equal_shares_whatever_their_batches():
    cluster, leader = crowded("leader")
    large = [submit(leader, "large", puts(10)) for _ in range(20)]
    small = [submit(leader, "small", puts(2)) for _ in range(100)]
    cluster.run_until(lambda: large[9])
    assert 40 <= sum(map(len, small)) <= 55


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_many_lone_writers_do_not_starve_a_large_write(role):
    cluster, node = crowded(role)
    lone, item = [], Batch(puts(1).SerializeToString())

    def write(client):
        node.driver.submit(item, 1, 5 * 10**9, lambda outcome: (lone.append(outcome), write(client)), client)

    for client in range(30):
        write(client)
    began_ns, large = cluster.time.now_ns, submit(node, "large", puts(500))
    cluster.run_until(lambda: large)
    assert isinstance(large[0], Executed)
    assert cluster.time.now_ns - began_ns < 3 * backlog.OVERDUE_NS
    assert len(lone) > 30, "small writes go first until then"


def test_overdue_bulk_writers_leave_most_turns_to_a_small_write():
    cluster, leader = crowded("leader")
    bulk = [submit(leader, client, puts(10)) for client in range(3) for _ in range(100)]
    cluster.run_for(2 * backlog.OVERDUE_NS / 1e9)
    done, small = sum(map(len, bulk)), submit(leader, "other", puts(1))
    cluster.run_until(lambda: small)
    assert sum(map(len, bulk)) <= done + 4 < len(bulk)


def test_a_full_node_refuses_the_bulk_and_takes_the_small_write_of_another(monkeypatch):
    monkeypatch.setattr(backlog, "HELD_BYTES_MAX", 1_000)
    monkeypatch.setattr(backlog, "SMALL_QUEUE_BYTES_MAX", 500)
    cluster, leader = crowded("leader")
    bulk = [submit(leader, "bulk", puts(10)) for _ in range(20)]
    assert (bulk[-1][0].fault.code, bulk[-1][0].applied_never) == (Code.RESOURCE_EXHAUSTED, True)
    other = submit(leader, "other", puts(10))
    cluster.run_until(lambda: other)
    assert isinstance(other[0], Executed)


@pytest.mark.gate
def test_a_write_that_would_wait_for_most_of_its_time_is_refused_at_once():
    cluster, leader = crowded("leader")
    bulk = [submit(leader, "bulk", puts(10)) for _ in range(400)]
    cluster.run_for(0.05)
    assert not bulk[200]
    hurried = submit(leader, "bulk", puts(1), timeout_s=0.05)
    assert (hurried[0].fault.code, hurried[0].applied_never) == (Code.RESOURCE_EXHAUSTED, True)
    patient, other = submit(leader, "bulk", puts(1)), submit(leader, "other", puts(1), timeout_s=0.05)
    cluster.run_until(lambda: patient and other)
    assert [type(patient[0]), type(other[0])] == [Executed, Executed]


@pytest.mark.gate
def test_a_write_waits_for_its_turn_at_a_follower_longer_than_it_would_for_a_leader():
    cluster, follower = crowded("follower")
    bulk = [submit(follower, "bulk", puts(10), timeout_s=50) for _ in range(600)]
    cluster.run_for(1.7)
    assert not bulk[-1]
    cluster.run_until(lambda: bulk[-1], 50)
    assert {type(outcomes[0]) for outcomes in bulk} == {Executed}


@pytest.mark.gate
def test_while_a_lease_exists_large_writes_enter_the_log_one_at_a_time():
    cluster = SimCluster(3, 19)
    leader = cluster.elect()
    cluster.run_for(0.2)
    grant = pipeline_pb2.CommandBatch()
    grant.commands.add(serial=1).lease_grant.ttl_ms = 60_000
    granted = submit(leader, "holder", grant)
    cluster.run_until(lambda: granted)
    uploads = [cluster.put(leader.id, f"k{number}", "v" * (3 << 20)) for number in range(3)]
    most_bytes = 0
    while not all(uploads):
        cluster.time.step()
        most_bytes = max(most_bytes, leader.driver.raw.raft.uncommitted_bytes)
    assert most_bytes >> 20 == 3


def upload(size_bytes):
    batch = puts(1)
    batch.commands[0].put.value = bytes(size_bytes)
    return batch


@pytest.mark.gate
@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("trickle", [renewal(), puts(1)], ids=["renewals", "puts"])
def test_a_large_write_does_not_wait_for_a_gap_between_small_ones(role, trickle, monkeypatch):
    monkeypatch.setattr(limits, "WINDOW_BYTES_MAX", 1 << 20)
    cluster, node = crowded(role)
    node.driver.requests.window_commands_max = limits.WINDOW_COMMANDS_MAX
    submit(node, "small", trickle)
    large = submit(node, "large", upload(1 << 20))
    for _ in range(100):
        cluster.run_for(0.001)
        submit(node, "small", trickle)
    assert [type(outcome) for outcome in large] == [Executed]


@pytest.mark.gate
@pytest.mark.parametrize(("timeout_s", "overlaps"), [(1.3, False), (60, True)])
def test_the_next_upload_waits_for_a_late_renewal_but_not_for_a_gap(timeout_s, overlaps, monkeypatch):
    monkeypatch.setattr(limits, "WINDOW_BYTES_MAX", 1 << 20)
    cluster = SimCluster(3, 19)
    leader = cluster.elect()
    cluster.run_for(0.2)
    for node in cluster.nodes.values():
        node.log_throttle.set(0.15)
    *_, last = (submit(leader, "large", upload(1 << 20)) for _ in range(2))
    cluster.run_for(0.01)
    renewed = submit(leader, "holder", renewal(), timeout_s)
    cluster.run_for(0.2)
    assert (renewed, not leader.driver.backlog) == ([], overlaps)
    for _ in range(50):
        cluster.run_for(0.02)
        submit(leader, "holder", renewal(), timeout_s)
    assert [type(outcome) for outcome in last] == [Executed]


def test_an_upload_does_not_wait_for_a_renewal_that_is_late_behind_small_writes():
    cluster = SimCluster(3, 19)
    leader = cluster.elect()
    cluster.run_for(0.2)
    for node in cluster.nodes.values():
        node.log_throttle.set(0.15)
    submit(leader, "small", puts(200))
    cluster.run_for(0.01)
    renewed = submit(leader, "holder", renewal(), 1.3)
    cluster.run_for(0.2)
    submit(leader, "large", upload(1 << 20))
    cluster.run_for(0.01)
    assert not renewed
    assert not leader.driver.backlog


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_a_renewal_goes_at_once_also_if_it_is_the_first_to_find_no_room(role):
    _, node = crowded(role)
    for client, batch in ("bulk", puts(10)), ("holder", renewal()):
        submit(node, client, batch)
        node.driver.requests.flush()
    assert node.driver.requests.pending == 2


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_a_write_whose_turn_comes_too_late_for_an_answer_is_refused(role):
    cluster, node = crowded(role)
    bulk = [submit(node, "bulk", puts(10), timeout_s=0.05 + number / 2_000) for number in range(120)]
    cluster.run_until(lambda: all(bulk))
    cluster.run_for(0.2)
    refused = [outcome for (outcome,) in bulk if not isinstance(outcome, Executed)]
    assert 0 < len(refused) < 115
    assert {(each.fault.code, each.applied_never) for each in refused} == {(Code.RESOURCE_EXHAUSTED, True)}
    assert node.driver.applied.revision == 1 + 10 * (len(bulk) - len(refused))
