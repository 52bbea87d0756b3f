"""Runs the server of gRPC's core on an event loop. The core does HTTP/2, TLS and flow control.

`grpc.aio` does the same job, but accepts one call in a turn of the loop, and wakes the loop four times for
it. So a busy node answers hardly any call, and a call costs three times as much. Here, one turn takes all
events of the core's completion queue. A thread waits for the first one only, while the queue is empty.

This module uses `cygrpc`, the layer below `grpc.server` and `grpc.aio`. grpcio doesn't promise to keep it as
it is. So nothing else imports it, and a node refuses to start with a grpcio that lacks a part of it.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from queue import SimpleQueue
from typing import Any
from urllib.parse import unquote

import grpc

from raftstate._util.private_names import PrivateNames, missing_name_error, require
from raftstate._util.threads import OwnThread
from raftstate.errors import InvariantError
from raftstate.server.rpc.port.call import Metadata

try:
    from grpc._cython import cygrpc
except ImportError as error:
    raise missing_name_error("grpcio", "grpc._cython.cygrpc") from error

EVENTS_A_TURN = 384
"""A call has four events. This many take some 20 ms; then heartbeats get their turn."""
TURN_S_MAX = 0.025
"""Fewer may take that long, because the event of a large request copies it."""
ACCEPTS_AHEAD = 32
"""How many calls the core may hand over before the loop has seen any of them."""
_NO_DEADLINE_S = 1e9
"""The core reports a deadline further away than this for a call without one."""
_NO_FLAGS = 0
_CYGRPC = PrivateNames(
    "grpcio",
    "grpc._cython.cygrpc",
    "auth_context BatchOperationEvent.batch_operations BatchOperationEvent.success BatchOperationEvent.tag"
    " Call.cancel Call.peer Call.start_server_batch CallDetails.deadline CallDetails.method CallError.ok"
    " CompletionQueue.poll ConnectivityEvent.tag ReceiveCloseOnServerOperation.cancelled"
    " ReceiveMessageOperation.message RequestCallEvent.call RequestCallEvent.call_details"
    " RequestCallEvent.invocation_metadata RequestCallEvent.success RequestCallEvent.tag"
    " SendInitialMetadataOperation SendMessageOperation SendStatusFromServerOperation Server.add_http2_port"
    " Server.cancel_all_calls Server.destroy Server.register_completion_queue Server.request_call"
    " Server.shutdown Server.start ServerShutdownEvent.tag",
)

_Completed = Callable[[Any], None]
"""The tag of a request to the core. It gets the event that completes the request."""


class Call:
    """Implements `PortCall`."""

    def __init__(self, server: CoreServer, event: Any) -> None:
        self._server = server
        self._core: Any = event.call
        """None once the call is closed. The core frees it then, and a server can't stop before."""
        self._deadline: float = event.call_details.deadline
        self._accepted = time.time()
        self._has_sent_headers = False
        self.path: str = event.call_details.method.decode(errors="replace")
        self.metadata: Metadata = event.invocation_metadata or ()
        self.peer = unquote(self._core.peer().decode().partition(":")[2])  # without "ipv4:"
        self.on_closed: Callable[[bool], object] = lambda _: None
        self._start((cygrpc.ReceiveCloseOnServerOperation(_NO_FLAGS),), self._closed)

    @property
    def is_open(self) -> bool:
        """See `PortCall`."""
        return self._core is not None

    def remaining_s(self) -> float | None:
        """See `PortCall`."""
        remaining_s = self._deadline - time.time()
        return None if remaining_s > _NO_DEADLINE_S else max(0.0, remaining_s)

    def until_spent_s(self, fraction: float) -> float:
        """See `PortCall`."""
        return self._accepted + (self._deadline - self._accepted) * fraction - time.time()

    def has_tls(self) -> bool:
        """See `PortCall`."""
        context = self._core and cygrpc.auth_context(self._core)
        return b"ssl" in (context or {}).get(b"transport_security_type", ())

    def certificate_name(self) -> str:
        """See `PortCall`."""
        if self._core is None or not self._server.has_tls:
            return ""
        names = (cygrpc.auth_context(self._core) or {}).get(b"x509_common_name") or (b"",)
        return str(names[0].decode(errors="replace"))

    async def read(self) -> bytes | None:
        """See `PortCall`."""
        receiving = cygrpc.ReceiveMessageOperation(_NO_FLAGS)
        await self._complete((receiving,))
        message: bytes | None = receiving.message()
        return message

    async def send_headers(self) -> None:
        """See `PortCall`."""
        if self._core is None:
            raise ConnectionResetError("the client has gone")
        self._start(self._headers(), _ignore)  # the core keeps the order, so nothing needs to wait for this

    async def write(self, message: bytes) -> None:
        """See `PortCall`."""
        await self._complete((*self._headers(), cygrpc.SendMessageOperation(message, _NO_FLAGS)))

    def finish(
        self,
        status: grpc.StatusCode = grpc.StatusCode.OK,
        details: str = "",
        trailers: Metadata = (),
        *,
        message: bytes | None = None,
    ) -> None:
        """See `PortCall`."""
        if self._core is None:
            return
        operations = [*self._headers()]
        if message is not None:
            operations.append(cygrpc.SendMessageOperation(message, _NO_FLAGS))
        operations.append(
            cygrpc.SendStatusFromServerOperation(trailers, status.value[0], details.encode(), _NO_FLAGS)
        )
        # Sending wakes other threads and processes, and empties the CPU's caches. So all handlers of this
        # turn run first, and then their answers leave together.
        self._server.loop.call_soon(self._send_last, operations)

    def _send_last(self, operations: Sequence[object]) -> None:
        if self._core is not None:
            self._start(operations, _ignore)

    def cancel(self) -> None:
        """See `PortCall`. Any thread may call this."""
        core = self._core
        if core is not None:
            core.cancel()

    def abort(self, status: grpc.StatusCode, details: str) -> None:
        """See `PortCall`. Any thread may call this."""
        core = self._core
        if core is not None:
            core.cancel(status.value[0], details.encode())

    def _headers(self) -> tuple[object, ...]:
        if self._has_sent_headers:
            return ()
        self._has_sent_headers = True
        return (cygrpc.SendInitialMetadataOperation(None, _NO_FLAGS),)

    async def _complete(self, operations: Sequence[object]) -> None:
        if self._core is None:
            raise ConnectionResetError("the client has gone")
        # The event refers to this future. As its result, it would keep its message in a cycle.
        completed: asyncio.Future[bool] = self._server.loop.create_future()
        self._start(
            operations, lambda event: None if completed.done() else completed.set_result(event.success)
        )
        if not await completed:
            raise ConnectionResetError("the client has gone")

    def _start(self, operations: Sequence[object], completed: _Completed) -> None:
        self._server.expect(self._core.start_server_batch(operations, completed))

    def _closed(self, event: Any) -> None:
        self._core = None
        on_closed, self.on_closed = self.on_closed, lambda _: None
        on_closed(event.batch_operations[0].cancelled())


