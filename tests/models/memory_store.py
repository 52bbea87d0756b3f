"""A key-value store in a dict with the interface of the async client. Tests of the state models use it.

Every request yields to the event loop at least once. Transactions and reads of old revisions work; leases and
watches are missing.
"""

from __future__ import annotations

import asyncio
import operator
from collections.abc import Callable, Sequence
from typing import Any

from raftstate.client.txn import AsyncTxn, TxnCommand
from raftstate.errors import IndefiniteError
from raftstate.pb.v1 import txn_pb2
from raftstate.protocol.compare import Compare
from raftstate.protocol.operations import Delete, Get, Put, Range
from raftstate.protocol.types import DeleteResult, KeyValue, PutResult, RangeResult, Response, TxnResult

_HOLDS = {
    txn_pb2.Compare.RESULT_EQUAL: operator.eq,
    txn_pb2.Compare.RESULT_NOT_EQUAL: operator.ne,
    txn_pb2.Compare.RESULT_GREATER: operator.gt,
    txn_pb2.Compare.RESULT_LESS: operator.lt,
}


class StoppedError(Exception):
    """Simulates the death of the process that uses the store."""


class MemoryStore:
    """Attributes that tests set:

    - `lose_answer`: apply the next write, then raise `IndefiniteError` as if its answer were lost.
    - `page_max`: the largest number of pairs in one answer to a range request.
    - `operations_max`: the largest number of comparisons or operations in one list of a transaction.
    - `requests_left`: after this many requests, every further one raises `StoppedError` and changes nothing.
    - `turns`: returns how often the next request yields to the event loop.
    """

    timeout_s, encryption, is_one_commit = 10.0, None, False

    def __init__(self, page_max: int = 1_000, operations_max: int = 1_024) -> None:
        self.outside = self
        self.rows: dict[bytes, KeyValue] = {}
        self.revision = 1
        self.gets = 0
        self.got_bytes = 0
        self.lose_answer = False
        self.page_max = page_max
        self.operations_max = operations_max
        self.requests_left: int | None = None
        self.turns: Callable[[], int] = lambda: 1
        self._undo: list[tuple[int, bytes, KeyValue | None]] = []
        """For each write: its revision, the key, and the previous pair."""

    async def get(
        self, key: bytes, /, *, revision: int | None = None, timeout: float | None = None
    ) -> KeyValue | None:
        self.gets += 1
        await self._request()
        row = self._as_of(revision).get(key)
        self.got_bytes += len(row.value) if row else 0
        return row

    async def get_many(
        self, keys: Sequence[bytes], /, *, revision: int | None = None, timeout: float | None = None
    ) -> list[KeyValue | None]:
        if not keys:
            return []
        self.gets += 1
        await self._request()
        rows = list(map(self._as_of(revision).get, keys))
        self.got_bytes += sum(len(row.value) for row in rows if row)
        return rows

    async def put(self, key: bytes, value: bytes, /, *, timeout: float | None = None) -> PutResult:
        await self._request()
        self._write([Put(key, value)])
        return PutResult(revision=self.revision)

    async def range(
        self,
        start: bytes,
        end: bytes,
        /,
        *,
        limit: int,
        revision: int | None = None,
        keys_only: bool = False,
        skip_count: bool = False,
        timeout: float | None = None,
    ) -> RangeResult:
        assert skip_count, "counting looks at every key of the range, and no model needs it"
        await self._request()
        return self._range(self._as_of(revision), start, end, limit, keys_only)

    def txn(self) -> AsyncTxn:
        return AsyncTxn(self._commit)

    async def erase(self, key: bytes, /, *, timeout: float | None = None) -> None:
        await self._request()
        self._write([Delete(key)])
        self._undo.clear()

    async def _request(self) -> None:
        for _ in range(self.turns()):
            await asyncio.sleep(0)
        if self.requests_left is not None:
            if not self.requests_left:
                raise StoppedError
            self.requests_left -= 1

    async def _commit(self, command: TxnCommand, timeout: float | None) -> TxnResult:
        for part in (command.compares, command.success, command.failure):
            assert len(part) <= self.operations_max
        await self._request()
        succeeded = all(map(self._holds, command.compares))
        responses = self._write(command.success if succeeded else command.failure)
        return TxnResult(self.revision, succeeded, responses)

    def _holds(self, compare: Compare) -> bool:
        found = [compare.key] if compare.key in self.rows else []
        if compare.range_end:
            found = [key for key in self.rows if compare.key <= key < compare.range_end]
        holds = _HOLDS[compare.result]
        if not found:
            return compare.target != "value" and holds(0, compare.operand)
        return all(holds(getattr(self.rows[key], compare.target), compare.operand) for key in found)

    def _write(self, operations: Any) -> tuple[Response, ...]:
        """Apply the operations of a transaction. All its writes get one revision."""
        before, self.revision = self.revision, self.revision + 1
        written = len(self._undo)
        responses = tuple(map(self._do, operations))
        if len(self._undo) == written:
            self.revision = before
        elif self.lose_answer:
            self.lose_answer = False
            raise IndefiniteError("the answer was lost")
        return responses

    def _do(self, operation: Put | Get | Range | Delete) -> Response:
        if isinstance(operation, Get):
            return self.rows.get(operation.key)
        if isinstance(operation, Range):
            query = operation.query
            return self._range(self.rows, query.key, query.range_end, query.limit, query.keys_only)
        if isinstance(operation, Delete):
            end = operation.range_end or operation.key + b"\x00"
            gone = [key for key in self.rows if operation.key <= key < end]
            before = tuple(self.rows[key] for key in gone if operation.prev_kv)
            for key in gone:
                self._undo.append((self.revision, key, self.rows.pop(key)))
            return DeleteResult(self.revision, len(gone), before)
        old = self.rows.get(operation.key)
        self._undo.append((self.revision, operation.key, old))
        self.rows[operation.key] = KeyValue(
            key=operation.key,
            value=bytes(operation.value),
            create_revision=old.create_revision if old else self.revision,
            mod_revision=self.revision,
            version=old.version + 1 if old else 1,
        )
        return PutResult(self.revision, old if operation.prev_kv else None)

    def _as_of(self, revision: int | None) -> dict[bytes, KeyValue]:
        rows = self.rows if revision is None else dict(self.rows)
        for written, key, old in reversed(self._undo):
            if revision is None or written <= revision:
                break
            if old is None:
                del rows[key]
            else:
                rows[key] = old
        return rows

    def _range(
        self, rows: dict[bytes, KeyValue], start: bytes, end: bytes, limit: int, keys_only: bool
    ) -> RangeResult:
        found = [rows[key] for key in sorted(rows) if start <= key < end]
        page = found[: min(limit or self.page_max, self.page_max)]
        if keys_only:
            page = [
                KeyValue(
                    key=row.key,
                    value=b"",
                    create_revision=row.create_revision,
                    mod_revision=row.mod_revision,
                    version=row.version,
                )
                for row in page
            ]
        return RangeResult(
            kvs=tuple(page), more=len(page) < len(found), count=len(found), revision=self.revision
        )
