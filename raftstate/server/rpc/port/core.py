"""Runs the server of gRPC's core on an event loop. The core does HTTP/2, TLS and flow control.

`grpc.aio` does the same job, but accepts one call in a turn of the loop, and wakes the loop four times for
it. So a busy node answers hardly any call, and a call costs three times as much. Here, one turn takes all
events of the core's completion queue. A thread waits for the first one only, while the queue is empty.

Work of one kind is done together: take many events, handle them, and then start their operations. That is a
tenth faster than call by call, because the core's code and Python's push each other out of the CPU's caches.

This module uses `cygrpc`, the layer below `grpc.server` and `grpc.aio`. grpcio doesn't promise to keep it as
it is. So nothing else imports it, and a node refuses to start with a grpcio that lacks a part of it.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache, partial
from queue import SimpleQueue
from typing import Any
from urllib.parse import unquote

import grpc
from typing_extensions import override

from raftstate._util.private_names import PrivateNames, missing_name_error, require
from raftstate._util.threads import OwnThread
from raftstate.errors import InvariantError
from raftstate.server.node.eager import Waiter
from raftstate.server.rpc.loop_budget import BUSY_CPU_FRACTION
from raftstate.server.rpc.port.call import Metadata, PortCall, Received
from raftstate.server.rpc.port.cork import WRITES_MIN, Corks
from raftstate.server.rpc.port.sockets import PortSockets

try:
    from grpc._cython import cygrpc
except ImportError as error:
    raise missing_name_error("grpcio", "grpc._cython.cygrpc") from error

EVENTS_A_TURN = 384
"""A call has three events. This many take some 20 ms; then heartbeats get their turn."""
EVENTS_AT_ONCE = 64
TURN_S_MAX = 0.025
"""Fewer may take that long, because the event of a large request copies it."""
ACCEPTS_AHEAD = 32
"""How many calls the core may hand over before the loop has seen any. The port renews half at a time."""
WATCH_S = 0.05
"""The port learns of a cancel only if it asks the core for one more event. It asks this often, for the calls
that are still open. Most have ended by then.
"""
WATCH_BUSY_S = 0.25
"""A busy node's calls take longer, so it asks only for those that are this old."""
GATHER_CALLS_MIN = 4
"""If a busy node has this many new calls open, the port lets events gather instead of waking for each."""
GATHER_S_MAX = 0.005
"""It waits as long as the oldest of those calls has been open, but at most this long."""
UNREAD_S_MAX = 1.0
"""A stream that has ended with an error gives its client this long to read the last message."""
LAST_SENDS_S_MAX = 2.0
"""How much longer than its grace a stop waits for clients to read their answers."""
LAST_SENDS_POLL_S = 0.05
STOP_POLL_S = 0.002
_NO_DEADLINE_S = 1e9
"""The core reports a deadline further away than this for a call without one."""
_ARRIVAL_EVENTS = 2
"""One brings a call, and one its request."""
_NO_FLAGS = 0
_OK = 0
_STATUS_OK = grpc.StatusCode.OK
_CYGRPC = PrivateNames(
    "grpcio",
    "grpc._cython.cygrpc",
    "auth_context BatchOperationEvent.batch_operations BatchOperationEvent.success BatchOperationEvent.tag"
    " Call.cancel Call.peer Call.start_server_batch CallDetails.deadline CallDetails.method"
    " CompletionQueue.poll ConnectivityEvent.tag ReceiveCloseOnServerOperation.cancelled"
    " ReceiveMessageOperation.message RequestCallEvent.call RequestCallEvent.call_details"
    " RequestCallEvent.invocation_metadata RequestCallEvent.success RequestCallEvent.tag"
    " SendInitialMetadataOperation SendMessageOperation SendStatusFromServerOperation Server.add_http2_port"
    " Server.cancel_all_calls Server.destroy Server.register_completion_queue Server.request_call"
    " Server.shutdown Server.start ServerShutdownEvent.tag",
)

_Completed = Callable[[Any], None]
"""The tag of a request to the core. It gets the event that completes the request."""


