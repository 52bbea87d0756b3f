"""Connects clients to a node in their own process: it calls the service handlers without a socket."""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress
from typing import Generic, TypeVar, cast

from google.protobuf.message import Message
from typing_extensions import override

from raftstate._util.loop_calls import Call
from raftstate.client.connection.errors import RpcFailure, StatusCode, no_answer
from raftstate.client.connection.transport import Method, Request, Response, Stream
from raftstate.engines.embedded.node import EmbeddedNode
from raftstate.errors import ClosedError
from raftstate.server.rpc.methods import UnaryMethod, call
from raftstate.server.rpc.refusals import RefusedError, status_text

T = TypeVar("T")

PIPE_MESSAGES_MAX = 16
"""The maximum number of waiting messages in each direction of a stream. Then the writer waits, like with
gRPC's flow control.
"""
ANSWER_FRACTION = 0.9
"""The fraction of a call's timeout that the node may use, so that its answer arrives before the caller's
deadline.
"""


async def unary(
    node: EmbeddedNode, address: str, method: Method[Request, Response], request: Request, timeout_s: float
) -> Response:
    """Call a method of the node in this process, and return its response. Raises `RpcFailure`."""
    handler = node.methods.get(method.name)
    if not isinstance(handler, UnaryMethod):
        raise RpcFailure(address, StatusCode.UNAVAILABLE, "the node has stopped", None)
    answer = call(handler, cast(Message, request), timeout_s * ANSWER_FRACTION)
    try:
        async with asyncio.timeout(timeout_s):
            if asyncio.get_running_loop() is node.loop:
                return cast(Response, await answer)
            on_node_loop = Call(answer)
            node.begin(on_node_loop)
            return cast(Response, await on_node_loop)
    except RefusedError as error:
        raise _failure(address, error) from error
    except TimeoutError as error:
        raise no_answer(address, timeout_s) from error
    except asyncio.CancelledError:
        task = asyncio.current_task()
        if task is not None and task.cancelling():
            raise
        raise RpcFailure(address, StatusCode.CANCELLED, "the node stopped during the call", None) from None


def _failure(address: str, refused: RefusedError) -> RpcFailure:
    status, error = refused.refusal
    return RpcFailure(address, status, status_text(error), error)


class _Pipe(Generic[T]):
    """A bounded queue of messages from one event loop to another, or to the same."""

    def __init__(self, writer: asyncio.AbstractEventLoop, reader: asyncio.AbstractEventLoop) -> None:
        self._writer = writer
        self._reader = reader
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
        self._requests = requests
        self._replies = replies

    async def read(self) -> bytes | None:
        return await self._requests.get()

    async def write(self, message: Message) -> None:
        if not await self._replies.put(message):
            raise ConnectionResetError("the client has gone")


class LocalStream(Stream[Request, Response]):
    """The client's side of a stream: `connection.transport.Stream`."""

    def __init__(self, node: EmbeddedNode, address: str, name: str) -> None:
        self._address = address
        self._failure: RpcFailure | None = None
        here = asyncio.get_running_loop()
        self._requests: _Pipe[bytes] = _Pipe(here, node.loop)
        self._replies: _Pipe[Message] = _Pipe(node.loop, here)
        self._serving = Call(self._serve(node, name))
        node.begin(self._serving)

    @override
    async def write(self, message: Request) -> None:
        if not await self._requests.put(cast(Message, message).SerializeToString()):
            status = StatusCode.UNAVAILABLE
            raise self._failure or RpcFailure(self._address, status, "the stream ended", None)

    @override
    async def read(self) -> Response | None:
        message = await self._replies.get()
        if message is None and self._failure is not None:
            raise self._failure
        return cast(Response | None, message)

    @override
    def cancel(self) -> None:
        self._requests.end()
        self._replies.end()
        self._serving.cancel()

    async def _serve(self, node: EmbeddedNode, name: str) -> None:
        """Serve the stream to its end, and report how it ended. Runs on the node's loop."""
        try:
            await node.serve_stream(name, _NodeStream(self._requests, self._replies))
        except RefusedError as error:
            self._failure = _failure(self._address, error)
        except ClosedError as error:
            self._failure = RpcFailure(self._address, StatusCode.UNAVAILABLE, error.message, None)
        except ConnectionResetError:
            pass  # the client cancelled the stream, so it knows
        except asyncio.CancelledError:
            text = "the node stopped during the call"
            self._failure = RpcFailure(self._address, StatusCode.CANCELLED, text, None)
            raise
        finally:
            self._requests.end()
            self._replies.end()
