"""Runs etcd's transactions. One that only reads doesn't go through the log."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from weakref import WeakValueDictionary

from raftstate.pb.etcd import rpc_pb2 as pb
from raftstate.pb.v1 import kv_pb2, txn_pb2
from raftstate.server.machine.limits import TXN_OPERATIONS_MAX, VALUE_BYTES_MAX
from raftstate.server.machine.rows.tables import LargeValueError
from raftstate.server.machine.types import Code
from raftstate.server.rpc.budgets.reservations import SMALL_BYTES_MAX
from raftstate.server.rpc.etcd.answers import Buffer
from raftstate.server.rpc.etcd.conversion import Operation, fill_pair, interval, our_compare, our_operation
from raftstate.server.rpc.etcd.errors import COMPACTED, TIMED_OUT, TOO_MANY, code_of
from raftstate.server.rpc.etcd.node import Node
from raftstate.server.rpc.etcd.ranges import Ranges, fill_range
from raftstate.server.rpc.etcd.txn_checks import Part, checked_parts, keeps_something, operations
from raftstate.server.rpc.etcd.txn_plan import Plan, Planner
from raftstate.server.rpc.refusals import RefusedError

_PART_COST = 8
"""Converting a compare or an operation takes about as long as this many pairs."""


class Transactions:
    """Answers for one node."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._planning: WeakValueDictionary[bytes, asyncio.Lock] = WeakValueDictionary()
        self._large_plan = asyncio.Lock()

    async def txn(self, request: pb.TxnRequest, timeout_s: float) -> bytes:
        """Compare, and run a branch. Return the serialized response."""
        deadline_s = time.monotonic() + timeout_s
        parts = checked_parts(request)
        await self._node.loop_budget.spend(_PART_COST * len(parts))
        kinds = set(map(type, parts))
        if not kinds & {pb.PutRequest, pb.DeleteRequest}:
            ranges = [each for each in parts if isinstance(each, pb.RangeRequest)]
            if not (ranges and all(each.serializable for each in ranges)):
                await self._node.confirm(timeout_s)
            return await self._node.large_answers.build(partial(self._read, request, parts, timeout_s))
        if any(map(_needs_plan, parts)):
            return await self._plan_and_commit(request, parts, deadline_s)
        success, failure = operations(request.success), operations(request.failure)
        ours = await self._commit(list(map(our_compare, request.compare[:])), success, failure, timeout_s)
        succeeded = ours.result.succeeded
        return self._response(Plan(succeeded, success if succeeded else failure), ours)

    async def _read(
        self, request: pb.TxnRequest, parts: list[Part], timeout_s: float, buffer: Buffer
    ) -> None:
        node = self._node
        async with node.reader("KV/Txn", _with_same_rights(parts), timeout_s) as reader:
            ranges = Ranges(reader, node, buffer.bytes_max)
            await _answer_reads(
                await Planner(ranges).plan(request), node.header(reader.revision), ranges, buffer
            )

    async def _plan_and_commit(self, request: pb.TxnRequest, parts: list[Part], deadline_s: float) -> bytes:
        """Run a transaction by a plan. A plan may hold the values that it reads, so large ones take turns."""
        with suppress(LargeValueError):
            return await self._plan_within(SMALL_BYTES_MAX, request, parts, deadline_s)
        async with self._large_plan:
            return await self._plan_within(VALUE_BYTES_MAX, request, parts, deadline_s)

    async def _plan_within(
        self, room_bytes: int, request: pb.TxnRequest, parts: list[Part], deadline_s: float
    ) -> bytes:
        node, rights = self._node, _with_same_rights(parts)
        read_keys = [compare.key for compare in rights.txn.compares]
        # Plans about the same keys would only spoil each other.
        turn = self._planning.setdefault(b"".join(read_keys), asyncio.Lock()) if read_keys else asyncio.Lock()
        async with turn:
            while time.monotonic() < deadline_s:
                await node.confirm(deadline_s - time.monotonic())
                async with node.reader("KV/Txn", rights, deadline_s - time.monotonic()) as reader:
                    ranges = Ranges(reader, node, room_bytes)
                    planner = Planner(ranges)
                    plan = await planner.plan(request)
                steps = list(plan.operations())
                with _naming_bad_revisions(ranges, steps):
                    ours = await self._commit(planner.guards, steps, [], deadline_s - time.monotonic())
                if ours.result.succeeded:
                    return self._response(plan, ours)
        raise TIMED_OUT.error()

    async def _commit(
        self,
        compares: list[txn_pb2.Compare],
        success: list[Operation],
        failure: list[Operation],
        left_s: float,
    ) -> kv_pb2.TxnResponse:
        if len(compares) + len(success) + len(failure) > TXN_OPERATIONS_MAX:
            raise TOO_MANY.error()
        txn = txn_pb2.TxnCommand(
            compares=compares, success=map(our_operation, success), failure=map(our_operation, failure)
        )
        ours: kv_pb2.TxnResponse = await self._node.write("KV/Txn", kv_pb2.TxnRequest(txn=txn), left_s)
        return ours

    def _response(self, plan: Plan, ours: kv_pb2.TxnResponse) -> bytes:
        results, revision = ours.result.responses[:], ours.header.revision
        changes = (at for at, each in enumerate(results) if each.HasField("put") or each.delete.deleted)
        first_change = next(changes, 0)
        response = pb.TxnResponse(header=self._node.header(revision))
        # The operations before the first change show the revision before it.
        _fill_results(
            response, plan, ((each, revision - (at < first_change)) for at, each in enumerate(results))
        )
        return response.SerializeToString()


