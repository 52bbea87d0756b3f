"""Serves the table of methods over gRPC.

Invalid bytes are answered with INVALID_ARGUMENT. gRPC's own servers say UNKNOWN, which tells clients that a
write may have been applied.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from contextlib import closing, suppress
from functools import partial
from typing import NamedTuple
from weakref import WeakValueDictionary

import grpc

from raftstate._util.logs import get_logger
from raftstate.errors import InvalidArgumentError, RaftstateError, ResourceExhaustedError
from raftstate.protocol import framing
from raftstate.protocol.limits import FILES_FIELD, MEMORY_FIELD
from raftstate.server.machine.limits import VALUE_BYTES_MAX
from raftstate.server.node.service import TIMEOUT_S_DEFAULT
from raftstate.server.rpc import methods
from raftstate.server.rpc.access import Caller, Gate, Proof
from raftstate.server.rpc.budgets.memory import Account
from raftstate.server.rpc.budgets.reservations import SMALL_BYTES_MAX
from raftstate.server.rpc.loop_budget import LoopBudget
from raftstate.server.rpc.meter import CallKind, Meter
from raftstate.server.rpc.methods import PACKAGE, Method, StreamMethod, UnaryMethod
from raftstate.server.rpc.port.arrivals import Arrivals, CrowdedOutError
from raftstate.server.rpc.port.call import Metadata, PortCall
from raftstate.server.rpc.port.core import Call
from raftstate.server.rpc.port.streams import CallStream, WriteStream
from raftstate.server.rpc.port.turns import START_WAIT_FRACTION, Turns
from raftstate.server.rpc.refusals import TRAILER, Refusal, RefusedError, refusal_of_error, status_text

log = get_logger("raftstate.server.rpc")

MARGIN_PART = 0.25
MARGIN_S_MAX = 0.25
"""The fraction of a client's timeout reserved for the answer's way back, and its maximum. It covers long
round trips between continents, and busy event loops on either side.
"""
LARGE_BYTES = 32 << 10
LARGE_BYTES_A_TURN = 1 << 20
"""A request is copied several times, so a burst of large ones would hold the loop for seconds. A turn handles
only this many bytes of them. Smaller requests pass those that wait.
"""
LARGE_IN_LINE_MAX = LARGE_BYTES_A_TURN // LARGE_BYTES
"""Only this many large requests of a connection are in line at once, so that other connections get in
between. Fewer might not fill a turn.
"""
UPLOAD_FACTOR = 2
"""A large unary request reserves its memory. On its way to the log, it has twice the copies of an answer."""
UPLOAD_METHODS = ("KV/Put", "KV/Txn")
"""Their requests may be large, so they take turns if the port is crowded."""
FEW_STREAMS_MAX = 4
"""This many streams can't take a node beyond its bound, whatever they receive."""
URGENT_PATHS = (
    "/grpc.health.v1.Health/",
    f"/{PACKAGE}.Cluster/",
    f"/{PACKAGE}.Lease/Renew",
    f"/{PACKAGE}.Session/Register",
)
"""Calls with these path prefixes don't wait behind the others of their connection."""
OPERATORS_PATHS = ("/grpc.health.v1.Health/", f"/{PACKAGE}.Cluster/")
"""These are answered even if the node has no room for another client."""
ETCD_PATHS = ("/etcdserverpb.", "/v3lockpb.", "/v3electionpb.")
FIRST_MESSAGE_S = 1.0
"""If the node has no room for a stream, the refusal waits this long for the stream's first message. grpc.aio
drops a status that arrives while it sends, and the client could then not know that nothing was written.
"""

Handler = Callable[[PortCall], Coroutine[None, None, None]]
"""Serves a call, and finishes it."""


class Route(NamedTuple):
    """How the calls of one method are served."""

    handler: Handler
    refuse: Callable[[PortCall, Refusal], None]
    """Finishes a call with an error."""
    kind: CallKind | None
    """None: its calls are not counted."""
    is_urgent: bool
    needs_room: bool
    """Whether the port refuses its calls if the node has no room for their client."""


