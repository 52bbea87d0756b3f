"""Makes one call through each of a node's three ports. Large answers are only measured, because parsing them
would make the clients slower than the node.
"""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress
from functools import lru_cache

import grpc
from google.protobuf import json_format

from raftstate.client.connection.tcp_streams import open_stream
from raftstate.pb.v1 import common_pb2, kv_pb2, pipeline_pb2
from raftstate.protocol.framing import Kind, opening
from raftstate.server.rpc.etcd.methods import Form
from tests.system.memory.cases import UPLOADS, Caller, Case
from tests.system.memory.methods import ETCDS, OWN_STREAMS

ANSWERED, REFUSED, LATE, UNKNOWN, ENDED = "answered", "refused", "late", "unknown", "ended"
"""Outcomes. A refusal is definite, and for lack of room. A call is ended if its stream breaks."""
_BY_STATUS = {
    "RESOURCE_EXHAUSTED": REFUSED,
    "DEADLINE_EXCEEDED": LATE,
    "UNKNOWN": UNKNOWN,
    "CANCELLED": ENDED,
}
_REPLIES = {"KV/Read": kv_pb2.ReadReply, "Pipeline/Write": pipeline_pb2.BatchReply}
CONNECTIONS = 100
"""The callers over gRPC share this many."""


def _short_name(case: Case) -> str:
    return case.path.removeprefix("/raftstate.v1.")


@lru_cache(maxsize=1)
def _serialized(case: Case, caller: Caller | None, timeout_s: float) -> bytes:
    request = case.request(caller)
    if _short_name(case) in _REPLIES:
        return (
            request.SerializeToString() + type(request)(timeout_ms=int(timeout_s * 750)).SerializeToString()
        )
    return request.SerializeToString()


@lru_cache(maxsize=1)
def _as_json(case: Case, caller: Caller | None) -> bytes:
    body = json.dumps(json_format.MessageToDict(case.request(caller)))
    path = ETCDS[case.path].json_path
    return f"POST /v3/{path} HTTP/1.1\r\nHost: node\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()


def _key(case: Case, caller: Caller) -> Caller | None:
    """All callers of an upload share its bytes."""
    return None if case in UPLOADS else caller


def _outcome_in(case: Case, raw: bytes) -> str | None:
    """Return the outcome that a stream's message shows; None: more messages must come."""
    if _short_name(case) not in _REPLIES or len(raw) >= max(case.answer_bytes, 1 << 20):
        return ANSWERED if len(raw) >= case.answer_bytes else None
    answers = _REPLIES[_short_name(case)].FromString(raw).answers
    if not answers or not answers[0].HasField("error"):
        return "small answer" if case.answer_bytes else ANSWERED
    error = answers[0].error
    if error.outcome == common_pb2.OUTCOME_UNKNOWN:
        return UNKNOWN
    return REFUSED if error.code == common_pb2.ERROR_CODE_RESOURCE_EXHAUSTED else error.message


class GrpcDoor:
    name = "grpc"

    def __init__(self, endpoint: str) -> None:
        options = [("grpc.max_receive_message_length", -1), ("grpc.use_local_subchannel_pool", 1)]
        self._channels = [grpc.aio.insecure_channel(endpoint, options) for _ in range(CONNECTIONS)]

    def takes(self, _case: Case) -> bool:
        return True

    async def call(self, case: Case, caller: Caller, timeout_s: float, *, reads: bool) -> str:
        method = self._channels[caller.number % CONNECTIONS].unary_stream(case.path)
        call, size_bytes = method(_serialized(case, _key(case, caller), timeout_s), timeout=timeout_s), 0
        try:
            if not reads:
                await asyncio.sleep(timeout_s)
                return LATE
            async for raw in call:
                size_bytes += len(raw)
                if outcome := ANSWERED if size_bytes >= case.answer_bytes > 0 else _outcome_in(case, raw):
                    return outcome
        except grpc.aio.AioRpcError as error:
            return _BY_STATUS.get(error.code().name) or f"{error.code().name}: {error.details()}"
        except asyncio.CancelledError:
            if asyncio.current_task().cancelling():
                raise
            return ENDED
        finally:
            call.cancel()
        return "small answer"

    async def close(self) -> None:
        await asyncio.gather(*(channel.close() for channel in self._channels))


class TcpDoor:
    name = "tcp"

    def __init__(self, port: int, token: int) -> None:
        self._port, self._token = port, token

    def takes(self, case: Case) -> bool:
        return _short_name(case) in OWN_STREAMS

    async def call(self, case: Case, caller: Caller, timeout_s: float, *, reads: bool) -> str:
        frames = await open_stream(opening(self._token, _short_name(case)), host="127.0.0.1", port=self._port)
        if frames is None:
            return ENDED
        try:
            frames.send(Kind.MESSAGE, _serialized(case, _key(case, caller), timeout_s))
            if not reads:
                frames._transport.pause_reading()
            async with asyncio.timeout(timeout_s):
                while (frame := await frames.receive()) is not None and frame.kind == Kind.MESSAGE:
                    if outcome := _outcome_in(case, frame.body):
                        return outcome
        except TimeoutError:
            return LATE
        finally:
            frames.abort()
        return ENDED


class JsonDoor:
    name = "json"

    def __init__(self, port: int) -> None:
        self._port = port

    def takes(self, case: Case) -> bool:
        return case.path in ETCDS

    async def call(self, case: Case, caller: Caller, timeout_s: float, *, reads: bool) -> str:
        reader, writer = await asyncio.open_connection("127.0.0.1", self._port, limit=1 << 20)
        try:
            writer.write(_as_json(case, _key(case, caller)))
            with suppress(ConnectionError):
                async with asyncio.timeout(timeout_s):
                    await asyncio.sleep(0 if reads else 2 * timeout_s)
                    return await self._read(reader, case, is_stream=ETCDS[case.path].form is Form.STREAM)
        except TimeoutError:
            return LATE
        finally:
            writer.transport.abort()
        return ENDED

    async def _read(self, reader: asyncio.StreamReader, case: Case, *, is_stream: bool) -> str:
        data = await reader.read(1 << 20)
        size_bytes, status = len(data), data[9:12].decode()
        if status != "200":
            return {"429": REFUSED, "": ENDED}.get(status) or f"HTTP {status}: {data[-100:]!r}"
        while size_bytes < case.answer_bytes * (4 / 3 if case.answer_bytes > 1 << 20 else 1):
            if not is_stream and (b"Content-Length" in data[:200] or data.endswith(b"\r\n0\r\n\r\n")):
                return "small answer"
            if not (data := await reader.read(1 << 20)):
                return ENDED
            size_bytes += len(data)
        return ANSWERED
