"""A node that stops sends its clients away a few at a time. Its pace is slowed here, so that one can look."""

import os
import signal
import sys
from queue import SimpleQueue
from urllib.error import HTTPError
from urllib.request import ProxyHandler, build_opener

import grpc
import pytest

import raftstate
from raftstate.pb.etcd import rpc_pb2 as pb
from raftstate.supervisor import LocalCluster
from tests.support.waiting import until

pytestmark = pytest.mark.processes

LEASE = "/etcdserverpb.Lease/Lease"
SLOWED = """
import runpy
from raftstate.server.app import drain
drain.DRAIN_S_MAX, drain.PAUSE_S_MIN = 9_000, {pause_s}
runpy.run_module("raftstate", run_name="__main__")
"""


@pytest.fixture
def pause_s():
    return 1_000


@pytest.fixture
def cluster(tmp_path, pause_s):
    command = [sys.executable, "-c", SLOWED.format(pause_s=pause_s), "serve"]
    with LocalCluster(tmp_path, port=0, etcd="grpc", command=command) as cluster:
        yield cluster
        cluster.stop(timeout_s=0)


@pytest.fixture
def leader(cluster):
    return cluster.node(cluster.wait_for_leader())


class Holder:
    """One of etcd's clients, with a stream of renewals."""

    def __init__(self, channel):
        self.requests = SimpleQueue()
        grant = channel.unary_unary(
            f"{LEASE}Grant", pb.GrantRequest.SerializeToString, pb.LeaseResponse.FromString
        )
        self.lease = grant(pb.GrantRequest(TTL=600), timeout=30).ID
        renew = channel.stream_stream(
            f"{LEASE}KeepAlive", pb.LeaseRequest.SerializeToString, pb.LeaseResponse.FromString
        )
        self.call = renew(iter(self.requests.get, None))
        assert self.renew() == 600

    def renew(self):
        self.requests.put(pb.LeaseRequest(ID=self.lease))
        return next(self.call).TTL


@pytest.fixture
def holders(leader):
    with grpc.insecure_channel(leader.endpoint, [("grpc.enable_http_proxy", 0)]) as channel:
        holders = [Holder(channel) for _ in range(3)]
        yield holders
    for holder in holders:
        holder.requests.put(None)


def has_ended(node):
    return os.waitid(os.P_PID, node.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)


def begin_drain(leader, holders):
    """Stop a node, and return the holders that are left after the first has been sent away."""
    os.kill(leader.pid, signal.SIGTERM)
    [first] = until(lambda: [holder for holder in holders if holder.call.done()])
    assert first.call.code() is grpc.StatusCode.UNAVAILABLE  # etcd's clients go on after this one
    assert "this node is stopping" in first.call.details()
    return [holder for holder in holders if holder is not first]


def test_it_hands_over_takes_nobody_new_and_forwards_until_a_second_signal(cluster, leader, holders):
    with raftstate.connect(cluster.url, timeout=30) as store:
        [status] = store.status(leader.endpoint)
        left = begin_drain(leader, holders)
        assert store.members().leader_id not in (0, status.node_id)
    assert [holder.renew() for holder in left] == [600, 600]
    with pytest.raises(HTTPError) as refused:
        build_opener(ProxyHandler({})).open(f"http://{status.metrics_address}/readyz", timeout=30)
    with refused.value:
        assert (refused.value.code, b"[-]running" in refused.value.read()) == (503, True)
    with raftstate.connect(leader.endpoint, timeout=0.5) as new, pytest.raises(raftstate.NoLeaderError):
        new.get("k")
    os.kill(leader.pid, signal.SIGTERM)
    assert until(lambda: has_ended(leader)).si_status == 0
    assert "not all clients were sent away" in leader.log.read_text()


@pytest.mark.parametrize("how", [signal.SIGTERM, signal.SIGKILL])
@pytest.mark.gate
def test_it_ends_when_the_others_are_no_majority(cluster, leader, holders, how):
    other = next(node for node in cluster.nodes if node.name != leader.name)
    begin_drain(leader, holders)
    os.kill(other.pid, how)
    assert until(lambda: has_ended(leader)).si_status == 0


@pytest.mark.parametrize("pause_s", [0.01])
def test_the_python_client_keeps_its_lock_and_its_watch(cluster, leader):
    with (
        raftstate.connect(leader.endpoint, timeout=30) as store,
        store.watch("k") as watch,
        store.lock("mine", ttl=60) as lock,
    ):
        cluster.kill(leader.name, signal.SIGTERM, timeout_s=60)
        assert "sending the clients away" in leader.log.read_text()
        revision = store.txn().when(lock.held()).then(raftstate.Put("k", b"v")).commit().revision
        assert next(watch).revision == revision
    assert "all clients have left" in leader.log.read_text()


@pytest.mark.parametrize("pause_s", [0.01])
@pytest.mark.gate
def test_a_waiter_of_an_etcd_lock_keeps_its_place_and_gets_an_unknown_outcome(cluster, leader, holders):
    with (
        grpc.insecure_channel(leader.endpoint, [("grpc.enable_http_proxy", 0)]) as channel,
        raftstate.connect(cluster.url, timeout=30) as store,
    ):
        lock = channel.unary_unary("/v3lockpb.Lock/Lock", pb.CampaignRequest.SerializeToString)
        lock(pb.CampaignRequest(name=b"mine", lease=holders[0].lease), timeout=30)
        waiting = lock.future(pb.CampaignRequest(name=b"mine", lease=holders[1].lease))
        until(lambda: store.range(prefix="mine/").count == 2)
        cluster.kill(leader.name, signal.SIGTERM, timeout_s=60)
        assert "timed out" in waiting.details()
        assert store.range(prefix="mine/").count == 2
