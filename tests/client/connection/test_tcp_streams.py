"""Streams over plain TCP, between the client's end and the node's."""

from __future__ import annotations

import asyncio
import errno
import os
import socket
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, cast

import pytest
import pytest_asyncio

from raftstate._util import inherited
from raftstate.client.connection import tcp_streams
from raftstate.client.connection.errors import RpcFailure, StatusCode
from raftstate.client.connection.methods import STATUS
from raftstate.client.connection.tcp_streams import TcpStreams, should_reopen
from raftstate.client.connection.transport import Method
from raftstate.errors import ResourceExhaustedError
from raftstate.pb.v1 import cluster_pb2, common_pb2, kv_pb2
from raftstate.protocol.framing import LARGE_BYTES, Frame, Frames, Kind
from raftstate.protocol.limits import MESSAGE_BYTES_MAX
from raftstate.server.rpc import tcp_streams as served
from raftstate.server.rpc.access import Gate
from raftstate.server.rpc.meter import CallKind, Meter
from raftstate.server.rpc.methods import StreamMethod
from raftstate.server.rpc.stream import Stream
from raftstate.server.rpc.tcp_streams import StreamServer
from tests.server.rpc.fake_node import FakeNode
from tests.support.meters import under_way
from tests.support.waiting import until_async

ECHO = Method("KV/Read", kv_pb2.GetRequest, kv_pb2.GetRequest)
KIND = CallKind("raftstate.v1.KV", "Read", "bidi_stream")
ADDRESS = "127.0.0.1:7001"


async def echo(stream: Stream) -> None:
    """Answer each message with itself, until a message asks for the end or for a refusal."""
    while (raw := await stream.read()) is not None:
        request = kv_pb2.GetRequest.FromString(raw)
        if request.key == b"end":
            return
        if request.key == b"refuse":
            raise ResourceExhaustedError("there is no room")
        await stream.write(request)


class Node:
    """A node's port for such streams, and a transport to the node that returns its status."""

    def __init__(self, handler: Callable[[Stream], Awaitable[None]]) -> None:
        self.meter = Meter()
        self.meter.add(KIND)
        methods = {ECHO.name: StreamMethod(ECHO.name, handler, write=False)}
        self.server = StreamServer(methods, self.meter, Gate(FakeNode()), MESSAGE_BYTES_MAX + (1 << 20))
        self.status = cluster_pb2.StatusResponse(header=common_pb2.ResponseHeader(node_id=1))
        self.status.members.add(id=1, client_address="n1:7001")
        self.by_grpc: list[str] = []

    async def start(self) -> None:
        self.status.stream_port = await self.server.start(["127.0.0.1"], 0)
        self.status.stream_token = self.server.token

    async def unary(self, *_arguments: object) -> Any:
        return self.status

    def stream(self, address: str, _method: object) -> Any:
        self.by_grpc.append(address)
        return self

    async def write(self, message: object) -> None:
        self.written = message

    async def read(self) -> object:
        return self.written

    def cancel(self) -> None:
        pass

    async def close(self) -> None:
        pass

    async def client(self, address: str = ADDRESS) -> TcpStreams:
        """Return a transport that has seen the node's status."""
        transport = TcpStreams(cast(Any, self))
        await transport.unary(address, STATUS, cluster_pb2.StatusRequest(), 1)
        return transport


@pytest_asyncio.fixture
async def node() -> AsyncIterator[Node]:
    node = Node(echo)
    await node.start()
    yield node
    await node.server.stop(0)


Connection = tuple[Frames, asyncio.StreamWriter]
EMPTY = bytes((Kind.MESSAGE, 0, 0, 0, 0))


@pytest_asyncio.fixture
async def connection() -> AsyncIterator[Connection]:
    """One end of a connection, and the writer at its other end."""
    ends: list[Frames] = []

    def accept() -> Frames:
        ends.append(Frames(1_000))
        return ends[-1]

    server = await asyncio.get_running_loop().create_server(accept, "127.0.0.1", 0)
    _, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
    await until_async(lambda: bool(ends))
    yield ends[0], writer
    writer.transport.abort()
    ends[0].abort()
    server.close()


