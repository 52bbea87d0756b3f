"""Adds etcd's methods to a port. Their calls take the same turns as ours, and have the same budgets."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from functools import partial
from weakref import WeakValueDictionary

from raftstate.errors import RaftstateError
from raftstate.pb.etcd import rpc_pb2 as pb
from raftstate.server.rpc import methods as our_methods
from raftstate.server.rpc.access import Caller, Gate, current_caller
from raftstate.server.rpc.etcd.answers import serialized
from raftstate.server.rpc.etcd.cluster import use_https
from raftstate.server.rpc.etcd.errors import NO_LEADER, TIMED_OUT, TOO_LARGE, Status, translate
from raftstate.server.rpc.etcd.methods import Form, Method, methods_of, refused_methods
from raftstate.server.rpc.etcd.node import RETRY_S, Node
from raftstate.server.rpc.etcd.stream import EtcdStream, parse_request
from raftstate.server.rpc.meter import CallKind, Meter
from raftstate.server.rpc.port.call import PortCall
from raftstate.server.rpc.port.core import Call
from raftstate.server.rpc.port.serving import Handlers, Route, time_to_answer_s
from raftstate.server.rpc.port.streams import CallStream
from raftstate.server.rpc.refusals import Refusal, refusal_of_error
from raftstate.server.rpc.watch import LEADER_SILENT_MS_MAX

OPERATORS_PATHS = ("/etcdserverpb.Cluster/", "/etcdserverpb.Maintenance/", "/etcdserverpb.Auth/")
URGENT_PATHS = (*OPERATORS_PATHS, "/etcdserverpb.Lease/LeaseKeepAlive")
LOGIN_BYTES_MAX = 4 << 10
LOGIN_S_MAX = 5.0
"""Anybody may log in, so that request must be small and prompt."""
LOGIN_READS_MAX = 16
"""gRPC takes a whole request before its size can be checked. A connection gets one of these places."""


class EtcdHandlers:
    """Serves etcd's methods on `port`. `own`: our methods."""

    def __init__(
        self, port: Handlers, own: Mapping[str, our_methods.Method], meter: Meter, gate: Gate
    ) -> None:
        self._port, self._meter, self._gate = port, meter, gate
        self._login_reads = asyncio.Semaphore(LOGIN_READS_MAX)
        self._login_lines: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self.node = Node(gate, own)
        self.methods = [*methods_of(self.node), *refused_methods()]
        for method in self.methods:
            _, service, name = method.path.split("/")
            is_stream = method.form is Form.STREAM
            kind = CallKind(service, name, "bidi_stream" if is_stream else "unary")
            route = Route(
                partial(self._serve, method, kind),
                partial(_refuse, method),
                kind,
                is_urgent=method.path.startswith(URGENT_PATHS),
                needs_room=not method.path.startswith(OPERATORS_PATHS),
            )
            port.add(method.path, route)

    async def _serve(self, method: Method, kind: CallKind, call: PortCall) -> None:
        caller = self._port.caller_of(call, _token_of(call))
        # After CANCELLED, etcd's clients would not resume their watches.
        caller.memory.break_stream = partial(call.abort, *TIMED_OUT)
        current_caller.set(caller)
        with self._meter.counting(kind):
            try:
                await (self._stream if method.form is Form.STREAM else self._answer)(method, call, caller)
            except ConnectionResetError:
                raise
            except Exception as error:
                # Our methods have judged each write's outcome. Only an unexpected error leaves it open.
                refusal = refusal_of_error(error, write=not isinstance(error, RaftstateError))
                raise _translate(method, call, refusal).error() from error
            finally:
                caller.close()

    async def _answer(self, method: Method, call: PortCall, caller: Caller) -> None:
        if _requires_leader(call):
            await self._require_leader(waits_for_election=False)
        if method.form is Form.LOGIN:
            request = parse_request(method.request, await self._login_request(call, caller))
        else:
            await caller.rights(max_age_ms=None)  # read nothing from a caller who is no user
            request = parse_request(method.request, await self._port.request_of(call, caller))
        remaining_s, timeout_s = call.remaining_s(), self.node.timeout_s
        if remaining_s is not None:
            timeout_s = min(timeout_s, time_to_answer_s(remaining_s))
        if method.form is Form.WAITING:
            async with self._streaming(call, caller):
                caller.memory.add(request.ByteSize())
                caller.end_upload()  # it may wait for ever, and others need their turn
                response = await method.handler(request, timeout_s)
        else:
            response = await method.handler(request, timeout_s)
        if isinstance(response, pb.MembersResponse) and call.has_tls():
            use_https(response)
        raw = serialized(response)
        del request, response  # a client may take long to read a large answer
        await self._port.finish(call, caller, raw)

    async def _require_leader(self, *, waits_for_election: bool) -> None:
        """Raise if there is no leader. Wait while that is in doubt, or a write's outcome would be unknown."""
        service = self.node.service
        deadline_s = time.monotonic() + self._leader_left_s()
        while service.driver.stalls.doubts_leader():
            if time.monotonic() >= deadline_s or not (service.leader_id or waits_for_election):
                raise NO_LEADER.error()
            await asyncio.sleep(RETRY_S)

    async def _login_request(self, call: PortCall, caller: Caller) -> bytes:
        if not isinstance(call, Call):  # the gateway limits the size and the time by itself
            return await self._port.request_of(call, caller)
        line = self._login_lines.setdefault(call.peer, asyncio.Lock())
        try:
            async with asyncio.timeout(LOGIN_S_MAX), line, self._login_reads:
                raw = await call.read() or b""
        except TimeoutError:
            raise TIMED_OUT.error() from None
        self._meter.received_bytes += len(raw)
        if len(raw) > LOGIN_BYTES_MAX:
            raise TOO_LARGE.error()
        return raw

    async def _stream(self, method: Method, call: PortCall, caller: Caller) -> None:
        async with self._streaming(call, caller):
            await call.send_headers()  # some clients wait for them before they send
            await method.handler(self._stream_of(call, caller))
        call.finish()

    def _stream_of(self, call: PortCall, caller: Caller) -> EtcdStream:
        return EtcdStream(CallStream(call, self._meter, caller.memory), caller)

    @asynccontextmanager
    async def _streaming(self, call: PortCall, caller: Caller) -> AsyncIterator[None]:
        """As `Caller.streaming`. If the client requires a leader, this also ends when the node is cut off."""
        if _requires_leader(call):
            await self._require_leader(waits_for_election=True)  # a refusal ends the watches of Go's client
        await caller.rights(max_age_ms=None)  # each request checks the rights themselves
        async with caller.streaming():
            checking = (
                asyncio.create_task(self._end_without_leader(caller)) if _requires_leader(call) else None
            )
            try:
                yield
            finally:
                if checking is not None:
                    checking.cancel()

    async def _end_without_leader(self, caller: Caller) -> None:
        while (left_s := self._leader_left_s()) > 0:  # noqa: ASYNC110 - silence has no event
            await asyncio.sleep(left_s)
        caller.end_stream(NO_LEADER.error())

    def _leader_left_s(self) -> float:
        """Return in how many seconds this node counts as cut off, unless it hears a leader."""
        service = self.node.service
        return (LEADER_SILENT_MS_MAX * service.timing.stretch - service.leader_silent_ms) / 1e3


def _token_of(call: PortCall) -> str:
    """Return a call's token. etcd's clients send it in one of two fields, with or without "Bearer"."""
    tokens = (str(value) for name, value in call.metadata if name in ("token", "authorization"))
    return next(tokens, "").strip().rpartition(" ")[2]


def _requires_leader(call: PortCall) -> bool:
    return ("hasleader", "true") in call.metadata


def _translate(method: Method, call: PortCall, refusal: Refusal) -> Status:
    return translate(refusal, is_stream=method.form is Form.STREAM, has_token=bool(_token_of(call)))


def _refuse(method: Method, call: PortCall, refusal: Refusal) -> None:
    call.finish(*_translate(method, call, refusal))
