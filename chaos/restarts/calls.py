"""Puts and gets in each protocol. Only the library sends a call again. All raise `CallError`."""

from __future__ import annotations

import base64
import http.client
import json
import queue
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import closing, contextmanager
from typing import Any, Protocol

import grpc
from typing_extensions import override

import raftstate
from chaos.live.clients import TRAILER
from chaos.restarts.notes import PIPELINE, Outcome, StreamEnd
from chaos.runner.tolerance import TIMEOUT_S
from raftstate.pb.etcd import rpc_pb2 as etcd
from raftstate.pb.v1 import common_pb2, kv_pb2, kv_pb2_grpc, pipeline_pb2, pipeline_pb2_grpc

UNAVAILABLE = "UNAVAILABLE"
_STATUSES = {status.value[0]: status.name for status in grpc.StatusCode}
_OPTIONS = (
    ("grpc.enable_http_proxy", 0),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 100),
)
_NOT_SENT = "failed to connect to all addresses"
_REFUSALS = "etcdserver: no leader", "etcdserver: too many requests"
"""etcd's errors for calls that are safe to send again."""


class CallError(Exception):
    """The error of a call or a stream. `status`: the name of gRPC's status, or of the library's error."""

    def __init__(self, outcome: Outcome, status: str, text: str) -> None:
        super().__init__(outcome, status, text)
        self.outcome, self.status, self.text = outcome, status, text

    def as_end(self, client: str, node: str, began_ns: int, *, was_served: bool) -> StreamEnd:
        """Return the note of a stream that has just ended with this error."""
        ended_ns = time.monotonic_ns()
        return StreamEnd(client, node, began_ns, ended_ns, was_served, self.outcome, self.status, self.text)


class Writer(Protocol):
    """A client that can put."""

    def put(self, key: str, value: int) -> None:
        """Return once the put is acknowledged."""


def open_channel(endpoint: str) -> grpc.Channel:
    """Return a channel with a connection of its own, which finds a restarted node soon."""
    return grpc.insecure_channel(endpoint, _OPTIONS)


def error_of_status(status: str, text: str) -> CallError:
    """Return the error for a status without our trailer."""
    if text.startswith(_NOT_SENT):
        return CallError("not sent", status, text)
    if text in _REFUSALS:
        return CallError("refused", status, text)
    is_cut_off = status == UNAVAILABLE and not text.startswith("etcdserver:")
    return CallError("cut off" if is_cut_off else "unknown", status, text)


def _error_of_ours(status: str, error: common_pb2.Error) -> CallError:
    is_refused = error.outcome == common_pb2.OUTCOME_NOT_APPLIED
    return CallError("refused" if is_refused else "unknown", status, error.message)


@contextmanager
def translating() -> Iterator[None]:
    """Turn the errors of gRPC, HTTP and the library into `CallError`."""
    try:
        yield
    except grpc.RpcError as error:
        trailer = dict(error.trailing_metadata() or ()).get(TRAILER)
        if isinstance(trailer, bytes):
            raise _error_of_ours(error.code().name, common_pb2.Error.FromString(trailer)) from error
        raise error_of_status(error.code().name, error.details() or "") from error
    except raftstate.RaftstateError as error:
        raise CallError(
            "refused" if error.definite else "unknown", type(error).__name__, str(error)
        ) from error
    except TimeoutError as error:
        raise CallError("unknown", "DEADLINE_EXCEEDED", "no answer") from error
    except (OSError, http.client.HTTPException) as error:
        outcome: Outcome = "not sent" if isinstance(error, ConnectionRefusedError) else "cut off"
        raise CallError(outcome, UNAVAILABLE, type(error).__name__) from error


class Library(Writer):
    """The Python client, which knows all nodes."""

    def __init__(self, store: raftstate.Client) -> None:
        self._store = store

    @override
    def put(self, key: str, value: int) -> None:
        with translating():
            self._store.put(key, b"%d" % value)

    def get(self, key: str) -> int | None:
        """Read a key linearizably."""
        with translating():
            pair = self._store.get(key)
        return None if pair is None else int(pair.value)


class Plain(Writer):
    """Our unary calls."""

    def __init__(self, channel: grpc.Channel) -> None:
        self._stub = kv_pb2_grpc.KVStub(channel)  # type: ignore[no-untyped-call]

    @override
    def put(self, key: str, value: int) -> None:
        with translating():
            self._stub.Put(kv_pb2.PutRequest(key=key.encode(), value=b"%d" % value), timeout=TIMEOUT_S)

    def get(self, key: str) -> int | None:
        """Read a key linearizably."""
        with translating():
            found = self._stub.Get(kv_pb2.GetRequest(key=key.encode()), timeout=TIMEOUT_S)
        return int(found.kv.value) if found.HasField("kv") else None


