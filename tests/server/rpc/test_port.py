"""The gRPC port under load: it takes many calls in a turn of the loop, and connections take turns."""

from __future__ import annotations

import asyncio
import socket
import sys
import threading
import time
from contextlib import asynccontextmanager
from types import SimpleNamespace
from unittest.mock import Mock

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from h2.connection import H2Connection
from h2.events import ResponseReceived
from h2.settings import SettingCodes

from raftstate.pb.v1 import common_pb2, kv_pb2, kv_pb2_grpc, watch_pb2
from raftstate.server.rpc.budgets.memory import STREAM_BYTES
from raftstate.server.rpc.budgets.reservations import COPIES
from raftstate.server.rpc.port import call_queue, core, public, serving
from raftstate.server.rpc.port.call_queue import STARTS_A_TURN, CallQueue
from raftstate.server.rpc.port.core import Call
from raftstate.server.rpc.port.cork import Corks
from raftstate.server.rpc.server import RpcServer
from tests.server.rpc.errors import refusal
from tests.server.rpc.fake_node import FakeNode, Gate, take
from tests.server.rpc.guarded import trailer_of
from tests.support.waiting import until_async


@pytest.mark.case(127)
async def test_a_loop_with_long_turns_answers_many_calls_in_each(served):
    with grpc.insecure_channel(f"127.0.0.1:{served.server.port}") as channel:
        get = kv_pb2_grpc.KVStub(channel).Get
        calls = [get.future(kv_pb2.GetRequest(key=b"k"), timeout=60) for _ in range(100)]
        answered_by_turn = [0]
        while answered_by_turn[-1] < len(calls):
            time.sleep(0.01)  # noqa: ASYNC251 - stands for bulk work
            await asyncio.sleep(0)
            answered_by_turn.append(sum(call.done() for call in calls))
        assert {call.code() for call in calls} == {grpc.StatusCode.OK}
    assert len(set(answered_by_turn)) < len(calls) / 2


async def test_a_burst_of_large_requests_is_spread_over_turns_and_a_small_one_passes(served, monkeypatch):
    receive, arrived, turn, handled = Call.receive, [], 0, []

    def hold_back(call, done):
        receive(call, lambda raw: arrived.append((done, raw)))

    async def note(_method, raw, *_):
        handled.append((turn, len(raw)))
        return kv_pb2.PutResponse()

    monkeypatch.setattr(Call, "receive", hold_back)
    monkeypatch.setattr(serving.methods, "call", note)
    large = [served.kv.Put(kv_pb2.PutRequest(key=b"k", value=bytes(600_000))) for _ in range(10)]
    await until_async(lambda: len(arrived) == len(large))
    calls = asyncio.gather(*large, served.kv.Put(kv_pb2.PutRequest(key=b"k")))
    await until_async(lambda: len(arrived) > len(large))
    for done, raw in arrived:
        done(raw)
    while not calls.done():
        await asyncio.sleep(0)
        turn += 1
    await calls
    assert len({at for at, size in handled if size > 1_000}) == len(large)
    assert min(size for _, size in handled[:5]) < 1_000


@pytest.fixture
def large_line(monkeypatch):
    """Holds large requests in their line until the test opens it. `sizes`: those that are or were in line."""
    line = SimpleNamespace(sizes=[], opened=asyncio.Event())

    async def spend(size_bytes):
        line.sizes.append(size_bytes)
        await line.opened.wait()

    monkeypatch.setattr(serving, "LoopBudget", lambda _: SimpleNamespace(spend=spend))
    return line


@pytest.fixture
def soon_late(monkeypatch):
    """A call with a timeout of 20 s has waited for most of its time after 0.1 s."""
    monkeypatch.setattr(serving, "START_WAIT_FRACTION", 0.005)


def assert_refused_as_overload(refused, served):
    assert refused.status is grpc.StatusCode.RESOURCE_EXHAUSTED
    assert (refused.error.outcome, refused.error.term) == (common_pb2.OUTCOME_NOT_APPLIED, served.node.term)


async def test_large_requests_that_wait_for_most_of_their_time_are_refused_and_not_written(
    large_line, soon_late, served
):
    count, request = serving.LARGE_IN_LINE_MAX + 5, kv_pb2.PutRequest(key=b"k", value=bytes(40_000))
    without_deadline = served.kv.Put(request)
    for refused in await asyncio.gather(*(refusal(served.kv.Put(request, timeout=20)) for _ in range(count))):
        assert_refused_as_overload(refused, served)
    large_line.opened.set()
    await without_deadline
    assert len(served.node.items) == 1
    handled = {status: n for (kind, status), n in served.server.meter.handled.items() if kind.method == "Put"}
    assert handled == {"OK": 1, "RESOURCE_EXHAUSTED": count}


