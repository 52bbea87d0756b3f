"""Each guard of our own contract, tried through all three doors."""

import asyncio
import itertools
import re
from contextlib import AsyncExitStack

import grpc
import httpx
import pytest

from raftstate.pb.etcd import rpc_pb2 as pb
from raftstate.pb.v1 import kv_pb2, pipeline_pb2, txn_pb2, users_pb2
from raftstate.protocol import wrapped_keys
from raftstate.server.machine.commands import checks
from raftstate.server.machine.limits import VALUE_BYTES_MAX
from raftstate.server.machine.rows.user_records import PutRole, Right
from raftstate.server.rpc import validation
from raftstate.server.rpc.etcd import serving, txn
from raftstate.server.rpc.etcd.methods import Form
from raftstate.server.rpc.port import call_queue
from tests.server.rpc.etcd.doors import OPTIONS, Refused, running, under
from tests.support.waiting import until_async

DENIED = "permission denied$|lacks the right"


def refused(door, ours, etcds):
    return pytest.raises(Refused, match=ours if door is door.rig.own else etcds)


async def test_a_caller_needs_a_user_and_the_right_to_its_keys(rig, door):
    await door.put(b"b/1")
    await rig.add_users()
    with refused(door, "^UNAUTHENTICATED", "^INVALID_ARGUMENT: etcdserver: user name is empty$"):
        await door.range(key=b"a/1")
    door.token = "wrong"
    with refused(door, "^UNAUTHENTICATED", "^UNAUTHENTICATED: etcdserver: invalid auth token$"):
        await anext(door.watch(key=b"a/1"))
    door.token = "app"
    await door.put(b"a/1")
    forbidden = [
        door.put(b"b/1"),
        door.range(key=b"b/1"),
        door.range(key=b"a/", range_end=b"c", count_only=True),
        door.delete(**under(b"b")),
        door.compact(2),
        anext(door.watch(key=b"b/1", start_revision=1)),
    ]
    for call in forbidden:
        with pytest.raises(Refused, match=DENIED):
            await call
    assert rig.service.revision == 3
    assert rig.server.gate.refusals == {"unauthenticated": 2, "permission_denied": len(forbidden)}


async def test_a_watch_ends_with_its_right(rig, door):
    await rig.add_users()
    door.token = "app"
    messages = door.watch(key=b"a/1")
    await anext(messages)
    await rig.change_users(PutRole("app", [Right("rw", b"c/")]))
    door.token = "root"
    await door.put(b"a/1")
    with pytest.raises(Refused, match=r"^UNAVAILABLE: rights have changed"):
        await anext(messages)


async def test_encryption_keys_are_protected(rig, door):
    await door.put(wrapped_keys.REQUIRED)
    with pytest.raises(Refused, match="holds encryption keys"):
        await door.delete(key=b"\0", range_end=b"\0")
    with pytest.raises(Refused, match="is encrypted"):
        await door.put(b"clear")
    await rig.add_users()
    await rig.change_users(PutRole("app", [Right("rw", b"")]))
    door.token = "app"
    with pytest.raises(Refused, match=DENIED):
        await door.delete(key=wrapped_keys.REQUIRED)
    assert rig.service.revision == 2


