"""Serves the table of methods over gRPC.

Invalid bytes are answered with INVALID_ARGUMENT. gRPC's own servers say UNKNOWN, which tells clients that a
write may have been applied.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from contextlib import suppress
from functools import partial
from weakref import WeakValueDictionary

import grpc
from google.protobuf.message import Message

from raftstate._util.logs import get_logger
from raftstate.errors import InvalidArgumentError, RaftstateError, ResourceExhaustedError
from raftstate.protocol.limits import FILES_FIELD, MEMORY_FIELD
from raftstate.server.node.service import TIMEOUT_S_DEFAULT
from raftstate.server.rpc import methods
from raftstate.server.rpc.access import Caller, Gate, Proof
from raftstate.server.rpc.budgets.memory import Account
from raftstate.server.rpc.meter import CallKind, Meter
from raftstate.server.rpc.methods import PACKAGE, Method, StreamMethod, UnaryMethod
from raftstate.server.rpc.pace import Pace
from raftstate.server.rpc.port.core import Call, Metadata
from raftstate.server.rpc.port.timeouts import Timeouts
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
URGENT_PATHS = (
    "/grpc.health.v1.Health/",
    f"/{PACKAGE}.Cluster/",
    f"/{PACKAGE}.Lease/Renew",
    f"/{PACKAGE}.Session/Register",
)
"""Calls with these path prefixes don't wait behind the others of their connection."""
OPERATORS_PATHS = ("/grpc.health.v1.Health/", f"/{PACKAGE}.Cluster/")
"""These are answered even if the node has no room for another client."""
FIRST_MESSAGE_S = 1.0
"""If the node has no room for a stream, the refusal waits this long for the stream's first message. grpc.aio
drops a status that arrives while it sends, and the client could then not know that nothing was written.
"""

