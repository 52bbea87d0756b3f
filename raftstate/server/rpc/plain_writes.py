"""Applies the commands of plain calls. Those that arrive together share a log entry, and puts share a batch.

Only what can't affect each other shares a batch:

- Puts without a session and without `prev_kv`. Other commands count against the limits of their batch.
- Puts of one user with the same rights. The batch names the rights by which each put was let in.
- Puts whose deadlines are about the same, because a batch has only one.

Each put is checked before it joins a batch, and gets its own answer.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from functools import partial

from raftstate.pb.v1 import common_pb2, kv_pb2, pipeline_pb2
from raftstate.server.machine.limits import BATCH_COMMANDS_MAX
from raftstate.server.machine.types import Answer, Batch, BatchResult
from raftstate.server.node.local_service import LocalService
from raftstate.server.rpc.access import asking
from raftstate.server.rpc.conversion import write_header
from raftstate.server.rpc.refusals import RefusedError, refusal_of_error, refusal_of_fault
from raftstate.server.rpc.writing import Author, apply_as, author_of_call, checked_batch, only_answer

SHARED_BYTES_MAX = 64 << 10
"""The size of a shared batch. A larger put gains nothing by sharing, and takes turns as its own client's."""
DEADLINE_PART = 0.9
"""A put keeps at least this part of its time if it shares a batch with one whose deadline is earlier."""

_Applied = tuple[common_pb2.ResponseHeader, Answer]


@dataclass(slots=True)
class _SharedBatch:
    """Puts that have arrived in one turn of the event loop. Their task starts in the next."""

    earliest_s: float
    latest_s: float
    """The range of their deadlines, on the loop's clock."""
    size_bytes: int = 0
    puts: list[tuple[pipeline_pb2.CommandBatch, asyncio.Future[_Applied]]] = field(default_factory=list)
    """Each put as a checked batch of one, with the future for its answer."""
    task: asyncio.Task[None] = field(init=False)

    def takes(self, size_bytes: int, now_s: float, deadline_s: float) -> bool:
        earliest_s, latest_s = min(self.earliest_s, deadline_s), max(self.latest_s, deadline_s)
        has_room = self.size_bytes + size_bytes <= SHARED_BYTES_MAX and len(self.puts) < BATCH_COMMANDS_MAX
        return has_room and earliest_s - now_s >= (latest_s - now_s) * DEADLINE_PART


class PlainWrites:
    """The writes of one node's plain calls."""

    def __init__(self, service: LocalService) -> None:
        self._service = service
        self._open: dict[Author, list[_SharedBatch]] = {}

    async def apply(
        self, command: pipeline_pb2.Command, context: kv_pb2.WriteContext, timeout_s: float
    ) -> _Applied:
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
        raw, batch = await checked_batch(service, command, context, timeout_s)
        if _can_share(batch, len(raw)):
            return await self._share(author, batch, len(raw), timeout_s)
        index, _, result = await apply_as(
            service, author, Batch(raw), BatchResult, client=asking.get().address, timeout_s=timeout_s
        )
        answer = only_answer(result)
        if answer.fault is not None:
            raise RefusedError(refusal_of_fault(answer.fault))
        return write_header(service, index=index, revision=answer.revision), answer

    async def _share(
        self, author: Author, put: pipeline_pb2.CommandBatch, size_bytes: int, timeout_s: float
    ) -> _Applied:
        """Add a put to a batch that has not started yet, and wait for its answer."""
        loop = asyncio.get_running_loop()
        now_s, batches = loop.time(), self._open.setdefault(author, [])
        deadline_s = now_s + timeout_s
        for shared in batches:
            if shared.takes(size_bytes, now_s, deadline_s):
                break
        else:
            shared = _SharedBatch(deadline_s, deadline_s)
            shared.task = loop.create_task(self._run(author, shared), name="raftstate-puts")
            shared.task.add_done_callback(partial(self._ended, author, shared))
            batches.append(shared)
        answered: asyncio.Future[_Applied] = loop.create_future()
        shared.puts.append((put, answered))
        shared.size_bytes += size_bytes
        shared.earliest_s = min(shared.earliest_s, deadline_s)
        shared.latest_s = max(shared.latest_s, deadline_s)
        try:
            return await answered
        except asyncio.CancelledError:
            if all(future.done() for _, future in shared.puts):
                self._close(author, shared)
                shared.task.cancel()  # so the node drops the batch if it still waits for its turn
            raise

    async def _run(self, author: Author, shared: _SharedBatch) -> None:
        self._close(author, shared)
        batch, waiting = pipeline_pb2.CommandBatch(), {}
        for serial, (put, answered) in enumerate(shared.puts, 1):
            if not answered.done():  # its caller may have gone
                batch.cluster_id = put.cluster_id or batch.cluster_id
                batch.commands.add(serial=serial, put=put.commands[0].put)
                waiting[serial] = answered
        if not waiting:
            return
        # The puts come from many connections, so the batch takes turns as its user's.
        service, client = self._service, ("shared", author)
        timeout_s = max(0.0, shared.earliest_s - asyncio.get_running_loop().time())
        item = Batch(batch.SerializeToString())
        try:
            index, _, result = await apply_as(
                service, author, item, BatchResult, client=client, commands=len(waiting), timeout_s=timeout_s
            )
        except Exception as error:  # noqa: BLE001 - every put gets it, and unexpected errors are logged
            refusal = refusal_of_error(error, write=True)
            for answered in waiting.values():
                if not answered.done():
                    answered.set_exception(RefusedError(refusal))
            return
        for answer in (*map(Answer, result.serials, result.revisions), *result.answers):
            answered = waiting[answer.serial]
            if answered.done():
                continue
            if answer.fault is None:
                answered.set_result((write_header(service, index=index, revision=answer.revision), answer))
            else:
                answered.set_exception(RefusedError(refusal_of_fault(answer.fault)))

    def _close(self, author: Author, shared: _SharedBatch) -> None:
        """Let no more puts join a batch."""
        others = [batch for batch in self._open.pop(author, ()) if batch is not shared]
        if others:
            self._open[author] = others

    def _ended(self, author: Author, shared: _SharedBatch, _task: asyncio.Task[None]) -> None:
        """Leave no caller waiting if the task was cancelled, as at the end of the event loop."""
        self._close(author, shared)
        for _, answered in shared.puts:
            answered.cancel()


def _can_share(batch: pipeline_pb2.CommandBatch, size_bytes: int) -> bool:
    command = batch.commands[0]
    is_simple_put = command.HasField("put") and not command.put.prev_kv
    return is_simple_put and not batch.HasField("session") and size_bytes <= SHARED_BYTES_MAX // 4