async def test_the_node_admits_only_the_clients_and_streams_that_it_has_room_for(rig, door, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(rig.server.gate.files, "clients_max", 0)
        with pytest.raises(Refused, match=r"^RESOURCE_EXHAUSTED.*open files"):
            await door.put(b"k")
        with refused(door, "^RESOURCE_EXHAUSTED.*open files", "^UNAVAILABLE.*open files"):
            await anext(door.watch(key=b"k"))
    rig.server.gate.memory.limit_bytes = 64 << 10
    others = [rig.own.watch(key=b"k") for _ in range(2)]
    await asyncio.gather(*map(anext, others))
    with refused(door, "^RESOURCE_EXHAUSTED.*client_memory_bytes", "^UNAVAILABLE.*client_memory_bytes"):
        await anext(door.watch(key=b"k"))
    assert (await door.put(b"k")).header.revision == 2


async def test_a_stream_beyond_the_memory_is_broken_so_that_its_client_resumes(rig, door):
    messages = door.watch(key=b"k")
    await anext(messages)
    rig.server.gate.memory.limit_bytes = 128 << 10
    await rig.own.put(b"k", bytes(200 << 10))
    with (
        pytest.raises(httpx.TransportError)
        if door is rig.json
        else refused(door, "^CANCELLED", "^UNAVAILABLE")
    ):
        await anext(messages)
    await until_async(lambda: not rig.server.gate.memory.used_bytes and not rig.service.watch_hub.watch_count)


@pytest.mark.parametrize("cause", ["no leader", "bad request"])
async def test_a_message_that_is_not_read_counts_even_if_its_stream_ends(rig, monkeypatch, cause):
    """The status waits behind the message, and gRPC keeps both for as long as the call is open."""
    gate, calls, value = rig.server.gate, rig.server.handlers._queue._open_calls, bytes(1_000_000)
    create = {"key": b"k", "start_revision": (await rig.grpc.put(b"k", value)).header.revision}
    monkeypatch.setattr(type(rig.service), "leader_silent_ms", 1_990)
    small_window = [*OPTIONS, ("grpc.http2.bdp_probe", 0)]
    async with grpc.aio.insecure_channel(f"127.0.0.1:{rig.server.port}", small_window) as channel:
        stream = channel.stream_stream("/etcdserverpb.Watch/Watch")(metadata=[("hasleader", "true")])
        await stream.write(pb.WatchRequest(create_request=create).SerializeToString())
        await stream.read()
        await until_async(lambda: any(each.memory.held_bytes > len(value) for each in gate.streaming))
        if cause == "no leader":
            monkeypatch.setattr(type(rig.service), "leader_silent_ms", 2_001)
        else:
            await stream.write(b"\xff")
        await until_async(lambda: not gate.streaming)
        await until_async(lambda: not calls or gate.memory.used_bytes > len(value))


async def test_overload_and_size_are_refused_before_a_write_and_counted(rig, door, monkeypatch):
    await door.put(b"k")
    with refused(door, "^INVALID_ARGUMENT", "^INVALID_ARGUMENT: etcdserver: request is too large$"):
        await door.put(b"k", bytes(VALUE_BYTES_MAX + 1))
    monkeypatch.setattr(call_queue, "FEW_CALLS_MAX", 0)
    monkeypatch.setattr(call_queue, "CALLS_MAX", -1)
    with refused(door, "^RESOURCE_EXHAUSTED", "^RESOURCE_EXHAUSTED: etcdserver: too many requests$"):
        await door.put(b"k")
    assert rig.service.revision == 2
    counted = {
        (*kind[:2], status): count for (kind, status), count in rig.server.meter.handled.items() if count
    }
    assert counted == {
        (door.service, "Put", each): 1 for each in ("OK", "INVALID_ARGUMENT", "RESOURCE_EXHAUSTED")
    }


async def test_a_full_store_refuses_puts_and_raises_an_alarm(tmp_path):
    async with running(tmp_path, disk_soft_floor_bytes=1 << 60, disk_hard_floor_bytes=0) as rig:
        await until_async(lambda: rig.service.status().short_of_space)
        for door in rig.own, rig.grpc, rig.json:
            with refused(door, "^RESOURCE_EXHAUSTED", ": etcdserver: mvcc: database space exceeded$"):
                await door.put(b"k")
            await door.delete(key=b"k")
        [alarm] = (await rig.json.call("Alarm")).alarms
        assert (alarm.memberID, alarm.alarm) == (rig.service.node_id, pb.NOSPACE)
        with pytest.raises(Refused, match="ends by itself"):
            await rig.grpc.call("Alarm", action="DEACTIVATE", memberID=alarm.memberID, alarm=alarm.alarm)
        assert (await rig.http.get("/health")).json() == {"health": "false", "reason": "ALARM NOSPACE"}
    async with running(tmp_path) as rig:
        assert not (await rig.grpc.call("Alarm")).alarms


async def test_only_the_login_serves_a_caller_without_a_user(rig, etcd):
    with pytest.raises(Refused, match="authentication is not enabled"):
        await etcd.call("Authenticate", name="app", password="app")
    await rig.add_users()
    for name, method in rig.methods.items():
        with pytest.raises(
            Refused, match="failed, invalid user" if name == "Authenticate" else "name is empty"
        ):
            await (anext(etcd.stream(name, {})) if method.form is Form.STREAM else etcd.call(name))
    with pytest.raises(Refused, match="authentication failed"):
        await etcd.call("Authenticate", name="root", password="app")
    with pytest.raises(Refused, match="too large"):
        await etcd.call("Authenticate", name="root", password="x" * 5_000)
    etcd.token = (await etcd.call("Authenticate", name="app", password="app")).token
    assert (await etcd.call("AuthStatus")).enabled
    assert (await etcd.call("Status")).dbSize  # etcdctl divides by it


async def test_silent_logins_dont_keep_a_user_out(rig):
    await rig.add_users()
    head = (
        b"POST /v3/auth/authenticate HTTP/1.1\r\nHost: h\r\nExpect: 100-continue\r\nContent-Length: 9\r\n\r\n"
    )
    async with AsyncExitStack() as sockets:
        for _ in range(serving.LOGIN_READS_MAX):
            reader, writer = await sockets.enter_async_context(rig.socket())
            writer.write(head)
            await reader.readline()
        await rig.grpc.call("Authenticate", name="app", password="app")
        # It has not waited for a silent one to be refused.
        assert {status for (_, status), count in rig.server.meter.handled.items() if count} == {"OK"}


async def test_what_only_etcd_offers_needs_the_same_rights(rig, etcd):
    await etcd.put(b"b/1")
    await rig.add_users()
    etcd.token, theirs = "app", {"key": b"b/1"}
    for call in [
        etcd.range(**theirs, serializable=True),
        etcd.put(b"b/1", b"", ignore_value=True),
        etcd.call("Txn", compare=[theirs]),
        etcd.call("Txn", failure=[{"request_txn": {"failure": [{"request_range": theirs}]}}]),
        etcd.call("Txn", failure=[{"request_txn": {"failure": [{"request_put": theirs}]}}]),
        etcd.call("Lock", name=b"b"),
        etcd.call("Unlock", **theirs),
        etcd.call("Leader", name=b"b"),
        anext(etcd.stream("Observe", {"name": b"b"})),
        etcd.call("Defragment"),
        etcd.call("MoveLeader", targetID=1),
    ]:
        with pytest.raises(Refused, match=DENIED):
            await call
    assert rig.service.revision == 2


async def test_a_flood_of_compares_is_refused_before_anything_walks_over_them(rig, monkeypatch):
    monkeypatch.delattr(validation, "find_unknown")
    monkeypatch.delattr(txn, "checked_parts")
    compares = b"\n\0" * 200_000
    ours = kv_pb2.TxnRequest(txn=txn_pb2.TxnCommand.FromString(compares))
    nested = pb.TxnRequest(success=[pb.RequestOp(request_txn=pb.TxnRequest.FromString(compares))])
    for door, request, text in (rig.own, ours, "may hold 1024"), (rig.grpc, nested, "too many operations"):
        with pytest.raises(grpc.aio.AioRpcError, match=text):
            await rig.channel.unary_unary(f"/{door.service}/Txn")(request.SerializeToString())
    with pytest.raises(Refused, match="too large"):
        await anext(rig.grpc.watch(key=b"k", filters=[0] * 20_000))


@pytest.mark.parametrize("method", ["Pipeline/Write", "KV/Read", "Users/Change"])
async def test_no_other_method_walks_over_a_flood(rig, monkeypatch, method):
    count = 100_000
    parts, unknown_field = b"\x12\0" * count, b"\x12\2\x78\1"
    request = {
        "Pipeline/Write": pipeline_pb2.CommandBatch(commands=[{"txn": txn_pb2.TxnCommand.FromString(parts)}]),
        "KV/Read": kv_pb2.ReadBatch.FromString(parts + unknown_field),
        "Users/Change": users_pb2.UserChangeRequest(set_role=users_pb2.RoleRights.FromString(parts)),
    }[method]
    find_unknown, visits = checks._find_unknown, itertools.count()

    def counting(message, path):
        next(visits)
        return find_unknown(message, path)

    monkeypatch.setattr(checks, "_find_unknown", counting)
    call = rig.channel.unary_stream(f"/raftstate.v1.{method}")(request.SerializeToString())
    [refusal] = await asyncio.gather(call.read(), return_exceptions=True)
    assert re.search("may hold|at most|unknown field|administrator", str(refusal))
    assert next(visits) < count
