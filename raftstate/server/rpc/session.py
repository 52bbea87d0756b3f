"""The Session service. Sessions make writes run exactly once."""

from __future__ import annotations

from raftstate.errors import InvalidArgumentError
from raftstate.pb.v1 import common_pb2, session_pb2
from raftstate.server.machine.commands.checks import check_ttl
from raftstate.server.machine.types import Cancel, Cancelled, Close, Closed, Register, Registered
from raftstate.server.node.local_service import LocalService
from raftstate.server.node.peers.messages import UNKNOWN_BYTES
from raftstate.server.rpc.access import current_caller
from raftstate.server.rpc.conversion import answer_message, session_id, write_header
from raftstate.server.rpc.refusals import raise_if_fault
from raftstate.server.rpc.validation import check_cluster
from raftstate.server.rpc.writing import apply_item, reserve


class SessionHandlers:
    """Answers for one node."""

    def __init__(self, service: LocalService) -> None:
        self._service = service

    async def register(
        self, request: session_pb2.RegisterRequest, timeout_s: float
    ) -> session_pb2.RegisterResponse:
        """Open a session."""
        raise_if_fault(check_ttl(request.ttl_ms))
        check_cluster(request.cluster_id, self._service.cluster_id)
        item = Register(request.nonce, request.ttl_ms, request.cluster_id)
        index, revision, registered = await apply_item(self._service, item, Registered, timeout_s=timeout_s)
        return session_pb2.RegisterResponse(
            header=write_header(self._service, index=index, revision=revision),
            session=common_pb2.SessionId(index=registered.session.index, nonce=registered.session.nonce),
            ttl_ms=registered.ttl_ms,
        )

    async def cancel(
        self, request: session_pb2.CancelRequest, timeout_s: float
    ) -> session_pb2.CancelResponse:
        """Give up one serial. If it has run, return its answer. Otherwise make sure that it never will."""
        _check_session(request)
        if request.serial == 0:
            raise InvalidArgumentError("serial must be 1 or more, got 0", field="serial")
        check_cluster(request.cluster_id, self._service.cluster_id)
        item = Cancel(session_id(request.session), request.serial, request.cluster_id)
        size_bytes = self._service.stored_answer_bytes(item.session, [item.serial])
        if size_bytes:
            timeout_s = await reserve(current_caller.get().answer, size_bytes, timeout_s)
        # The command may be in the log, and not have run yet. So any cancel may return pairs.
        index, revision, cancelled = await apply_item(
            self._service, item, Cancelled, timeout_s=timeout_s, answer_bytes=size_bytes or UNKNOWN_BYTES
        )
        head = write_header(self._service, index=index, revision=revision)
        answer = None if cancelled.answer is None else answer_message(cancelled.answer)
        return session_pb2.CancelResponse(header=head, answer=answer)

    async def close(self, request: session_pb2.CloseRequest, timeout_s: float) -> session_pb2.CloseResponse:
        """End a session."""
        _check_session(request)
        check_cluster(request.cluster_id, self._service.cluster_id)
        item = Close(session_id(request.session), request.cluster_id)
        index, revision, _ = await apply_item(self._service, item, Closed, timeout_s=timeout_s)
        return session_pb2.CloseResponse(header=write_header(self._service, index=index, revision=revision))


def _check_session(request: session_pb2.CancelRequest | session_pb2.CloseRequest) -> None:
    if not request.HasField("session"):
        raise InvalidArgumentError("session is missing; give the one that Register returned", field="session")
