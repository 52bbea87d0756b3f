"""Connects a client to a folder's node: directly if this process hosts it, and otherwise as a guest."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from contextlib import suppress

from typing_extensions import override

from raftstate._util.loop_calls import Call, Outcome
from raftstate._util.threads import Workers
from raftstate.client.batching.shared_reads import SharedReads
from raftstate.client.connection.errors import RpcFailure, StatusCode
from raftstate.client.connection.many_reads import ReadMany, Replies
from raftstate.client.connection.methods import STATUS
from raftstate.client.connection.transport import Method, Request, Response, Stream, Transport
from raftstate.engines.embedded import local
from raftstate.engines.embedded.guest import RETRY_S, Guest
from raftstate.engines.embedded.node import EmbeddedNode, open_node, share_here
from raftstate.errors import ClosedError
from raftstate.server.app.auto_recover import MasterKeys

_CUT_OFF = (StatusCode.UNAVAILABLE, StatusCode.CANCELLED)


class EmbeddedTransport(Transport):
    """Implements `connection.transport.Transport`. It opens the node at the first call; `close` releases it.

    `url`, `keys`: see `open_node`.
    """

    def __init__(self, url: str, keys: MasterKeys | None = None) -> None:
        self._url = url
        self._keys = keys
        self._node: EmbeddedNode | None = None
        self._opening: Outcome[None] | None = None
        """Not a future, because the loop that opens the node may end before another loop calls `close`."""
        self._releasing: tuple[EmbeddedNode, Call[bool]] | None = None
        self._closed = False
        self._guest = SharedReads(Guest(self.opened))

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
        end = loop.time() + timeout_s
        while True:
            try:
                return await self._unary(address, method, request, timeout_s, silent_s)
            except RpcFailure as failure:
                # Only status requests are retried here. The client retries reads and writes itself, but it
                # treats a node as dead if a status request fails.
                timeout_s = end - loop.time() - RETRY_S
                is_cut_off = failure.error is None and failure.status in _CUT_OFF
                if method.name != STATUS.name or not is_cut_off or timeout_s <= 0:
                    raise
            await asyncio.sleep(RETRY_S)

    async def _unary(
        self,
        address: str,
        method: Method[Request, Response],
        request: Request,
        timeout_s: float,
        silent_s: float | None,
    ) -> Response:
        node = await self.opened()
        if node.methods:  # this process is the host
            return await local.unary(node, address, method, request, timeout_s)
        return await _explaining_silence(
            node, self._guest.unary(address, method, request, timeout_s, silent_s)
        )

    async def read_many(self, address: str, request: ReadMany, timeout_s: float, silent_s: float) -> Replies:
        """See `many_reads.ReadingMany.read_many`. The host sends batches, too, so that its gets share a read
        transaction.
        """
        node = await self.opened()
        return await _explaining_silence(node, self._guest.read_many(address, request, timeout_s, silent_s))

    @override
    def stream(self, address: str, method: Method[Request, Response]) -> Stream[Request, Response]:
        if self._closed:
            raise ClosedError("the client was closed")
        return self._guest.stream(address, method)

    async def opened(self) -> EmbeddedNode:
        """Return the node. Raises the errors of `open_node` and `EmbeddedNode.check`."""
        if self._opening is None and self._node is None and not self._closed:
            self._node = await share_here(self._url)
        if self._node is None and not self._closed:
            await self._begin_to_open()
        if self._closed or self._node is None:
            raise ClosedError("the client was closed")
        self._node.check()
        return self._node

    def _begin_to_open(self) -> Outcome[None]:
        opening = self._opening
        if opening is None:
            opening = Outcome()
            self._opening = opening
            # Not on the shared threads: the node may need one of those before it is open.
            thread = Workers("raftstate-open")
            thread.submit(self._open, opening)
            thread.shutdown(wait=False)
        return opening

    def _open(self, opening: Outcome[None]) -> None:
        try:
            self._node = open_node(self._url, self._keys)
        except BaseException as error:  # noqa: BLE001 - passed on
            self._opening = None
            opening.fail(error)
        else:
            opening.succeed(None)

    @override
    async def close(self) -> None:
        """If it is cancelled, call it again to finish."""
        self._closed = True
        await self._guest.close()
        if (opening := self._opening) is not None:
            with suppress(Exception):  # `opened` raises this error to its callers
                await opening
        node, self._node = self._node, None
        if node is not None and asyncio.get_running_loop() is node.loop:
            await node.remove_user()
        elif node is not None:
            release = Call(node.remove_user())
            self._releasing = node, release
            node.begin(release)
        if self._releasing is not None:
            node, release = self._releasing
            with suppress(ClosedError):  # the node has already stopped
                if await release.shielded():  # this was the last user, so the node stops
                    await node.ended  # after `close`, others must be able to open the directory


async def _explaining_silence(node: EmbeddedNode, call: Awaitable[Response]) -> Response:
    try:
        return await call
    except RpcFailure as failure:
        if failure.error is None and failure.status is StatusCode.DEADLINE_EXCEEDED:
            failure.advice = node.why_silent()
            failure.text += f": {failure.advice}"
        raise
