"""Usual calls get no task, through any door. They still learn of a cancel, and leave nothing behind."""

import asyncio
import gc
import weakref
from pathlib import Path
from types import FrameType

import pytest

import raftstate
from raftstate.server.rpc.etcd import serving
from raftstate.server.rpc.port import core
from tests.server.rpc.etcd.doors import Refused, under
from tests.support.waiting import until_async


@pytest.fixture
async def tasks():
    """Collects the functions of the tasks that the port's code starts. A gateway's connection has one."""
    loop, started = asyncio.get_running_loop(), []
    folders = [Path(raftstate.__file__).parent / each for each in ("server/node/eager.py", "server/rpc")]

    def create(loop, coroutine, **options):
        if any(map(Path(coroutine.cr_code.co_filename).is_relative_to, folders)):
            started.append(coroutine.cr_code.co_qualname)
        return asyncio.Task(coroutine, loop=loop, **options)

    loop.set_task_factory(create)
    yield started
    loop.set_task_factory(None)


@pytest.mark.parametrize("token", ["", "app"])
async def test_a_small_write_or_read_gets_no_task(rig, door, tasks, token):
    if token:
        await rig.add_users()
    door.token = token
    for _ in range(2):  # the first calls open the connection
        tasks.clear()
        await door.put(b"a/1")
        assert (await door.range(key=b"a/1")).count == 1
        await door.delete(key=b"a/1")
    assert tasks == []
    await door.put(b"a/large", bytes(100_000))
    assert "Eager._rest" in tasks


async def test_a_renewal_gets_no_task(rig, tasks):
    await rig.grpc.call("LeaseGrant", ID=1, TTL=600)
    stream = rig.grpc.open("LeaseKeepAlive")
    for _ in range(3):
        await stream.write({"ID": 1})
        assert (await stream.read()).TTL == 600
    stream.cancel()
    assert set(tasks) <= {"Gate._recheck_callers"}  # all streams share it


@pytest.mark.parametrize("watch_s", [0, core.WATCH_S])
async def test_a_client_that_waits_for_headers_before_its_first_renewal_gets_them(rig, monkeypatch, watch_s):
    monkeypatch.setattr(core, "WATCH_S", watch_s)
    stream = rig.grpc.open("LeaseKeepAlive")
    await asyncio.wait_for(stream.initial_metadata(), 10)
    await stream.write({"ID": 1})
    assert (await stream.read()).ID == 1
    stream.cancel()


def open_calls(rig):
    return len(rig.server.handlers._open)


async def test_a_call_for_a_lock_leaves_the_line_as_soon_as_it_is_cancelled(rig, etcd, monkeypatch):
    monkeypatch.setattr(core, "WATCH_S", 600)
    for lease in 1, 2:
        await rig.json.call("LeaseGrant", ID=lease, TTL=600)
    await rig.json.call("Lock", name=b"l", lease=1)
    waiting = asyncio.create_task(etcd.call("Lock", name=b"l", lease=2))
    await until_async(lambda: rig.service.revision == 3)
    waiting.cancel()
    await until_async(lambda: not open_calls(rig))
    assert (await rig.json.range(**under(b"l"))).count == 1


@pytest.mark.parametrize("busy_fraction", [-1, 2], ids=["busy", "idle"])
async def test_the_port_learns_of_the_cancel_of_a_call_that_waits(rig, monkeypatch, busy_fraction):
    monkeypatch.setattr(core, "BUSY_CPU_FRACTION", busy_fraction)
    monkeypatch.setattr(rig.service.freshness, "_read", lambda *_: None)
    get = asyncio.create_task(rig.grpc.range(key=b"k"))
    await until_async(lambda: open_calls(rig))
    get.cancel()
    await until_async(lambda: not open_calls(rig))


@pytest.mark.parametrize(
    ("method", "fields"), [("LeaseKeepAlive", {"ID": 1}), ("Watch", {"create_request": {"key": b"k"}})]
)
async def test_a_stream_that_requires_a_leader_leaves_nothing_behind(rig, monkeypatch, method, fields):
    looks = []
    monkeypatch.setattr(serving.EtcdHandlers, "_leader_left_s", lambda _: looks.append(1) or 0.001)
    stream = rig.grpc.open(method, ("hasleader", "true"))
    await stream.write(fields)
    await stream.read()
    [caller] = map(weakref.ref, rig.server.gate.streaming)
    gc.disable()  # an idle node may not collect for a long time
    try:
        stream.cancel()
        await until_async(lambda: not open_calls(rig) and rig.server.gate._tracking is None)
        looks.clear()
        await asyncio.sleep(0.05)
        assert len(looks) <= 1
        await until_async(lambda: caller() is None)
    finally:
        gc.enable()


@pytest.mark.case(193)
async def test_a_request_that_is_delivered_after_its_cancel_is_not_served(rig, monkeypatch):
    receive, held = core.Call.receive, []
    monkeypatch.setattr(
        core.Call, "receive", lambda call, done: receive(call, lambda raw: held.extend((call, done, raw)))
    )
    put = asyncio.create_task(rig.grpc.put(b"k"))
    await until_async(lambda: held)
    call, done, raw = held
    put.cancel()
    await until_async(lambda: not call.is_open)
    done(raw)
    await until_async(lambda: not open_calls(rig))
    assert rig.service.revision == 1


@pytest.mark.parametrize(
    "path",
    [
        "/etcdserverpb.KV/Put",
        "/etcdserverpb.Lease/LeaseKeepAlive",
        "/raftstate.v1.KV/Put",
        "/raftstate.v1.KV/Read",
        "/raftstate.v1.Pipeline/Write",
        "/raftstate.v1.Watch/Watch",
    ],
)
async def test_a_call_that_is_cancelled_before_its_next_request_counts_as_cancelled(rig, path):
    call = rig.channel.stream_stream(path)()
    await until_async(lambda: open_calls(rig))
    call.cancel()
    await until_async(lambda: any(rig.server.meter.handled.values()))
    assert [status for (_, status), count in rig.server.meter.handled.items() if count] == ["CANCELLED"]


@pytest.mark.parametrize("kind", ["put", "json", "watch"])
async def test_a_call_that_has_failed_is_freed_without_the_garbage_collector(rig, kind):
    async def refuse():
        if kind == "watch":
            watch = rig.grpc.open("Watch")
            await watch.write({"create_request": {"key": b"k"}})
            await watch.read()
            await rig.grpc.put(b"k", bytes(1_000_000))
            watch.cancel()
        elif kind == "json":
            assert (await rig.http.post("/v3/kv/put", content=b"{" * 1_000_000)).is_error
        else:
            with pytest.raises(Refused):
                await rig.own.put(b"k", bytes(1_000_000), lease=7)

    gc.collect()
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        await refuse()
        await until_async(lambda: not open_calls(rig))
        gc.collect()
        frames = [each.f_code for each in gc.garbage if isinstance(each, FrameType) and each.f_locals]
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
    assert [code.co_qualname for code in frames if "/raftstate/server/rpc/" in code.co_filename] == []
