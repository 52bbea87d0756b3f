"""Reads. All gets and ranges that wait share one call, and so one snapshot."""

from __future__ import annotations

import asyncio
from collections import deque
from itertools import islice
from typing import TypeVar

from raftstate.client.connection.errors import as_error
from raftstate.engines.postgres.connection import Connection
from raftstate.engines.postgres.messages import Head, Json, Reply, Result, pairs_of
from raftstate.engines.postgres.writes import Confirmer
from raftstate.engines.sql.changes import REVISION_MAX, Pairs
from raftstate.engines.sql.refusals import refusal
from raftstate.pb.v1 import common_pb2

R = TypeVar("R", bound=Reply)
Found = tuple[Head, Result, list[common_pb2.KeyValue]]

READS_MAX = 128
_OVERDUE_MS = 1_000
"""If leases end all the time, a read waits only for those that are this late."""


class ReadReply(Reply):
    """The results of a batch of reads: the SQL type `read_reply`."""

    results: list[Result]


class Reader:
    """The reads of a client on one event loop."""

    def __init__(self, connection: Connection, confirmer: Confirmer) -> None:
        self._connection = connection
        self._confirmer = confirmer
        self._waiting: deque[tuple[Json, asyncio.Future[Found]]] = deque()
        self._task: asyncio.Task[None] | None = None

    async def call(self, function: str, request: Json, kind: type[R]) -> tuple[R, Pairs]:
        """Call a function that reads, as `Connection.call` does. Write first if the store needs that."""
        due_ms = 0
        needed = REVISION_MAX
        while True:
            reply, pairs = await self._connection.call(function, request, kind)
            head = reply.head
            needed = min(needed, head.needed)  # commits that came after the first call may stay hidden
            is_ready = head.revision >= needed and head.lease_due_ms > due_ms
            # A client asks for the status while its writes are slow, so that must not wait for them.
            if is_ready or (head.revision and function == "status"):
                return reply, pairs
            await asyncio.shield(self._confirmer.begin())
            due_ms = -_OVERDUE_MS

    async def read(self, operation: Json) -> Found:
        """Read a key or a range. Raises `RpcFailure` or a `RaftstateError`."""
        future: asyncio.Future[Found] = asyncio.get_running_loop().create_future()
        self._waiting.append((operation, future))
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._read_all(), name="raftstate-reads")
        return await future

    async def wait_closed(self) -> None:
        """Wait until all reads have failed, after the connection was closed."""
        if self._task is not None and self._task.get_loop() is asyncio.get_running_loop():
            await asyncio.wait([self._task])

    async def _read_all(self) -> None:
        waiting = self._waiting
        while waiting:
            if waiting[0][1].done():
                waiting.popleft()
                continue
            operations = [operation for operation, _ in islice(waiting, READS_MAX)]
            try:
                reply, pairs = await self.call("read", {"reads": operations}, ReadReply)
            except Exception as error:  # noqa: BLE001 - each caller raises it
                for _ in operations:
                    _fail(waiting.popleft()[1], error)
                continue
            head = reply.head
            for result in reply.results:
                operation, future = waiting.popleft()
                if result.refusal:
                    refused = refusal(
                        result.refusal, operation.get("revision", 0), head.compacted, head.revision
                    )
                    _fail(future, as_error(refused))
                elif not future.done():
                    future.set_result((head, result, pairs_of(result.ids, pairs)))


def _fail(future: asyncio.Future[Found], error: Exception) -> None:
    if not future.done():
        future.set_exception(error)
