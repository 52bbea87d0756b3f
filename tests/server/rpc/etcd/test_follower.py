"""A follower shows each write that it has answered, although it applies it later. Time is simulated."""

import asyncio
from operator import attrgetter

import pytest

from chaos.sim.world.clock import EpochClock
from chaos.sim.world.loop import SimLoop
from chaos.sim.world.members import MemberCluster
from chaos.sim.world.serving import Serving
from raftstate.pb.etcd import rpc_pb2 as pb
from raftstate.pb.v1 import cluster_pb2, common_pb2, kv_pb2
from raftstate.server.node.consensus.flow import deferral
from raftstate.server.rpc import methods
from raftstate.server.rpc.access import Gate
from raftstate.server.rpc.etcd.cluster import Cluster
from raftstate.server.rpc.etcd.kv import KV
from raftstate.server.rpc.etcd.node import Node
from raftstate.server.rpc.kv import KVHandlers

WAIT_S = 5


class Follower:
    def __init__(self, cluster, loop):
        leader = cluster.elect()
        cluster.run_for(2 * WAIT_S)
        self.cluster, self.loop = cluster, loop
        self.sim = next(node for node in cluster.nodes.values() if node is not leader)
        self.service = Serving(self.sim, EpochClock(self.sim, self.sim.epoch), loop).service
        kv = KVHandlers(self.service)
        self.own = methods.methods_of(self.service, kv)
        self.node = Node(Gate(self.service), self.own, kv)
        self.kv = KV(self.node)

    def run(self, coroutine):
        task = self.loop.create_task(coroutine)
        self.cluster.run_until(task.done, seconds=WAIT_S / 2)
        return task.result()

    def put(self):
        return self.run(self.kv.put(pb.PutRequest(key=b"k"), WAIT_S)).header.revision

    def put_without_applying(self):
        """The leader's answer may come before the follower's own write, and then the follower waits."""
        for _ in range(20):
            if (revision := self.put()) > self.service.revision:
                return revision
        pytest.fail("the follower has applied each write before its answer")


@pytest.fixture
def follower(monkeypatch):
    monkeypatch.setattr(deferral, "LAZY_S", WAIT_S)
    cluster = MemberCluster(3, 1)
    loop = SimLoop(cluster.time)
    with loop.running():
        yield Follower(cluster, loop)


@pytest.mark.case(192)
@pytest.mark.parametrize("state", ["serving", "retired", "slow"])
@pytest.mark.parametrize("fields", [{}, {"range_end": b"l"}])
def test_a_serializable_read_shows_a_write_that_was_not_applied_yet(follower, fields, state):
    revision = follower.put_without_applying()
    if state == "retired":
        follower.sim.driver.retire("it leaves")
    elif state == "slow":  # so the write is applied on a thread
        follower.sim.applier.checkpoints._was_slow = True
    assert follower.node.header().revision == revision
    raw = follower.run(follower.kv.range(pb.RangeRequest(key=b"k", serializable=True, **fields), WAIT_S))
    assert [pair.mod_revision for pair in pb.RangeResponse.FromString(raw).kvs] == [revision]


def test_the_status_shows_it_too(follower, monkeypatch):
    follower.put_without_applying()
    monkeypatch.setattr(follower.node, "call", lambda *_: asyncio.sleep(0, cluster_pb2.StatusResponse()))
    status = follower.run(Cluster(follower.node).status(pb.Empty(), WAIT_S))
    assert status.raftIndex == status.raftAppliedIndex == follower.sim.driver.committed_index


def test_a_stop_applies_it(follower):
    revision = follower.put_without_applying()
    follower.sim.driver.stop()
    assert follower.sim.machine.revision == revision


@pytest.mark.parametrize("is_stalled", [False, True])
def test_a_local_read_of_our_contract_shows_it_but_does_not_wait_for_it(follower, is_stalled):
    revision = follower.put_without_applying()
    follower.sim.applier.is_stalled = is_stalled
    request = kv_pb2.GetRequest(key=b"k", consistency=common_pb2.CONSISTENCY_LOCAL)
    response = follower.run(methods.call(follower.own["KV/Get"], request, WAIT_S))
    assert (response.header.revision == revision) != is_stalled


@pytest.mark.parametrize(
    ("part", "name", "value"),
    [
        ("driver.stalls", "why_stuck", "its disk hangs"),
        ("applier", "is_stalled", True),
        ("applier", "_waits_for_room", True),
        ("applier", "_memory_limit_bytes", 1 << 20),
        ("applier.checkpoints", "_was_slow", True),
        ("applier._budget", "is_cold", lambda: True),
    ],
)
def test_a_follower_that_cannot_catch_up_at_once_does_not_answer_early(follower, part, name, value):
    follower.put_without_applying()
    driver = follower.sim.driver
    assert driver.can_apply_at_once(driver.committed_index)
    assert not driver.can_apply_at_once(driver.committed_index + 1)
    setattr(attrgetter(part)(follower.sim), name, value)
    assert not driver.can_apply_at_once(driver.committed_index)
