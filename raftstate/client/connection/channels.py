"""The gRPC transport: one channel per address, and uniform errors for failed calls."""

from __future__ import annotations

import asyncio
import ipaddress
from collections import Counter
from collections.abc import Callable
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any, Generic, Protocol

import grpc
import grpc.aio
from typing_extensions import override

from raftstate._util.tasks import Tasks
from raftstate._util.tls import Certificates, Loaded
from raftstate.client.connection.errors import RpcFailure, StatusCode, TlsFailure
from raftstate.client.connection.grpc_failures import failure_of, fault_at, may_be_tls
from raftstate.client.connection.names import Names
from raftstate.client.connection.token import NO_TOKEN, Token
from raftstate.client.connection.transport import (
    Metadata,
    Method,
    Reconnecting,
    Remembering,
    Request,
    Response,
    Stream,
    Transport,
)
from raftstate.client.runtime import fork
from raftstate.client.runtime.grpc_loops import forget_closed_loops
from raftstate.errors import ClosedError
from raftstate.pb.v1 import cluster_pb2, common_pb2
from raftstate.protocol.clocks import system_time_s
from raftstate.protocol.limits import FILES_FIELD, MESSAGE_BYTES_MAX

KEEPALIVE_INTERVAL_MS = 10_000
"""A connection with open calls is checked after this much silence. After a cut, TCP alone would wait about as
long as the cut lasted.
"""
KEEPALIVE_TIMEOUT_MS = 5_000
"""How long the answer to the check may take. On Linux, sent data must also be acknowledged within this
time.
"""
TLS_CHECK_S = 2.0
"""The pause after a check of TLS has found no fault. Each check costs the node a handshake."""

_OPTIONS = (
    ("grpc.max_send_message_length", MESSAGE_BYTES_MAX),
    ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX + (1 << 20)),
    # gRPC's defaults suit the open internet: it may wait up to 120 s before it reconnects, even if the node
    # has been back for long.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1_000),
    # Despite its name, this is the time for a handshake. Starting one anew would give a busy node more work.
    ("grpc.min_reconnect_backoff_ms", 3_000),
    # A node's name may get a new address. By default, gRPC looks it up only every 30 s.
    ("grpc.dns_min_time_between_resolutions_ms", 1_000),
    ("grpc.keepalive_time_ms", KEEPALIVE_INTERVAL_MS),
    ("grpc.keepalive_timeout_ms", KEEPALIVE_TIMEOUT_MS),
    # This ends the wait for an answer; keepalive_timeout_ms only sets TCP's part.
    ("grpc.http2.ping_timeout_ms", KEEPALIVE_TIMEOUT_MS),
    # Don't go through a web proxy to reach a store in the next rack.
    ("grpc.enable_http_proxy", 0),
    # Clients don't share channels, so closing one does not affect another.
    ("grpc.use_local_subchannel_pool", 1),
    # Nobody reads these statistics, and they make each connection slower to open.
    ("grpc.enable_channelz", 0),
)

_CANCELLED = "the node cancelled the call"


class _Timeout(float):
    """A timeout in seconds that also works in tests that stop the clock.

    gRPC adds a timeout to `time.time()`, and compares the sum with the system's clock.
    """

    def __radd__(self, now: float) -> float:
        real = system_time_s()
        return (now if abs(now - real) < 1 else real) + float(self)


