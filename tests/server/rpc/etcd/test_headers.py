"""Each header is as new as etcd's would be, also on a follower that is behind. Time is simulated."""

import asyncio

import pytest

from chaos.sim.world.clock import EpochClock
from chaos.sim.world.loop import SimLoop
from chaos.sim.world.members import MemberCluster
from chaos.sim.world.serving import Serving
from raftstate.pb.etcd import rpc_pb2 as pb
from raftstate.server.node.consensus.flow import deferral
from raftstate.server.rpc import methods
from raftstate.server.rpc.access import Gate
from raftstate.server.rpc.etcd.methods import Form, methods_of
from raftstate.server.rpc.etcd.node import Node
from raftstate.server.rpc.kv import KVHandlers

WAIT_S = 5
LEASE, NO_LEASE = 7, 8
LEADER = {"name": b"election", "key": b"election/7", "lease": LEASE}
"""`Pair` has elected it, and knows its revision."""
GET = {"request_range": {"key": b"k"}}
PUT = {"request_put": {"key": b"other"}}
FALSE = [{"key": b"k", "target": "VERSION", "version": 1_000}]

LINEARIZABLE = [
    ("Range", {"key": b"k"}),
    ("Range", {"key": b"missing"}),
    ("Range", {"key": b"k", "range_end": b"l"}),
    ("Range", {"key": b"k", "revision": 1}),
    ("Put", {"key": b"other"}),
    ("Put", {"key": b"k", "ignore_value": True}),
    ("DeleteRange", {"key": b"k"}),
    ("DeleteRange", {"key": b"missing"}),
    ("DeleteRange", {"key": b"x", "range_end": b"y"}),
    ("Txn", {}),
    ("Txn", {"compare": FALSE}),
    ("Txn", {"success": [GET]}),
    ("Txn", {"success": [PUT]}),
    ("Txn", {"compare": FALSE, "success": [PUT]}),
    ("Txn", {"compare": FALSE, "success": [{"request_txn": {"success": [PUT]}}]}),
    ("Compact", {"revision": 1}),
    ("LeaseGrant", {"TTL": 60}),
    ("LeaseGrant", {"TTL": 60, "ID": NO_LEASE}),
    ("LeaseRevoke", {"ID": LEASE}),
    ("LeaseTimeToLive", {"ID": LEASE, "keys": True}),
    ("LeaseTimeToLive", {"ID": NO_LEASE}),
    ("LeaseLeases", {}),
    ("Watch", {"create_request": {"key": b"k"}}),
    ("MemberList", {"linearizable": True}),
    ("Alarm", {}),
    ("Alarm", {"action": "DEACTIVATE", "alarm": "NOSPACE"}),
    ("AuthStatus", {}),
    ("Lock", {"name": b"lock"}),
    ("Unlock", {"key": b"lock/missing"}),
    ("Campaign", {"name": b"another", "lease": LEASE}),
    ("Proclaim", {"leader": LEADER}),
    ("Leader", {"name": b"election"}),
    ("Observe", {"name": b"election"}),
    ("Resign", {"leader": LEADER}),
    ("Resign", {"leader": LEADER | {"key": b"election/missing"}}),
]
"""These show every write that any member has answered before."""
LOCAL = [
    ("Range", {"key": b"k", "serializable": True}),
    ("Range", {"key": b"k", "range_end": b"l", "serializable": True}),
    ("Txn", {"success": [{"request_range": {"key": b"k", "serializable": True}}]}),
    ("LeaseKeepAlive", {"ID": LEASE}),
    ("LeaseKeepAlive", {"ID": NO_LEASE}),
    ("Watch", {"create_request": {"key": b"k", "start_revision": 1}}),
    ("Watch", {"create_request": {"key": b"l", "range_end": b"k", "start_revision": 1}}),
    ("MemberList", {}),
    ("Status", {}),
]
"""etcd takes these headers from the member. So they show what that member has shown before."""
NOT_ASKED = {
    "Defragment": "etcd's answer has no header",
    "MoveLeader": "only the leader answers it",
    "Authenticate": "it needs users; it confirms as AuthStatus does",
}


class Stream:
    """Stands for an `EtcdStream`."""

    def __init__(self):
        self.requests, self.responses = asyncio.Queue(), asyncio.Queue()

    async def read(self, _kind):
        return await self.requests.get()

    async def write(self, message):
        self.responses.put_nowait(message)


