"""A leader admits writes by the time that they take. All times here are simulated."""

from __future__ import annotations

import msgspec
import pytest

from chaos.sim.world.cluster import SimCluster
from raftstate.server.machine.types import Item
from raftstate.server.node.consensus.flow.admission import BATCH_NS, OPERATIONS_MIN, SLOW_BATCH_NS, Admission
from raftstate.server.node.consensus.flow.holds import Hold
from raftstate.server.node.environment import ApplyTime
from raftstate.server.node.peers.messages import Executed, Forward
from tests.server.node.consensus.load import MS, PUT, Bulk, in_log, puts, renewal, request, submit


@pytest.mark.case(106)
@pytest.mark.parametrize(
    ("cost_us", "at_follower"), [(80, False), pytest.param(10, False, marks=pytest.mark.gate), (80, True)]
)
def test_a_small_write_waits_for_some_milliseconds_of_bulk_on_any_machine(cost_us, at_follower):
    bulk = Bulk(cost_us, at_follower=at_follower)
    batch_ns = SLOW_BATCH_NS if cost_us > 10 else BATCH_NS
    assert max(bulk.small_write_ms() for _ in range(10)) < 6 * batch_ns / MS
    assert bulk.node.driver.feedback.batch_operations == pytest.approx(batch_ns / 1e3 / cost_us, rel=0.2)


