"""Connects a client to a folder's node: directly if this process hosts it, and otherwise as a guest."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import grpc

from raftstate._util.loop_calls import Call
from raftstate._util.threads import to_thread
from raftstate.client.batching.shared_reads import SharedReads
from raftstate.client.connection.errors import RpcFailure
from raftstate.client.connection.transport import Method, Request, Response, Stream
from raftstate.engines.embedded import local
from raftstate.engines.embedded.guest import Guest
from raftstate.engines.embedded.node import EmbeddedNode, open_node, share_here
from raftstate.errors import ClosedError


class EmbeddedTransport:
    """Implements `connection.transport.Transport`. It opens the node at the first call; `close` releases it.

    `url`: see `open_node`.
    """

    def __init__(self, url: str) -> None:
        self._url = url
        self._node: EmbeddedNode | None = None
        self._opening: asyncio.Future[EmbeddedNode] | None = None
        self._closed = False
        self._guest = SharedReads(Guest(self.opened))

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
        if node.methods:
            return await local.unary(node, address, method, request, timeout_s)
        try:
            return await self._guest.unary(address, method, request, timeout_s, silent_s)
        except RpcFailure as failure:
            if failure.error is None and failure.status is grpc.StatusCode.DEADLINE_EXCEEDED:
                failure.advice = node.why_silent()
                failure.text += f": {failure.advice}"
            raise

    def stream(self, address: str, method: Method[Request, Response]) -> Stream[Request, Response]:
        """See `connection.transport.Transport.stream`."""
        if self._closed:
            raise ClosedError("the client was closed")
        return self._guest.stream(address, method)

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
        await self._guest.close()
        if self._opening is not None and self._opening.get_loop() is asyncio.get_running_loop():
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