def _needs_plan(part: Part) -> bool:
    """Return whether the machine can't run a part, or wouldn't say what is wrong with its revision."""
    if isinstance(part, pb.RangeRequest):
        return part.revision > 0
    return isinstance(part, pb.TxnRequest) or keeps_something(part)


@contextmanager
def _naming_bad_revisions(planned: Ranges, steps: list[Operation]) -> Iterator[None]:
    """The machine has one code for compacted and future revisions. The plan's state tells them apart."""
    try:
        yield
    except RefusedError as error:
        if code_of(error) != Code.OUT_OF_RANGE:
            raise
        for step in steps:
            if isinstance(step, pb.RangeRequest):
                planned.check_revision(step)
        raise COMPACTED.error() from error  # since the plan


def _with_same_rights(parts: list[Part]) -> kv_pb2.TxnRequest:
    """Return a flat transaction that needs the rights for all branches, and for the reads of a plan."""
    request = kv_pb2.TxnRequest()
    for each in parts:
        if isinstance(each, pb.Compare):
            request.txn.compares.add(**interval(each))
        elif not isinstance(each, pb.TxnRequest):
            request.txn.success.append(our_operation(each))
            if keeps_something(each):
                request.txn.compares.add(key=each.key)
    return request


async def _answer_reads(plan: Plan, header: pb.Header, ranges: Ranges, buffer: Buffer) -> None:
    buffer.add(pb.TxnResponse(header=header, succeeded=plan.succeeded))
    for step in plan.steps:
        with buffer.field(pb.TxnResponse.RESPONSES_FIELD_NUMBER):
            if isinstance(step, Plan):
                with buffer.field(pb.ResponseOp.RESPONSE_TXN_FIELD_NUMBER):
                    await _answer_reads(step, pb.Header(), ranges, buffer)
            else:
                assert isinstance(step, pb.RangeRequest)
                ranges.check_time()
                with buffer.field(pb.ResponseOp.RESPONSE_RANGE_FIELD_NUMBER):
                    buffer.add(pb.RangeResponse(header={"revision": ranges.revision}))
                    await ranges.answer(step, buffer)


def _fill_results(
    response: pb.TxnResponse, plan: Plan, results: Iterator[tuple[txn_pb2.ResponseOp, int]]
) -> None:
    """Give each of a plan's operations the next result, which comes with its revision."""
    response.header.SetInParent()
    response.succeeded = plan.succeeded
    for step in plan.steps:
        added = response.responses.add()
        if isinstance(step, Plan):
            _fill_results(added.response_txn, step, results)
            continue
        result, revision = next(results)
        if isinstance(step, pb.RangeRequest):
            found = added.response_range
            found.header.revision, found.more, found.count = revision, result.range.more, result.range.count
            fill_range(found, step, result.range.kvs)
        elif isinstance(step, pb.DeleteRequest):
            deleted = added.response_delete_range
            deleted.header.revision, deleted.deleted = revision, result.delete.deleted
            for pair in result.delete.prev_kvs:
                fill_pair(deleted.prev_kvs.add(), pair)
        else:
            added.response_put.header.revision = revision
            if result.put.HasField("prev_kv"):
                fill_pair(added.response_put.prev_kv, result.put.prev_kv)
