"""A request of the JSON gateway, as a call of the port."""

from __future__ import annotations

import asyncio
import json
import math
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable
from http import HTTPStatus
from itertools import chain

from grpc import StatusCode
from typing_extensions import override

from raftstate.errors import InvalidArgumentError
from raftstate.pb.etcd import rpc_pb2 as pb
from raftstate.server.node.eager import Eager
from raftstate.server.rpc.etcd import json_codec
from raftstate.server.rpc.etcd.errors import Status
from raftstate.server.rpc.etcd.http import HttpConnection
from raftstate.server.rpc.etcd.methods import Form, Method
from raftstate.server.rpc.etcd.serving import LOGIN_BYTES_MAX
from raftstate.server.rpc.etcd.stream import REQUEST_BYTES_MAX
from raftstate.server.rpc.loop_budget import LoopBudget
from raftstate.server.rpc.port.call import Metadata, PortCall, Received

BODY_BYTES_MAX = REQUEST_BYTES_MAX * 3 // 2
"""base64 adds a third."""
STEP_PIECES = 1_024
STEP_BYTES = 256 << 10
"""An answer is converted in steps of at most about this size."""
_PARSE_BYTES = 16
"""Parsing this much JSON may take as long as converting a pair."""
NOT_ALLOWED = Status(StatusCode.UNIMPLEMENTED, "Method Not Allowed")
_HTTP_STATUS = {
    StatusCode.INVALID_ARGUMENT: HTTPStatus.BAD_REQUEST,
    StatusCode.OUT_OF_RANGE: HTTPStatus.BAD_REQUEST,
    StatusCode.FAILED_PRECONDITION: HTTPStatus.BAD_REQUEST,
    StatusCode.UNAUTHENTICATED: HTTPStatus.UNAUTHORIZED,
    StatusCode.PERMISSION_DENIED: HTTPStatus.FORBIDDEN,
    StatusCode.NOT_FOUND: HTTPStatus.NOT_FOUND,
    StatusCode.RESOURCE_EXHAUSTED: HTTPStatus.TOO_MANY_REQUESTS,
    StatusCode.UNIMPLEMENTED: HTTPStatus.NOT_IMPLEMENTED,
    StatusCode.UNAVAILABLE: HTTPStatus.SERVICE_UNAVAILABLE,
}


def compact_json(content: object) -> bytes:
    """Return JSON without spaces, as etcd writes it."""
    return json.dumps(content, separators=(",", ":")).encode()


async def send_error(http: HttpConnection, status: Status, *, is_stream: bool = False) -> None:
    """Send an error in the form of etcd's gateway."""
    code = status.code.value[0]
    http_status = _HTTP_STATUS.get(status.code, HTTPStatus.INTERNAL_SERVER_ERROR)
    if status == NOT_ALLOWED:
        http_status = HTTPStatus.METHOD_NOT_ALLOWED
    if is_stream:
        error = {"grpc_code": code, "http_code": http_status, "message": status.text}
        body = compact_json({"error": error | {"http_status": http_status.phrase}}) + b"\n"
    else:
        body = compact_json({"error": status.text, "code": code, "message": status.text})
    await (http.send_chunk(body) if http.is_answering else http.respond(http_status, body))


