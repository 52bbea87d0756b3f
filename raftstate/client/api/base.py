"""The base of all calls of `AsyncClient`: connects on first use, runs reads and writes, and closes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from datetime import timedelta
from types import TracebackType
from typing import Any, Protocol, Self, TypeVar, runtime_checkable
from weakref import WeakSet

from raftstate.client.batching.reads import ReadReply, ReadRequest
from raftstate.client.connection.backoff import backoff_s
from raftstate.client.connection.balancers import SILENT_S
from raftstate.client.connection.clock_check import is_of_model, may_hold_time, model_changes
from raftstate.client.connection.connections import Connections, to_nodes
from raftstate.client.connection.engine import engine_of
from raftstate.client.connection.errors import RpcFailure
from raftstate.client.connection.many_reads import ReadMany, read_each
from raftstate.client.connection.methods import STATUS
from raftstate.client.connection.token import NO_TOKEN
from raftstate.client.connection.transport import Method, Request, Transport
from raftstate.client.runtime import fork
from raftstate.client.runtime.borrowing import Read, borrowed_read
from raftstate.client.runtime.event_loops import require_fitting_loop
from raftstate.client.runtime.greenlets import require_threads
from raftstate.client.runtime.in_place import NeedsLoopError, ReadsInPlace, has_loop
from raftstate.client.runtime.pickling import HoldsClient
from raftstate.client.txn import TxnCommand
from raftstate.errors import ClosedError, NoLeaderError, RaftstateError, WrongClusterError
from raftstate.pb.v1 import cluster_pb2, kv_pb2
from raftstate.protocol import limits
from raftstate.protocol.clocks import Clocks, booted_at_s, offset_limit_s
from raftstate.protocol.effects import count_writes
from raftstate.protocol.limits import TIMEOUT_S_DEFAULT
from raftstate.protocol.operations import Delete, Operation, Put
from raftstate.protocol.types import Consistency, IfStale, Timeout, TxnResult
from raftstate.protocol.waiting import request_timeout_s

T = TypeVar("T")
SessionRequest = TypeVar("SessionRequest", kv_pb2.GetRequest, kv_pb2.RangeRequest)

_CLOSED = "the client is closed; connect again"

STATUS_S_MAX = 2.0
"""A node that takes longer to report its status can't be distinguished from a dead one anyway."""


@runtime_checkable
class MayLoseCommits(Protocol):
    """A transport factory whose store can lose commits in a failover."""

    def has_lost_commits(self) -> bool:
        """Return whether all calls fail for that reason."""

    def on_reconnect(self, reset: Callable[[WrongClusterError], None]) -> None:
        """Call a function whenever the client goes on after a loss, as its URL may ask."""


