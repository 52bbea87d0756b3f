"""Converts errors on the wire to those of `raftstate.errors`.

A write only counts as not applied if the answer says so. An answer without raftstate's own error says
nothing about the outcome of a write.
"""

from __future__ import annotations

import asyncio
import re
from enum import Enum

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
from raftstate.protocol.limits import FILES_FIELD, MEMORY_FIELD

TRAILER = "raftstate-error-bin"


class StatusCode(Enum):
    """gRPC's status codes. All engines report failures by them, and most don't need to load gRPC."""

    OK = 0
    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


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

_CLASS_OF_STATUS: dict[StatusCode, type[RaftstateError]] = {
    StatusCode.INVALID_ARGUMENT: InvalidArgumentError,
    StatusCode.RESOURCE_EXHAUSTED: ResourceExhaustedError,
    StatusCode.OUT_OF_RANGE: OutOfRangeError,
    StatusCode.UNAVAILABLE: NoLeaderError,
    StatusCode.UNIMPLEMENTED: UnimplementedError,
    StatusCode.DATA_LOSS: DataLossError,
    StatusCode.DEADLINE_EXCEEDED: DeadlineError,
    StatusCode.PERMISSION_DENIED: PermissionDeniedError,
    StatusCode.UNAUTHENTICATED: UnauthenticatedError,
    StatusCode.CANCELLED: NoLeaderError,
}


_HTTP_STATUS = re.compile(r"Received (?:http2 header with status: |:status = ')(\d{3})")
"""grpcio and grpclib report the answer of a proxy or a web server with these words."""
_PASSING_HTTP_STATUSES = (408, 429, 499, 500, 502, 503, 504)
"""Traefik answers 500 if a node dies during a call, and 499 if it has ended the call itself."""
_RESETS = ("RST_STREAM", "Stream removed", "Missing grpc-status")
"""Their messages contain one of these if a call was cut off before its status."""
SIZE_ADVICE = "raise the proxy's limit of size; nginx needs `client_max_body_size 0`"


class RpcFailure(Exception):  # noqa: N818  # internal: converted to one of the users' errors
    """A failed unary call: its gRPC status and message, and raftstate's own error if the node sent one.

    `status`: a `StatusCode`, or the code of that name in grpcio or grpclib.
    """

    def __init__(self, address: str, status: Enum, text: str, error: common_pb2.Error | None) -> None:
        super().__init__(f"{address}: {text}")
        self.address = address
        self.status = StatusCode[status.name]
        self.text = text
        self.error = error
        self.advice = ""
        """What a person can do if the node stays silent."""

    @property
    def is_down(self) -> bool:
        """Whether the connection or the stream has broken, or could not be opened."""
        return self.error is None and self.status is StatusCode.UNAVAILABLE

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


class TooLargeFailure(RpcFailure):
    """A proxy has refused a call for its size."""


def explain_proxy(failure: RpcFailure) -> RpcFailure:
    """Correct the failure of a call that a proxy has ended. gRPC reports many of these as a node's bug."""
    if failure.error is not None:
        return failure
    address = failure.address
    found = _HTTP_STATUS.search(failure.text)
    if found and found[1] == "413":
        text = f"a proxy answered HTTP 413; {SIZE_ADVICE}"
        return TooLargeFailure(address, StatusCode.RESOURCE_EXHAUSTED, text, None)
    if found and found[1] == "404":  # a starting Traefik has no routes yet. The text also suits a wrong port
        return RpcFailure(address, StatusCode.UNAVAILABLE, failure.text, None)
    if found and int(found[1]) in _PASSING_HTTP_STATUSES:
        return RpcFailure(address, StatusCode.UNAVAILABLE, f"a proxy answered HTTP {found[1]}", None)
    is_unexplained = not found and failure.status in (StatusCode.INTERNAL, StatusCode.UNKNOWN)
    if is_unexplained and any(sign in failure.text for sign in _RESETS):
        return RpcFailure(address, StatusCode.UNAVAILABLE, "the call was reset", None)
    return failure


def as_error(error: common_pb2.Error) -> RaftstateError:
    """Convert a node's error to an exception."""
    kind = _CLASS_OF_CODE.get(error.code, FailedPreconditionError)
    if not is_not_applied(error):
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


def not_applied(code: common_pb2.ErrorCode, message: str, field: str = "") -> common_pb2.Error:
    """Return the error that an engine sends for a request that was not applied and never will be."""
    return common_pb2.Error(code=code, outcome=common_pb2.OUTCOME_NOT_APPLIED, message=message, field=field)


def is_not_applied(error: common_pb2.Error) -> bool:
    """Whether this copy of the request certainly was not applied and never will be."""
    return error.outcome == common_pb2.OUTCOME_NOT_APPLIED


def is_retryable(error: common_pb2.Error) -> bool:
    """Whether the same request may succeed later or on another node, and can safely be repeated in its
    session.
    """
    # Without a code, the node failed in an unexpected way or ran out of time.
    return not is_not_applied(error) or error.code in (
        common_pb2.ERROR_CODE_NO_LEADER,
        common_pb2.ERROR_CODE_UNSPECIFIED,
    )


def is_crowded_out(error: common_pb2.Error) -> bool:
    """Whether a node had no room to accept a request. The state machine uses the same code in answers, but
    without a term.
    """
    return error.code == common_pb2.ERROR_CODE_RESOURCE_EXHAUSTED and error.term > 0


def is_over_limit(error: common_pb2.Error) -> bool:
    """Whether a node has refused a call unread, because it has no files or memory for more clients."""
    is_exhausted = error.code == common_pb2.ERROR_CODE_RESOURCE_EXHAUSTED
    return is_exhausted and error.field in (FILES_FIELD, MEMORY_FIELD)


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
    """Return the error for the callers of a background task that has ended too early.

    The cause is either a bug, which asyncio logs, or a program that cancels all tasks of the loop.
    """
    error = None if task.cancelled() else task.exception()
    if error is None:
        return ClosedError("the client's task was cancelled from outside")
    task.get_loop().call_exception_handler(
        {"message": f"raftstate: the {what} failed; this is a bug", "exception": error, "task": task}
    )
    return InvariantError(f"the client's {what} failed; this is a bug: {error!r}")


def no_answer(address: str, timeout_s: float) -> RpcFailure:
    """Return the failure of a call that was not answered in time."""
    text = f"no answer within {round(timeout_s, 3):g} s"
    return RpcFailure(address, StatusCode.DEADLINE_EXCEEDED, text, None)