class Call(PortCall):
    """A client's call that gRPC's core carries."""

    def __init__(self, server: CoreServer, event: Any) -> None:
        self._server = server
        self._core: Any = event.call
        """None once the call is closed. The core frees it then, and a server can't stop before."""
        details = event.call_details
        self._deadline: float = details.deadline
        self.accepted_s = time.time()
        self._owes_headers = False
        self._has_sent_headers = False
        self._is_finished = False
        self.may_be_cancelled = False
        self.path: str = details.method.decode(errors="replace")
        self.metadata: Metadata = event.invocation_metadata or ()
        self.peer = _address(self._core.peer())
        self.on_closed: Callable[[bool], object] = _ignore

    @property
    @override
    def is_open(self) -> bool:
        return self._core is not None

    @override
    def remaining_s(self) -> float | None:
        remaining_s = self._deadline - time.time()
        return None if remaining_s > _NO_DEADLINE_S else max(0.0, remaining_s)

    @override
    def until_spent_s(self, fraction: float) -> float:
        return self.accepted_s + (self._deadline - self.accepted_s) * fraction - time.time()

    @override
    def has_tls(self) -> bool:
        context = self._core and cygrpc.auth_context(self._core)
        return b"ssl" in (context or {}).get(b"transport_security_type", ())

    @override
    def certificate_name(self) -> str:
        if self._core is None or not self._server.has_tls:
            return ""
        names = (cygrpc.auth_context(self._core) or {}).get(b"x509_common_name") or (b"",)
        return str(names[0].decode(errors="replace"))

    @override
    def receive(self, done: Callable[[Received], None]) -> None:
        if self._core is None:
            done(ConnectionResetError("the client has gone"))
        else:
            operations = [cygrpc.ReceiveMessageOperation(_NO_FLAGS)]
            self._server.operate(self._core, operations, partial(self._received, done))

    @override
    def send_headers(self, *, at_once: bool = True) -> None:
        self._owes_headers = True
        if at_once or self not in self._server.unwatched:
            self._send(None, _ignore)  # the core keeps the order, so nothing needs to wait for this

    @override
    def write(self, message: bytes) -> Waiter[None]:
        waiter: Waiter[None] = Waiter()
        self._send(message, partial(self._sent, waiter))
        self._server.sending[self] = True
        return waiter

    @override
    def finish(
        self,
        status: grpc.StatusCode = _STATUS_OK,
        details: str = "",
        trailers: Metadata = (),
        *,
        message: bytes | None = None,
    ) -> None:
        if self._core is None or self._is_finished:
            return
        self._is_finished = True
        operations = self._sending(message)
        if message is not None:
            self._server.sending[self] = True
        elif (
            self in self._server.sending and status is not _STATUS_OK
        ):  # no budget counts that message any more
            self._server.loop.call_later(UNREAD_S_MAX, self.cancel, (status, details))
        code = 0 if status is _STATUS_OK else status.value[0]
        operations.append(cygrpc.SendStatusFromServerOperation(trailers, code, details.encode(), _NO_FLAGS))
        completed: _Completed = _ignore
        if self._server.unwatched.pop(self, False):
            operations.append(cygrpc.ReceiveCloseOnServerOperation(_NO_FLAGS))
            completed = self.__call__ if message is None else self
        self._server.operate(self._core, operations, completed)

    @override
    def watch(self) -> None:
        """It also sends the headers that have waited."""
        if not self._server.unwatched.pop(self, False):
            return
        if self._owes_headers and not self._has_sent_headers:
            self._send(None, _ignore)
        self._server.operate(self._core, [cygrpc.ReceiveCloseOnServerOperation(_NO_FLAGS)], self.__call__)

    @override
    def cancel(self, status: tuple[grpc.StatusCode, str] | None = None, /) -> None:
        """Any thread may call this."""
        core = self._core
        arguments = () if status is None else (status[0].value[0], status[1].encode())
        if core is not None:
            core.cancel(*arguments)

    def _sending(self, message: bytes | None) -> list[object]:
        operations = [] if self._has_sent_headers else [cygrpc.SendInitialMetadataOperation(None, _NO_FLAGS)]
        self._has_sent_headers = True
        self._server.receivers.append(self.peer)
        if message is not None:
            operations.append(cygrpc.SendMessageOperation(message, _NO_FLAGS))
        return operations

    def _send(self, message: bytes | None, completed: _Completed) -> None:
        if self._core is None:
            raise ConnectionResetError("the client has gone")
        self._server.operate(self._core, self._sending(message), completed)

    def _sent(self, waiter: Waiter[None], event: Any) -> None:
        self._server.sending.pop(self, None)
        waiter.resolve(None if event.success else ConnectionResetError("the client has gone"), at_once=True)

    def _received(self, done: Callable[[Received], None], event: Any) -> None:
        if event.success:
            raw = event.batch_operations[0].message()
            self.may_be_cancelled = raw is None
            done(raw)
        else:
            done(ConnectionResetError("the client has gone"))

    def release(self, event: Any) -> Callable[[], object]:
        """Let the core free a closed call, on any thread. Return the work that is left for the loop."""
        self._core = None
        on_closed, self.on_closed = self.on_closed, _ignore
        if self in self._server.sending:
            self._server.sending.pop(self, None)
        return partial(on_closed, event.batch_operations[-1].cancelled())

    def __call__(self, event: Any) -> None:
        """Close the call. An answered call is itself the tag of that event, which need not wake the loop."""
        self.release(event)()


