"""A leader takes no more bulk writes than a follower with readers shows in time. All times are simulated."""

from __future__ import annotations

import random

import pytest

from raftstate.server.machine.types import Batch, LongApply
from raftstate.server.node.consensus.flow.holds import Hold
from raftstate.server.node.consensus.flow.lag_limit import RECENT_NS
from raftstate.server.node.consensus.flow.request import BULK_WORK
from raftstate.server.node.consensus.heartbeat_codec import HeartbeatAnswer
from raftstate.server.node.peers.messages import Executed
from raftstate.server.raft.types import Message, MessageType
from tests.server.node.consensus.load import MS, Bulk, in_log, puts, renewal, request, submit

BATCH_MS = 9
FULL_SHARE = 0.8
"""The leader applies for about 0.86 of the time if nothing holds it back."""


class Read(Bulk):
    """The follower with readers takes `batch_ms` for each batch. The leader takes `BATCH_MS`."""

    item = Batch(puts(BULK_WORK).SerializeToString())

    def __init__(self, batch_ms, writers=48):
        self.acknowledged_ns, self.lags_ms, self.batch_ms = {}, [], 1
        super().__init__(50, writers=writers, settle_s=0)
        self.follower = follower = self.followers[1]
        follower.driver.raw.raft.raft_log._max_applying_bytes = 4 * len(self.item.raw)  # as for real batches
        apply, batches = follower.machine.apply, 0

        def on_thread(tables, entries, conf_states, **options):
            nonlocal batches
            if options["keys_at_once_max"] is None:
                now_ns = self.cluster.time.now_ns
                self.lags_ms += [
                    (now_ns - self.acknowledged_ns.get(each.index, now_ns)) / MS for each in entries
                ]
                return apply(tables, entries, conf_states)
            batches = sum(len(entry.data) / len(self.item.raw) for entry in entries)
            raise LongApply

        def run(job, done):
            self.cluster.time.call_later(batches * self.batch_ms / 1e3, lambda: done(job()))

        follower.machine.apply, follower.driver.world.applier._threads[0].run = on_thread, run
        follower.driver.is_followed = lambda: follower.driver.ask_for_commits() or True
        self.cluster.run_for(0.5)  # until the batches have the advised size
        self.batch_ms = batch_ms
        self.cluster.run_for(0.5)

    def _answered(self, size, outcome):
        self.acknowledged_ns[outcome.index] = self.cluster.time.now_ns
        super()._answered(size, outcome)

    def held_s(self):
        return self.leader.driver.requests.holds.totals_s()[Hold.FOLLOWER_LAG]


@pytest.mark.parametrize("is_on", [True, False])
def test_a_follower_that_needs_a_little_longer_than_its_leader_keeps_up(is_on):
    bulk = Read(1.25 * BATCH_MS)
    bulk.leader.driver.lag_limit.is_on = is_on
    bulk.cluster.run_for(0.5)
    bulk.lags_ms.clear()
    share = bulk.busy_share()
    assert (max(bulk.lags_ms) < 50) == is_on
    assert share > 0.6


@pytest.mark.gate
@pytest.mark.parametrize("times_slower", [1.25, 1.4])
def test_it_also_keeps_up_while_small_writes_pass(times_slower):
    bulk, draw, outcomes = Read(times_slower * BATCH_MS), random.Random(1), []

    def write():
        outcomes.append(submit(bulk.leader, "other", puts(1)))
        bulk.cluster.time.call_later(draw.expovariate(50), write)

    bulk.cluster.run_for(0.5)
    bulk.lags_ms.clear()
    write()
    bulk.cluster.run_for(5)
    assert max(bulk.lags_ms) < 50
    assert all(outcomes[:-5])


@pytest.mark.gate
@pytest.mark.parametrize(("writers", "clients", "in_flight"), [(4, 1, 4), (4, 16, 1), (0, 16, 1)])
def test_it_also_keeps_up_with_batches_that_are_only_just_large(writers, clients, in_flight, monkeypatch):
    # So the follower takes 1.25 times the leader's time for any put.
    monkeypatch.setattr(Read, "item", Batch(puts(BATCH_MS * 20).SerializeToString()))
    bulk, item = Read(1.25 * BATCH_MS, writers=writers), Batch(puts(40).SerializeToString())

    def write(client):
        def answered(outcome):
            bulk.acknowledged_ns[outcome.index] = bulk.cluster.time.now_ns
            bulk.cluster.time.call_later(0.0005, lambda: write(client))

        bulk.leader.driver.submit(item, 40, 5_000 * MS, answered, client)

    for client in list(range(clients)) * in_flight:
        write(client)
    bulk.lags_ms.clear()
    bulk.cluster.run_for(1)
    assert max(bulk.lags_ms) < 50


