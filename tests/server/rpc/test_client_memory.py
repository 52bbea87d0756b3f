"""All streams share one budget of memory, over gRPC and over plain TCP."""

import asyncio
import gc
import os
from types import CoroutineType

import grpc
import pytest

import raftstate
from raftstate.client.batching.shared_reads import SharedReads
from raftstate.client.connection.channels import Channels
from raftstate.client.connection.errors import RpcFailure
from raftstate.client.connection.methods import GET, READ, WATCH, WRITE
from raftstate.client.connection.tcp_streams import FramedStream, open_stream
from raftstate.pb.v1 import cluster_pb2, kv_pb2, kv_pb2_grpc, pipeline_pb2, watch_pb2
from raftstate.protocol.framing import Kind, opening
from raftstate.server.rpc.access import Caller, Proof
from raftstate.server.rpc.budgets import reservations
from raftstate.server.rpc.budgets.memory import STREAM_BYTES
from tests.support.waiting import until_async

LARGE = bytes(2 << 20)
REQUESTS = {
    READ: kv_pb2.ReadBatch(
        reads=[{"serial": 1, "range": {"key": b"large", "range_end": b"m"}}], timeout_ms=60_000
    ),
    WRITE: pipeline_pb2.CommandBatch(
        commands=[{"serial": 1, "txn": {"success": [{"range": {"key": b"large", "range_end": b"m"}}]}}]
    ),
    WATCH: watch_pb2.WatchRequest(create={"watch_id": 1, "key": b"large"}),
}

MANY_READS = kv_pb2.ReadBatch(
    reads=[{"serial": n, "range": {"key": b"large"}} for n in range(8)], timeout_ms=60_000
)
OWN_CONNECTION = [("grpc.use_local_subchannel_pool", 1), ("grpc.max_receive_message_length", -1)]


@pytest.fixture(params=["grpc", "tcp"])
async def open_to(request, served):
    await served.kv.Put(kv_pb2.PutRequest(key=b"large", value=LARGE))
    port, channels, opened = await served.server.streams.start(["127.0.0.1"], 0), Channels(), []

    async def open_to(method):
        if request.param == "grpc":
            return channels.stream(f"127.0.0.1:{served.server.port}", method)
        frames = await open_stream(
            opening(served.server.streams.token, method.name), host="127.0.0.1", port=port
        )
        opened.append(frames)
        return FramedStream(frames, "", method)

    yield open_to
    for frames in opened:
        frames.abort()
    await channels.close()


@pytest.mark.parametrize("method", REQUESTS, ids=lambda method: method.name)
async def test_a_stream_gives_back_all_that_it_has_held(served, open_to, method):
    memory, stream = served.server.gate.memory, await open_to(method)
    await stream.write(REQUESTS[method])
    await stream.read()
    await until_async(lambda: memory.used_bytes == STREAM_BYTES)
    stream.cancel()
    await until_async(lambda: memory.used_bytes == 0)


async def stall(open_to, method):
    """Open a stream that asks for more large answers than its connection takes, and reads none."""
    stream = await open_to(method)
    if isinstance(stream, FramedStream):
        stream._frames._transport.pause_reading()
    for _ in range(32):
        await stream.write(MANY_READS if method is READ else REQUESTS[method])
    return stream


@pytest.mark.gate
@pytest.mark.parametrize("method", [READ, WRITE], ids=lambda method: method.name)
async def test_a_client_that_reads_nothing_gets_only_its_share(served, open_to, method, monkeypatch):
    monkeypatch.setattr(reservations, "TRANSFER_S_MAX", 600)
    gate = served.server.gate
    gate.memory.limit_bytes = 128 << 20
    stalled = await stall(open_to, method)
    await until_async(lambda: gate.answers._line and gate.memory.used_bytes > 3 * len(LARGE))
    async with grpc.aio.insecure_channel(f"127.0.0.1:{served.server.port}", OWN_CONNECTION) as channel:
        found = await kv_pb2_grpc.KVStub(channel).Get(kv_pb2.GetRequest(key=b"large"), timeout=60)
    assert (found.kv.value, gate.memory.refused) == (LARGE, 0)
    assert gate.memory.used_bytes < gate.memory.limit_bytes / 2
    stalled.cancel()
    await until_async(lambda: gate.memory.used_bytes == 0)
    assert not gate.answers._line


async def test_idle_streams_keep_no_request(served, open_to):
    stream, value = await open_to(WRITE), os.urandom(len(LARGE))
    await stream.write(
        pipeline_pb2.CommandBatch(commands=[{"serial": 1, "put": {"key": b"k", "value": value}}])
    )
    await stream.read()
    await until_async(lambda: served.server.gate.memory.used_bytes == STREAM_BYTES)

    def held():
        # Not `isinstance`, which wakes the lazy objects of other tests, such as Django's.
        referents = gc.get_referents(*(each for each in gc.get_objects() if type(each) is CoroutineType))
        return [each for each in referents if type(each) is bytes and each.endswith(value[-20:])]

    await until_async(lambda: all(each is value for each in held()))


async def test_a_read_counts_until_it_is_answered(served, open_to):
    memory, stream, held_bytes = served.server.gate.memory, await open_to(READ), []

    async def on_read(*_):
        held_bytes.append(memory.used_bytes)

    served.node.on_read = on_read
    await stream.write(REQUESTS[READ])
    await stream.read()
    assert held_bytes == [STREAM_BYTES + REQUESTS[READ].ByteSize()]


