"""Calls of etcd's API that arrive together share their work."""

import asyncio

import pytest

from raftstate.pb.etcd import rpc_pb2 as pb
from raftstate.server.rpc.access import Caller, Proof, current_caller
from raftstate.server.rpc.etcd import lease
from tests.server.rpc.etcd.doors import TIMEOUT_S
from tests.support.waiting import until_async


def counted(monkeypatch, service, name):
    """Return a list that gets the keyword arguments of each call of a method."""
    calls, method = [], getattr(service, name)
    monkeypatch.setattr(service, name, lambda *args, **named: calls.append(named) or method(*args, **named))
    return calls


def together(rig, *calls):
    """Start calls in one turn of the loop, which a socket can't promise."""

    async def call(method, fields):
        current_caller.set(Caller(rig.server.gate))
        answer = await method.handler(method.request(**fields), 100 * TIMEOUT_S)
        return method.response.FromString(answer) if isinstance(answer, bytes) else answer

    return asyncio.gather(*(call(rig.methods[name], fields) for name, fields in calls))


async def test_writes_share_a_batch(rig, monkeypatch):
    writes = counted(monkeypatch, rig.service, "write")
    create = {"compare": [{"key": b"k", "version": 0}], "success": [{"request_put": {"key": b"k"}}]}
    won, lost, deleted, put = await together(
        rig, ("Txn", create), ("Txn", create), ("DeleteRange", {"key": b"k"}), ("Put", {"key": b"k"})
    )
    assert (won.succeeded, lost.succeeded, deleted.deleted, put.header.revision) == (True, False, 1, 4)
    assert [each["commands"] for each in writes] == [4]


@pytest.mark.parametrize("serializable", [False, True])
async def test_gets_share_a_reader(rig, monkeypatch, serializable):
    await rig.grpc.put(b"a")
    readers = counted(monkeypatch, rig.service, "reader")
    confirmations = counted(monkeypatch, rig.service.freshness, "confirm")
    answers = await together(
        rig, *(("Range", {"key": key, "serializable": serializable}) for key in (b"a", b"b"))
    )
    assert [each.count for each in answers] == [1, 0]
    assert (len(readers), len(confirmations)) == (1, 0 if serializable else 1)


async def test_a_list_of_leases_that_waits_for_its_own_connection_stops_no_other(rig, monkeypatch):
    monkeypatch.setattr("raftstate.server.rpc.lease._LEASE_BYTES", 1 << 20)
    await rig.grpc.call("LeaseGrant", ID=1, TTL=600)
    gate, method = rig.server.gate, rig.methods["LeaseLeases"]
    unread = Caller(gate, Proof(address="slow")).answer
    assert unread.take(gate.memory.limit_bytes // 8)

    async def listed(address):
        current_caller.set(Caller(gate, Proof(address=address)))
        answer = method.response.FromString(await method.handler(method.request(), TIMEOUT_S))
        return [each.ID for each in answer.leases]

    slow = asyncio.create_task(listed("slow"))
    await until_async(lambda: gate.answers._line)
    assert (await listed("other"), slow.done()) == ([1], False)
    unread.close()
    assert await slow == [1]


class Stream:
    """Has all its requests at once."""

    def __init__(self, ids):
        self.unread, self.answers = list(ids), []

    async def read(self, kind):
        return kind(ID=self.unread.pop(0)) if self.unread else None

    async def write(self, answer):
        self.answers.append((answer.ID, answer.TTL))


async def test_the_renewals_of_streams_share_a_batch(rig, monkeypatch):
    await rig.grpc.call("LeaseGrant", ID=1, TTL=600)
    writes, streams = counted(monkeypatch, rig.service, "write"), [Stream([1, 9, 1, 1]), Stream([1])]
    await asyncio.gather(*map(rig.methods["LeaseKeepAlive"].handler, streams))
    assert [each.answers for each in streams] == [[(1, 600), (9, 0), (1, 600), (1, 600)], [(1, 600)]]
    assert [each["commands"] for each in writes] == [5]


@pytest.mark.parametrize("slow", range(4))
async def test_a_slow_renewal_is_answered_first_and_limits_the_open_ones(monkeypatch, slow):
    begun, released = [], asyncio.Event()

    async def renew(_self, id):
        begun.append(id)
        if id == slow:
            await released.wait()
        return pb.LeaseResponse(ID=id)

    monkeypatch.setattr(lease, "RENEWALS_OPEN_MAX", 3)
    monkeypatch.setattr(lease.Leases, "_renew", renew)
    stream = Stream(range(7))
    serving = asyncio.create_task(lease.Leases(None).keep_alive(stream))
    await until_async(lambda: len(begun) >= slow + 3)
    assert (stream.unread[0], len(stream.answers)) == (slow + 3, slow)
    released.set()
    await serving
    assert [id for id, _ in stream.answers] == list(range(7))
