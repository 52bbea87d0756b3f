"""Runs etcd's transactions. One that only reads doesn't go through the log."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import chain, repeat
from typing import Any
from weakref import WeakValueDictionary

from raftstate.pb.etcd import rpc_pb2 as pb
from raftstate.pb.v1 import kv_pb2
from raftstate.pb.v1.pipeline_pb2 import Command
from raftstate.server.machine.limits import TXN_OPERATIONS_MAX, VALUE_BYTES_MAX
from raftstate.server.machine.rows.tables import LargeValueError
from raftstate.server.machine.types import Code, DeleteDone, OperationDone, PutDone, RangeDone, TxnDone
from raftstate.server.rpc.budgets.reservations import SMALL_BYTES_MAX
from raftstate.server.rpc.conversion import pair_count
from raftstate.server.rpc.etcd.answers import Buffer
from raftstate.server.rpc.etcd.conversion import Operation, fill_compare, fill_operation, fill_pair, interval
from raftstate.server.rpc.etcd.errors import COMPACTED, TIMED_OUT, TOO_MANY, code_of
from raftstate.server.rpc.etcd.node import Node
from raftstate.server.rpc.etcd.ranges import Ranges, fill_range
from raftstate.server.rpc.etcd.txn_checks import Part, checked_parts, keeps_something
from raftstate.server.rpc.etcd.txn_plan import Plan, Planner
from raftstate.server.rpc.refusals import RefusedError
from raftstate.server.rpc.writing import outcome

_PART_COST = 8
"""Converting a compare or an operation takes about as long as this many pairs."""
_FEW_PARTS_MAX = 4
"""These take less time than the call itself, so the port's turns limit them."""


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
        if len(parts) > _FEW_PARTS_MAX:
            await self._node.loop_budget.spend(_PART_COST * len(parts))
        kinds = set(map(type, parts))
        if not kinds & {pb.PutRequest, pb.DeleteRequest}:
            ranges = [each for each in parts if isinstance(each, pb.RangeRequest)]
            if not (ranges and all(each.serializable for each in ranges)):
                await self._node.confirm(timeout_s)
            return await self._node.large_answers.build(partial(self._read, request, parts, timeout_s))
        if any(map(_needs_plan, parts)):
            return await self._plan_and_commit(request, parts, deadline_s)
        flat: list[Any] = parts  # the compares, and then each branch
        success_at = len(request.compare)
        failure_at = success_at + len(request.success)
        command = Command()
        success = flat[success_at:failure_at]
        failure = flat[failure_at:]
        for compare in flat[:success_at]:
            fill_compare(command.txn.compares.add(), compare)
        revision, done = await self._commit(command, success, failure, timeout_s)
        return await self._response(
            Plan(done.succeeded, success if done.succeeded else failure), revision, done
        )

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
        node = self._node
        rights = _with_same_rights(parts)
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
                command = Command(txn={"compares": planner.guards})
                with _naming_bad_revisions(ranges, steps):
                    revision, done = await self._commit(command, steps, [], deadline_s - time.monotonic())
                if done.succeeded:
                    return await self._response(plan, revision, done)
        raise TIMED_OUT.error()

    async def _commit(
        self, command: Command, success: list[Operation], failure: list[Operation], left_s: float
    ) -> tuple[int, TxnDone]:
        """Add the branches to a command that has its compares, and apply it. Return its revision, too."""
        txn = command.txn
        if len(txn.compares) + len(success) + len(failure) > TXN_OPERATIONS_MAX:
            raise TOO_MANY.error()
        txn.SetInParent()
        for ours, branch in (txn.success, success), (txn.failure, failure):
            for operation in branch:
                fill_operation(ours.add(), operation)
        answer = await self._node.write(command, left_s)
        return answer.revision, outcome(answer.txn)

    async def _response(self, plan: Plan, revision: int, done: TxnDone) -> bytes:
        if pairs := pair_count(done):
            await self._node.loop_budget.spend(pairs)
        first_change = 0
        for at, each in enumerate(done.responses):
            if isinstance(each, PutDone) or (isinstance(each, DeleteDone) and each.deleted):
                first_change = at
                break
        # The operations before the first change show the revision before it.
        revisions = chain(repeat(revision - 1, first_change), repeat(revision))
        response = self._node.response(pb.TxnResponse, revision)
        _fill_results(response, plan, zip(done.responses, revisions, strict=False))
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
            compare = request.txn.compares.add()
            compare.key, compare.range_end = interval(each)
        elif not isinstance(each, pb.TxnRequest):
            fill_operation(request.txn.success.add(), each)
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


def _fill_results(response: pb.TxnResponse, plan: Plan, results: Iterator[tuple[OperationDone, int]]) -> None:
    """Give each of a plan's operations the next result, which comes with its revision."""
    response.header.SetInParent()
    response.succeeded = plan.succeeded
    for step in plan.steps:
        added = response.responses.add()
        if isinstance(step, Plan):
            _fill_results(added.response_txn, step, results)
            continue
        result, revision = next(results)
        if isinstance(result, RangeDone):
            assert isinstance(step, pb.RangeRequest)
            found = added.response_range
            found.header.revision = revision
            found.more = result.more
            found.count = result.count
            fill_range(found, step, result.kvs)
        elif isinstance(result, DeleteDone):
            deleted = added.response_delete_range
            deleted.header.revision = revision
            deleted.deleted = result.deleted
            for pair in result.prev_kvs:
                fill_pair(deleted.prev_kvs.add(), pair)
        else:
            added.response_put.header.revision = revision
            if result.prev_kv is not None:
                fill_pair(added.response_put.prev_kv, result.prev_kv)