@pytest.mark.gate
async def test_messages_travel_both_ways_and_are_counted(node: Node) -> None:
    stream = (await node.client()).stream(ADDRESS, ECHO)
    sent = [kv_pb2.GetRequest(key=b"x" * size) for size in (0, 1, 100_000, 8 << 20)]
    for message in sent:
        await stream.write(message)
    assert [await stream.read() for _ in sent] == sent
    await stream.write(kv_pb2.GetRequest(key=b"end"))
    assert await stream.read() is None
    assert await stream.read() is None
    assert node.by_grpc == []
    await until_async(lambda: not under_way(node.meter, KIND))
    assert node.meter.handled == {(KIND, "OK"): 1}
    assert node.meter.sent_bytes == sum(message.ByteSize() for message in sent)


async def test_a_refusal_is_the_same_as_over_grpc(node: Node) -> None:
    stream = (await node.client()).stream(ADDRESS, ECHO)
    await stream.write(kv_pb2.GetRequest(key=b"refuse"))
    for _ in range(2):
        with pytest.raises(RpcFailure) as caught:
            await stream.read()
        failure = caught.value
        assert (failure.address, failure.status) == (ADDRESS, StatusCode.RESOURCE_EXHAUSTED)
        assert failure.error is not None
        assert failure.error.message == "there is no room"
    with pytest.raises(RpcFailure, match="the stream ended"):
        await stream.write(kv_pb2.GetRequest())
    assert node.meter.handled[KIND, "RESOURCE_EXHAUSTED"] == 1


async def test_the_handler_of_a_client_that_leaves_is_cancelled(node: Node) -> None:
    stream = (await node.client()).stream(ADDRESS, ECHO)
    await stream.write(kv_pb2.GetRequest(key=b"a"))
    await stream.read()
    assert under_way(node.meter, KIND) == 1
    stream.cancel()
    await until_async(lambda: not under_way(node.meter, KIND))
    assert node.meter.handled[KIND, "CANCELLED"] == 1


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
async def test_a_forked_child_does_not_keep_a_closed_stream_of_its_parent_open(node: Node) -> None:
    stream = (await node.client()).stream(ADDRESS, ECHO)
    await stream.write(kv_pb2.GetRequest(key=b"a"))
    await stream.read()
    reading, writing = os.pipe()
    child = os.fork()
    if child == 0:
        os.close(writing)
        os.read(reading, 1)  # until the parent has closed its end
        os._exit(0)
    try:
        stream.cancel()
        await until_async(lambda: not under_way(node.meter, KIND))
    finally:
        os.close(reading)
        os.close(writing)
        await asyncio.to_thread(os.waitpid, child, 0)


async def test_a_forked_child_without_free_descriptors_still_forgets_everything_else(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_args: object) -> int:
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    transport = await node.client()
    stream = transport.stream(ADDRESS, ECHO)
    await stream.write(kv_pb2.GetRequest(key=b"a"))
    monkeypatch.setattr(os, "open", fail)
    inherited._in_child()
    assert await stream.read() == kv_pb2.GetRequest(key=b"a")


async def test_a_node_that_stops_breaks_the_stream(node: Node) -> None:
    stream = (await node.client()).stream(ADDRESS, ECHO)
    await stream.write(kv_pb2.GetRequest(key=b"a"))
    await stream.read()
    await node.server.stop(0)
    with pytest.raises(RpcFailure) as caught:
        await stream.read()
    assert caught.value.status is StatusCode.UNAVAILABLE