@pytest.mark.gate
def test_a_leader_that_is_short_of_cpu_keeps_its_log_short_for_small_writes():
    """Entries then commit slowly for lack of CPU, and that must not be taken for distance."""
    bulk = Bulk(50, one_way_ms=10, settle_s=0)
    admission = bulk.leader.driver.admission
    note_apply = admission.note_apply
    admission.note_apply = lambda time, work: note_apply(ApplyTime(time.took_ns, time.took_ns // 2), work)
    bulk.cluster.run_for(2)
    most_work = 0
    for _ in range(200):
        bulk.cluster.run_for(0.005)
        sent = bulk.leader.driver.proposals.in_log(bulk.leader.driver.applied_index)
        most_work = max(most_work, sum(each.work for each in sent))
    assert 0.9 < most_work / admission.batch_operations < 1.5


@pytest.mark.gate
def test_distance_does_not_shrink_the_rate():
    assert Bulk(50, one_way_ms=80).busy_share() > 0.85


@pytest.mark.gate
def test_the_log_follows_disks_that_become_slow_and_fast_again():
    bulk = Bulk(50)
    for node in bulk.followers:
        node.disk_delay_ms = 40
    bulk.cluster.run_for(4)
    # Single seconds vary widely. With the limit for fast disks, the share would stay near 0.35.
    assert sum(bulk.busy_share() for _ in range(5)) / 5 > 0.43
    for node in bulk.followers:
        node.disk_delay_ms = 1
    bulk.cluster.run_for(3)
    assert max(bulk.small_write_ms() for _ in range(10)) < 6 * SLOW_BATCH_NS / MS


@pytest.mark.gate
def test_one_slow_or_dead_follower_does_not_slow_the_cluster():
    bulk = Bulk(50)
    healthy = bulk.busy_share()
    bulk.followers[0].disk_delay_ms = 300
    assert bulk.busy_share() > 0.85 * healthy
    bulk.cluster.crash(bulk.followers[0].id)
    assert bulk.busy_share() > 0.85 * healthy


@pytest.mark.gate
@pytest.mark.parametrize("renewals", [1, 50])
def test_steady_renewals_of_leases_do_not_shut_out_other_writes(renewals):
    bulk, batch = Bulk(80, one_way_ms=10), renewal()
    for serial in range(2, renewals + 1):
        batch.commands.add(serial=serial).lease_renew.id = serial

    def renew():
        submit(bulk.leader, "holder", batch)
        bulk.cluster.time.call_later(0.02, renew)

    renew()
    shares = [bulk.busy_share() for _ in range(3)]
    outcomes = submit(bulk.leader, "other", puts(1))
    bulk.cluster.run_until(lambda: outcomes)
    assert isinstance(outcomes[0], Executed), shares
    assert min(shares) > 0.5


@pytest.mark.parametrize("at_follower", [False, True])
def test_a_handover_refuses_no_write_that_waits_for_admission(at_follower):
    cluster = SimCluster(3, 19)
    cluster.distance_s = lambda _sender, _to: 0.001
    leader = cluster.elect()
    cluster.run_for(0.5)
    follower, successor = (node for node in cluster.nodes.values() if node is not leader)
    writes = [submit(follower if at_follower else leader, client, puts(100)) for client in range(15)]
    cluster.run_until(lambda: writes[0])
    leader.driver.transfer_leader(successor.id)
    cluster.run_until(lambda: all(writes))
    assert [outcome for (outcome,) in writes if not isinstance(outcome, Executed)] == []


def new_admission():
    return Admission(has_followers=lambda: True)


def admit(admission, work, ahead, now_ns):
    """Take a turn with one request behind the work `ahead`, and return why it waits."""
    in_flight = in_log(request(ahead)) if ahead else in_log()
    reason = in_flight.admit(request(work), [admission.hold], now_ns)
    admission.note_admitted(in_flight, now_ns)
    return reason


def test_work_enters_a_long_log_no_faster_than_it_can_be_applied():
    admission = new_admission()
    batch = admission.batch_operations
    admission.note_commit(100 * MS, 0, 0)
    in_flight = in_log()
    reasons = [in_flight.admit(request(batch), [admission.hold], 0) for _ in range(3)]
    assert reasons == [None, None, Hold.APPLY_RATE]
    assert in_flight.retry_ns == 0.75 * BATCH_NS
    admission.note_admitted(in_flight, 0)
    assert admit(admission, batch, 2 * batch, 4 * MS) is Hold.APPLY_RATE
    assert admit(admission, batch, 2 * batch, 5 * MS) is None


def test_neither_a_stall_nor_a_queue_opens_the_log():
    admission = new_admission()
    batch = admission.batch_operations
    admission.note_commit(2 * MS, 0, 0)
    admission.note_commit(900 * MS, 0, 0)
    for _ in range(100):
        admission.note_commit(900 * MS, batch, 0)
    assert admit(admission, 1, 3 * batch, 0) is Hold.LOG_BUSY


@pytest.mark.parametrize(("waited_ms", "admits"), [(0, True), (3, False)])
def test_a_leader_that_waits_for_the_cpu_takes_one_batch_at_a_time(waited_ms, admits):
    admission = new_admission()
    for _ in range(20):
        admission.note_commit(12 * MS, 0, 0)
        admission.note_apply(ApplyTime(6 * MS, waited_ms * MS), 200)
    assert admit(admission, 200, 0, 100 * MS) is None
    assert admit(admission, 200, 200, 100 * MS) is (None if admits else Hold.LOG_BUSY)


@pytest.mark.parametrize(("waited_ms", "admits"), [(2, True), (3, False)])
def test_a_small_write_follows_a_batch_at_once_unless_cpus_are_very_short(waited_ms, admits):
    admission = new_admission()
    for _ in range(100):
        admission.note_commit(4 * MS, 0, 0)
        admission.note_apply(ApplyTime(6 * MS, waited_ms * MS), 200)
    assert admit(admission, 200, 0, 100 * MS) is None
    assert admit(admission, 200, 200, 100 * MS) is Hold.LOG_BUSY
    assert admit(admission, 1, 200, 100 * MS) is (None if admits else Hold.LOG_BUSY)


def test_a_sole_client_keeps_the_disks_busy_although_cpus_are_short():
    admission = new_admission()
    for second in range(20):
        admission.note_client("bulk", second * 1_000 * MS)
        admission.note_apply(ApplyTime(6 * MS, 3 * MS), 200)
    assert admit(admission, 512, 0, 0) is None
    assert admit(admission, 512, 512, 0) is None


def test_lone_writes_leave_the_batch_as_it_is_and_a_stall_leaves_a_minimum():
    admission = new_admission()
    batch = admission.batch_operations
    for _ in range(100):
        admission.note_apply(ApplyTime(MS, 0), 1)
    assert admission.batch_operations == batch
    admission.note_apply(ApplyTime(60_000 * MS, 0), batch)
    assert admission.batch_operations == OPERATIONS_MIN


def test_a_sole_client_gets_larger_batches_until_a_follower_is_read():
    bulk = Bulk(80, is_read=False)
    large = bulk.leader.driver.feedback.batch_operations
    bulk.followers[0].driver.read(1_000 * MS, lambda _: None)
    bulk.cluster.run_for(0.2)
    assert large / bulk.leader.driver.feedback.batch_operations == pytest.approx(24 / 9, rel=0.1)


def test_nodes_with_fewer_fields_and_new_ones_read_each_other_s_forwarded_writes():
    class Released(msgspec.Struct, array_like=True, tag=1):
        id: int
        timeout_ms: int
        commands: int
        item: Item

    encode, decode = msgspec.msgpack.encode, msgspec.msgpack.decode
    assert decode(encode(Forward(1, 2, 3, PUT, 4, -5)), type=Released) == Released(1, 2, 3, PUT)
    assert decode(encode(Released(1, 2, 3, PUT)), type=Forward) == Forward(1, 2, 3, PUT)