class Handlers:
    """Serves each call on a task of its own. If a client cancels a call, its task is cancelled, too.

    Args:
        node_methods: the node's methods.
        public: the handlers of other methods, by path.
        meter: counts the calls of the node's methods.
        gate: knows who may make calls.
    """

    def __init__(
        self, node_methods: Mapping[str, Method], public: Mapping[str, Handler], meter: Meter, gate: Gate
    ) -> None:
        self._meter = meter
        self._gate = gate
        self._turns = Turns(self._start, self._refuse_overload)
        self._large_requests = LoopBudget(LARGE_BYTES_A_TURN)
        self._large_lines: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()
        self._arrivals = Arrivals(lambda: gate.heap_room())
        self._tasks: dict[PortCall, asyncio.Task[None]] = {}
        self._write_streams: dict[PortCall, Caller] = {}
        self._routes: dict[str, Route] = {}
        for path, handler in public.items():
            self._add_own(path, handler)
        for method in node_methods.values():
            kind, path = kind_of(method), f"/{PACKAGE}.{method.name}"
            if isinstance(method, UnaryMethod):
                self._add_own(path, partial(self._answer, method, kind), kind)
            else:
                self._add_own(path, partial(self._stream, method, kind), kind, is_stream=True)

    def _add_own(
        self, path: str, handler: Handler, kind: CallKind | None = None, *, is_stream: bool = False
    ) -> None:
        needs_room = not is_stream and not path.startswith(OPERATORS_PATHS)  # `_stream` refuses streams
        self.add(path, Route(handler, _refuse, kind, path.startswith(URGENT_PATHS), needs_room))

    def add(self, path: str, route: Route) -> None:
        """Serve a method."""
        self._routes[path] = route
        if route.kind is not None:
            self._meter.add(route.kind)

    def accept(self, call: PortCall) -> None:
        """Take a new call."""
        route = self._routes.get(call.path)
        if route is None:
            call.finish(grpc.StatusCode.UNIMPLEMENTED, self._why_unknown(call.path))
            return
        files = self._gate.files
        if not files.admits(call.peer) and route.needs_room:
            self._refuse_unread(call, refusal_of_error(files.refuse(), write=True))
            return
        call.on_closed = partial(self._closed, call)
        self._turns.add(call, is_urgent=route.is_urgent)

    def _why_unknown(self, path: str) -> str:
        if path.startswith(ETCD_PATHS) and not any(each.startswith(ETCD_PATHS) for each in self._routes):
            return (
                "this raftstate node serves etcd's API only with etcd_api = true, or `raftstate dev --etcd`"
            )
        return "Method not found!"

    async def wait_ended(self) -> None:
        """Wait for the tasks of calls that are closed."""
        if self._tasks:
            await asyncio.wait(self._tasks.values())

    def may_receive_much(self) -> bool:
        """See `heap.Port`."""
        return len(self._write_streams) > FEW_STREAMS_MAX or self._arrivals.is_crowded

    def end_receiving(self) -> None:
        """See `heap.Port`. A usual refusal takes several turns of the loop, so these have no trailer.

        gRPC doesn't tell which streams are receiving. Those that hold a large request go on, because the
        budget limits their number.
        """
        for call in self._arrivals.take_waiting(_is_grpc_upload):
            refusal = self._gate.uploads.refuse("the request was not read")
            call.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, refusal.message)
        streams = [
            call
            for call, caller in self._write_streams.copy().items()
            if caller.upload is None and caller.memory.held_bytes <= framing.LARGE_BYTES
        ]
        if len(streams) > FEW_STREAMS_MAX:
            for call in streams:
                call.cancel()
            self._gate.memory.refused += len(streams)
            log.warning(
                f"the node is far beyond its {MEMORY_FIELD}, so streams are closed", count=len(streams)
            )

    def _start(self, call: PortCall) -> None:
        handler = self._routes[call.path].handler
        task = self._tasks[call] = asyncio.create_task(handler(call), name="raftstate-call")
        task.add_done_callback(partial(self._ended, call))

    def _closed(self, call: PortCall, is_cancelled: bool) -> None:
        self._turns.remove(call)
        if is_cancelled and call in self._tasks:
            self._tasks[call].cancel()

    def _ended(self, call: PortCall, task: asyncio.Task[None]) -> None:
        del self._tasks[call]
        error = None if task.cancelled() else task.exception()
        if task.cancelled() or isinstance(error, ConnectionResetError):
            call.cancel()
        elif isinstance(error, RefusedError):
            self._routes[call.path].refuse(call, error.refusal)
        elif error is not None:
            log.error("call failed", method=call.path, error=repr(error))
            call.finish(grpc.StatusCode.UNKNOWN, f"unexpected {type(error).__name__}")

    def _overload(self, reason: str) -> RefusedError:
        error = ResourceExhaustedError(
            f"{reason}; make fewer calls at once, or give them more time",
            detail={"term": self._gate.service.term},  # tells clients that they may send it again
        )
        return RefusedError(refusal_of_error(error, write=True))

    def _refuse_overload(self, call: PortCall, reason: str) -> None:
        self._refuse_unread(call, self._overload(reason).refusal)

    def _refuse_unread(self, call: PortCall, refusal: Refusal) -> None:
        route = self._routes[call.path]
        if route.kind is not None:
            self._meter.count_refused(route.kind, refusal.status)
        route.refuse(call, refusal)

    def caller_of(self, call: PortCall, token: str) -> Caller:
        """Return the caller, as identified by a token and the certificate of its connection."""
        address = self._gate.origins.get(call.peer, call.peer)
        proof = Proof(token, call.certificate_name(), address)
        caller = Caller(self._gate, proof, Account(call.cancel))
        caller.is_admitted = self._gate.files.admits(call.peer)
        return caller

    async def _answer(self, method: UnaryMethod, kind: CallKind, call: PortCall) -> None:
        with self._meter.counting(kind):
            caller = self.caller_of(call, token_in(call.metadata))
            try:
                try:
                    # Read nothing from a caller who is no user, because gRPC would keep up to 20 MiB of it.
                    await caller.rights(max_age_ms=None)  # `methods.call` checks the rights themselves
                    raw = await self.request_of(call, caller)
                except RaftstateError as error:
                    raise RefusedError(refusal_of_error(error, write=False)) from error
                response = await methods.call(method, raw, time_to_answer_s(call.remaining_s()), caller)
            except BaseException:
                caller.close()
                raise
        raw = response.SerializeToString()
        del response  # a client may take long to read a large answer
        await self.finish(call, caller, raw)

    async def finish(self, call: PortCall, caller: Caller, raw: bytes) -> None:
        """End a unary call with its answer. A large one counts until it has left."""
        self._meter.sent_bytes += len(raw)
        if len(raw) <= SMALL_BYTES_MAX:
            caller.close()
            call.finish(message=raw)
            return
        with closing(caller):
            caller.end_upload()
            caller.answer.hold(len(raw))
            caller.answer.begin_transfer()
            await call.write(raw)
        call.finish()

    async def request_of(self, call: PortCall, caller: Caller) -> bytes:
        """Read the request of a unary call. If it is large, wait for its turn and its memory: the caller's
        `upload`. Raises `RaftstateError`.
        """
        timeout_s = call.until_spent_s(START_WAIT_FRACTION)
        try:
            if self._arrivals.is_crowded and call.path.endswith(UPLOAD_METHODS):
                raw = await self._arrivals.in_turn(call, timeout_s)
            else:
                raw = await self._arrivals.wait_for(call, timeout_s)
            if raw is None:
                raise InvalidArgumentError("the call has no request")
            self._meter.received_bytes += len(raw)
            if len(raw) > LARGE_BYTES:
                try:
                    await self._wait_for_turn(call, caller, len(raw))
                except BaseException:
                    del raw  # the traceback would keep it
                    raise
        except CrowdedOutError:
            raise self._gate.uploads.refuse("the request was not read") from None
        except TimeoutError:
            raise self._overload("the request took most of its time to arrive and get its turn") from None
        return raw

    async def _wait_for_turn(self, call: PortCall, caller: Caller, size_bytes: int) -> None:
        copies_bytes = UPLOAD_FACTOR * min(size_bytes, VALUE_BYTES_MAX)  # a much larger one is invalid
        await caller.reserve_upload(size_bytes, copies_bytes, call.remaining_s())
        line = self._large_lines.setdefault(call.peer, asyncio.Semaphore(LARGE_IN_LINE_MAX))
        async with asyncio.timeout(call.until_spent_s(START_WAIT_FRACTION)), line:
            await self._large_requests.spend(size_bytes)

    async def _stream(self, method: StreamMethod, kind: CallKind, call: PortCall) -> None:
        with self._meter.counting(kind):
            caller = self.caller_of(call, token_in(call.metadata))
            await call.send_headers()  # some clients wait for them before they send
            stream = CallStream(call, self._meter, caller.memory)
            if method.write:
                stream = WriteStream(call, self._meter, caller, self._arrivals, self._gate.memory)
                self._write_streams[call] = caller
            try:
                await methods.serve(method, stream, caller)
            except RefusedError as error:
                if error.refusal.error.field in (FILES_FIELD, MEMORY_FIELD):
                    with suppress(TimeoutError, CrowdedOutError):
                        await self._arrivals.wait_for(call, FIRST_MESSAGE_S)
                raise
            finally:
                self._write_streams.pop(call, None)
                caller.end_upload()
        call.finish()