class Member:
    """One node, with the handlers of etcd's methods."""

    def __init__(self, sim, loop):
        self.cluster, self.loop = sim.cluster, loop
        self.service = Serving(sim, EpochClock(sim, sim.epoch), loop).service
        self.service.peer_status.ask_all = lambda _: asyncio.sleep(0, [])  # simulated nodes don't answer that
        kv = KVHandlers(self.service)
        self.node = Node(Gate(self.service), methods.methods_of(self.service, kv), kv)
        self.methods = {each.path.rpartition("/")[2]: each for each in methods_of(self.node)}

    def ask(self, method, *requests):
        """Return the answer to the last request. A stream gets each request after the answer before."""
        task = self.loop.create_task(self._ask(self.methods[method], requests))
        self.cluster.run_until(task.done, seconds=WAIT_S / 2)
        answer = task.result()
        return self.methods[method].response.FromString(answer) if isinstance(answer, bytes) else answer

    async def _ask(self, method, requests):
        if method.form is not Form.STREAM:
            [fields] = requests
            return await method.handler(method.request(**fields), WAIT_S)
        stream = Stream()
        serving = asyncio.create_task(method.handler(stream))
        for fields in requests:
            stream.requests.put_nowait(method.request(**fields))
            answer = await stream.responses.get()
        serving.cancel()
        await asyncio.wait([serving])
        return answer

    def put(self):
        return self.ask("Put", {"key": b"k"}).header.revision


class Pair:
    """A leader and a follower. The store has a lease, and an election that its holder has won."""

    def __init__(self, cluster, loop):
        leader = cluster.elect()
        cluster.run_for(2 * WAIT_S)
        self.leader = Member(leader, loop)
        self.follower = Member(next(each for each in cluster.nodes.values() if each is not leader), loop)
        self.leader.ask("LeaseGrant", {"ID": LEASE, "TTL": 600})
        self._elected = self.leader.ask("Campaign", {"name": b"election", "lease": LEASE}).leader.rev

    def put_ahead_of_follower(self, writer):
        """Return the revision of a put that is answered, but that the follower has not applied."""
        for _ in range(20):
            if (revision := writer.put()) > self.follower.service.revision:
                return revision
        pytest.fail("the follower has applied each write before its answer")

    def revision_of(self, method, *requests):
        """Return the revision in the follower's answer."""
        if "leader" in requests[0]:
            requests = [{"leader": requests[0]["leader"] | {"rev": self._elected}}]
        return self.follower.ask(method, *requests).header.revision


@pytest.fixture
def pair(monkeypatch):
    monkeypatch.setattr(deferral, "LAZY_S", WAIT_S)
    cluster = MemberCluster(3, 1)
    loop = SimLoop(cluster.time)
    with loop.running():
        yield Pair(cluster, loop)


def test_each_method_is_asked(pair):
    assert {method for method, _ in LINEARIZABLE + LOCAL} | set(NOT_ASKED) == set(pair.follower.methods)


@pytest.mark.gate
@pytest.mark.parametrize(("method", "fields"), LINEARIZABLE)
def test_a_header_shows_the_write_that_another_node_has_answered(pair, method, fields):
    written = pair.put_ahead_of_follower(pair.leader)
    named = pair.revision_of(method, fields)
    assert named >= written
    # The follower can be read at the revision that it has named.
    assert pair.revision_of("Range", {"key": b"k", "revision": named, "serializable": True}) >= named


@pytest.mark.gate
@pytest.mark.parametrize(("method", "fields"), LOCAL)
def test_a_local_header_shows_the_write_that_its_node_has_answered(pair, method, fields):
    written = pair.put_ahead_of_follower(pair.follower)
    assert pair.revision_of(method, fields) == written


@pytest.mark.gate
@pytest.mark.parametrize(("method", "fields"), LOCAL)
def test_a_local_header_names_a_revision_that_its_node_can_read(pair, method, fields):
    pair.put_ahead_of_follower(pair.leader)
    named = pair.revision_of(method, fields)
    assert pair.revision_of("Range", {"key": b"k", "revision": named, "serializable": True}) >= named


@pytest.mark.gate
@pytest.mark.parametrize("last", [{"progress_request": {}}, {"cancel_request": {"watch_id": 0}}])
@pytest.mark.parametrize("writer", ["leader", "follower"])
def test_the_later_headers_of_a_watch_show_the_write_before_it(pair, writer, last):
    written = pair.put_ahead_of_follower(getattr(pair, writer))
    assert pair.revision_of("Watch", {"create_request": {"key": b"k"}}, last) == written


def test_a_renewal_names_no_revision_after_the_end_of_its_lease(pair, monkeypatch):
    """A client may conclude that the lease's keys exist at that revision."""
    node, ended = pair.follower.node, []
    call = node.call

    async def call_and_revoke(*arguments):
        renewed = await call(*arguments)
        monkeypatch.setattr(node, "call", call)
        ended.append(await pair.follower.methods["LeaseRevoke"].handler(pb.LeaseRequest(ID=LEASE), WAIT_S))
        return renewed

    monkeypatch.setattr(node, "call", call_and_revoke)
    renewal = pair.follower.ask("LeaseKeepAlive", {"ID": LEASE})
    assert renewal.TTL == 600
    assert renewal.header.revision < ended[0].header.revision
