"""A port that is short of memory limits the requests that are still arriving."""

import asyncio
import math

import grpc
import pytest

from raftstate.pb.v1 import common_pb2, kv_pb2, pipeline_pb2
from raftstate.server.machine.limits import VALUE_BYTES_MAX
from raftstate.server.rpc.port import arrivals
from raftstate.server.rpc.port.arrivals import LINE_MAX, PROBES_MIN, SLOW_MIN, Arrivals, CrowdedOutError
from raftstate.server.rpc.port.serving import FEW_STREAMS_MAX
from tests.server.rpc.errors import refusal
from tests.server.rpc.fake_node import Gate, take
from tests.support.waiting import until_async

LARGE = bytes(2 << 20)


class Call:
    """Its request arrives when the test says so."""

    def __init__(self, peer="", on_ask=lambda call: None):
        self.peer, self._on_ask = peer, on_ask

    def receive(self, done):
        self.arrive = done
        self._on_ask(self)


class Port:
    """Its checks run only when the test says so."""

    def __init__(self):
        self.room = math.inf, False
        self.arrivals = Arrivals(lambda: self.room)
        self.asked, self.tasks = [], []

    def start(self, peer, raw=None, timeout_s=600):
        """Begin a call. Without `raw`, its request never arrives."""

        def on_ask(call):
            self.asked.append(peer)
            if raw is not None:
                call.arrive(raw)

        async def call():
            reading = self.arrivals.in_turn if self.arrivals.is_crowded else self.arrivals.wait_for
            return await reading(Call(peer, on_ask), timeout_s)

        self.tasks.append(asyncio.create_task(call()))
        return self.tasks[-1]

    async def check(self, count=1):
        for _ in range(count):
            await self.settle()
            self.arrivals._check()
        await self.settle()

    async def settle(self):
        for _ in range(5):
            await asyncio.sleep(0)

    async def crowd(self):
        self.room = 0, False
        for _ in range(SLOW_MIN + 1):
            self.start("earlier")
        await self.check()
        self.asked.clear()


@pytest.fixture
async def port(monkeypatch):
    monkeypatch.setattr(arrivals, "CHECK_S", 600)
    port = Port()
    yield port
    for task in port.tasks:
        task.cancel()
    await asyncio.gather(*port.tasks, return_exceptions=True)


def crowded_out(tasks):
    return [at for at, task in enumerate(tasks) if task.done() and type(task.exception()) is CrowdedOutError]


@pytest.mark.parametrize("is_late", [False, True])
async def test_a_cancelled_wait_is_not_taken_for_a_timeout(port, is_late):
    waiting = port.start("a", timeout_s=0 if is_late else 60)
    await asyncio.sleep(0)
    port.arrivals._check()
    waiting.cancel()
    await asyncio.wait([waiting])
    assert waiting.cancelled()


@pytest.mark.parametrize(
    ("room", "ended"),
    [
        ((math.inf, False), []),
        ((0, False), []),
        ((4 * VALUE_BYTES_MAX, True), [4, 5]),
        ((-1, True), [2, 3, 4, 5]),
    ],
)
async def test_the_newest_slow_requests_are_ended_if_memory_is_short(port, room, ended):
    port.room, slow = room, [port.start("a") for _ in range(6)]
    await port.check(arrivals.SLOW_CHECKS - 1)
    assert crowded_out(slow) == [], "they may be small"
    await port.check()
    assert (crowded_out(slow), port.arrivals.is_crowded) == (ended, room[0] < math.inf)


async def test_stalled_requests_lose_their_room_first_and_idle_streams_need_none(port, monkeypatch):
    monkeypatch.setattr(arrivals, "STALLED_CHECKS", 10)
    tasks = [port.start("idle", timeout_s=None), port.start("stalled")]
    await port.check(11)
    tasks += [port.start("new") for _ in range(SLOW_MIN)]
    port.room = 0, True
    await port.check(arrivals.SLOW_CHECKS)
    assert crowded_out(tasks) == [1]


async def test_a_crowded_port_asks_for_few_requests_and_lets_small_ones_pass(port):
    await port.crowd()
    assert await port.start("known", b"small") == b"small"
    port.room = 0, True
    flood = [port.start(f"flood {number % 10}") for number in range(LINE_MAX + PROBES_MIN + 3)]
    assert await port.start("known", b"again") == b"again"
    new = port.start("new", b"small")
    await port.settle()
    assert port.asked == ["known", "flood 0", "flood 1", "known"]
    assert len(crowded_out(flood)) == 4
    await port.check(arrivals.SLOW_CHECKS + 1)
    assert (port.asked[4], new.result()) == ("new", b"small")


async def test_a_burst_of_small_requests_is_not_refused_and_waits_for_one_turn(port):
    await port.crowd()
    for _ in range(PROBES_MIN):
        port.start("slow")
    burst = [port.start("a", b"small") for _ in range(2 * LINE_MAX)]
    await port.check(arrivals.SLOW_CHECKS + 1)
    assert [task.result() for task in burst] == [b"small"] * len(burst)


async def test_a_connection_waits_in_line_again_after_a_large_request(port):
    await port.crowd()
    await port.start("a", b"small")
    await port.start("a", LARGE)
    for _ in range(PROBES_MIN):
        port.start("b")
    with pytest.raises(CrowdedOutError):
        await port.start("a", b"small", timeout_s=0)


@pytest.mark.parametrize("end", ["small", "timeout", "cancel"])
async def test_a_port_with_room_is_soon_calm_again(port, end):
    await port.crowd()
    port.room = math.inf, False
    await port.check(arrivals.CROWDED_CHECKS - 2)
    call = port.start("a", b"small" if end == "small" else None, timeout_s=0 if end == "timeout" else 600)
    await port.check()
    if end == "cancel":
        call.cancel()
    await port.check(2)
    assert call.done()
    assert (port.arrivals.is_crowded, port.arrivals._sends_small) == (False, {})