class BaseClient(HoldsClient):
    """A client without its calls."""

    def __init__(
        self,
        endpoints: tuple[str, ...],
        *,
        timeout: float | timedelta = TIMEOUT_S_DEFAULT,
        cluster_id: int = 0,
        transport: Callable[[], Transport] = to_nodes,
    ) -> None:
        require_threads()
        self.endpoints = endpoints
        self._cluster_id = cluster_id
        self._transport = transport
        self._in_place = transport if isinstance(transport, ReadsInPlace) else None
        self.timeout_s = limits.check_timeout(timeout)
        self._clocks = Clocks(offset_limit_s())
        self._has_two_clocks = engine_of(endpoints).has("clock")
        self._operations_max = engine_of(endpoints).operations_max
        self._closed = False
        self._connections: dict[asyncio.AbstractEventLoop, Connections] = {}
        """Each event loop that uses this client has connections and a session of its own."""
        self._closing: set[Connections] = set()
        self._chosen_home: str | None = None
        """The address from `read_from`. Later connections begin there, too, as those of a forked child."""
        self._entered: WeakSet[asyncio.AbstractEventLoop] = WeakSet()
        """The loops that are inside `async with`."""
        self._left: WeakSet[asyncio.AbstractEventLoop] = WeakSet()
        """The loops that have left it. For them, the client is closed until they enter it again."""
        self._connect_again: Callable[[bool], Any] | None = None
        """Returns another client of this store, for asyncio or not. A child process can get it as a pickle.
        """
        self._token = NO_TOKEN
        """The token that the transport sends."""
        if isinstance(transport, MayLoseCommits):
            transport.on_reconnect(self._reset_after_loss)
        fork.reset_in_child(self)

    async def __aenter__(self) -> Self:
        if self._closed:
            raise ClosedError(_CLOSED)
        loop = asyncio.get_running_loop()
        self._left.discard(loop)
        self._entered.add(loop)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        loop = asyncio.get_running_loop()
        self._entered.discard(loop)
        self._left.add(loop)
        await self._disconnect([each for each in list(self._connections) if each not in self._entered])

    async def close(self) -> None:
        """End the sessions and the connections for good. If cancelled, closing continues in the background,
        and another call of `close` waits for it.

        Pending calls raise `ClosedError`, or `IndefiniteError` for writes that were already sent.

        You may call it from any event loop. The session of a loop that has ended expires by itself.
        """
        self._closed = True
        await self._disconnect(list(self._connections))

    async def _disconnect(self, loops: list[asyncio.AbstractEventLoop]) -> None:
        """Close the connections of these loops, and wait for those that are being closed already."""
        for loop in loops:
            if (connections := self._connections.pop(loop, None)) is not None:
                self._closing.add(connections)
        for connections in list(self._closing):
            await connections.close_from_any_loop()
            self._closing.discard(connections)

    # ---- for the calls

    async def _execute(self, operation: Operation[T], timeout: Timeout, *, first: bool = False) -> T:
        """Run a write and return its result. `first`: put it before the writes that already wait."""
        timeout_s = self._timeout_s(timeout)
        if self._has_two_clocks and model_changes(operation):
            check = self._connected().clock_check
            clocks = self._clocks
            if not clocks.is_compared or (clocks.is_over_limit and may_hold_time(operation)):
                booted_s = booted_at_s()
                timeout_s = await check.compare(timeout_s)
                if may_hold_time(operation):
                    clocks.require_within_limit(booted_s)
            else:
                check.refresh()
        pipeline = self._connected().pipeline
        write = pipeline.submit(operation, timeout_s, extends=timeout is None, first=first)
        count_writes(1)
        try:
            result: T = await write.future
        except RaftstateError as error:
            if error.definite:
                count_writes(-1)
            raise
        except asyncio.CancelledError:
            pipeline.give_up(write)
            raise
        finally:
            del write  # it has the error, whose traceback has this frame: that cycle would keep the value
        if not _has_written(operation, result):
            count_writes(-1)
        return result

    def _read(
        self,
        method: Method[ReadRequest, ReadReply],
        request: ReadRequest,
        timeout: Timeout,
        if_stale: IfStale = "forward",
    ) -> Awaitable[ReadReply]:
        """Return the reply to a read."""
        timeout_s = self._timeout_s(timeout)
        if self._in_place is not None and not has_loop():
            return self._read_in_place(self._in_place, method, request)
        connections = self._connected()
        if isinstance(request, kv_pb2.GetRequest | kv_pb2.RangeRequest | ReadMany):
            if (borrowed := borrowed_read(self)) is not None:
                return _read_borrowed(borrowed, request, timeout_s)
            if self._has_two_clocks and _reads_model(request):
                if not self._clocks.is_compared:  # the model must know both clocks when it judges the answer
                    return self._compare_and_read(method, request, timeout, if_stale)
                connections.clock_check.refresh()
        return connections.reads.read(method, request, timeout_s, extends=timeout is None, if_stale=if_stale)

    async def _read_in_place(
        self, store: ReadsInPlace, method: Method[ReadRequest, ReadReply], request: ReadRequest
    ) -> ReadReply:
        for connections in list(self._connections.values()):  # a sync client has one at most
            tracker = connections.tracker
            seen_index = tracker.applied_index
            reply = await store.read_in_place(method, request)
            if tracker.accepts(reply.header, seen_index):
                return reply
        raise NeedsLoopError

    async def _compare_and_read(
        self,
        method: Method[ReadRequest, ReadReply],
        request: ReadRequest,
        timeout: Timeout,
        if_stale: IfStale,
    ) -> ReadReply:
        left_s = await self._connected().clock_check.compare(self._timeout_s(timeout))
        reads = self._connected().reads
        return await reads.read(method, request, left_s, extends=timeout is None, if_stale=if_stale)

    async def _compare_clocks_once(self, timeout: Timeout) -> None:
        """For the models: compare the clocks, unless that was done."""
        if self._has_two_clocks and not self._clocks.is_compared:
            await self._connected().clock_check.compare(self._timeout_s(timeout))

    async def _follow_clock(self, timeout: Timeout) -> float:
        """Prepare for `Clocks.store_ms`. Return what is left of the timeout."""
        timeout_s = self._timeout_s(timeout)
        if self._has_two_clocks:
            check = self._connected().clock_check
            if not self._clocks.is_compared:
                return await check.compare(timeout_s)
            check.refresh()
        return timeout_s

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

    async def _ask_good_node(
        self,
        address: str,
        method: Method[Request, ReadReply],
        request: Request,
        deadline: float,
        *,
        write: bool = True,
    ) -> ReadReply:
        """Like `_ask_once`, but try other nodes behind a balancer while the request has had no effect."""
        loop = self._connected().loop
        balancers = self._connected().tracker.balancers
        may_be_balancer = balancers.may_be_balancer(address)
        attempt = 0
        while True:
            asked_at = loop.time()
            try:
                # The next node may be down, or of another cluster. So ask for its status before a change.
                # The count varies, or a balancer with two nodes could give each change to the bad one.
                for _ in range(2 - attempt % 2 if write and attempt else 0):
                    await self._ask_once(address, STATUS, cluster_pb2.StatusRequest(), deadline, write=False)
                return await self._ask_once(address, method, request, deadline, write=write)
            except NoLeaderError:
                # An attempt that runs out of time would turn this definite error into an unknown outcome.
                if not may_be_balancer or deadline - loop.time() < SILENT_S + loop.time() - asked_at:
                    raise
            balancers.leave(address, asked_at)
            await asyncio.sleep(backoff_s(attempt))
            attempt += 1

    async def _confirmed_leader(
        self, deadline: float, timeout_s: float
    ) -> tuple[str, cluster_pb2.StatusResponse]:
        """Return the address of the leader, and its status, after checking that it answers.

        Writes name their cluster, but requests about members don't, and a node of another cluster may have
        been started at the leader's address since it was found. Raises the errors of `LeaderTracker.find`.
        """
        connections = self._connected()
        connections.tracker.choice.need_leader(connections.loop.time())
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
            trackers = [each.tracker for each in (self._connected(), *self._connections.values())]
            request.min_applied_index = max(tracker.applied_index for tracker in trackers)
        return request

    def _spawn(self, work: Coroutine[Any, Any, T], name: str, *, finishes: bool = False) -> asyncio.Task[T]:
        """Run a coroutine in the background until it ends or the client is closed."""
        try:
            return self._connected().spawn(work, name, finishes=finishes)
        except BaseException:
            work.close()
            raise

    def _timeout_s(self, timeout: Timeout) -> float:
        if timeout is not None:
            return limits.check_timeout(timeout)
        timeout_s = request_timeout_s(self.timeout_s)
        return self.timeout_s if timeout_s < self.timeout_s and self._is_starting() else timeout_s

    def _is_starting(self) -> bool:
        """Return whether a request must first open the store's folder. That takes time, but is no outage."""
        has_answered = any(each.tracker.term for each in list(self._connections.values()))
        return engine_of(self.endpoints).has("folder") and not has_answered

    def _connected(self) -> Connections:
        """Return this client's connections on the running loop.

        Raises `ClosedError`.
        """
        loop = asyncio.get_running_loop()
        return self._connections.get(loop) or self._connect(loop)

    def _connect(self, loop: asyncio.AbstractEventLoop) -> Connections:
        if self._closed or loop in self._left:
            raise ClosedError(_CLOSED)
        require_threads()  # gevent or eventlet may have patched them since
        require_fitting_loop(self.endpoints, loop)
        others = list(self._connections.values())
        made = Connections(
            self.endpoints, loop, self._transport(), self._clocks, self._cluster_id, self.timeout_s
        )
        self._connections[loop] = made
        if self._chosen_home is not None:
            made.tracker.set_home(self._chosen_home)
        for other in others:
            made.tracker.adopt(other.tracker)
        # Loops don't announce their end. The newest one's connections stay, so that an embedded node does not
        # stop and start between two loops.
        for ended in [each for each in others if each.loop.is_closed()][:-1]:
            made.spawn(self._drop(ended), "raftstate-disconnect", finishes=True)
        return made

    async def _drop(self, ended: Connections) -> None:
        await ended.transport.close()
        self._connections.pop(ended.loop, None)

    def _reset_after_loss(self, error: WrongClusterError) -> None:
        """Go on after the store has lost commits. Watches end, because their positions mean nothing now."""
        for connections in list(self._connections.values()):
            connections.watcher.end_all_soon(error)
            connections.writers.forget()

    def _reset_after_fork(self) -> None:
        fork.kept += [self._connections, self._closing]
        self._connections = {}
        self._closing = set()


def _read_borrowed(read: Read, request: object, timeout_s: float) -> Awaitable[Any]:
    if isinstance(request, ReadMany):
        return read_each(lambda each: read(each, timeout_s), request)
    return read(request, timeout_s)


def _reads_model(request: kv_pb2.GetRequest | kv_pb2.RangeRequest | ReadMany) -> bool:
    reads = request.reads if isinstance(request, ReadMany) else (request,)
    return any(is_of_model(each.key) for each in reads)


def _has_written(operation: object, result: object) -> bool:
    """Return whether an applied operation was more than a transaction that has only compared and read."""
    if not isinstance(operation, TxnCommand) or not isinstance(result, TxnResult):
        return True
    branch = operation.success if result.succeeded else operation.failure
    return any(isinstance(each, Put | Delete) for each in branch)
