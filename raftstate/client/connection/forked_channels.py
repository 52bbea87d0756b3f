"""gRPC for a forked child whose parent has used grpcio, whose threads and descriptors don't survive a fork.

grpclib speaks the same protocol in plain Python. It is slower, but it carries little: once it has asked a
node for its status, reads, writes and watches go over the node's port for streams (`tcp_streams`).
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager, suppress
from functools import partial
from ssl import SSLContext
from typing import Any, Generic, TypeVar

from grpclib.client import Channel
from grpclib.config import Configuration
from grpclib.const import Cardinality
from grpclib.exceptions import GRPCError, ProtocolError, StreamTerminatedError
from grpclib.protocol import H2Protocol
from h2.exceptions import H2Error

from raftstate._util.address import split_address
from raftstate._util.private_names import PrivateNames, require
from raftstate._util.tasks import mark_error_seen
from raftstate.client.connection.errors import TRAILER, RpcFailure, StatusCode, explain_proxy
from raftstate.client.connection.transport import LazyStream, Metadata, Method, Request, Response, Stream
from raftstate.pb.v1 import common_pb2

_GRPCLIB = (
    PrivateNames("grpclib", "grpclib.client", "Channel._create_connection Handler.close Stream._end_done"),
    PrivateNames(
        "grpclib",
        "grpclib.config",
        "Configuration._http2_min_sent_ping_interval_without_data Configuration._keepalive_time"
        " Configuration._keepalive_timeout",
    ),
    PrivateNames("grpclib", "grpclib.protocol", "Connection.close", words="_transport connection handler"),
)

T = TypeVar("T")


async def _in_own_task(call: Coroutine[Any, Any, T]) -> T:
    """Run a call of grpclib outside the caller's task.

    grpclib ends a call by cancelling its task, and never takes that back. The caller's task would look
    cancelled for good, and up to Python 3.11.2 its next `asyncio.timeout` would raise `CancelledError`.
    """
    task = asyncio.create_task(call, name="raftstate-call")
    task.add_done_callback(mark_error_seen)
    try:
        await asyncio.wait([task])  # with a plain await, grpclib could swallow the caller's own cancellation
    finally:
        task.cancel()
    return task.result()


class _AbortingChannel(Channel):
    """Ends a connection at once. An orderly close waits for unsent data, and for the other end of TLS."""

    is_closed = False
    """grpclib itself connects again after `close`, and nobody would close that connection."""

    async def _create_connection(self) -> H2Protocol:
        protocol = await super()._create_connection()
        transport = protocol.connection._transport
        close = protocol.connection.close
        if self.is_closed:
            transport.abort()
            raise ConnectionAbortedError("the channel was closed")

        def abort() -> None:
            transport.abort()
            close()
            protocol.handler.close()  # so the next call connects again

        protocol.connection.close = abort  # type: ignore[method-assign]
        return protocol


class ForkedChannel:
    """The connection to one node. It connects at the first call, and again after it broke.

    Args:
        address: the node's address, as its client names it.
        context: for TLS; None: a plain connection.
        keepalive_s: after how much silence to check the connection, and how long the answer may take.
    """

    def __init__(self, address: str, context: SSLContext | None, keepalive_s: tuple[float, float]) -> None:
        for names in _GRPCLIB:
            require(names)
        self._address = address
        host, port = split_address(address.rpartition("://")[2])
        interval_s, timeout_s = keepalive_s
        config = Configuration(
            # grpclib pings only if a call is open at the moment when it looks, so it must look often.
            _keepalive_time=interval_s / 20,
            _http2_min_sent_ping_interval_without_data=interval_s,
            _keepalive_timeout=timeout_s,
        )
        self._channel = _AbortingChannel(host, port, ssl=context, config=config)

    async def unary(
        self, method: Method[Request, Response], request: Request, timeout_s: float, metadata: Metadata
    ) -> Response:
        """Call a method. Raises `RpcFailure`."""
        return await _in_own_task(self._unary(method, request, timeout_s, metadata))

    async def _unary(
        self, method: Method[Request, Response], request: Request, timeout_s: float, metadata: Metadata
    ) -> Response:
        async with self.call(method, Cardinality.UNARY_UNARY, metadata, timeout_s) as call:
            await call.send_message(request)
            response: Response = await call.recv_message()
            await call.recv_trailing_metadata()
        return response

    def stream(self, method: Method[Request, Response], metadata: Metadata) -> Stream[Request, Response]:
        """Begin a call of a streaming method."""
        return LazyStream(partial(_Stream[Request, Response](self).open, method, metadata))

    async def close(self) -> None:
        """End the connection and its calls."""
        self._channel.is_closed = True
        with suppress(RuntimeError):  # its loop has ended
            self._channel.close()

    @asynccontextmanager
    async def call(
        self, method: Method[Any, Any], kind: Cardinality, metadata: Metadata, timeout_s: float | None = None
    ) -> AsyncIterator[Any]:
        """Yield a call of grpclib, and turn its errors into `RpcFailure`."""
        call = self._channel.request(
            method.path, kind, method.request, method.response, timeout=timeout_s, metadata=metadata
        )
        try:
            async with call:
                yield call
        except GRPCError as failure:
            trailer = call.trailing_metadata.get(TRAILER) if call.trailing_metadata else None
            error = common_pb2.Error.FromString(trailer) if isinstance(trailer, bytes) else None
            text = failure.message or failure.status.name
            raise explain_proxy(RpcFailure(self._address, failure.status, text, error)) from failure
        except TimeoutError as failure:
            raise RpcFailure(self._address, StatusCode.DEADLINE_EXCEEDED, "no answer", None) from failure
        except (OSError, StreamTerminatedError, ProtocolError, H2Error) as failure:
            raise RpcFailure(self._address, StatusCode.UNAVAILABLE, str(failure), None) from failure

    def broken(self) -> RpcFailure:
        """Return the error for a write to a stream that has ended."""
        return RpcFailure(self._address, StatusCode.UNAVAILABLE, "the stream ended", None)


class _Stream(Generic[Request, Response]):
    """Implements `transport.Stream`. A task holds the call and receives, because grpclib's calls are
    contexts.
    """

    def __init__(self, channel: ForkedChannel) -> None:
        self._channel = channel
        self._received: asyncio.Queue[Response] = asyncio.Queue(1)
        self._has_news = asyncio.Event()

    async def open(self, method: Method[Request, Response], metadata: Metadata) -> Stream[Request, Response]:
        self._call: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self._task = asyncio.create_task(self._receive(method, metadata), name="raftstate-stream")
        self._task.add_done_callback(self._ended)
        return self

    def _ended(self, task: asyncio.Task[None]) -> None:
        mark_error_seen(task)  # `read` reports it, if anybody still reads
        self._has_news.set()

    async def _receive(self, method: Method[Request, Response], metadata: Metadata) -> None:
        async with self._channel.call(method, Cardinality.STREAM_STREAM, metadata) as call:
            await call.send_request()
            self._call.set_result(call)
            while (message := await call.recv_message()) is not None:
                await self._received.put(message)
                self._has_news.set()
            call._end_done = True  # grpclib reads the status only if this end has finished, too

    async def write(self, message: Request) -> None:
        await asyncio.wait([self._call, self._task], return_when=asyncio.FIRST_COMPLETED)
        if self._task.done():
            raise self._channel.broken()
        try:
            await _in_own_task(self._call.result().send_message(message))
        except (OSError, StreamTerminatedError, ProtocolError, H2Error) as error:
            raise self._channel.broken() from error

    async def read(self) -> Response | None:
        while self._received.empty():
            if self._task.done():
                if self._task.cancelled():
                    raise self._channel.broken()
                self._task.result()
                return None
            self._has_news.clear()
            await self._has_news.wait()
        return self._received.get_nowait()

    def cancel(self) -> None:
        self._task.cancel()