async def test_distant_clients_get_their_turns_quickly_while_there_is_much_room(port):
    port.room = 1000 << 20, False  # by default, after a little quick growth
    for _ in range(150):
        port.start("earlier")
    await port.check()
    port.room, port.asked = (math.inf, False), []
    for number in range(300):
        port.start(f"distant {number}")
    await port.check(120)
    assert len(port.asked) == 300


async def test_turns_become_fewer_with_the_room(port):
    port.room = 1000 << 20, False
    for _ in range(150):
        port.start("earlier")
    await port.check()
    port.room = 170 << 20, False  # the most that a surge leaves with the least setting
    await port.check()
    port.asked.clear()
    for number in range(20):
        port.start(f"new {number}")
    await port.settle()
    assert len(port.asked) == PROBES_MIN


async def test_a_request_that_is_crowded_out_gets_a_definite_refusal_and_a_small_one_passes(served):
    served.server.gate.heap_room = lambda: (0, True)
    silent = [served.channel.stream_stream("/raftstate.v1.KV/Put")() for _ in range(SLOW_MIN + 1)]
    refusals = [asyncio.create_task(refusal(call.read())) for call in silent]
    [first], others = await asyncio.wait(refusals, return_when=asyncio.FIRST_COMPLETED)
    error = first.result().error
    assert (error.field, error.outcome) == ("client_memory_bytes", common_pb2.OUTCOME_NOT_APPLIED)
    served.server.gate.heap_room = lambda: (0, False)
    assert (await served.kv.Put(kv_pb2.PutRequest(key=b"k"), timeout=60)).header.revision == 2
    for task in others:
        task.cancel()
    await asyncio.wait(others)


async def test_a_request_that_arrives_after_another_thread_has_refused_it_is_not_returned(port):
    calls = [Call(str(number)) for number in range(arrivals.FEW_MAX + 1)]
    outcomes = asyncio.gather(*(port.arrivals.wait_for(call, 600) for call in calls), return_exceptions=True)
    await port.check(arrivals.TAKEN_CHECKS)
    assert port.arrivals.take_waiting(lambda call: call.peer != "0") == []
    assert port.arrivals.take_waiting(lambda _: True) == calls[SLOW_MIN:]
    for call in calls:
        call.arrive(b"request")
    assert [each == b"request" for each in await outcomes] == [at < SLOW_MIN for at in range(len(calls))]


async def test_a_surge_refuses_many_puts_that_are_still_arriving(served):
    handlers, count = served.server.handlers, arrivals.FEW_MAX + 1
    silent = [served.channel.stream_stream("/raftstate.v1.KV/Put")() for _ in range(count)]
    await until_async(lambda: len(handlers._arrivals._waits) == count)
    handlers._arrivals._checks += arrivals.TAKEN_CHECKS
    await asyncio.to_thread(handlers.end_receiving)
    await until_async(lambda: sum(call.done() for call in silent) == count - SLOW_MIN)
    for call in [call for call in silent if call.done()]:
        assert await call.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
        assert "client_memory_bytes" in await call.details()


def batch(value):
    return pipeline_pb2.CommandBatch(
        commands=[{"serial": 1, "put": {"key": b"k", "value": value}}], timeout_ms=60_000
    )


async def test_a_stream_reads_no_further_while_a_large_batch_waits_for_its_memory(served):
    gate, held = served.server.gate, Gate()
    gate.memory.limit_bytes, served.node.on_write = 8 * len(LARGE), held  # room for one
    stream = served.pipeline.Write()
    for value in (LARGE, LARGE, b"small"):
        await stream.write(batch(value))
    await take(held.entered, 1)
    await until_async(lambda: gate.uploads._line)
    assert served.server.meter.received_bytes == 2 * batch(LARGE).ByteSize()
    held.open()
    await stream.done_writing()
    assert sorted([each async for reply in stream for each in reply.revisions]) == [2, 3, 4]
    await until_async(lambda: gate.memory.used_bytes == 0)


async def test_a_surge_ends_many_idle_streams_but_none_whose_large_write_is_under_way(served):
    async def opened():
        stream = served.pipeline.Write()
        await stream.write(batch(b""))
        await stream.read()
        return stream

    busy, *idle = [await opened() for _ in range(FEW_STREAMS_MAX)]
    served.server.handlers.end_receiving()
    assert (served.server.gate.memory.refused, served.server.handlers.may_receive_much()) == (0, False)
    idle += [await opened(), await opened()]
    held = served.node.on_write = Gate()
    await busy.write(batch(LARGE))
    await take(held.entered, 1)
    assert served.server.handlers.may_receive_much()
    await asyncio.to_thread(served.server.handlers.end_receiving)
    held.open()
    assert {await stream.code() for stream in idle} == {grpc.StatusCode.CANCELLED}
    assert len((await busy.read()).revisions) == 1


@pytest.mark.gate
async def test_the_least_budget_takes_several_of_the_largest_puts_of_one_connection_at_once(served):
    gate, held = served.server.gate, Gate()
    gate.memory.limit_bytes, served.node.on_write = 128 << 20, held
    request = kv_pb2.PutRequest(key=b"k", value=bytes(8_000_000))
    puts = asyncio.gather(*(served.kv.Put(request, timeout=100) for _ in range(7)))
    await until_async(lambda: served.server.meter.received_bytes == 7 * request.ByteSize())
    held.open()
    assert sorted(each.header.revision for each in await puts) == [*range(2, 9)]