class Channels(Transport, Reconnecting, Remembering):
    """Implements `transport.Transport`. Channels are created on first use and kept.

    `certificates`: for TLS; None: plain connections. `token`: sent with each call.
    """

    def __init__(self, certificates: Certificates | None = None, token: Token = NO_TOKEN) -> None:
        self._certificates = certificates
        self._token = token
        self._channels: dict[str, _Channel] = {}
        self._in_use: Loaded | None = None
        """The certificates that these channels use."""
        self._retired: set[_Channel] = set()
        """Channels that get no further calls, kept until their open ones have ended."""
        self._open_calls: Counter[_Channel] = Counter()
        self._closed = False
        self._no_tls_fault_until: dict[str, float] = {}
        self._names = Names(self._close_moved)
        self._closing = Tasks()
        self.on_move: Callable[[str], None] = lambda address: None
        """Called when the channel to an address was given up, because its name leads elsewhere now."""

    def _channel(self, address: str) -> _Channel:
        if self._closed:
            raise ClosedError("the client was closed")
        if self._certificates is not None and self._certificates.now() is not self._in_use:
            self._in_use = self._certificates.now()
            for each in list(self._channels.items()):
                self._retire(*each)
        channel = self._channels.get(address)
        if channel is None:
            channel = self._open(address)
            self._channels[address] = channel
        return channel

    def _open(self, address: str) -> _Channel:
        if fork.may_use_grpc():
            return _GrpcChannel(address, self._in_use)
        from raftstate.client.connection.forked_channels import ForkedChannel

        keepalive_s = KEEPALIVE_INTERVAL_MS / 1_000, KEEPALIVE_TIMEOUT_MS / 1_000
        return ForkedChannel(address, self._in_use.client if self._in_use else None, keepalive_s)

    def _close_moved(self, address: str) -> None:
        if not self._closed and address in self._channels:
            self._closing.start(self._channels.pop(address).close())
            self.on_move(address)

    @override
    def reconnect(self, address: str) -> None:
        if address in self._channels:
            self._retire(address, self._channels[address])

    @override
    def drop_address(self, address: str) -> None:
        self.reconnect(address)
        self._no_tls_fault_until.pop(address, None)
        self._names.drop(address)

    def _retire(self, address: str, channel: _Channel) -> None:
        """Close a channel after its open calls, because each connection takes a client's slot at a node."""
        if self._channels.get(address) is channel:
            self._retired.add(self._channels.pop(address))
            self._close_if_unused(channel)

    def _end_call(self, address: str, channel: _Channel, outcome: object) -> None:
        """`outcome`: the node's response or error, if it gave one."""
        self._open_calls[channel] -= 1
        if not self._open_calls[channel]:
            del self._open_calls[channel]
        if _says_no_room(outcome):  # the node needs the file to tell the next client
            self._retire(address, channel)
        self._close_if_unused(channel)

    def _close_if_unused(self, channel: _Channel) -> None:
        if channel in self._retired and channel not in self._open_calls and not self._closed:
            self._retired.remove(channel)
            self._closing.start(channel.close())

    @override
    async def unary(
        self,
        address: str,
        method: Method[Request, Response],
        request: Request,
        timeout_s: float,
        silent_s: float | None = None,
    ) -> Response:
        # A unary call gives no sign of life before its response.
        timeout_s = timeout_s if silent_s is None else silent_s
        # Clients ask for a node's status whenever it is silent.
        with self._names.waiting_for(address) if method.name.endswith("/Status") else nullcontext():
            channel = self._channel(address)
            self._open_calls[channel] += 1
            outcome: object = None
            try:
                response = await channel.unary(method, request, timeout_s, self._metadata(address, method))
                outcome = response
                return response
            except RpcFailure as failure:
                outcome = failure.error
                is_tls = failure.error is None and may_be_tls(
                    failure, speaks_tls=self._certificates is not None
                )
                if is_tls and (fault := await self._tls_fault(address)):
                    raise TlsFailure(address, failure.status, fault, None) from failure
                raise
            finally:
                self._end_call(address, channel, outcome)

    async def _tls_fault(self, address: str) -> str:
        loop = asyncio.get_running_loop()
        if loop.time() < self._no_tls_fault_until.get(address, 0.0):
            return ""
        fault = await fault_at(address, self._certificates)
        if not fault:
            self._no_tls_fault_until[address] = loop.time() + TLS_CHECK_S
        return fault

    @override
    def stream(self, address: str, method: Method[Request, Response]) -> Stream[Request, Response]:
        channel = self._channel(address)
        stream = channel.stream(method, self._metadata(address, method))
        self._open_calls[channel] += 1
        return _CountedStream(stream, partial(self._end_call, address, channel))

    def _metadata(self, address: str, method: Method[Any, Any]) -> Metadata:
        token = self._token.read()
        return (("authorization", f"Bearer {token}"),) if token else ()

    @override
    async def close(self) -> None:
        """Close every channel for good. Their open calls end."""
        self._closed = True
        for channel in (*self._retired, *self._channels.values()):
            await channel.close()


def _says_no_room(outcome: object) -> bool:
    if isinstance(outcome, common_pb2.Error):
        return outcome.field == FILES_FIELD
    return isinstance(outcome, cluster_pb2.StatusResponse) and outcome.no_room


class _CountedStream(Generic[Request, Response]):
    """Implements `transport.Stream`. The first `cancel` calls `on_end`, with the node's error or None."""

    def __init__(self, stream: Stream[Request, Response], on_end: Callable[[object], None]) -> None:
        self._stream = stream
        self._on_end: Callable[[object], None] | None = on_end
        self._error: common_pb2.Error | None = None

    async def write(self, message: Request) -> None:
        try:
            await self._stream.write(message)
        except RpcFailure as failure:
            self._error = self._error or failure.error
            raise

    async def read(self) -> Response | None:
        try:
            return await self._stream.read()
        except RpcFailure as failure:
            self._error = self._error or failure.error
            raise

    def cancel(self) -> None:
        self._stream.cancel()
        on_end, self._on_end = self._on_end, None
        if on_end is not None:
            on_end(self._error)