@pytest.mark.gate
def test_background_work_on_a_follower_yields_before_the_writers_do():
    bulk = Read(1.15 * BATCH_MS)
    bulk.cluster.run_for(4)  # so that a lag near the limit is the usual one
    pacer, step_s, sleeps_s = bulk.follower.pacer, 0.004, []

    def work():
        sleeps_s.append(pacer.sleep_s(step_s))
        busy_share = step_s / (step_s + sleeps_s[-1])
        bulk.batch_ms = BATCH_MS * (1.15 + 0.4 * busy_share)  # the work takes the follower's CPU
        bulk.cluster.time.call_later(step_s + sleeps_s[-1], work)

    work()
    bulk.cluster.run_for(5)
    held_before_s = bulk.held_s()
    sleeps_s.clear()
    bulk.lags_ms.clear()
    bulk.cluster.run_for(1)
    assert bulk.held_s() > held_before_s
    assert sum(sleeps_s) > 0.5, "while writers wait, the work mostly sleeps"
    assert len(sleeps_s) * step_s > 0.2, "but it goes on"
    assert max(bulk.lags_ms) < 50


@pytest.mark.parametrize("is_on", [True, False])
def test_the_pacer_knows_on_which_nodes_writers_wait_for_the_lag(is_on):
    bulk = Read(1.25 * BATCH_MS)
    nodes = [bulk.leader, bulk.follower, bulk.followers[0]]
    for node in nodes:
        node.driver.lag_limit.is_on = is_on
    assert [node.driver._is_lag_limited() for node in nodes] == [is_on, is_on, False]
    bulk._send = lambda: None
    bulk.cluster.run_for(2.5)
    assert bulk.leader.driver.lag_limit.followers
    assert not any(node.driver._is_lag_limited() for node in nodes), "only bulk waits, and there is none"


def test_nothing_waits_while_the_lag_is_harmless():
    bulk = Read(BATCH_MS)
    assert bulk.busy_share() > FULL_SHARE
    assert bulk.held_s() == 0


def _slow(bulk):
    bulk.batch_ms = 10 * BATCH_MS


def _slow_disk(bulk):
    bulk.follower.disk_delay_ms = 40


def _somewhat_slow_disk(bulk):
    bulk.follower.disk_delay_ms = 15


def _far(bulk):
    bulk.cluster.distance_s = lambda *ends: 0.04 * (bulk.follower.id in ends)


def _dead(bulk):
    bulk.cluster.crash(bulk.follower.id)


def _frozen(bulk):
    bulk.cluster.distance_s = lambda *ends: 60 * (bulk.follower.id in ends)


def _without_readers(bulk):
    bulk.follower.driver.is_followed = lambda: False


def _older_release(bulk):
    driver = bulk.follower.driver
    driver.components.applying.remove(driver.meters)


@pytest.mark.gate
@pytest.mark.parametrize(
    "become",
    [
        _slow,
        _slow_disk,
        _somewhat_slow_disk,
        _far,
        _dead,
        _frozen,
        _without_readers,
        _older_release,
    ],
)
def test_one_follower_does_not_hold_the_cluster_back(become):
    bulk = Read(1.25 * BATCH_MS)
    assert bulk.held_s() > 0
    bulk.batch_ms = BATCH_MS / 2
    become(bulk)
    bulk.cluster.run_for(RECENT_NS / 1e9 if become is _somewhat_slow_disk else 1.5)
    assert min(bulk.busy_share(), bulk.busy_share()) > FULL_SHARE


@pytest.mark.gate
def test_a_follower_that_a_stall_has_left_behind_gets_another_try():
    bulk = Read(1.25 * BATCH_MS)
    bulk.batch_ms = 200
    bulk.cluster.run_until(lambda: not bulk.leader.driver.lag_limit.followers)
    bulk.batch_ms = 1.25 * BATCH_MS
    bulk.cluster.run_for(14)
    bulk.lags_ms.clear()
    bulk.cluster.run_for(1)
    assert max(bulk.lags_ms) < 50


@pytest.mark.gate
@pytest.mark.parametrize(("times_slower", "share"), [(2, 0.75), (4, FULL_SHARE)])
def test_the_tries_of_a_slow_follower_cost_little(times_slower, share):
    bulk = Read(times_slower * BATCH_MS)
    assert sum(bulk.busy_share() for _ in range(14)) / 14 > share


