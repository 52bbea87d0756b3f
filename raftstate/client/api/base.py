"""The base of all calls of `AsyncClient`: connects on first use, runs reads and writes, and closes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from types import TracebackType
from typing import Any, Self, TypeVar

from raftstate._util.loop_calls import Call
from raftstate.client.batching.reads import ReadReply, ReadRequest
from raftstate.client.connection.connections import Connections, to_nodes
from raftstate.client.connection.errors import RpcFailure
from raftstate.client.connection.transport import Method, Request, Transport
from raftstate.client.runtime import fork
from raftstate.client.runtime.greenlets import require_threads
from raftstate.errors import ClosedError, FailedPreconditionError
from raftstate.pb.v1 import cluster_pb2, kv_pb2
from raftstate.protocol import limits
from raftstate.protocol.limits import TIMEOUT_S_DEFAULT
from raftstate.protocol.operations import Operation
from raftstate.protocol.types import Consistency, IfStale

T = TypeVar("T")
SessionRequest = TypeVar("SessionRequest", kv_pb2.GetRequest, kv_pb2.RangeRequest)

_LOOK_S = 0.01
"""How often to check whether another event loop still runs. Loops don't announce their end."""

STATUS_S_MAX = 2.0
"""A node that takes longer to tell its status can't be distinguished from a dead one anyway."""


class BaseClient:
    """A client without its calls."""

    def __init__(
        self,
        endpoints: tuple[str, ...],
        *,
        timeout: float = TIMEOUT_S_DEFAULT,
        cluster_id: int = 0,
        transport: Callable[[], Transport] = to_nodes,
    ) -> None:
        require_threads()
        self.endpoints = endpoints
        self._cluster_id = cluster_id
        self._transport = transport
        self.timeout_s = limits.check_timeout(timeout)
        self._connections: Connections | None = None
        self._closed = False
        self._left: Connections | None = None
        """The connections that `close` is closing, in the task `_closing`."""
        self._closing: asyncio.Task[None] | None = None
        fork.reset_in_child(self)

    async def __aenter__(self) -> Self:
        if self._closed:
            raise ClosedError("the client is closed; connect again")
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """End the session and the connections. If cancelled, closing continues in the background, and another
        call of `close` waits for it.

        Pending calls raise `ClosedError`, or `IndefiniteError` for writes that were already sent.

        You may call it from another event loop. If the client's own loop has ended, the session expires by
        itself.
        """
        self._closed = True
        if self._connections is not None:
            self._left, self._connections = self._connections, None
        if self._left is None:
            return
        if self._left.loop is asyncio.get_running_loop():
            await self._close_here(self._left)
        elif not await self._close_there(self._left.loop):
            await self._left.transport.close()

    async def _close_here(self, connections: Connections) -> None:
        closing = self._closing
        if closing is None or closing.cancelled():  # perhaps before it began
            closing = self._closing = asyncio.create_task(connections.close(), name="raftstate-close")
        if not closing.done():
            await asyncio.wait([closing])
        if not closing.cancelled():
            closing.result()

    async def _close_there(self, loop: asyncio.AbstractEventLoop) -> bool:
        """Close the client on its own loop. Return False if that loop has ended, or ends before the client is
        closed.
        """
        closing = Call(self.close())
        closing.post(loop, closing.begin)
        while not closing.is_known:
            if not loop.is_running():
                closing.cancel()
                return False
            await asyncio.sleep(_LOOK_S)
        try:
            closing.result()
        except asyncio.CancelledError:  # the loop is ending
            return False
        return True

    # ---- for the calls

    async def _execute(self, operation: Operation[T], timeout: float | None, *, first: bool = False) -> T:
        """Run a write and return its result. `first`: put it before the writes that already wait."""
        timeout_s = self._timeout_s(timeout)
        pipeline = self._connected().pipeline
        write = pipeline.submit(operation, timeout_s, extends=timeout is None, first=first)
        try:
            result: T = await write.future
        except asyncio.CancelledError:
            pipeline.give_up(write)
            raise
        return result

    def _read(
        self,
        method: Method[ReadRequest, ReadReply],
        request: ReadRequest,
        timeout: float | None,
        if_stale: IfStale = "forward",
    ) -> Awaitable[ReadReply]:
        """Return the reply to a read."""
        timeout_s = self._timeout_s(timeout)
        reads = self._connected().reads
        return reads.read(method, request, timeout_s, extends=timeout is None, if_stale=if_stale)

    async def _ask_once(
        self,
        address: str,
        method: Method[Request, ReadReply],
        request: Request,
        deadline: float,
        *,
        write: bool = True,
    ) -> ReadReply:
        """Send a request to one node, and don't repeat it. `deadline`: of the loop's clock. `write`: if the
        answer is lost, the outcome is unknown.
        """
        connections = self._connected()
        left_s = max(0.001, deadline - connections.loop.time())
        try:
            reply = await connections.transport.unary(address, method, request, left_s)
            connections.tracker.observe(address, reply.header)
        except RpcFailure as failure:
            connections.tracker.forget(address)
            raise failure.as_error(write=write) from failure
        return reply

    async def _confirmed_leader(
        self, deadline: float, timeout_s: float
    ) -> tuple[str, cluster_pb2.StatusResponse]:
        """Return the address of the leader, and its status, after checking that it answers.

        Writes name their cluster, but requests about members don't, and a node of another cluster may have
        been started at the leader's address since it was found. Raises the errors of `LeaderTracker.find`.
        """
        connections = self._connected()
        while True:
            address = await connections.tracker.find(deadline, timeout_s)
            left_s = deadline - connections.loop.time()
            try:
                return address, await connections.tracker.ask(address, min(STATUS_S_MAX, left_s))
            except RpcFailure:
                connections.tracker.forget(address)

    def _in_session(self, request: SessionRequest, consistency: Consistency) -> SessionRequest:
        """For a session read, make sure that it sees at least what this client has seen."""
        if consistency == "session":
            request.min_applied_index = self._connected().tracker.applied_index
        return request

    def _spawn(
        self, work: Coroutine[Any, Any, None], name: str, *, finishes: bool = False
    ) -> asyncio.Task[None]:
        """Run a coroutine in the background until it ends or the client is closed."""
        try:
            return self._connected().spawn(work, name, finishes=finishes)
        except BaseException:
            work.close()
            raise

    def _timeout_s(self, timeout: float | None) -> float:
        return self.timeout_s if timeout is None else limits.check_timeout(timeout)

    def _connected(self) -> Connections:
        """Return this client's connections on the running loop.

        Raises `ClosedError`, `FailedPreconditionError`.
        """
        connections = self._connections
        loop = asyncio.get_running_loop()
        if connections is not None and connections.loop is loop:
            return connections
        if self._closed:
            raise ClosedError("the client is closed; connect again")
        if connections is not None:
            raise FailedPreconditionError(
                "this client belongs to another event loop, that of its first call; connect in each loop,"
                " or use raftstate.connect"
            )
        require_threads()  # somebody may have replaced them since
        self._connections = Connections(self.endpoints, loop, self._transport(), self._cluster_id)
        return self._connections

    def _reset_after_fork(self) -> None:
        fork.kept += [self._connections, self._left, self._closing]
        self._connections = self._left = self._closing = None
