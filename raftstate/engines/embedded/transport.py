"""Connects clients to a node in their own process: it calls the service handlers without a socket."""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress
from typing import Generic, TypeVar, cast

import grpc
from google.protobuf.message import Message

from raftstate._util.loop_calls import Call
from raftstate._util.threads import to_thread
from raftstate.client.connection.errors import RpcFailure
from raftstate.client.connection.transport import Method, Request, Response, Stream
from raftstate.engines.embedded.node import EmbeddedNode, open_node, share_here
from raftstate.errors import ClosedError
from raftstate.server.rpc.methods import StreamMethod, UnaryMethod, call
from raftstate.server.rpc.refusals import RefusedError, status_text

T = TypeVar("T")

PIPE_MESSAGES_MAX = 16
"""The maximum number of waiting messages in each direction of a stream. Then the writer waits, like with
gRPC's flow control.
"""
ANSWER_PART = 0.9
"""The fraction of a call's timeout that the node may use, so that its answer arrives before the caller's
deadline.
"""


class EmbeddedTransport:
    """Implements `connection.transport.Transport`. It opens the node at the first call; `close` releases it.

    `url`: see `open_node`.
    """

    def __init__(self, url: str) -> None:
        self._url = url
        self._node: EmbeddedNode | None = None
        self._opening: asyncio.Future[EmbeddedNode] | None = None
        self._closed = False

    async def unary(
        self,
        address: str,
        method: Method[Request, Response],
        request: Request,
        timeout_s: float,
        silent_s: float | None = None,
    ) -> Response:
        """See `connection.transport.Transport.unary`."""
        node = await self.opened()
        known = cast(UnaryMethod, node.methods[method.name])
        answer = call(known, cast(Message, request), timeout_s * ANSWER_PART)
        try:
            async with asyncio.timeout(timeout_s):
                if asyncio.get_running_loop() is node.loop:
                    return cast(Response, await answer)
                crossing = Call(answer)
                node.begin(crossing)
                return cast(Response, await crossing)
        except RefusedError as error:
            raise _failure(address, error) from error
        except TimeoutError as error:
            status = grpc.StatusCode.DEADLINE_EXCEEDED
            raise RpcFailure(address, status, f"no answer within {round(timeout_s, 3):g} s", None) from error
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                raise
            raise RpcFailure(
                address, grpc.StatusCode.CANCELLED, "the node stopped during the call", None
            ) from None

    def stream(self, address: str, method: Method[Request, Response]) -> Stream[Request, Response]:
        """See `connection.transport.Transport.stream`."""
        if self._closed:
            raise ClosedError("the client was closed")
        return _ClientStream(self, address, method.name)

    async def opened(self) -> EmbeddedNode:
        """Return the node. Raises the errors of `open_node` and `EmbeddedNode.check`."""
        if self._node is None and not self._closed:
            self._node = await share_here(self._url)
        if self._node is None and not self._closed:
            if self._opening is None:
                # Don't use a task: if all tasks were cancelled, an open node could be left that nobody knows
                # of.
                self._opening = to_thread(open_node, self._url)
                self._opening.add_done_callback(self._opened)
            await asyncio.shield(self._opening)
        if self._closed or self._node is None:
            raise ClosedError("the client was closed")
        self._node.check()
        return self._node

    def _opened(self, opening: asyncio.Future[EmbeddedNode]) -> None:
        self._opening = None
        if not opening.cancelled() and opening.exception() is None:
            self._node = opening.result()

    async def close(self) -> None:
        """See `connection.transport.Transport.close`."""
        self._closed = True
        if self._opening is not None:
            await asyncio.wait([self._opening])
        node, self._node = self._node, None
        if node is None:
            return
        if asyncio.get_running_loop() is node.loop:
            await node.remove_user()
            return
        leaving = Call(node.remove_user())
        node.begin(leaving)
        with suppress(ClosedError):  # it has stopped
            if await leaving:
                await node.ended  # after `close`, others must be able to open the directory


def _failure(address: str, refused: RefusedError) -> RpcFailure:
    status, error = refused.refusal
    return RpcFailure(address, status, status_text(error), error)