def test_a_new_leader_does_not_take_an_unknown_lag_for_none():
    bulk = Bulk(50, writers=0)
    limit, lag = bulk.leader.driver.lag_limit, bulk.leader.driver.lag
    lag.elected_index = 9
    limit.take_answer(bulk.followers[1].id, HeartbeatAnswer(applied_index=8, is_unasked=True))
    assert not limit.followers


@pytest.mark.parametrize("batch", [renewal(), puts(1)], ids=["renewal", "small write"])
def test_only_large_batches_wait_for_a_follower(batch):
    bulk = Read(BATCH_MS, writers=2)
    bulk.leader.driver.lag_limit._wait_ns = lambda _: 50 * MS
    bulk.cluster.run_for(0.3)  # the batch is overdue, and first in line
    done = bulk.done
    bulk.cluster.run_for(0.1)
    assert bulk.done == done
    outcomes = submit(bulk.leader, "other", batch)
    bulk.cluster.run_for(2.5 * BATCH_MS / 1e3)
    assert (bulk.done, [type(each) for each in outcomes]) == (done, [Executed])


@pytest.mark.parametrize("cost_us", [5, 50])
@pytest.mark.parametrize("work", [BULK_WORK - 1, BULK_WORK])
def test_a_batch_waits_for_a_follower_by_its_work_however_fast_the_leader_is(work, cost_us):
    bulk = Bulk(cost_us)
    driver = bulk.leader.driver
    driver.lag_limit._wait_ns = lambda _: 50 * MS
    reason = in_log().admit(request(work), driver.requests.leader_limits, bulk.cluster.time.now_ns)
    assert reason == (Hold.FOLLOWER_LAG if work == BULK_WORK else None)


def test_one_client_s_small_writes_pass_together_and_in_order():
    bulk = Read(BATCH_MS, writers=2)
    bulk.leader.driver.lag_limit._wait_ns = lambda _: 50 * MS
    bulk.cluster.run_for(0.3)
    outcomes = [submit(bulk.leader, "other", puts(1)) for _ in range(20)]
    bulk.cluster.run_until(lambda: all(outcomes))
    indexes = [each.index for [each] in outcomes]
    assert indexes == sorted(indexes)
    assert len(set(indexes)) <= 3


@pytest.mark.parametrize(("requests", "operations"), [(200, 40), (2000, 1)])
def test_one_client_s_many_small_writes_do_not_shut_others_out(requests, operations):
    bulk = Read(1.25 * BATCH_MS, writers=4)
    bulk.cluster.run_until(lambda: bulk.leader.driver.lag_limit._is_waiting)
    flood = [submit(bulk.leader, "flood", puts(operations)) for _ in range(requests)]
    bulk.cluster.run_for(0.02)
    outcomes = submit(bulk.leader, "other", puts(1))
    bulk.cluster.run_until(lambda: outcomes)
    assert sum(map(bool, flood)) < requests / 2


@pytest.mark.gate
def test_a_renewal_passes_a_crowd_of_small_writes_that_comes_during_a_wait():
    bulk = Read(1.25 * BATCH_MS, writers=2)
    limit = bulk.leader.driver.lag_limit
    bulk.cluster.run_until(lambda: limit._is_waiting)
    crowd = [submit(bulk.leader, client, puts(20)) for client in range(300)]
    bulk.cluster.run_for(0.002)
    outcomes = submit(bulk.leader, "holder", renewal())
    bulk.cluster.run_until(lambda: outcomes)
    assert sum(map(bool, crowd)) < 100


@pytest.mark.parametrize(
    ("changes", "value_bytes", "reports"), [(BULK_WORK - 1, 0, 0), (BULK_WORK, 0, 1), (1, 1 << 20, 1)]
)
def test_only_a_follower_with_readers_reports_and_only_large_entries(changes, value_bytes, reports):
    batch = puts(changes)
    batch.commands[0].put.value = bytes(value_bytes)
    bulk, seen = Bulk(50, writers=0), []
    bulk.leader.driver.lag_limit.take_answer = lambda peer, answer: seen.append((peer, answer.is_unasked))
    submit(bulk.leader, "bulk", batch)
    bulk.cluster.run_for(0.5)
    assert seen == [(bulk.followers[1].id, True)] * reports


def test_an_answer_with_an_echo_is_no_report():
    for answer in HeartbeatAnswer(5_000, 7_000), HeartbeatAnswer(5_000), HeartbeatAnswer(is_unasked=True):
        message = Message(MessageType.HEARTBEAT_RESP)
        answer.write(message)
        assert HeartbeatAnswer.read(message).is_unasked == answer.is_unasked
