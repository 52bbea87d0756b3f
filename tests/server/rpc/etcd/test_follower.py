"""A follower shows each write that it has answered, although it applies it later. Time is simulated."""

import pytest

from chaos.sim.world.clock import EpochClock
from chaos.sim.world.loop import SimLoop
from chaos.sim.world.members import MemberCluster
from chaos.sim.world.serving import Serving
from raftstate.pb.etcd import rpc_pb2 as pb
from raftstate.pb.v1 import common_pb2, kv_pb2
from raftstate.server.node.consensus.flow import deferral
from raftstate.server.rpc import methods
from raftstate.server.rpc.access import Gate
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


@pytest.mark.parametrize("fields", [{}, {"range_end": b"l"}])
def test_a_serializable_read_shows_a_write_that_was_not_applied_yet(follower, fields):
    revision = follower.put_without_applying()
    assert follower.node.header().revision == revision
    raw = follower.run(follower.kv.range(pb.RangeRequest(key=b"k", serializable=True, **fields), WAIT_S))
    assert pb.RangeResponse.FromString(raw).kvs[0].mod_revision == revision


def test_a_local_read_of_our_contract_shows_it_too(follower):
    revision = follower.put_without_applying()
    request = kv_pb2.GetRequest(key=b"k", consistency=common_pb2.CONSISTENCY_LOCAL)
    assert follower.run(methods.call(follower.own["KV/Get"], request, WAIT_S)).kv.mod_revision == revision


def test_a_follower_that_cannot_catch_up_at_once_promises_nothing(follower):
    follower.put_without_applying()
    driver, promise = follower.sim.driver, follower.service.readers.promise
    assert promise(driver.committed_index)
    assert not promise(driver.committed_index + 1)
    driver.stalls.why_stuck = "its disk hangs"
    assert not promise(driver.committed_index)