class _Pipe(Generic[T]):
    """A bounded queue of messages from one event loop to another, or to the same."""

    def __init__(self, writer: asyncio.AbstractEventLoop, reader: asyncio.AbstractEventLoop) -> None:
        self._writer, self._reader = writer, reader
        self._messages: deque[T] = deque()
        self._readable = asyncio.Event()
        self._writable = asyncio.Event()
        self.ended = False

    async def put(self, message: T) -> bool:
        """Add a message. Return whether there is still a reader."""
        while len(self._messages) >= PIPE_MESSAGES_MAX and not self.ended:
            self._writable.clear()
            if len(self._messages) >= PIPE_MESSAGES_MAX and not self.ended:
                await self._writable.wait()
        if self.ended:
            return False
        self._messages.append(message)
        _wake(self._reader, self._readable)
        return True

    async def get(self) -> T | None:
        """Take a message; None: there are no more."""
        while not self._messages:
            if self.ended:
                return None
            self._readable.clear()
            if not self._messages and not self.ended:
                await self._readable.wait()
        message = self._messages.popleft()
        _wake(self._writer, self._writable)
        return message

    def end(self) -> None:
        """End the messages. Those already in the queue can still be read."""
        self.ended = True
        _wake(self._reader, self._readable)
        _wake(self._writer, self._writable)


def _wake(loop: asyncio.AbstractEventLoop, event: asyncio.Event) -> None:
    if loop is asyncio._get_running_loop():
        event.set()
    else:
        with suppress(RuntimeError):  # that loop is closed, so nobody is waiting there
            loop.call_soon_threadsafe(event.set)


class _NodeStream:
    """The node's side of a stream: `rpc.stream.Stream`."""

    def __init__(self, requests: _Pipe[bytes], replies: _Pipe[Message]) -> None:
        self._requests, self._replies = requests, replies

    async def read(self) -> bytes | None:
        return await self._requests.get()

    async def write(self, message: Message) -> None:
        if not await self._replies.put(message):
            raise ConnectionResetError("the client has gone")


class _ClientStream(Generic[Request, Response]):
    """The client's side of a stream: `connection.transport.Stream`."""

    def __init__(self, transport: EmbeddedTransport, address: str, name: str) -> None:
        self._transport = transport
        self._address = address
        self._name = name
        self._beginning: asyncio.Lock = asyncio.Lock()
        self._pipes: tuple[_Pipe[bytes], _Pipe[Message]] | None = None
        self._serving: Call[None] | None = None
        self._failure: RpcFailure | None = None
        self._cancelled = False

    async def write(self, message: Request) -> None:
        requests, _ = await self._begun()
        if not await requests.put(cast(Message, message).SerializeToString()):
            status = grpc.StatusCode.UNAVAILABLE
            raise self._failure or RpcFailure(self._address, status, "the stream ended", None)

    async def read(self) -> Response | None:
        _, replies = await self._begun()
        message = await replies.get()
        if message is None and self._failure is not None:
            raise self._failure
        return cast(Response | None, message)

    def cancel(self) -> None:
        self._cancelled = True
        if self._pipes is not None:
            for pipe in self._pipes:
                pipe.end()
        if self._serving is not None:
            self._serving.cancel()

    async def _begun(self) -> tuple[_Pipe[bytes], _Pipe[Message]]:
        if self._pipes is None:
            async with self._beginning:
                if self._pipes is None:
                    await self._begin()
        assert self._pipes is not None
        return self._pipes

    async def _begin(self) -> None:
        node = await self._transport.opened()
        here = asyncio.get_running_loop()
        requests: _Pipe[bytes] = _Pipe(here, node.loop)
        replies: _Pipe[Message] = _Pipe(node.loop, here)
        self._pipes = requests, replies
        if self._cancelled:
            self.cancel()
            return
        method = cast(StreamMethod, node.methods[self._name])
        self._serving = Call(self._serve(node, method, requests, replies))
        node.begin(self._serving)

    async def _serve(
        self, node: EmbeddedNode, method: StreamMethod, requests: _Pipe[bytes], replies: _Pipe[Message]
    ) -> None:
        """Serve the stream to its end, and report how it ended. Runs on the node's loop."""
        try:
            await node.serve_stream(method, _NodeStream(requests, replies))
        except RefusedError as error:
            self._failure = _failure(self._address, error)
        except ClosedError as error:
            self._failure = RpcFailure(self._address, grpc.StatusCode.UNAVAILABLE, error.message, None)
        except ConnectionResetError:
            pass  # the client cancelled the stream, so it knows
        except asyncio.CancelledError:
            text = "the node stopped during the call"
            self._failure = RpcFailure(self._address, grpc.StatusCode.CANCELLED, text, None)
            raise
        finally:
            requests.end()
            replies.end()
