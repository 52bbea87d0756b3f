"""Streams over plain TCP, if a node offers them. A message then costs a fraction of what it costs with gRPC.

`TcpStreams` wraps another transport. A node's status contains the port for these streams. If the port can't
be reached (because of a firewall, a proxy, or a container with only one mapped port), a stream uses gRPC
instead. Later streams use gRPC, too, until a test in the background finds the port open. Then the streams
that still use gRPC are replaced (`should_reopen`).
"""

from __future__ import annotations

import asyncio
import contextlib
import weakref
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Generic, NamedTuple

from typing_extensions import override

from raftstate._util.address import split_address
from raftstate._util.tasks import Tasks
from raftstate._util.tls import Certificates
from raftstate.client.connection.backoff import Latency, jitter
from raftstate.client.connection.errors import RpcFailure, StatusCode
from raftstate.client.connection.methods import STATUS
from raftstate.client.connection.status_calls import ANSWER_S_MAX
from raftstate.client.connection.token import NO_TOKEN, Token
from raftstate.client.connection.transport import (
    LazyStream,
    Method,
    Reconnecting,
    Remembering,
    Request,
    Response,
    Stream,
    Transport,
    drop_address,
    reconnect,
)
from raftstate.errors import RaftstateError
from raftstate.pb.v1 import cluster_pb2, common_pb2
from raftstate.protocol.framing import Frame, Frames, FrameTooLongError, Kind, opening
from raftstate.protocol.limits import MESSAGE_BYTES_MAX

OPEN_S = 0.5
"""How long opening a stream may take before gRPC is used. Even a distant node needs less. A node gets longer
if its answers over gRPC were slow, too.
"""
BUSY_OPEN_S = 2.5
"""The same once a port has worked. Then a silent one is more likely busy than behind a firewall, and gRPC
would give the node even more work.
"""
HANDSHAKE_ANSWERS = 100
"""A TLS handshake costs a node as much as dozens of messages. So with TLS, streams use the gRPC connection,
which is open already, until they have had about this many answers within `HANDSHAKE_S`.
"""
HANDSHAKE_S = 10.0
"""The time within which those answers are counted."""
AVOID_S = 60.0
"""How long an unreachable port is left alone before the next attempt, at most."""

_STATUS_OF_NUMBER = {status.value: status for status in StatusCode}


class _StreamPort(NamedTuple):
    """A node's port for these streams, during one run of the node."""

    number: int
    token: int