@lru_cache(maxsize=1_024)
def _address(peer: bytes) -> str:
    return unquote(peer.decode().partition(":")[2])  # without "ipv4:"


def _ignore(_event: object) -> None:
    """Nothing waits for this event."""


class CoreServer:
    """A server on the running event loop. `accept` gets each new call. `options`: gRPC's channel options."""

    def __init__(self, options: Sequence[tuple[str, int]], accept: Callable[[Call], None]) -> None:
        self.loop = asyncio.get_running_loop()
        self.has_tls = False
        self._accept = accept
        require(_CYGRPC)
        self._queue = cygrpc.CompletionQueue()
        try:
            self._server = cygrpc.Server(tuple(options), False)  # without xDS
        except TypeError as error:
            raise missing_name_error("grpcio", "grpc._cython.cygrpc.Server(arguments, xds)") from error
        self._server.register_completion_queue(self._queue)
        self._pending_events = 0
        """Requests to the core whose events are still to come."""
        self._accepts = 0
        """Those of them that hand over a new call."""
        self.unwatched: dict[Call, bool] = {}
        """The calls whose end the core would not report yet. See `WATCH_S`."""
        self.sending: dict[Call, bool] = {}
        """The calls with a message that has not left yet."""
        self._operations: list[tuple[Any, Sequence[object], _Completed]] = []
        """The operations that start together, each with its call in the core."""
        self.receivers: list[str] = []
        """The peer of each of them that sends something. A peer's answers share their packets."""
        self._corks = Corks()
        self._watching: asyncio.TimerHandle | None = None
        self._deferred: list[Callable[[], object]] = []
        """The ends of calls that the thread has seen. They wait for the next event, or for `WATCH_S`."""
        self._is_busy = False
        self._measured_s = time.monotonic(), time.thread_time()
        """When `_is_busy` was measured, and the loop's CPU time then."""
        self._keep_waiting: SimpleQueue[bool] = SimpleQueue()
        """Tells the thread to wait for the next event, or to end."""
        self._thread: OwnThread | None = None
        self.sockets = PortSockets()
        self._is_ending = False
        """Whether somebody waits for the calls to end, so that no end may be deferred."""
        self._is_stopping = False
        self._stopped = asyncio.Event()

    def listen(self, address: str, credentials: grpc.ServerCredentials | None = None) -> int:
        """Bind "host:port" before the start, and return the port. Raises `OSError`."""
        if credentials is None:
            port: int = self._server.add_http2_port(address.encode())
        elif not hasattr(credentials, "_credentials"):
            raise missing_name_error("grpcio", "grpc.ServerCredentials._credentials")
        else:
            self.has_tls = True
            port = self._server.add_http2_port(address.encode(), credentials._credentials)
        if not port:
            raise OSError(f"gRPC can't bind {address}")
        self.sockets.addresses.append(f"{address.rpartition(':')[0]}:{port}")
        return port

    def start(self) -> None:
        """Begin to accept calls."""
        self._thread = OwnThread("raftstate-grpc", self._wait_for_events)
        self._thread.start()
        self._server.start()
        self._request_calls()
        self._keep_waiting.put(True)

    async def stop(self, grace_s: float, resending: Iterable[str] = ()) -> None:
        """Read no more calls, wait up to `grace_s` seconds for the open ones, and close all connections.

        `resending`: the peers that are told which calls were not read, so that they send those elsewhere.
        """
        if self._thread is None:
            self.start()  # the core frees only the ports of a server that has run
        if not self._is_ending:
            self._is_ending = True
            self.sockets.close_listeners()
            self.sockets.stop_reading()
            try:
                await self._until_calls_end(self.loop.time() + grace_s)
                if grace_s:
                    await self._deliver_answers(grace_s)
            finally:
                self.sockets.disconnect_all(but=resending)
                self._is_stopping = True
                self._server.shutdown(self._queue, _ignore)
                self._pending_events += 1
                self._server.cancel_all_calls()  # it would wait for answers to its pings, which it can't read
        await self._stopped.wait()

    async def _deliver_answers(self, grace_s: float) -> None:
        """Wait until the answers have reached their clients, which may be far away."""
        end_s = self.loop.time() + LAST_SENDS_S_MAX
        if self.sending:
            while self.sending and self.loop.time() < end_s:
                # HTTP/2 sends no more without the client's window updates.
                self.sockets.read_from({call.peer for call in list(self.sending)})
                await self._until_calls_end(self.loop.time() + LAST_SENDS_POLL_S)
            self.sockets.stop_reading()
            await self._until_calls_end(self.loop.time() + grace_s)
        # A socket that is closed with unread data is reset, and the kernel drops what it has not sent.
        while self.sockets.has_undelivered() and self.loop.time() < end_s:  # noqa: ASYNC110 - no event tells it
            await asyncio.sleep(STOP_POLL_S)

    async def _until_calls_end(self, end_s: float) -> None:
        while True:
            await asyncio.sleep(STOP_POLL_S)  # first, because the core may be about to hand over a call
            self._run_deferred()
            if not (self._pending_events > self._accepts or self.unwatched) or self.loop.time() >= end_s:
                return

    def operate(self, core: Any, operations: Sequence[object], completed: _Completed) -> None:
        """Start operations of a call: at once if it is alone, or else with those of the other calls."""
        self._pending_events += 1
        self._operations.append((core, operations, completed))
        if len(self._operations) == 1:
            if len(self.unwatched) > 1:
                self.loop.call_soon(self._start_operations)
            else:
                self._start_operations()

    def _start_operations(self) -> None:
        corked = self._corks.cork(self.receivers) if len(self.receivers) >= WRITES_MIN else None
        self.receivers = []
        waiting, self._operations = self._operations, []
        for core, operations, completed in waiting:
            try:
                if core.start_server_batch(operations, completed) != _OK:
                    raise InvariantError("gRPC's core has refused an operation of a call")
            except Exception as error:  # noqa: BLE001 - logged by the loop; the other calls must go on
                self._pending_events -= 1
                core.cancel()
                self.loop.call_exception_handler({"message": "a gRPC operation failed", "exception": error})
        if corked:
            self._corks.uncork(corked)

    def _request_calls(self) -> None:
        while self._accepts < ACCEPTS_AHEAD:
            if self._server.request_call(self._queue, self._queue, self._on_call) != _OK:
                raise InvariantError("gRPC's core has refused to hand over calls")
            self._accepts += 1
            self._pending_events += 1

    def _on_call(self, event: Any) -> None:
        self._accepts -= 1
        if self._accepts <= ACCEPTS_AHEAD // 2 and not self._is_stopping:
            self._request_calls()
        if event.success:
            call = Call(self, event)
            self.unwatched[call] = True
            self._watching = self._watching or self.loop.call_later(WATCH_S, self._watch_calls)
            self._accept(call)

    def _watch_calls(self) -> None:
        began_s, began_cpu_s = self._measured_s
        self._measured_s = time.monotonic(), time.thread_time()
        ended_s, ended_cpu_s = self._measured_s
        self._is_busy = ended_cpu_s - began_cpu_s > (ended_s - began_s) * BUSY_CPU_FRACTION
        now_s = time.time()
        for call in list(self.unwatched):
            if not (self._is_busy and 0 <= now_s - call.accepted_s < WATCH_BUSY_S):
                call.watch()
        self._watching = self.loop.call_later(WATCH_S, self._watch_calls) if self.unwatched else None
        self._run_deferred()

    def _wait_for_events(self) -> None:
        while self._keep_waiting.get():
            # No variable holds the event, so that this thread keeps no call alive.
            try:
                self.loop.call_soon_threadsafe(self._take_events, self._next_urgent_event())
            except RuntimeError:  # the loop was closed without a stop of the server
                return

    def _next_urgent_event(self) -> Any:
        """Wait for an event that is worth waking the loop. None: the deferred ones can't wait any longer."""
        while isinstance((event := self._queue.poll()).tag, Call):
            self._deferred.append(event.tag.release(event))  # first, or the last timer could miss it
            del event
            if self._is_ending or not self._watching:
                return None
        return event

    def _take_events(self, event: Any = None, may_gather: bool = False) -> None:
        """Handle this event, and those in the queue. If there were any, look again soon."""
        taken = 0
        until_s = time.monotonic() + TURN_S_MAX
        events = [] if event is None else [event]
        self._run_deferred()  # first, because those calls still count towards their connections' limits
        while taken < EVENTS_A_TURN and (events or self._poll(events, until_s)):
            taken += len(events)
            self._pending_events -= len(events)
            while events:
                event = events.pop(0)  # so that a large request is freed as soon as it is refused
                try:
                    event.tag(event)
                except Exception as error:  # noqa: BLE001 - logged by the loop; the other calls must go on
                    self.loop.call_exception_handler({"message": "a gRPC event failed", "exception": error})
            if self._operations:
                self._start_operations()
            if taken == _ARRIVAL_EVENTS and len(self.unwatched) == 1 and not may_gather:
                # A lone call has woken the port. Further looks would find nothing, and only delay it.
                self.loop.call_soon(self.loop.call_soon, partial(self._keep_waiting.put, True))
                return
        if taken or time.monotonic() >= until_s:
            # A group starts in the next turn, and its messages leave in the one after. They go first.
            self.loop.call_soon(self.loop.call_soon, self._take_events, None, True)
        elif may_gather and self._is_busy and len(self.unwatched) >= GATHER_CALLS_MIN:
            open_s = time.time() - next(iter(self.unwatched)).accepted_s
            self.loop.call_later(min(open_s, GATHER_S_MAX), self._take_events)
        elif self._is_stopping and not (self._pending_events or self.unwatched):
            self._keep_waiting.put(False)
            self._server.destroy()
            self._stopped.set()
        else:
            self._keep_waiting.put(True)

    def _run_deferred(self) -> None:
        while self._deferred:
            self._pending_events -= 1
            try:
                self._deferred.pop()()
            except Exception as error:  # noqa: BLE001 - logged by the loop; the other calls must go on
                self.loop.call_exception_handler({"message": "a call's end failed", "exception": error})

    def _poll(self, events: list[Any], until_s: float) -> bool:
        """Add events from the queue. Return whether there are any."""
        while len(events) < EVENTS_AT_ONCE and time.monotonic() < until_s:
            event = self._queue.poll(0)
            if event.tag is None:
                break
            events.append(event)
        return bool(events)