async def test_a_message_over_the_limit_is_not_sent(node: Node) -> None:
    stream = (await node.client()).stream(ADDRESS, ECHO)
    with pytest.raises(RpcFailure) as caught:
        await stream.write(kv_pb2.GetRequest(key=bytes(MESSAGE_BYTES_MAX)))
    assert caught.value.status is StatusCode.RESOURCE_EXHAUSTED
    await stream.write(kv_pb2.GetRequest(key=b"a"))
    assert await stream.read() == kv_pb2.GetRequest(key=b"a")


async def test_a_handler_that_only_writes_ends_when_its_client_leaves() -> None:
    async def flood(stream: Stream) -> None:
        for _ in range(10_000):
            await stream.write(kv_pb2.GetRequest(key=bytes(1 << 20)))

    node = Node(flood)
    await node.start()
    stream = (await node.client()).stream(ADDRESS, ECHO)
    await stream.read()
    stream.cancel()
    await until_async(lambda: not under_way(node.meter, KIND))
    assert node.meter.handled[KIND, "CANCELLED"] == 1
    await node.server.stop(0)


async def test_a_node_waits_for_a_client_that_does_not_read() -> None:
    written = 0

    async def flood(stream: Stream) -> None:
        nonlocal written
        while True:
            await stream.write(kv_pb2.GetRequest(key=bytes(1 << 20)))
            written += 1

    node = Node(flood)
    await node.start()
    stream = (await node.client()).stream(ADDRESS, ECHO)
    await stream.read()
    last = -1
    while written != last:  # until neither end has room for more
        last = written
        for _ in range(1_000):
            await asyncio.sleep(0)
    assert written < 64
    for _ in range(written + 10):
        assert await stream.read() == kv_pb2.GetRequest(key=bytes(1 << 20))
    stream.cancel()
    await node.server.stop(0)


# ---- when the port can't be used


async def assert_uses_grpc(node: Node, transport: TcpStreams, address: str = ADDRESS) -> Any:
    node.by_grpc.clear()
    message = kv_pb2.GetRequest(key=b"a")
    stream = transport.stream(address, ECHO)
    await stream.write(message)
    assert (node.by_grpc, node.written) == ([address], message)
    return stream


def assert_does_not_wait(node: Node, transport: TcpStreams) -> Any:
    with pytest.raises(StopIteration) as returned:
        assert_uses_grpc(node, transport).send(None)
    return returned.value.value


async def assert_uses_the_port(transport: TcpStreams) -> None:
    stream = transport.stream(ADDRESS, ECHO)
    await stream.write(kv_pb2.GetRequest(key=b"a"))
    assert await stream.read() == kv_pb2.GetRequest(key=b"a")
    assert not should_reopen(stream)
    stream.cancel()


async def test_the_port_is_used_after_a_restart_and_at_a_node_that_was_never_asked(node: Node) -> None:
    transport = TcpStreams(cast(Any, node))
    await assert_uses_the_port(transport)
    node.status.stream_token = node.server.token = node.server.token ^ 1
    await assert_uses_the_port(transport)