class Etcd(Writer):
    """etcd's calls over gRPC."""

    def __init__(self, channel: grpc.Channel) -> None:
        self._put = channel.unary_unary("/etcdserverpb.KV/Put", etcd.PutRequest.SerializeToString)
        self._range = channel.unary_unary(
            "/etcdserverpb.KV/Range", etcd.RangeRequest.SerializeToString, etcd.RangeResponse.FromString
        )

    @override
    def put(self, key: str, value: int) -> None:
        with translating():
            self._put(etcd.PutRequest(key=key.encode(), value=b"%d" % value), timeout=TIMEOUT_S)

    def get(self, key: str) -> int | None:
        """Read a key linearizably."""
        with translating():
            found = self._range(etcd.RangeRequest(key=key.encode()), timeout=TIMEOUT_S)
        return int(found.kvs[0].value) if found.kvs else None


class Gateway(Writer):
    """etcd's calls as JSON, on one connection at a time. Only one thread may use it."""

    def __init__(self, endpoint: str) -> None:
        self._connection = http.client.HTTPConnection(endpoint, timeout=TIMEOUT_S)

    @override
    def put(self, key: str, value: int) -> None:
        list(self.post("/v3/kv/put", {"key": to_base64(key), "value": to_base64(value)}))

    def get(self, key: str) -> int | None:
        """Read a key linearizably."""
        [found] = self.post("/v3/kv/range", {"key": to_base64(key)})
        return int(base64.b64decode(found["kvs"][0]["value"])) if "kvs" in found else None

    def post(self, path: str, request: object) -> Iterator[dict[str, Any]]:
        """Yield the messages of an answer."""
        try:
            with translating():
                self._connection.request("POST", path, json.dumps(request).encode())
                with closing(self._connection.getresponse()) as response:
                    for line in response:
                        yield _parse(line)
        except CallError:
            self.close()
            raise

    def close(self) -> None:
        """Close the connection. The next call opens another."""
        self._connection.close()


def to_base64(value: object) -> str:
    """Return a key or a value as the gateway takes it."""
    return base64.b64encode(str(value).encode()).decode()


def _parse(line: bytes) -> dict[str, Any]:
    message: dict[str, Any] = json.loads(line)
    error = message.get("error")
    if isinstance(error, dict):  # that of a stream
        raise error_of_status(_STATUSES[error["grpc_code"]], error["message"])
    if error is not None:
        raise error_of_status(_STATUSES[message["code"]], error)
    return message


class Pipeline:
    """Our write stream, which several threads share. A put opens a new stream if the last one has ended.

    The status of a stream counts for all commands that it has left unanswered.
    """

    def __init__(self, channel: grpc.Channel, node: str, note: Callable[[StreamEnd], None]) -> None:
        self._stub = pipeline_pb2_grpc.PipelineStub(channel)  # type: ignore[no-untyped-call]
        self._node, self._note = node, note
        self._lock = threading.Lock()
        self._batches: queue.SimpleQueue[pipeline_pb2.CommandBatch | None] | None = None
        self._open: dict[int, Future[None]] = {}

    def put(self, key: str, value: int) -> None:
        """See `Writer`. The value is also the command's serial."""
        command = pipeline_pb2.Command(serial=value, put={"key": key.encode(), "value": b"%d" % value})
        with self._lock:
            if self._batches is None:
                self._batches = queue.SimpleQueue()
                threading.Thread(target=self._stream, args=(self._batches,), daemon=True).start()
            answer = self._open[value] = Future()
            self._batches.put(
                pipeline_pb2.CommandBatch(commands=[command], timeout_ms=int(TIMEOUT_S * 1_000))
            )
        with translating():
            answer.result(TIMEOUT_S)

    def _stream(self, batches: queue.SimpleQueue[pipeline_pb2.CommandBatch | None]) -> None:
        began_ns, was_served = time.monotonic_ns(), False
        end = CallError("unknown", "OK", "the stream has ended without an error")
        try:
            with translating():
                for reply in self._stub.Write(iter(batches.get, None)):
                    was_served = True
                    self._answer(reply)
        except CallError as error:
            end = error
        self._note(end.as_end(PIPELINE, self._node, began_ns, was_served=was_served))
        with self._lock:
            batches.put(None)
            unanswered, self._open, self._batches = self._open, {}, None
        for answer in unanswered.values():
            answer.set_exception(CallError(end.outcome, end.status, end.text))

    def _answer(self, reply: pipeline_pb2.BatchReply) -> None:
        with self._lock:
            for serial in reply.serials:
                self._open.pop(serial).set_result(None)
            for each in reply.answers:
                answer = self._open.pop(each.serial)
                if each.HasField("error"):
                    answer.set_exception(
                        _error_of_ours(common_pb2.ErrorCode.Name(each.error.code), each.error)
                    )
                else:
                    answer.set_result(None)
