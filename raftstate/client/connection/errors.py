"""Converts errors on the wire to those of `raftstate.errors`.

A write only counts as *not applied* if the answer says so. An answer without raftstate's own error says
nothing about the outcome of a write.
"""

from __future__ import annotations

import asyncio
import ssl

import grpc
import grpc.aio

from raftstate.errors import (
    ClosedError,
    ConflictError,
    DataLossError,
    DeadlineError,
    FailedPreconditionError,
    IndefiniteError,
    InvalidArgumentError,
    InvariantError,
    LeaseNotFoundError,
    NeededKeyMissingError,
    NoLeaderError,
    OutOfRangeError,
    PermissionDeniedError,
    RaftstateError,
    ResourceExhaustedError,
    SessionExpiredError,
    UnauthenticatedError,
    UnimplementedError,
    WrongClusterError,
)
from raftstate.pb.v1 import common_pb2

TRAILER = "raftstate-error-bin"

_NOT_CONNECTED = "failed to connect"
"""gRPC's message begins like this if it could not connect, but not if an existing connection broke."""
_SILENT = ("timed out", "tcp handshaker shutdown")
"""Such a message contains one of these if the host did not answer at all."""
_NO_CLIENT_PORT = ("HTTP/2", "Connection reset", "Socket closed")
"""Such a message contains one of these if the peer accepted the connection but does not speak gRPC."""
_NO_GRPC = "Received http2 header with status"
"""gRPC's message for a web server."""
_OWN_FAILURE = "Internal error from Core"
"""grpc.aio's message, with status INTERNAL, for a request that can't be sent because the connection is gone.
No node has answered.
"""
_HINT = "; this may not be a client port"

_CLASS_OF_CODE: dict[int, type[RaftstateError]] = {
    common_pb2.ERROR_CODE_INVALID: InvalidArgumentError,
    common_pb2.ERROR_CODE_RESOURCE_EXHAUSTED: ResourceExhaustedError,
    common_pb2.ERROR_CODE_OUT_OF_RANGE: OutOfRangeError,
    common_pb2.ERROR_CODE_CONFLICT: ConflictError,
    common_pb2.ERROR_CODE_NO_LEADER: NoLeaderError,
    common_pb2.ERROR_CODE_UNKNOWN_OUTCOME: IndefiniteError,
    common_pb2.ERROR_CODE_SESSION_EXPIRED: SessionExpiredError,
    common_pb2.ERROR_CODE_WRONG_CLUSTER: WrongClusterError,
    common_pb2.ERROR_CODE_DATA_LOSS: DataLossError,
    common_pb2.ERROR_CODE_UNIMPLEMENTED: UnimplementedError,
    common_pb2.ERROR_CODE_LEASE_NOT_FOUND: LeaseNotFoundError,
    common_pb2.ERROR_CODE_NEEDED_KEY_MISSING: NeededKeyMissingError,
    common_pb2.ERROR_CODE_UNAUTHENTICATED: UnauthenticatedError,
    common_pb2.ERROR_CODE_PERMISSION_DENIED: PermissionDeniedError,
}

_CLASS_OF_STATUS: dict[grpc.StatusCode, type[RaftstateError]] = {
    grpc.StatusCode.INVALID_ARGUMENT: InvalidArgumentError,
    grpc.StatusCode.RESOURCE_EXHAUSTED: ResourceExhaustedError,
    grpc.StatusCode.OUT_OF_RANGE: OutOfRangeError,
    grpc.StatusCode.UNAVAILABLE: NoLeaderError,
    grpc.StatusCode.UNIMPLEMENTED: UnimplementedError,
    grpc.StatusCode.DATA_LOSS: DataLossError,
    grpc.StatusCode.DEADLINE_EXCEEDED: DeadlineError,
    grpc.StatusCode.PERMISSION_DENIED: PermissionDeniedError,
    grpc.StatusCode.CANCELLED: NoLeaderError,
}


class RpcFailure(Exception):  # noqa: N818  # internal: converted to one of the users' errors
    """A failed unary call: its gRPC status and message, and raftstate's own error if the node sent one."""

    def __init__(
        self, address: str, status: grpc.StatusCode, text: str, error: common_pb2.Error | None
    ) -> None:
        super().__init__(f"{address}: {text}")
        self.address = address
        self.status = status
        self.text = text
        self.error = error
        self.advice = ""
        """What a person can do if the node stays silent."""

    @classmethod
    def of(cls, address: str, failure: grpc.aio.AioRpcError) -> RpcFailure:
        """Return the failure reported by gRPC, including the trailer."""
        if failure.details() == _OWN_FAILURE:
            return cls(address, grpc.StatusCode.UNAVAILABLE, "the connection broke", None)
        error = None
        for name, value in failure.trailing_metadata() or ():
            if name == TRAILER:
                error = common_pb2.Error.FromString(value)
        return cls(address, failure.code(), _brief(failure), error)

    def as_error(self, *, write: bool) -> RaftstateError:
        """Convert it to the error to raise.

        `write`: if the node sent no error, the outcome is unknown.
        """
        if self.error is not None:
            return as_error(self.error)
        message = f"{self.address} answered {self.status.name}: {self.text}"
        if write:
            return IndefiniteError(f"{message}; whether it was done is unknown")
        return _CLASS_OF_STATUS.get(self.status, RaftstateError)(message)