async def test_a_port_that_has_worked_gets_more_time(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    transport = await node.client()
    await assert_uses_the_port(transport)
    monkeypatch.setattr(tcp_streams, "OPEN_S", 0)
    await assert_uses_the_port(transport)


@pytest.mark.parametrize(("pause_s", "moves"), [(0.01, True), (0.5, False)])
async def test_with_tls_only_a_client_with_many_answers_pays_for_the_port(
    node: Node, monkeypatch: pytest.MonkeyPatch, pause_s: float, moves: bool
) -> None:
    transport = TcpStreams(cast(Any, node), certificates=cast(Any, "unused"))
    await transport.unary(ADDRESS, STATUS, cluster_pb2.StatusRequest(), 1)
    stream = assert_does_not_wait(node, transport)
    with monkeypatch.context() as later:
        for number in range(3 * tcp_streams.HANDSHAKE_ANSWERS):
            later.setattr(asyncio.get_running_loop(), "time", lambda now=number * pause_s: now)
            assert number > 10 or not should_reopen(stream)
            await stream.read()
    assert should_reopen(stream) is moves


async def test_a_node_without_the_port_is_reached_over_grpc(node: Node) -> None:
    node.status.stream_port = 0
    await assert_uses_grpc(node, await node.client())


async def test_a_client_that_dials_another_port_than_the_node_names_uses_grpc(node: Node) -> None:
    await assert_uses_grpc(node, await node.client("127.0.0.1:17001"), "127.0.0.1:17001")


async def test_a_port_that_now_belongs_to_another_node_is_not_used(node: Node) -> None:
    node.status.stream_token ^= 1
    await assert_uses_grpc(node, await node.client())


async def test_a_port_that_does_not_answer_is_not_tried_again_for_a_while(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tcp_streams, "OPEN_S", 0.05)
    monkeypatch.setattr(tcp_streams, "AVOID_S", 3_600)  # longer than the test waits
    with socket.create_server(("127.0.0.1", 0)) as silent:
        node.status.stream_port = silent.getsockname()[1]
        transport = await node.client()
        await assert_uses_grpc(node, transport)
        silent.settimeout(10)
        silent.accept()[0].close()
        stream = assert_does_not_wait(node, transport)
        silent.settimeout(0)
        with pytest.raises(BlockingIOError):
            silent.accept()
    # After a restart the node has another token, so the client tries its port again.
    monkeypatch.setattr(tcp_streams, "OPEN_S", 10)
    node.status.stream_port = node.server._servers[0].sockets[0].getsockname()[1]
    await transport.unary(ADDRESS, STATUS, cluster_pb2.StatusRequest(), 1)
    await until_async(lambda: should_reopen(stream))
    stream = transport.stream(ADDRESS, ECHO)
    await stream.write(kv_pb2.GetRequest(key=b"a"))
    assert await stream.read() == kv_pb2.GetRequest(key=b"a")


async def test_behind_a_firewall_a_stream_waits_only_at_the_first_node(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tcp_streams, "OPEN_S", 0.05)
    monkeypatch.setattr(tcp_streams, "AVOID_S", 3_600)  # longer than the test waits
    port = node.status.stream_port
    with socket.create_server(("127.0.0.1", 0)) as silent:
        node.status.stream_port = silent.getsockname()[1]
        transport = await node.client()
        await assert_uses_grpc(node, transport)
        node.status.stream_token ^= 1  # as if this were another node
        await transport.unary(ADDRESS, STATUS, cluster_pb2.StatusRequest(), 1)
        stream = assert_does_not_wait(node, transport)
    monkeypatch.setattr(tcp_streams, "OPEN_S", 10)
    node.status.stream_port, node.status.stream_token = port, node.server.token
    await transport.unary(ADDRESS, STATUS, cluster_pb2.StatusRequest(), 1)
    await until_async(lambda: should_reopen(stream))
    await transport.close()


async def test_a_name_that_can_no_longer_be_looked_up_is_left_to_grpc(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def after_the_main_thread(*_args: object, **_options: object) -> None:
        raise RuntimeError("cannot schedule new futures after interpreter shutdown")

    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", after_the_main_thread)
    await assert_uses_grpc(node, await node.client("localhost:7001"), "localhost:7001")


async def test_no_stream_waits_while_a_port_is_tried_again(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tcp_streams, "OPEN_S", 0.05)
    monkeypatch.setattr(tcp_streams, "AVOID_S", 0)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        node.status.stream_port = port = silent.getsockname()[1]
        transport = await node.client()
        await assert_uses_grpc(node, transport)
        stream = assert_does_not_wait(node, transport)
    await node.server.start(["127.0.0.1"], port)
    await until_async(lambda: should_reopen(stream))
    await transport.close()


@pytest.mark.parametrize(
    "said",
    [
        b"GET / HTTP/1.1\r\n\r\n",
        b"\x01\x00\x00\x00\x02ab",
        b"\x03\x00\x00\x00\x00",
        b"\x01\x00\x01\x00\x00",  # announces an opening of 64 KiB, of which the node keeps nothing
    ],
)
async def test_a_client_with_another_protocol_is_disconnected_at_once(
    node: Node, said: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(served, "OPEN_S", 3_600)
    reader, writer = await asyncio.open_connection("127.0.0.1", node.status.stream_port)
    writer.write(said)
    assert await reader.read() == b""
    writer.close()
    await writer.wait_closed()
    assert node.meter.handled == {(KIND, "OK"): 0}


async def test_frames_arrive_whole_however_they_are_split(connection: Connection) -> None:
    end, writer = connection
    frames = [(Kind.MESSAGE, b"a" * size) for size in (0, 1, 999, 1_000)]
    for byte in b"".join(bytes((kind, 0, 0, *divmod(len(body), 256))) + body for kind, body in frames):
        writer.write(bytes((byte,)))
        await asyncio.sleep(0)
    assert [await end.receive() for _ in frames] == [Frame(*each) for each in frames]
    writer.close()
    assert await end.receive() is None


async def test_only_one_frame_is_read_of_somebody_who_was_not_admitted_yet() -> None:
    made = asyncio.get_running_loop().create_future()

    def accept() -> Frames:
        made.set_result(Frames(1_000, is_admitted=False))
        return made.result()  # type: ignore[no-any-return]

    async with await asyncio.get_running_loop().create_server(accept, "127.0.0.1", 0) as server:
        _, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
        writer.write(EMPTY * 3)
        end: Frames = await made
        await end.receive()
        assert (end._frames, end._transport and end._transport.is_reading()) == (deque(), False)
        end.admit()
        assert [frame and frame.kind for frame in (await end.receive(), await end.receive())] == [3, 3]
        writer.write(EMPTY)
        assert await end.receive() is not None
        writer.close()
        assert await end.receive() is None


@pytest.mark.parametrize("arrives_meanwhile", [False, True])
async def test_each_large_frame_asks_for_its_memory_once(arrives_meanwhile: bool) -> None:
    end, body, asked = Frames(2 * LARGE_BYTES), bytes(LARGE_BYTES + 1), []
    head = bytes((Kind.MESSAGE,)) + len(body).to_bytes(4, "big")

    async def before_large(size_bytes: int) -> None:
        asked.append(size_bytes)
        if arrives_meanwhile:  # TLS may deliver what it has read before the pause
            end.data_received(body)
        else:
            for part in (body[:1], body[1:]):
                asyncio.get_running_loop().call_later(0.001 * len(part[:2]), end.data_received, part)

    end.before_large = before_large
    for count in (1, 2):
        end.data_received(head)
        frame = await asyncio.wait_for(end.receive(), 60)
        assert (frame and frame.body, asked) == (body, [len(body)] * count)


@pytest.mark.parametrize(("body", "in_a_turn"), [(b"", 8), (bytes(16 << 10), 1)], ids=["small", "large"])
async def test_other_tasks_run_between_messages(connection: Connection, body: bytes, in_a_turn: int) -> None:
    end, writer = connection
    writer.write(EMPTY * 4)
    await end.receive()
    done: list[str] = []

    async def receive() -> None:
        for _ in range(3):
            await end.receive()
            done.append("received")

    async def send() -> None:
        for _ in range(3 * in_a_turn):
            end.send(Kind.MESSAGE, body)
            done.append("sent")
            await end.drain()

    await asyncio.gather(receive(), send())
    assert done == (["sent"] * in_a_turn + ["received"]) * 3


@pytest.mark.gate
async def test_empty_messages_that_are_not_taken_are_not_read_without_limit(connection: Connection) -> None:
    _, writer = connection
    writer.write(EMPTY * (4 << 20))
    left, last = writer.transport.get_write_buffer_size(), -1
    while left != last:  # until the other end has no more room
        last = left
        for _ in range(1_000):
            await asyncio.sleep(0)
        left = writer.transport.get_write_buffer_size()
    assert left > 0