class JsonCall(PortCall):
    """Implements `PortCall`. `offset`: the distance from each member's port for clients to its gateway."""

    def __init__(
        self, http: HttpConnection, method: Method, metadata: Metadata, loop_budget: LoopBudget, offset: int
    ) -> None:
        self.path = method.path
        self.peer = http.peer
        self.metadata = metadata
        self.on_closed: Callable[[bool], object] = lambda _: None
        self._http = http
        self._method = method
        self._loop_budget = loop_budget
        self._offset = offset
        self._is_stream = method.form is Form.STREAM
        self._requests: deque[bytes] | None = None
        self._is_within_message = False
        self.may_be_cancelled = False
        self._reading: Eager | None = None
        self._end: asyncio.Future[tuple[Status, bytes | None]] = asyncio.get_running_loop().create_future()

    async def wait_and_end(self) -> None:
        """Wait until the handler finishes the call, and send its last message or its error."""
        try:
            status, message = await self._end
            while self._reading is not None:  # the connection can't be read by two at once
                self._reading.cancel()
                await asyncio.sleep(0)
            if self._is_within_message:
                raise ConnectionResetError("the call has ended within a message")
            if message is not None:
                self._http.memory.add(len(message))
                await self.write(message)
            if status.code is not StatusCode.OK:
                await send_error(self._http, status, is_stream=self._is_stream)
        finally:
            if self._reading is not None:
                self._reading.cancel()
            on_closed, self.on_closed = self.on_closed, lambda _: None
            on_closed(self._end.cancelled())

    @property
    @override
    def is_open(self) -> bool:
        return not self._end.done()

    @override
    def remaining_s(self) -> None:
        """HTTP has no deadlines."""

    @override
    def until_spent_s(self, _fraction: float, /) -> float:
        """HTTP has no deadlines."""
        return math.inf

    @override
    def has_tls(self) -> bool:
        return self._http.has_tls

    @override
    def certificate_name(self) -> str:
        return self._http.certificate_name

    @override
    def receive(self, done: Callable[[Received], None]) -> None:
        """As in etcd, a stream's requests all come before its first answer."""

        def ended(_reading: Eager, raw: bytes | None, error: BaseException | None) -> None:
            self._reading = None
            if error is not None and not isinstance(error, Exception):
                error = ConnectionResetError("the call has ended")
            done(raw if error is None else error)

        self._reading = Eager(self._read(), ended)
        self._reading.step()

    async def _read(self) -> bytes | None:
        if self._requests is None:
            body = await self._http.read_body(
                LOGIN_BYTES_MAX if self._method.form is Form.LOGIN else BODY_BYTES_MAX
            )
            await self._loop_budget.spend(len(body) // _PARSE_BYTES)
            self._requests = deque(json_codec.parse(self._method.request, body))
            if len(self._requests) > 1 and not self._is_stream:
                raise InvalidArgumentError(f"expected one object of JSON, got {len(self._requests)}")
        else:
            await asyncio.sleep(0)  # a body may have thousands of requests
        return self._requests.popleft() if self._requests else None

    @override
    def watch(self) -> None:
        """Do nothing. The gateway watches each connection."""

    @override
    def send_headers(self, *, at_once: bool = True) -> None:
        """Do nothing. The head leaves with the first message, so that an early error gets its HTTP status."""

    @override
    async def write(self, message: bytes) -> None:
        """Each message of a stream is one chunk, because some clients parse chunks alone."""
        http = self._http
        self._is_within_message = True
        if self._method.response is pb.MembersResponse:
            message = self._with_gateways(message)
        if len(message) <= STEP_BYTES:
            body = b"".join([step async for step in self._encode(message)])
            await (http.send_chunk(body) if self._is_stream else http.respond(HTTPStatus.OK, body))
        elif self._is_stream:
            size_bytes = sum([len(step) async for step in self._encode(message)])
            await http.send_large_chunk(size_bytes, self._encode(message))
        else:
            async for step in self._encode(message):
                await http.send_chunk(step)
        self._is_within_message = False

    async def _encode(self, message: bytes) -> AsyncIterator[bytes]:
        pieces: Iterable[str] = json_codec.encode(self._method.response, message)
        if self._is_stream:
            pieces = chain(['{"result":'], pieces, ["}\n"])
        step = list[str]()
        size_bytes = 0
        for piece in pieces:
            if len(step) == STEP_PIECES or size_bytes >= STEP_BYTES:
                yield "".join(step).encode()
                step = []
                size_bytes = 0
                await self._loop_budget.spend(STEP_PIECES)
            step.append(piece)
            size_bytes += len(piece)
        yield "".join(step).encode()

    def _with_gateways(self, message: bytes) -> bytes:
        """Name the members' gateways instead of their gRPC ports, because clients connect to them."""
        response = pb.MembersResponse.FromString(message)
        for member in response.members:
            host, _, port = member.clientURLs[0].rpartition(":")
            member.clientURLs[0] = f"{host}:{int(port) + self._offset}"
        return response.SerializeToString()

    @override
    def finish(
        self,
        status: StatusCode = StatusCode.OK,
        details: str = "",
        _trailers: Metadata = (),
        /,
        *,
        message: bytes | None = None,
    ) -> None:
        if self.is_open:
            self._end.set_result((Status(status, details), message))

    @override
    def cancel(self, _status: tuple[StatusCode, str] | None = None, /) -> None:
        self._http.abort()