async def test_requests_that_wait_for_their_turn_count_by_their_size_and_are_not_crowded_out(
    large_line, served
):
    gate, request = served.server.gate, kv_pb2.PutRequest(key=b"k", value=bytes(40_000))
    puts = asyncio.gather(*(served.kv.Put(request) for _ in range(10)))
    await until_async(
        lambda: gate.memory.used_bytes == 10 * serving.UPLOAD_FACTOR * COPIES * request.ByteSize()
    )
    assert not served.server.handlers._arrivals._waits
    large_line.opened.set()
    await puts


async def test_a_request_that_has_not_arrived_after_most_of_its_time_is_refused(soon_late, served):
    sends_nothing = served.channel.stream_stream("/raftstate.v1.KV/Put")(timeout=20)
    assert_refused_as_overload(await refusal(sends_nothing.read()), served)


async def test_a_write_that_has_begun_keeps_the_rest_of_its_time(soon_late, served):
    gate = served.node.on_write = Gate()
    begun = served.kv.Put(kv_pb2.PutRequest(key=b"k", value=bytes(40_000)), timeout=100)
    await take(gate.entered, 1)
    await refusal(served.channel.stream_stream("/raftstate.v1.KV/Put")(timeout=110).read())
    gate.open()
    assert (await begun).header.revision == 2


async def test_a_large_request_does_not_wait_for_the_whole_burst_of_another_connection(large_line, served):
    count, request = 2 * serving.LARGE_IN_LINE_MAX, kv_pb2.PutRequest(key=b"k", value=bytes(40_000))
    burst = [served.kv.Put(request) for _ in range(count)]
    await until_async(lambda: served.server.meter.received_bytes == count * request.ByteSize())
    address = f"127.0.0.1:{served.server.port}"
    async with grpc.aio.insecure_channel(address, [("grpc.primary_user_agent", "2")]) as channel:
        other = kv_pb2_grpc.KVStub(channel).Put(kv_pb2.PutRequest(key=b"k", value=bytes(50_000)))
        await until_async(lambda: max(large_line.sizes, default=0) > 50_000)
        large_line.opened.set()
        await asyncio.gather(other, *burst)
    assert large_line.sizes.index(max(large_line.sizes)) == serving.LARGE_IN_LINE_MAX


async def test_a_full_port_refuses_definitely_and_still_answers_health_checks(served, monkeypatch):
    monkeypatch.setattr(call_queue, "CALLS_MAX", 10 - call_queue.FEW_CALLS_MAX)
    gate = served.node.on_write = Gate()
    request = kv_pb2.PutRequest(key=b"k")
    held = [served.kv.Put(request) for _ in range(10)]
    await until_async(lambda: sum(served.node.commands) == 10)
    with grpc.insecure_channel(
        f"127.0.0.1:{served.server.port}", [("grpc.primary_user_agent", "2")]
    ) as other:
        await asyncio.to_thread(kv_pb2_grpc.KVStub(other).Get, kv_pb2.GetRequest(key=b"k"), timeout=10)
    with pytest.raises(grpc.aio.AioRpcError) as refused:
        await served.kv.Put(request)
    error = trailer_of(refused.value)
    assert refused.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
    assert (error.outcome, error.term) == (common_pb2.OUTCOME_NOT_APPLIED, served.node.term)
    checked = await health_pb2_grpc.HealthStub(served.channel).Check(health_pb2.HealthCheckRequest())
    assert checked.status == health_pb2.HealthCheckResponse.SERVING
    gate.open()
    await asyncio.gather(*held)
    assert sum(served.node.commands) == 10


async def test_a_full_port_serves_a_connection_that_makes_one_call_at_a_time(served, monkeypatch):
    monkeypatch.setattr(call_queue, "CALLS_MAX", 10 - call_queue.FEW_CALLS_MAX)
    gate = served.node.on_write = Gate()
    held = [served.kv.Put(kv_pb2.PutRequest(key=b"k")) for _ in range(10)]
    await until_async(lambda: sum(served.node.commands) == 10 and not served.server._server.unwatched)
    address = f"127.0.0.1:{served.server.port}"
    with grpc.insecure_channel(address, [("grpc.primary_user_agent", "2")]) as other:
        get, request = kv_pb2_grpc.KVStub(other).Get, kv_pb2.GetRequest(key=b"k")
        codes = await asyncio.to_thread(lambda: [get.future(request, timeout=10).code() for _ in range(300)])
    gate.open()
    await asyncio.gather(*held)
    assert codes.count(grpc.StatusCode.OK) == len(codes)