async def test_half_of_a_request_counts(served):
    memory, port = served.server.gate.memory, await served.server.streams.start(["127.0.0.1"], 0)
    frames = await open_stream(opening(served.server.streams.token, WRITE.name), host="127.0.0.1", port=port)
    part = bytes((Kind.MESSAGE, 0, 255, 0, 0)) + LARGE
    frames._transport.write(part)
    await until_async(
        lambda: memory.used_bytes == STREAM_BYTES + len(part) + reservations.COPIES * (255 << 16)
    )
    frames.abort()
    await until_async(lambda: memory.used_bytes == 0)


async def test_a_large_request_is_not_read_before_it_has_its_memory(served, monkeypatch):
    monkeypatch.setattr(reservations, "TRANSFER_S_MAX", 600)
    gate, port = served.server.gate, await served.server.streams.start(["127.0.0.1"], 0)
    gate.memory.limit_bytes = 8 * len(LARGE)  # room for one
    request = opening(served.server.streams.token, WRITE.name)
    first, second = [await open_stream(request, host="127.0.0.1", port=port) for _ in range(2)]
    raw = pipeline_pb2.CommandBatch(
        commands=[{"serial": 1, "put": {"key": b"k", "value": LARGE}}]
    ).SerializeToString()
    first._transport.write(bytes((Kind.MESSAGE,)) + len(raw).to_bytes(4, "big") + raw[:100])
    await until_async(lambda: gate.memory.used_bytes > len(LARGE))
    second.send(Kind.MESSAGE, raw)
    await until_async(lambda: gate.uploads._line)
    assert served.node.items == []
    first._transport.write(raw[100:])
    for revision, frames in enumerate((first, second), 2):
        assert pipeline_pb2.BatchReply.FromString((await frames.receive()).body).revisions == [revision]
        frames.abort()


@pytest.mark.parametrize("has_port", [False, True])
async def test_a_client_beyond_the_budget_gets_a_definite_error_that_names_it(served, has_port):
    address, streams = f"127.0.0.1:{served.server.port}", served.server.streams
    port = await streams.start(["127.0.0.1"], 0)
    served.node.status = lambda: cluster_pb2.StatusResponse(
        role=cluster_pb2.ROLE_LEADER,
        members=[{"id": served.node.node_id, "client_address": address}],
        stream_port=port if has_port else 0,
        stream_token=streams.token,
    )
    served.server.gate.memory.limit_bytes = 2 * STREAM_BYTES
    async with raftstate.connect_async(address, timeout=30) as late:
        async with raftstate.connect_async(address) as first, first.watch("k"):
            for call in (late.put("k", b"refused"), late.get("k"), late.watch("k")._begin(30)):
                with pytest.raises(raftstate.ResourceExhaustedError, match="client_memory_bytes") as caught:
                    await call
                assert caught.value.definite
        await until_async(lambda: not served.server.gate.memory.used_bytes)
        assert (await late.put("k", b"")).revision == 2


async def test_a_read_that_times_out_after_refusals_for_memory_names_the_setting(served, monkeypatch):
    await served.kv.Put(kv_pb2.PutRequest(key=b"large", value=LARGE))
    gate, address, transport = served.server.gate, f"127.0.0.1:{served.server.port}", SharedReads(Channels())
    for other in "ab":
        assert Caller(gate, Proof(address=other)).answer.take(gate.memory.limit_bytes // 12)
    request = kv_pb2.GetRequest(key=b"large")
    monkeypatch.setattr(reservations, "WAIT_FRACTION", 0)
    with pytest.raises(RpcFailure, match="got no turn"):
        await transport.unary(address, GET, request, 60)
    monkeypatch.setattr(reservations, "WAIT_FRACTION", 1)
    monkeypatch.setattr("raftstate.client.batching.shared_reads.SHORT_S", 600)
    with pytest.raises(RpcFailure, match=r"no answer within 0.01 s; .* client_memory_bytes"):
        await transport.unary(address, GET, request, 60, silent_s=0.01)
    await transport.close()


@pytest.mark.parametrize("field", ["client_memory_bytes", "open_files"])
async def test_a_refusal_does_not_overtake_the_first_message(served, monkeypatch, field):
    monkeypatch.setattr("raftstate.server.rpc.port.serving.FIRST_MESSAGE_S", 60)
    gate, channels = served.server.gate, Channels()
    if field == "open_files":
        gate.files.clients_max = 0
    else:
        gate.memory.limit_bytes = 0
    stream = channels.stream(f"127.0.0.1:{served.server.port}", WRITE)
    await until_async(lambda: gate.files.refused + gate.memory.refused)
    await asyncio.sleep(0.05)
    await stream.write(REQUESTS[WRITE])
    with pytest.raises(RpcFailure) as caught:
        await stream.read()
    assert caught.value.error.field == field
    await channels.close()


@pytest.mark.gate
async def test_the_default_budget_has_room_for_the_streams_of_10_000_programs(served):
    assert served.server.gate.memory.limit_bytes >= 2 * 30_000 * STREAM_BYTES
    kinds = served.pipeline.Write, served.kv.Read, served.watch.Watch
    streams = [kind() for kind in kinds for _ in range(1_100)]
    await until_async(lambda: served.server.gate.memory.used_bytes == len(streams) * STREAM_BYTES)
