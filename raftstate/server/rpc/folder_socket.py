"""Serves all methods on the Unix socket in a node's data directory, for the other processes that name its
folder; see `framing` for the format.

Only the directory's owner can reach the socket. So callers may do everything, like the node's own program.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Mapping

from raftstate._util.inherited import leave_to_parent
from raftstate.protocol.framing import HAND_OVER, Frames, Kind, timed_request
from raftstate.protocol.limits import MESSAGE_BYTES_MAX
from raftstate.server.rpc.access import Caller
from raftstate.server.rpc.meter import Meter
from raftstate.server.rpc.methods import Method, UnaryMethod, call
from raftstate.server.rpc.port.serving import kind_of
from raftstate.server.rpc.tcp_streams import FrameServer, ServedStream

HandOver = Callable[[], str]
"""Asks the node to leave the folder to another process. Returns why it won't; empty: it is stopping."""


class FolderServer(FrameServer):
    """The server behind a folder's socket."""

    def __init__(self, methods: Mapping[str, Method], hand_over: HandOver) -> None:
        super().__init__(Meter(), MESSAGE_BYTES_MAX + (1 << 20))
        for method in methods.values():
            self._meter.add(kind_of(method))
        self._methods = methods
        self._hand_over = hand_over

    async def start(self, listener: socket.socket) -> None:
        """Accept connections. `stop` leaves the listener open, because it belongs to the directory."""
        own = listener.dup()
        leave_to_parent(own)
        loop = asyncio.get_running_loop()
        self._servers.append(await loop.create_server(self._connected, sock=own, backlog=socket.SOMAXCONN))

    async def _serve_opened(self, frames: Frames, token: int, name: str, user_token: str) -> None:
        method = self._methods.get(name)
        if name == HAND_OVER:
            frames.send(Kind.END, self._hand_over().encode())
        elif isinstance(method, UnaryMethod):
            await self._answer(frames, method, self._serve_call(frames, method))
        elif method is not None:
            await self._serve_stream(frames, method, Caller())

    async def _serve_call(self, frames: Frames, method: UnaryMethod) -> None:
        stream = ServedStream(frames, self._meter, Caller())
        timeout_s, request = timed_request(await stream.read())
        await stream.write(await call(method, request, timeout_s))