def _ignore(_event: object) -> None:
    """The end of a call is reported by its own event."""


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
        self._keep_waiting: SimpleQueue[bool] = SimpleQueue()
        """Tells the thread to wait for the next event, or to end."""
        self._thread: OwnThread | None = None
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
        return port

    def start(self) -> None:
        """Begin to accept calls."""
        self._thread = OwnThread("raftstate-grpc", self._wait_for_events)
        self._thread.start()
        self._server.start()
        for _ in range(ACCEPTS_AHEAD):
            self._request_call()
        self._keep_waiting.put(True)

    async def stop(self, grace_s: float) -> None:
        """Accept no more calls, wait up to `grace_s` seconds for the open ones, and cancel the rest."""
        if self._thread is None:
            self.start()  # the core frees only the ports of a server that has run
        if not self._is_stopping:
            self._is_stopping = True
            self._server.shutdown(self._queue, _ignore)
            self._pending_events += 1
        cancelling = self.loop.call_later(grace_s, self._cancel_calls)
        await self._stopped.wait()
        cancelling.cancel()

    def _cancel_calls(self) -> None:
        if not self._stopped.is_set():
            self._server.cancel_all_calls()

    def expect(self, outcome: int) -> None:
        """Take note of a request to the core, given what the core has returned for it."""
        if outcome != cygrpc.CallError.ok:
            raise InvariantError(f"gRPC's core has refused a request with error {outcome}")
        self._pending_events += 1

    def _request_call(self) -> None:
        self.expect(self._server.request_call(self._queue, self._queue, self._on_call))

    def _on_call(self, event: Any) -> None:
        if not self._is_stopping:
            self._request_call()
        if event.success:
            self._accept(Call(self, event))

    def _wait_for_events(self) -> None:
        while self._keep_waiting.get():
            # No variable holds the event, so that this thread keeps no call alive.
            try:
                self.loop.call_soon_threadsafe(self._take_events, self._queue.poll())
            except RuntimeError:  # the loop was closed without a stop of the server
                return

    def _take_events(self, event: Any = None) -> None:
        """Handle this event, and those in the queue. If there were any, look again in the next turn."""
        taken, until_s = 0, time.monotonic() + TURN_S_MAX
        if event is None:
            event = self._queue.poll(0)
        while event.tag is not None:
            self._handle(event)
            taken += 1
            if taken == EVENTS_A_TURN or time.monotonic() > until_s:
                break
            event = self._queue.poll(0)
        if taken:
            self.loop.call_soon(self._take_events)
        elif self._is_stopping and not self._pending_events:
            self._keep_waiting.put(False)
            self._server.destroy()
            self._stopped.set()
        else:
            self._keep_waiting.put(True)

    def _handle(self, event: Any) -> None:
        self._pending_events -= 1
        try:
            event.tag(event)
        except Exception as error:  # noqa: BLE001 - logged by the loop; the other calls must go on
            self.loop.call_exception_handler({"message": "a gRPC event failed", "exception": error})
