"""Adds etcd's methods to a port. Their calls take the same turns as ours, and have the same budgets."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable
from contextvars import Context
from functools import partial
from weakref import WeakValueDictionary

from google.protobuf.message import Message
from grpc import StatusCode

from raftstate.errors import ClosedError, DeadlineError, RaftstateError
from raftstate.pb.etcd import rpc_pb2 as pb
from raftstate.server.machine.types import Code
from raftstate.server.node.eager import need_task
from raftstate.server.rpc.access import Caller
from raftstate.server.rpc.etcd.errors import NO_LEADER, TIMED_OUT, TOO_LARGE, code_of, translate
from raftstate.server.rpc.etcd.methods import Form, Method, methods_of, refused_methods
from raftstate.server.rpc.etcd.node import RETRY_S, Node
from raftstate.server.rpc.etcd.stream import EtcdStream, parse_request
from raftstate.server.rpc.meter import CallKind, Meter
from raftstate.server.rpc.port.call import Metadata, PortCall, read
from raftstate.server.rpc.port.core import Call
from raftstate.server.rpc.port.serving import Handlers, Route, Work, time_to_answer_s
from raftstate.server.rpc.port.streams import CallStream
from raftstate.server.rpc.refusals import Refusal
from raftstate.server.rpc.watch import LEADER_SILENT_MS_MAX

OPERATORS_PATHS = ("/etcdserverpb.Cluster/", "/etcdserverpb.Maintenance/", "/etcdserverpb.Auth/")
URGENT_PATHS = (*OPERATORS_PATHS, "/etcdserverpb.Lease/LeaseKeepAlive")
LOGIN_BYTES_MAX = 4 << 10
LOGIN_S_MAX = 5.0
"""Anybody may log in, so that request must be small and prompt."""
LOGIN_READS_MAX = 16
"""gRPC takes a whole request before its size can be checked. A connection gets one of these slots."""
_REQUIRES_LEADER = "hasleader", "true"


class EtcdHandlers:
    """Serves etcd's methods on `port`."""

    def __init__(self, port: Handlers, node: Node, meter: Meter) -> None:
        self._port = port
        self.node = node
        self._meter = meter
        self._login_reads = asyncio.Semaphore(LOGIN_READS_MAX)
        self._login_lines: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self.methods = [*methods_of(self.node), *refused_methods()]
        for method in self.methods:
            _, service, name = method.path.split("/")
            is_stream = method.form is Form.STREAM
            kind = CallKind(service, name, "bidi_stream" if is_stream else "unary")
            begin = {Form.STREAM: self._stream, Form.LOGIN: self._log_in}.get(method.form, self._begin)
            answer = self._answer_as_stream if method.form is Form.WAITING else self._answer
            route = Route(
                partial(begin, method),
                None if is_stream else partial(answer, method),
                _token_in,
                partial(_refuse, method),
                _break,
                kind,
                is_urgent=method.path.startswith(URGENT_PATHS),
                needs_room=not method.path.startswith(OPERATORS_PATHS),
            )
            port.add(method.path, route)

    def _begin(self, _method: Method, call: PortCall, caller: Caller) -> Work | None:
        if _REQUIRES_LEADER in call.metadata and self.node.service.driver.stalls.doubts_leader():
            return self._answer_with_leader(call, caller)
        return None

    async def _answer_with_leader(self, call: PortCall, caller: Caller) -> Message | bytes | None:
        await self._require_leader(waits_for_election=False)
        return await self._port.read_and_answer(call, caller)

    async def _log_in(self, method: Method, call: PortCall, caller: Caller) -> Message | bytes | None:
        if _REQUIRES_LEADER in call.metadata:
            await self._require_leader(waits_for_election=True)  # a stream may be about to resume
        return await self._answer(method, call, caller, await self._login_request(call))

    def _answer(self, method: Method, call: PortCall, _caller: Caller, raw: bytes) -> Work:
        answering = method.handler(parse_request(method.request, raw), self._timeout_s(call))
        if method.response is pb.MembersResponse and call.has_tls():
            return _with_https(answering)
        return answering

    def _timeout_s(self, call: PortCall) -> float:
        remaining_s = call.remaining_s()
        timeout_s = self.node.timeout_s
        return timeout_s if remaining_s is None else min(timeout_s, time_to_answer_s(remaining_s))

    async def _answer_as_stream(self, method: Method, call: PortCall, caller: Caller, raw: bytes) -> Message:
        request = parse_request(method.request, raw)
        timeout_s = self._timeout_s(call)
        del raw  # it may be large, and the call may wait for ever
        call.watch()  # a caller that has gone must not get a lock
        await self._admit_stream(call, caller)
        caller.is_in_line = True
        with caller.streaming():
            caller.memory.add(request.ByteSize())
            caller.end_upload()  # others need their turn
            response: Message = await method.handler(request, timeout_s)
        return response

    async def _require_leader(self, *, waits_for_election: bool) -> None:
        """Raise if there is no leader. Wait while that is in doubt, or a write's outcome would be unknown."""
        service = self.node.service
        deadline_s = time.monotonic() + self._leader_left_s()
        while service.driver.stalls.doubts_leader():
            if time.monotonic() >= deadline_s or not (service.leader_id or waits_for_election):
                raise NO_LEADER.error()
            await asyncio.sleep(RETRY_S)

    async def _login_request(self, call: PortCall) -> bytes:
        if not isinstance(call, Call):  # the gateway limits the size and the time by itself
            raw = await read(call) or b""
        else:
            await need_task()
            line = self._login_lines.setdefault(call.peer, asyncio.Lock())
            try:
                async with asyncio.timeout(LOGIN_S_MAX), line, self._login_reads:
                    raw = await read(call) or b""
            except TimeoutError:
                raise DeadlineError("the login has not arrived in time") from None
        self._meter.received_bytes += len(raw)
        if len(raw) > LOGIN_BYTES_MAX:
            raise TOO_LARGE.error()
        return raw

    async def _stream(self, method: Method, call: PortCall, caller: Caller) -> None:
        await self._admit_stream(call, caller)
        try:
            with caller.streaming():
                # Some clients wait for them before they send. Go's opens a stream for a single renewal.
                call.send_headers(at_once=method.response is not pb.LeaseResponse)
                await method.handler(EtcdStream(CallStream(call, self._meter, caller.memory), caller))
        except RaftstateError as error:
            if code_of(error) != Code.UNAUTHENTICATED:
                raise
            # The client may have a password that it didn't need so far. If not, its next stream is refused.
            raise ClosedError("the users have changed; log in again") from error

    async def _admit_stream(self, call: PortCall, caller: Caller) -> None:
        requires_leader = _REQUIRES_LEADER in call.metadata
        if requires_leader:
            await self._require_leader(waits_for_election=True)  # a refusal ends the watches of Go's client
        await caller.rights(max_age_ms=None)  # each request checks the rights themselves
        if requires_leader:
            self._check_leader_in(0, caller)

    def _check_leader_in(self, delay_s: float, caller: Caller) -> None:
        """End a stream when this node is cut off. Silence has no event, so a timer looks for it."""
        loop = asyncio.get_running_loop()  # a cancelled timer keeps its context, which would keep the caller
        caller.timer = loop.call_later(delay_s, self._check_leader, caller, context=Context())

    def _check_leader(self, caller: Caller) -> None:
        if (left_s := self._leader_left_s()) > 0:
            self._check_leader_in(left_s, caller)
        else:
            caller.end_stream(NO_LEADER.error())

    def _leader_left_s(self) -> float:
        """Return in how many seconds this node counts as cut off, unless it hears a leader."""
        service = self.node.service
        return (LEADER_SILENT_MS_MAX * service.timing.stretch - service.leader_silent_ms) / 1e3


async def _with_https(answering: Awaitable[pb.MembersResponse]) -> pb.MembersResponse:
    """Change the members' URLs for a client with TLS. While TLS is optional, a node has both kinds."""
    response = await answering
    for member in response.members:
        for urls in member.peerURLs, member.clientURLs:
            urls[0] = urls[0].replace("http:", "https:", 1)
    return response


def _token_in(metadata: Metadata) -> str:
    """Return a call's token. etcd's clients send it in one of two fields, with or without "Bearer"."""
    for name, value in metadata:
        if name in ("token", "authorization"):
            return str(value).strip().rpartition(" ")[2]
    return ""


def _break(call: PortCall) -> None:
    call.cancel(TIMED_OUT)  # after CANCELLED, etcd's clients would not resume their watches


def _refuse(method: Method, call: PortCall, refusal: Refusal) -> StatusCode:
    is_resumed = method.form in (Form.STREAM, Form.LOGIN)
    status = translate(refusal, is_resumed=is_resumed, has_token=bool(_token_in(call.metadata)))
    call.finish(*status)
    return status.code