class TcpStreams(Transport, Reconnecting, Remembering):
    """Implements `transport.Transport` on top of another one.

    `certificates`: for TLS; None: plain connections. `token`: sent when a stream opens.
    """

    def __init__(
        self, transport: Transport, certificates: Certificates | None = None, token: Token = NO_TOKEN
    ) -> None:
        self._transport = transport
        self._certificates = certificates
        self.has_tls = certificates is not None
        self._token = token
        self._ports: dict[str, _StreamPort | None] = {}
        """The port of each node that has given its status; None: it has none for this client."""
        self._answered: dict[str, set[int]] = {}
        """The ids of the nodes that have given their status at each address."""
        self._avoided: dict[_StreamPort, float] = {}
        """Ports that could not be opened, and when to try them again."""
        self._retrying = Tasks()
        self._latency = Latency()
        self._has_opened = False
        self._answers_min = round(jitter(HANDSHAKE_ANSWERS)) if self.has_tls else 0
        """How many answers make the ports worth their handshakes; 0: they are."""
        self._answers = 0
        self._counted_since = 0.0
        self.is_firewalled = False
        """Whether the last attempt got no response at all. Then other ports may be behind the same
        firewall.
        """
        self._connections: weakref.WeakKeyDictionary[Frames, str] = weakref.WeakKeyDictionary()
        """The open connections, each with its node's address."""

    @override
    async def unary(
        self,
        address: str,
        method: Method[Request, Response],
        request: Request,
        timeout_s: float,
        silent_s: float | None = None,
    ) -> Response:
        loop = asyncio.get_running_loop()
        asked_at = loop.time()
        response = await self._transport.unary(address, method, request, timeout_s, silent_s)
        if isinstance(request, cluster_pb2.StatusRequest) and isinstance(
            response, cluster_pb2.StatusResponse
        ):
            self._learn(address, response)
            if not request.wait_for_leader_ms and not request.with_peers:
                self._latency.note(asked_at, loop.time())
        return response

    def _count_answer(self) -> None:
        now = asyncio.get_running_loop().time()
        if now > self._counted_since + HANDSHAKE_S:
            self._answers = 0
            self._counted_since = now
        self._answers += 1
        if self._answers >= self._answers_min:
            self._answers_min = 0

    @override
    def stream(self, address: str, method: Method[Request, Response]) -> Stream[Request, Response]:
        return _NodeStream(
            partial(self._open, address, method), partial(self._usable_port, address, method.name)
        )

    @override
    def reconnect(self, address: str) -> None:
        reconnect(self._transport, address)

    @override
    def drop_address(self, address: str) -> None:
        self._ports.pop(address, None)
        self._answered.pop(address, None)
        drop_address(self._transport, address)

    def _usable_port(self, address: str, method: str) -> _StreamPort | None:
        """Return a node's port, unless it is avoided. Then test it again, if that is due."""
        port = self._ports.get(address)
        loop = asyncio.get_running_loop()
        if port is None or self._answers_min:
            return None
        if port not in self._avoided and not self.is_firewalled:
            return port
        if self._avoided.get(port, 0.0) <= loop.time():
            self.avoid(port)
            self._retrying.start(self._retry(port, address, method), name="raftstate-port-retry")
        return None

    async def _retry(self, port: _StreamPort, address: str, method: str) -> None:
        """Try a port again in the background. A firewall may not respond at all, and writes must not wait for
        that.
        """
        with contextlib.suppress(TimeoutError, RpcFailure, RaftstateError):  # the next real call reports it
            frames = await self._connect_to_current(address, port, method)
            self.is_firewalled = False
            if frames is not None:
                frames.abort()
                self._avoided.pop(port, None)

    @override
    async def close(self) -> None:
        self._ports.clear()
        await self._retrying.stop()
        await self._transport.close()

    def _learn(self, address: str, status: cluster_pb2.StatusResponse) -> None:
        members = {each.id: each.client_address for each in status.members}
        node_id = status.header.node_id
        answered = self._answered.setdefault(address, set())
        own_address = members.get(node_id, "")
        answered.add(node_id)
        # If the client uses another port than the node reports, something is in between on purpose. If
        # several members answer at one address, it is a balancer.
        has_own_port = own_address.rpartition(":")[2] == address.rpartition(":")[2]
        is_direct = own_address == address or (has_own_port and len(answered & members.keys()) == 1)
        if status.stream_port and is_direct:
            self._ports[address] = _StreamPort(status.stream_port, status.stream_token)
        else:
            self._ports[address] = None

    async def connect(self, address: str, port: _StreamPort, method: str) -> Frames | None:
        """Open a stream for a method at a node; None: the port can't be used from here, or no longer.

        Raises `TimeoutError` if there is no response at all.
        """
        context = None if self._certificates is None else self._certificates.now().client
        request = opening(port.token, method, self._token.read())
        try:
            async with asyncio.timeout(BUSY_OPEN_S if self._has_opened else self._latency.extend(OPEN_S)):
                frames = await open_stream(
                    request, host=split_address(address)[0], port=port.number, ssl=context
                )
        except TimeoutError:  # before `OSError`, whose subclass it is
            raise
        except (OSError, RuntimeError):
            # RuntimeError: asyncio looks up names in a thread pool, and Python closes those after the main
            # thread's last line.
            return None
        self._has_opened |= frames is not None
        return frames

    def avoid(self, port: _StreamPort) -> None:
        """Record that a port could not be opened."""
        known = self._ports.values()
        self._avoided = {each: until for each, until in self._avoided.items() if each in known}
        self._avoided[port] = asyncio.get_running_loop().time() + jitter(AVOID_S)

    def disconnect(self, address: str) -> None:
        """Break the streams to a node whose name has moved. Its old address may have seemed firewalled."""
        self.is_firewalled = False
        for frames, node_address in list(self._connections.items()):
            if node_address == address:
                frames.abort()

    async def _open(self, address: str, method: Method[Request, Response]) -> Stream[Request, Response]:
        if self._answers_min:
            return _CountingStream(self._transport.stream(address, method), self._count_answer)
        if address not in self._ports:
            await self._ask_for_port(address)
        port = self._usable_port(address, method.name)
        if port is not None:
            frames = None
            try:
                frames = await self._connect_to_current(address, port, method.name)
            except TimeoutError:
                self.is_firewalled = True
            if frames is not None:
                self._connections[frames] = address
                return FramedStream(frames, address, method)
            self.avoid(self._ports.get(address) or port)
        return self._transport.stream(address, method)

    async def _connect_to_current(self, address: str, port: _StreamPort, method: str) -> Frames | None:
        """Do the same as `connect`, also if the node has restarted. Raises `RpcFailure` if it is down."""
        frames = await self.connect(address, port, method)
        if frames is not None:
            return frames
        current = await self._ask_for_port(address)
        return None if current is None or current == port else await self.connect(address, current, method)

    async def _ask_for_port(self, address: str) -> _StreamPort | None:
        await self.unary(address, STATUS, cluster_pb2.StatusRequest(), ANSWER_S_MAX)
        return self._ports.get(address)