class TlsFailure(RpcFailure):
    """TLS prevented a connection to a node, because of certificates or because one side does not use TLS. The
    text says what to do.
    """


def may_be_tls(failure: RpcFailure, *, speaks_tls: bool) -> bool:
    """Return whether TLS may be the reason for a failed call. It is not the reason if an existing connection
    broke, or if the host is silent.

    `speaks_tls`: whether this client uses TLS. Then gRPC's message may not mention it, because it describes
    only the last of the host's addresses.
    """
    cause = failure.__cause__
    if not isinstance(cause, grpc.aio.AioRpcError):
        return isinstance(cause, ssl.SSLError)
    text = cause.details() or ""
    if not text.startswith(_NOT_CONNECTED) or _is_silent(text):
        return False
    return speaks_tls or _is_no_client_port(text)


def as_error(error: common_pb2.Error) -> RaftstateError:
    """Convert a node's error to an exception."""
    kind = _CLASS_OF_CODE.get(error.code, FailedPreconditionError)
    if not refuses(error):
        kind = IndefiniteError
    return kind(error.message, field=error.field, detail=detail_of(error))


def as_indefinite(error: common_pb2.Error) -> IndefiniteError:
    """Return the error for a write if one copy was refused, but the outcome of another copy is unknown."""
    return IndefiniteError(
        "the write was sent more than once; the last copy was refused, but an earlier one may have been"
        f" applied (the refusal: {error.message})",
        field=error.field,
        detail=detail_of(error),
    )


def refuses(error: common_pb2.Error) -> bool:
    """Whether this copy of the request certainly was not applied and never will be."""
    return error.outcome == common_pb2.OUTCOME_NOT_APPLIED


def passes(error: common_pb2.Error) -> bool:
    """Whether the same request may succeed later or on another node, and can safely be repeated in its
    session.
    """
    # Without a code, the node failed in an unexpected way or ran out of time.
    return not refuses(error) or error.code in (
        common_pb2.ERROR_CODE_NO_LEADER,
        common_pb2.ERROR_CODE_UNSPECIFIED,
    )


def is_crowded_out(error: common_pb2.Error) -> bool:
    """Whether a node had no room to accept a request. The state machine uses the same code in answers, but
    without a term.
    """
    return error.code == common_pb2.ERROR_CODE_RESOURCE_EXHAUSTED and error.term > 0


def detail_of(error: common_pb2.Error) -> dict[str, object]:
    """Return the facts in an error, without the unknown ones."""
    known = {
        "code": common_pb2.ErrorCode.Name(error.code).removeprefix("ERROR_CODE_"),
        "term": error.term,
        "leader_id": error.leader_id,
        "leader_address": error.leader_address,
        "leader_silent_ms": error.leader_silent_ms,
        "compacted_revision": error.compacted_revision,
    }
    return {name: value for name, value in known.items() if value}


def error_of_ended(task: asyncio.Task[None], what: str) -> RaftstateError:
    """Return the error for those who wait for a client's background task that has ended too early: because of
    a bug, which asyncio logs, or because somebody has cancelled all tasks of the loop.
    """
    error = None if task.cancelled() else task.exception()
    if error is None:
        return ClosedError("the client's task was cancelled from outside")
    task.get_loop().call_exception_handler(
        {"message": f"raftstate: the {what} failed; this is a bug", "exception": error, "task": task}
    )
    return InvariantError(f"the client's {what} failed; this is a bug: {error!r}")


def _brief(failure: grpc.aio.AioRpcError) -> str:
    """Return the operating system's part of gRPC's message, such as "Connection refused (111)"."""
    text: str = failure.details() or failure.code().name
    if _is_silent(text):
        return "no answer"
    hint = _HINT if _is_no_client_port(text) else ""
    if failure.code() is grpc.StatusCode.UNAVAILABLE and "last error: " in text:
        text = text.rpartition(": ")[2]
    return text + hint


def _is_silent(text: str) -> bool:
    """Return whether gRPC's message says that the host did not answer at all."""
    return text.startswith(_NOT_CONNECTED) and any(sign in text for sign in _SILENT)


def _is_no_client_port(text: str) -> bool:
    """Return whether gRPC's message suggests that something else than a node listens at the address."""
    is_closed = text.startswith(_NOT_CONNECTED) and any(sign in text for sign in _NO_CLIENT_PORT)
    return is_closed or _NO_GRPC in text