async def test_many_health_checks_at_once_are_all_answered(served):
    check = health_pb2_grpc.HealthStub(served.channel).Check
    answers = await asyncio.gather(*(check(health_pb2.HealthCheckRequest()) for _ in range(100)))
    assert {answer.status for answer in answers} == {health_pb2.HealthCheckResponse.SERVING}


async def test_one_long_turn_of_the_loop_fails_no_health_check():
    services, asked, statuses = public.PublicServices(()), [], []
    services.set_health({"": True})

    call = SimpleNamespace(
        receive=asked.append,
        write=lambda _: asyncio.sleep(0),
        finish=lambda status=grpc.StatusCode.OK, *_: statuses.append(status),
    )
    checks = asyncio.gather(
        *(services.handlers["/grpc.health.v1.Health/Check"](call, None) for _ in range(20))
    )
    await asyncio.sleep(0)
    time.sleep(2 * public.ARRIVING_S)  # noqa: ASYNC251 - stands for bulk work
    await asyncio.sleep(0)
    for done in asked:
        done(b"")
    await checks
    assert statuses == 20 * [grpc.StatusCode.OK]


@asynccontextmanager
async def taking_nothing(served, path, request=b""):
    """Make a call whose client has no room for a message. Its requests end once the node has written one."""
    connection, events = H2Connection(), []
    connection.initiate_connection()
    connection.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 0})
    target = {":method": "POST", ":scheme": "http", ":authority": "n", ":path": path}
    connection.send_headers(1, [*target.items(), ("te", "trailers"), ("content-type", "application/grpc")])
    connection.send_data(1, len(request).to_bytes(5, "big") + request)
    reader, writer = await asyncio.open_connection("127.0.0.1", served.server.port)
    try:
        while ResponseReceived not in map(type, events) and not reader.at_eof():
            writer.write(connection.data_to_send())
            events = connection.receive_data(await reader.read(65_536))
        await until_async(lambda: served.server._server.sending)
        [call] = served.server.handlers._open
        connection.end_stream(1)
        writer.write(connection.data_to_send())
        yield call
    finally:
        writer.close()


async def test_a_watcher_of_health_that_takes_nothing_holds_up_neither_the_others_nor_a_stop(served):
    async with taking_nothing(served, "/grpc.health.v1.Health/Watch"):
        served.server.stop_serving()
        checked = await health_pb2_grpc.HealthStub(served.channel).Check(health_pb2.HealthCheckRequest())
        assert checked.status == health_pb2.HealthCheckResponse.NOT_SERVING


@pytest.mark.parametrize("start_revision", [0, 1], ids=["the watch goes on", "the message ends the watch"])
async def test_an_unread_message_counts_until_it_is_dropped(served, monkeypatch, start_revision):
    monkeypatch.setattr(core, "UNREAD_S_MAX", 0.01)
    for _ in range(2):
        await served.kv.Put(kv_pb2.PutRequest(key=b"k"))
    await served.kv.Compact(kv_pb2.CompactRequest(revision=3))
    request = watch_pb2.WatchRequest(create={"watch_id": 1, "key": b"k", "start_revision": start_revision})
    async with taking_nothing(served, "/raftstate.v1.Watch/Watch", request.SerializeToString()) as call:
        await until_async(lambda: call.may_be_cancelled)
        for _ in range(20):  # the handler sees that the requests have ended
            await asyncio.sleep(0)
        assert call.is_open
        assert served.server.gate.memory.used_bytes > STREAM_BYTES
        served.node.streams[0].given_up.set_result("it takes nothing")
        await until_async(lambda: not call.is_open)


@pytest.mark.parametrize("has_started", [True, False])
async def test_a_stopped_server_leaves_no_thread_and_frees_its_port(has_started):
    before = set(threading.enumerate())
    server = RpcServer(FakeNode(), host="127.0.0.1", port=0)
    if has_started:
        await server.start()
    await server.stop(0)
    for thread in set(threading.enumerate()) - before:
        thread.join(10)
        assert not thread.is_alive()
    await RpcServer(FakeNode(), host="127.0.0.1", port=server.port).stop(0)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has TCP_CORK")
async def test_the_answers_of_a_group_leave_corked_and_no_socket_stays_so(served, monkeypatch):
    uncork, states = Corks.uncork, set()

    def observe(corks, files):
        with socket.fromfd(*files, socket.AF_INET, socket.SOCK_STREAM) as connection:
            before = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_CORK)
            uncork(corks, files)
            states.add((before, connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_CORK)))

    monkeypatch.setattr(Corks, "uncork", observe)
    monkeypatch.setattr(core, "WATCH_S", 60)
    await asyncio.gather(*(served.kv.Get(kv_pb2.GetRequest(key=b"k")) for _ in range(200)))
    assert states == {(1, 0)}