Handler = Callable[[Call], Coroutine[None, None, None]]
"""Serves a call, and finishes it."""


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
        self._large_requests = Pace(LARGE_BYTES_A_TURN)
        self._large_lines: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()
        self._timeouts = Timeouts()
        self._tasks: dict[Call, asyncio.Task[None]] = {}
        self._handlers = dict(public)
        self._stream_paths: set[str] = set()
        self._kinds: dict[str, CallKind] = {}
        for method in node_methods.values():
            kind, path = kind_of(method), f"/{PACKAGE}.{method.name}"
            meter.add(kind)
            self._kinds[path] = kind
            if isinstance(method, UnaryMethod):
                self._handlers[path] = partial(self._answer, method, kind)
            else:
                self._handlers[path] = partial(self._stream, method, kind)
                self._stream_paths.add(path)

    def accept(self, call: Call) -> None:
        """Take a new call."""
        if call.path not in self._handlers:
            call.finish(grpc.StatusCode.UNIMPLEMENTED, "Method not found!")
            return
        files = self._gate.files
        is_stream = call.path in self._stream_paths  # `_stream` refuses these
        if not files.admits(call.peer) and not is_stream and not call.path.startswith(OPERATORS_PATHS):
            self._refuse_unread(call, refusal_of_error(files.refuse(), write=True))
            return
        call.on_closed = partial(self._closed, call)
        self._turns.add(call, is_urgent=call.path.startswith(URGENT_PATHS))

    async def wait_ended(self) -> None:
        """Wait for the tasks of calls that are closed."""
        if self._tasks:
            await asyncio.wait(self._tasks.values())

    def _start(self, call: Call) -> None:
        task = self._tasks[call] = asyncio.create_task(self._handlers[call.path](call), name="raftstate-call")
        task.add_done_callback(partial(self._ended, call))

    def _closed(self, call: Call, is_cancelled: bool) -> None:
        self._turns.remove(call)
        if is_cancelled and call in self._tasks:
            self._tasks[call].cancel()

    def _ended(self, call: Call, task: asyncio.Task[None]) -> None:
        del self._tasks[call]
        error = None if task.cancelled() else task.exception()
        if task.cancelled() or isinstance(error, ConnectionResetError):
            call.cancel()
        elif isinstance(error, RefusedError):
            _refuse(call, error.refusal)
        elif error is not None:
            log.error("call failed", method=call.path, error=repr(error))
            call.finish(grpc.StatusCode.UNKNOWN, f"unexpected {type(error).__name__}")

    def _overload(self, reason: str) -> RefusedError:
        error = ResourceExhaustedError(
            f"{reason}; make fewer calls at once, or give them more time",
            detail={"term": self._gate.service.term},  # tells clients that they may send it again
        )
        return RefusedError(refusal_of_error(error, write=True))

    def _refuse_overload(self, call: Call, reason: str) -> None:
        self._refuse_unread(call, self._overload(reason).refusal)

    def _refuse_unread(self, call: Call, refusal: Refusal) -> None:
        if call.path in self._kinds:
            self._meter.count_refused(self._kinds[call.path], refusal.status)
        _refuse(call, refusal)

    def _caller_of(self, call: Call) -> Caller:
        """Return the caller, as identified by the call's metadata and the certificate of its connection."""
        address = self._gate.origins.get(call.peer, call.peer)
        proof = Proof(token_in(call.metadata), call.certificate_name(), address)
        caller = Caller(self._gate, proof, Account(call.cancel))
        caller.is_admitted = self._gate.files.admits(call.peer)
        return caller

    async def _answer(self, method: UnaryMethod, kind: CallKind, call: Call) -> None:
        with self._meter.counting(kind):
            caller = self._caller_of(call)
            try:
                # Read nothing from a caller who is no user, because gRPC would keep up to 20 MiB of it.
                await caller.rights(max_age_ms=None)  # `methods.call` checks the rights themselves
                timeout_s = call.until_spent_s(START_WAIT_FRACTION)
                raw = await self._timeouts.wait_for(self._request(call), timeout_s)
            except TimeoutError:
                raise self._overload("the request took most of its time to arrive and get its turn") from None
            except RaftstateError as error:
                raise RefusedError(refusal_of_error(error, write=False)) from error
            response = await methods.call(method, raw, time_to_answer_s(call.remaining_s()), caller)
        raw = response.SerializeToString()
        self._meter.sent_bytes += len(raw)
        call.finish(message=raw)

    async def _request(self, call: Call) -> bytes:
        """Read the request of a unary call. If it is large, wait for its turn."""
        raw = await call.read()
        if raw is None:
            raise InvalidArgumentError("the call has no request")
        self._meter.received_bytes += len(raw)
        if len(raw) > LARGE_BYTES:
            async with self._large_lines.setdefault(call.peer, asyncio.Semaphore(LARGE_IN_LINE_MAX)):
                await self._large_requests.spend(len(raw))
        return raw

    async def _stream(self, method: StreamMethod, kind: CallKind, call: Call) -> None:
        with self._meter.counting(kind):
            caller = self._caller_of(call)
            await call.send_headers()  # some clients wait for them before they send
            try:
                await methods.serve(method, _CallStream(call, self._meter, caller.memory), caller)
            except RefusedError as error:
                if error.refusal.error.field in (FILES_FIELD, MEMORY_FIELD):
                    with suppress(TimeoutError):
                        async with asyncio.timeout(FIRST_MESSAGE_S):
                            await call.read()
                raise
        call.finish()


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


class _CallStream:
    """A gRPC call as a `Stream`."""

    def __init__(self, call: Call, meter: Meter, memory: Account) -> None:
        self._call = call
        self._memory = memory
        self._meter = meter

    async def read(self) -> bytes | None:
        raw = await self._call.read()
        self._meter.received_bytes += len(raw or b"")
        return raw

    async def write(self, message: Message) -> None:
        raw: bytes = message.SerializeToString()
        self._meter.sent_bytes += len(raw)
        self._memory.add(len(raw))
        await self._call.write(raw)
        self._memory.add(-len(raw))


def _refuse(call: Call, refusal: Refusal) -> None:
    call.finish(refusal.status, status_text(refusal.error), ((TRAILER, refusal.error.SerializeToString()),))