class _Channel(Protocol):
    """The connection to one node."""

    async def unary(
        self, method: Method[Request, Response], request: Request, timeout_s: float, metadata: Metadata
    ) -> Response: ...

    def stream(self, method: Method[Request, Response], metadata: Metadata) -> Stream[Request, Response]: ...

    async def close(self) -> None: ...


class _GrpcChannel:
    """Implements `_Channel` with grpcio. `certificates`: for TLS; None: a plain connection."""

    def __init__(self, address: str, certificates: Loaded | None) -> None:
        self._address = address
        self._multicallables: dict[tuple[str, str], Any] = {}
        target = address.rpartition("://")[2]  # an etcd's address includes the scheme
        with suppress(ValueError):
            ipaddress.IPv4Address(target.rpartition(":")[0])
            target = f"ipv4:{target}"  # otherwise gRPC sets up a DNS resolver for it
        if certificates is None:
            self._channel = grpc.aio.insecure_channel(target, options=_OPTIONS)
        else:
            credentials = grpc.ssl_channel_credentials(
                certificates.ca, certificates.key, certificates.certificate
            )
            self._channel = grpc.aio.secure_channel(target, credentials, options=_OPTIONS)
        forget_closed_loops()

    async def unary(
        self, method: Method[Request, Response], request: Request, timeout_s: float, metadata: Metadata
    ) -> Response:
        call = self._multicallable("unary_unary", method)(
            request, timeout=_Timeout(timeout_s), metadata=metadata
        )
        try:
            response: Response = await call
            return response
        except grpc.aio.AioRpcError as failure:
            raise failure_of(self._address, failure) from failure
        except asyncio.CancelledError:
            # A stopping node cancels its calls, and gRPC reports this like the cancellation of a task.
            task = asyncio.current_task()
            if task is None or task.cancelling() or not call.cancelled():
                raise
        raise RpcFailure(self._address, StatusCode.CANCELLED, _CANCELLED, None)

    def stream(self, method: Method[Request, Response], metadata: Metadata) -> Stream[Request, Response]:
        return _GrpcStream(self._address, self._multicallable("stream_stream", method)(metadata=metadata))

    def _multicallable(self, kind: str, method: Method[Request, Response]) -> Any:
        """Return an object for calling a method. grpc does not cache these, and making one takes time."""
        request: Any = method.request  # always a protobuf class, which the type variable doesn't say
        response: Any = method.response
        key = kind, method.path
        if key not in self._multicallables:
            self._multicallables[key] = getattr(self._channel, kind)(
                method.path,
                request_serializer=request.SerializeToString,
                response_deserializer=response.FromString,
            )
        return self._multicallables[key]

    async def close(self) -> None:
        await self._channel.close()


class _GrpcStream(Generic[Request, Response]):
    """Implements `transport.Stream`.

    gRPC keeps a connection for as long as the object of a stream exists, even after its channel is closed.
    A program may keep an error, so neither a traceback nor a cancelled stream refers to that object.
    """

    def __init__(self, address: str, call: grpc.aio.StreamStreamCall[Request, Response]) -> None:
        self._address = address
        self._call: Any = call

    async def write(self, message: Request) -> None:
        try:
            await self._open_call().write(message)
        except grpc.aio.AioRpcError as failure:
            raise failure_of(self._address, failure) from failure.with_traceback(None)
        except asyncio.InvalidStateError as error:
            # The stream had already ended. `read` knows why.
            raise self._ended() from error.with_traceback(None)
        except asyncio.CancelledError:
            self._raise_cancelled()
            raise

    async def read(self) -> Response | None:
        try:
            message = await self._open_call().read()
        except grpc.aio.AioRpcError as failure:
            raise failure_of(self._address, failure) from failure.with_traceback(None)
        except asyncio.CancelledError:
            self._raise_cancelled()
            raise
        if message is grpc.aio.EOF:
            return None
        received: Response = message
        return received

    def cancel(self) -> None:
        if self._call is not None:
            self._call.cancel()
            self._call = None

    def _open_call(self) -> Any:
        if self._call is None:
            raise self._ended()
        return self._call

    def _ended(self) -> RpcFailure:
        return RpcFailure(self._address, StatusCode.UNAVAILABLE, "the stream ended", None)

    def _raise_cancelled(self) -> None:
        """Raise `RpcFailure` if the node has cancelled the call, rather than its caller."""
        task = asyncio.current_task()
        if task is not None and not task.cancelling() and self._open_call().cancelled():
            raise RpcFailure(self._address, StatusCode.CANCELLED, _CANCELLED, None) from None