def _is_grpc_upload(call: PortCall) -> bool:
    return isinstance(call, Call) and call.path.endswith(UPLOAD_METHODS)


def kind_of(method: Method) -> CallKind:
    """Return the name under which a method's calls are counted."""
    service, name = method.name.split("/")
    form = "unary" if isinstance(method, UnaryMethod) else "bidi_stream"
    return CallKind(f"{PACKAGE}.{service}", name, form)


def time_to_answer_s(remaining_s: float | None) -> float:
    """Return how long the node may take if its client waits for `remaining_s` more (None: unknown), in
    seconds.

    This is less than the client's timeout. So the node's answer (for instance: no leader, not applied)
    arrives before the deadline, after which the client would know nothing.
    """
    if remaining_s is None:
        return TIMEOUT_S_DEFAULT
    return remaining_s - min(MARGIN_S_MAX, remaining_s * MARGIN_PART)


def token_in(metadata: Metadata) -> str:
    """Return the token in a call's metadata; empty: there is none."""
    token = ""
    for name, value in metadata:
        if name == "authorization":
            scheme, _, given = str(value).partition(" ")
            token = given.strip() if scheme.lower() == "bearer" else ""
    return token


def _refuse(call: PortCall, refusal: Refusal) -> None:
    call.finish(refusal.status, status_text(refusal.error), ((TRAILER, refusal.error.SerializeToString()),))