class _CountingStream(Generic[Request, Response]):
    """Implements `transport.Stream`, and reports each answer."""

    def __init__(self, stream: Stream[Request, Response], on_answer: Callable[[], None]) -> None:
        self._stream = stream
        self._on_answer = on_answer
        self.write = stream.write
        self.cancel = stream.cancel

    async def read(self) -> Response | None:
        answer = await self._stream.read()
        self._on_answer()
        return answer


class _NodeStream(LazyStream[Request, Response]):
    """A stream over plain TCP or over gRPC. `usable_port`: returns the port that a new stream would try."""

    def __init__(
        self,
        open: Callable[[], Awaitable[Stream[Request, Response]]],
        usable_port: Callable[[], _StreamPort | None],
    ) -> None:
        super().__init__(open)
        self._usable_port = usable_port

    def has_faster_port(self) -> bool:
        uses_grpc = self._stream is not None and not isinstance(self._stream, FramedStream)
        return uses_grpc and self._usable_port() is not None


def should_reopen(stream: Stream[Any, Any]) -> bool:
    """Return whether a stream uses gRPC, although a new one could use plain TCP."""
    return isinstance(stream, _NodeStream) and stream.has_faster_port()


async def open_stream(request: bytes, **where: Any) -> Frames | None:
    """Connect, and send the frame that opens a stream. None: the other end has refused it.

    `where`: the arguments of `loop.create_connection`. Raises `OSError`.
    """
    loop = asyncio.get_running_loop()
    _, frames = await loop.create_connection(lambda: Frames(MESSAGE_BYTES_MAX + (1 << 20)), **where)
    answer = None
    try:
        frames.send(Kind.OPEN, request)
        with contextlib.suppress(FrameTooLongError):
            answer = await frames.receive()
    finally:
        if answer is None or answer.kind != Kind.OPENED:
            frames.abort()
    return frames if answer is not None and answer.kind == Kind.OPENED else None


class FramedStream(Stream[Request, Response]):
    """Implements `transport.Stream` on a connection that is already open for it."""

    def __init__(self, frames: Frames, address: str, method: Method[Request, Response]) -> None:
        self._frames = frames
        self._address = address
        self._method: Any = method
        self._has_ended = False
        self._failure: RpcFailure | None = None

    @override
    async def write(self, message: Request) -> None:
        sent: Any = message  # always a protobuf message, which the type variable doesn't say
        body = sent.SerializeToString()
        if len(body) > MESSAGE_BYTES_MAX:
            text = f"a message of {len(body):,} bytes; the limit is {MESSAGE_BYTES_MAX:,}"
            raise RpcFailure(self._address, StatusCode.RESOURCE_EXHAUSTED, text, None)
        if self._has_ended or self._frames.closed.done():
            # `read` reports the reason.
            raise RpcFailure(self._address, StatusCode.UNAVAILABLE, "the stream ended", None)
        self._frames.send(Kind.MESSAGE, body)
        await self._frames.drain()

    @override
    async def read(self) -> Response | None:
        if not self._has_ended:
            try:
                frame = await self._frames.receive()
            except FrameTooLongError as error:
                self._end(RpcFailure(self._address, StatusCode.RESOURCE_EXHAUSTED, str(error), None))
            else:
                if frame is not None and frame.kind == Kind.MESSAGE:
                    response: Response = self._method.response.FromString(frame.body)
                    return response
                self._end(_failure(self._address, frame))
        if self._failure is not None:
            raise self._failure
        return None

    @override
    def cancel(self) -> None:
        self._frames.abort()

    def _end(self, failure: RpcFailure | None) -> None:
        self._has_ended = True
        self._failure = failure
        self._frames.abort()


def _failure(address: str, frame: Frame | None) -> RpcFailure | None:
    """Return the error in a stream's last frame; None: it ended normally."""
    if frame is None:
        return RpcFailure(address, StatusCode.UNAVAILABLE, "the connection broke", None)
    if frame.kind == Kind.END:
        return None
    number = frame.body[0]
    error = common_pb2.Error.FromString(frame.body[1:])
    return RpcFailure(address, _STATUS_OF_NUMBER[number], error.message, error)