@pytest.mark.parametrize(
    ("is_busy", "calls", "gathers"),
    [(True, core.GATHER_CALLS_MIN, True), (True, core.GATHER_CALLS_MIN - 1, False), (False, 20, False)],
)
async def test_only_a_busy_port_with_several_open_calls_lets_its_events_gather(
    served, monkeypatch, is_busy, calls, gathers
):
    monkeypatch.setattr(core, "WATCH_S", 600)  # it would measure anew whether the node is busy
    port, loop, gate = served.server._server, asyncio.get_running_loop(), Gate()
    served.node.on_write = gate
    port._is_busy = is_busy
    waits_s = []

    def call_later(delay_s, callback, *arguments):
        if callback == port._take_events:
            waits_s.append(delay_s)
        return loop.call_later(delay_s, callback, *arguments)

    monkeypatch.setattr(port, "loop", Mock(wraps=loop, call_later=call_later))
    held = [served.kv.Put(kv_pb2.PutRequest(key=b"k")) for _ in range(calls)]
    await until_async(lambda: sum(served.node.commands) == calls)
    for _ in range(10):  # the port looks once more, and finds no event
        await asyncio.sleep(0)
    gate.open()
    await asyncio.gather(*held)
    assert bool(waits_s) == gathers
    assert all(wait_s <= core.GATHER_S_MAX for wait_s in waits_s)


@pytest.mark.parametrize("then", ["timer", "stop"])
async def test_the_end_of_an_answered_call_wakes_nobody_and_is_handled_later(served, monkeypatch, then):
    monkeypatch.setattr(core, "WATCH_S", 600)
    port, gate = served.server._server, Gate()
    served.node.on_write = gate
    put = served.kv.Put(kv_pb2.PutRequest(key=b"k"))
    await take(gate.entered, 1)
    for _ in range(10):  # the port looks again, and then leaves the wait to its thread
        await asyncio.sleep(0)
    gate.open()
    await put
    await until_async(lambda: port._deferred)
    if then == "timer":
        port._watch_calls()
    else:
        await served.server.stop(0)
    await until_async(lambda: not served.server.handlers._queue._open_calls)


async def test_the_port_goes_on_if_the_end_of_a_call_fails(served):
    heard, port = [], served.server._server
    port.loop.set_exception_handler(lambda _, context: heard.append(type(context["exception"])))
    port._pending_events += 1
    port._deferred.append(lambda: 1 / 0)
    for _ in range(2):
        await served.kv.Get(kv_pb2.GetRequest(key=b"k"), timeout=10)
    assert heard == [ZeroDivisionError]


class Port:
    """Turns over calls that are only names, with a clock that the test moves."""

    def __init__(self):
        self.started, self.refused, self.now_s = [], [], 0.0
        self._queue = CallQueue(
            lambda call: self.started.append(call.name), lambda call, _: self.refused.append(call.name)
        )
        self._queue._loop = SimpleNamespace(time=lambda: self.now_s, call_soon=lambda _: None)

    def add(self, peer, name, *, timeout_s=10.0, is_urgent=False):
        deadline_s = self.now_s + timeout_s
        call = SimpleNamespace(
            peer=peer,
            name=name,
            is_open=True,
            remaining_s=lambda: deadline_s - self.now_s,
            until_spent_s=lambda fraction: deadline_s - timeout_s * (1 - fraction) - self.now_s,
        )
        self._queue.add(call, is_urgent=is_urgent)

    def next_turn(self):
        self.started.clear()
        self._queue._next_turn()


async def test_a_flood_delays_neither_other_connections_nor_its_own_urgent_calls():
    port = Port()
    for number in range(10 * STARTS_A_TURN):
        port.add("flood", number)
    port.add("other", "put")
    port.add("flood", "renewal", is_urgent=True)
    assert port.started == list(range(STARTS_A_TURN))
    port.next_turn()
    assert port.started[:3] == ["renewal", "put", STARTS_A_TURN]


async def test_calls_that_would_wait_for_most_of_their_time_are_refused():
    port = Port()
    for number in range(STARTS_A_TURN):
        port.add("flood", number)
    port.add("flood", "waits too long", timeout_s=1.0)
    port.now_s = 0.8
    port.add("flood", "would wait too long", timeout_s=1.0)
    port.add("flood", "has time")
    port.add("other", "has no line", timeout_s=1.0)
    assert port.refused == ["would wait too long"]
    port.next_turn()
    assert (port.refused[1:], port.started) == (["waits too long"], ["has no line", "has time"])
