"""Applies the commands of plain calls: unary ones, as opposed to the pipeline's stream. Calls that arrive
together share a log entry, and puts share a batch.

Only commands that can't affect each other share a batch:

- Puts without a session, `prev_kv` and `needs`. Other commands count against the limits of their batch.
- Puts of one user with the same rights. The batch names the rights by which each put was let in.
- Puts whose deadlines are about the same, because a batch has only one.

Each put is checked before it joins a batch, and gets its own answer.
"""

from __future__ import annotations

from collections import Counter

from raftstate.pb.v1 import common_pb2, kv_pb2, pipeline_pb2
from raftstate.server.machine.commands.checks import check_put
from raftstate.server.machine.types import Answer, Batch, BatchResult
from raftstate.server.node.local_service import LocalService
from raftstate.server.rpc.access import current_caller
from raftstate.server.rpc.call_groups import GROUP_BYTES_MAX, CallGroups
from raftstate.server.rpc.conversion import fill_kv, write_header
from raftstate.server.rpc.refusals import RefusedError, refusal_of_fault
from raftstate.server.rpc.writing import Author, apply_as, author_of_call, checked_batch, only_answer

SHARED_PUT_BYTES_MAX = GROUP_BYTES_MAX // 4
"""A larger put gains nothing by sharing, and waits in the backlog under its own client."""
COMMON_BYTES_MAX = 64 << 10
PUT_BYTES_MIN = 1 << 10
"""A connection's open puts share batches with other connections up to `COMMON_BYTES_MAX`, and each counts as
at least `PUT_BYTES_MIN`. Further ones get batches of their own, so that nobody else waits behind a flood.
"""


class PlainWrites:
    """The writes of one node's plain calls."""

    def __init__(self, service: LocalService) -> None:
        self._service = service
        self._puts = CallGroups(self._put_together, write=True)
        self._open_bytes: Counter[str] = Counter()
        """A connection's address -> the size of its open puts that share batches."""

    async def apply(
        self, command: pipeline_pb2.Command, context: kv_pb2.WriteContext, timeout_s: float
    ) -> tuple[common_pb2.ResponseHeader, Answer]:
        """Apply one command.

        Args:
            command: without a serial, and not checked yet.
            context: the request's context: its cluster, session and serial, if any.
            timeout_s: how long the node may take, in seconds.

        Returns:
            The header of the reply, and the answer, which has no fault.

        Raises:
            RefusedError: the command is invalid, or the machine refused it.
            WrongClusterError, InvalidArgumentError: the context is invalid.
            RaftstateError: see `LocalService.write`.
        """
        service = self._service
        author = author_of_call(service)  # before any wait, because rights may change meanwhile
        raw, operations = await checked_batch(service, command, context, timeout_s)
        index, _, result = await apply_as(
            service,
            author,
            Batch(raw),
            BatchResult,
            client=current_caller.get().address,
            txn_operations=operations,
            timeout_s=timeout_s,
        )
        answer = only_answer(result)
        if answer.fault is not None:
            raise RefusedError(refusal_of_fault(answer.fault))
        return write_header(service, index=index, revision=answer.revision), answer

    async def put(self, request: kv_pb2.PutRequest, timeout_s: float) -> kv_pb2.PutResponse:
        """Store a value under a key. Raises as `apply`."""
        size_bytes = len(request.key) + len(request.value)
        if size_bytes <= SHARED_PUT_BYTES_MAX and self._can_share(request):
            return await self._share(request, size_bytes, timeout_s)
        command = pipeline_pb2.Command()
        _fill_put(command, request)
        head, answer = await self.apply(command, request.context, timeout_s)
        response = kv_pb2.PutResponse(header=head)
        if answer.prev_kvs:
            fill_kv(response.prev_kv, answer.prev_kvs[0])
        return response

    def _can_share(self, request: kv_pb2.PutRequest) -> bool:
        if request.prev_kv or request.needs or check_put(request) is not None:
            return False
        if not request.HasField("context"):
            return True
        context = request.context
        is_numbered = context.HasField("session") or context.serial or context.floor
        return not is_numbered and context.cluster_id in (0, self._service.cluster_id)

    async def _share(
        self, request: kv_pb2.PutRequest, size_bytes: int, timeout_s: float
    ) -> kv_pb2.PutResponse:
        address, counted_bytes = current_caller.get().address, max(size_bytes, PUT_BYTES_MIN)
        self._open_bytes[address] += counted_bytes
        try:
            flooder = address if self._open_bytes[address] > COMMON_BYTES_MAX else None
            key = author_of_call(self._service), flooder
            return await self._puts.call(key, request, size_bytes, timeout_s)
        finally:
            self._open_bytes[address] -= counted_bytes
            if not self._open_bytes[address]:
                del self._open_bytes[address]

    async def _put_together(
        self, key: tuple[Author, str | None], requests: list[kv_pb2.PutRequest], timeout_s: float
    ) -> list[kv_pb2.PutResponse | Exception]:
        service = self._service
        batch = pipeline_pb2.CommandBatch(cluster_id=service.cluster_id)
        for serial, request in enumerate(requests, 1):
            _fill_put(batch.commands.add(serial=serial), request)
        author, flooder = key
        # In the backlog, a batch from many connections counts for its user.
        item, client = Batch(batch.SerializeToString()), flooder or ("shared", author)
        index, _, result = await apply_as(
            service, author, item, BatchResult, client=client, commands=len(requests), timeout_s=timeout_s
        )
        head = write_header(service, index=index, revision=0)
        results: dict[int, kv_pb2.PutResponse | Exception] = {}
        for answer in (*map(Answer, result.serials, result.revisions), *result.answers):
            if answer.fault is None:
                head.revision = answer.revision
                results[answer.serial] = kv_pb2.PutResponse(header=head)
            else:
                results[answer.serial] = RefusedError(refusal_of_fault(answer.fault))
        return [results[serial] for serial in range(1, len(requests) + 1)]


def _fill_put(command: pipeline_pb2.Command, request: kv_pb2.PutRequest) -> None:
    put = command.put
    put.key, put.value, put.lease = request.key, request.value, request.lease
    put.prev_kv, put.needs = request.prev_kv, request.needs
