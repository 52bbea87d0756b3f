"""Reaches a folder's host, whichever process that is at the moment.

Nothing is sent until a host has accepted the call. So a change of the host fails only the calls that were
under way, and the client repeats those as after a change of leader.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import cast

from google.protobuf.message import Message
from typing_extensions import override

from raftstate._util import unix_socket
from raftstate.client.connection.errors import RpcFailure, StatusCode, no_answer
from raftstate.client.connection.tcp_streams import FramedStream, open_stream
from raftstate.client.connection.transport import LazyStream, Method, Request, Response, Stream, Transport
from raftstate.engines.embedded import local
from raftstate.engines.embedded.node import EmbeddedNode
from raftstate.protocol.framing import Frames, Kind, opening, with_timeout

RETRY_S = 0.02
"""The pause after a host was not there. A process that has asked for the folder gets it within this time."""
ACCEPT_S = 1.0
"""After this long without a sign from the host, check that it still holds the folder."""


class Guest(Transport):
    """Implements `connection.transport.Transport`. `node`: returns the open folder."""

    def __init__(self, node: Callable[[], Awaitable[EmbeddedNode]]) -> None:
        self._node = node

    @override
    async def unary(
        self,
        address: str,
        method: Method[Request, Response],
        request: Request,
        timeout_s: float,
        silent_s: float | None = None,
    ) -> Response:
        node = await self._node()
        loop = asyncio.get_running_loop()
        end = loop.time() + timeout_s
        try:
            async with asyncio.timeout_at(end):
                frames = await self._connect_to_host(method.name)
                if frames is not None:
                    return await _call(frames, address, method, request, end - loop.time())
        except TimeoutError:
            node.try_to_host()
            raise no_answer(address, timeout_s) from None
        return await local.unary(node, address, method, request, end - loop.time())

    @override
    def stream(self, address: str, method: Method[Request, Response]) -> Stream[Request, Response]:
        return LazyStream(partial(self._stream, address, method))

    @override
    async def close(self) -> None:
        """Each call closes its own connection."""

    async def _stream(self, address: str, method: Method[Request, Response]) -> Stream[Request, Response]:
        node = await self._node()
        frames = await self._connect_to_host(method.name)
        if frames is None:
            return local.LocalStream(node, address, method.name)
        return FramedStream(frames, address, method)

    async def _connect_to_host(self, method: str) -> Frames | None:
        """Wait until a host has accepted a call of a method. None: this process is the host."""
        while not (node := await self._node()).methods:
            try:
                async with asyncio.timeout(ACCEPT_S):
                    frames = await open_stream(opening(0, method), sock=unix_socket.connect(node.socket))
                if frames is not None:
                    return frames
            except OSError as error:  # this includes the timeout
                node.unreachable = error
            await asyncio.sleep(RETRY_S)
            node.try_to_host()
        return None


async def _call(
    frames: Frames, address: str, method: Method[Request, Response], request: Request, timeout_s: float
) -> Response:
    stream = FramedStream[Request, Response](frames, address, method)
    try:
        body = cast(Message, request).SerializeToString()
        frames.send(Kind.MESSAGE, with_timeout(timeout_s * local.ANSWER_FRACTION, body))
        response = await stream.read()
    finally:
        stream.cancel()
    if response is None:
        raise RpcFailure(address, StatusCode.UNAVAILABLE, "the host gave no answer", None)
    return response
