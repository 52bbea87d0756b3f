"""Flattens the transactions that the machine can't run: nested ones, and puts that keep a value or a lease.

etcd judges all compares of a tree before it runs anything. So one read can choose all branches. That choice
is a *plan*. Its guards are compares that hold only while a new plan would be the same. One flat transaction
checks the guards and runs the operations.
"""

from __future__ import annotations

import operator
from collections.abc import Iterator
from typing import NamedTuple

from raftstate.pb.etcd import rpc_pb2 as pb
from raftstate.pb.v1.txn_pb2 import Compare
from raftstate.server.machine.limits import VALUE_BYTES_MAX
from raftstate.server.machine.types import KeyValue
from raftstate.server.rpc.etcd.conversion import Operation, fill_compare, signed
from raftstate.server.rpc.etcd.errors import TOO_LARGE, invalid
from raftstate.server.rpc.etcd.ranges import Ranges
from raftstate.server.rpc.etcd.txn_checks import keeps_something, operations

GUARDED_VALUE_BYTES_MAX = 1 << 10
"""The guard for a larger value names its revision instead."""
_HOLDS = {
    Compare.RESULT_EQUAL: operator.eq,
    Compare.RESULT_NOT_EQUAL: operator.ne,
    Compare.RESULT_GREATER: operator.gt,
    Compare.RESULT_LESS: operator.lt,
}


class Plan(NamedTuple):
    """The branch that a transaction takes."""

    succeeded: bool
    steps: list[Operation | Plan]

    def operations(self) -> Iterator[Operation]:
        """Yield the operations at all depths, in their order."""
        for step in self.steps:
            if isinstance(step, Plan):
                yield from step.operations()
            else:
                yield step


class Planner:
    """Plans one transaction. Its guards are weak, so that a plan for a busy key still holds."""

    def __init__(self, ranges: Ranges) -> None:
        self.guards: list[Compare] = []
        self._ranges = ranges
        self._kept_bytes = 0

    async def plan(self, txn: pb.TxnRequest) -> Plan:
        """Choose the branches, and add the guards for that choice."""
        plan = Plan(await self._judge([fill_compare(Compare(), each) for each in txn.compare]), [])
        for each in operations(txn.success if plan.succeeded else txn.failure):
            if isinstance(each, pb.TxnRequest):
                plan.steps.append(await self.plan(each))
            else:
                plan.steps.append(await self._plain_put(each) if keeps_something(each) else each)
        return plan

    async def _judge(self, compares: list[Compare]) -> bool:
        for compare in compares:
            self._ranges.check_time()
            opposite = await self._opposite(compare)
            if opposite:
                self.guards += opposite
                return False
        self.guards += compares
        return True

    async def _opposite(self, compare: Compare) -> list[Compare]:
        """Return guards that hold only while a compare fails; empty: it holds."""
        target = compare.WhichOneof("target") or ""
        holds = _HOLDS[compare.result]
        operand = getattr(compare, target)
        read = pb.RangeRequest(key=compare.key, range_end=compare.range_end, keys_only=target != "value")
        is_empty = True
        async for page in self._ranges.by_key(read):
            for pair in page.kvs:
                is_empty = False
                found = getattr(pair, target)
                if not holds(found, operand):
                    result = next(each for each in _opposites(compare) if _HOLDS[each](found, operand))
                    opposite = Compare(key=pair.key, result=result, **{target: operand})
                    return [opposite, _exists(pair)] if compare.range_end else [opposite]
        if is_empty and (target == "value" or not holds(0, operand)):
            return [Compare(key=compare.key, range_end=compare.range_end, version=0)]
        return []

    async def _plain_put(self, put: pb.PutRequest) -> pb.PutRequest:
        [page] = [page async for page in self._ranges.by_key(pb.RangeRequest(key=put.key))]
        if not page.kvs:
            raise invalid("key not found").error()
        [old] = page.kvs
        plain = pb.PutRequest(key=put.key, value=put.value, lease=put.lease, prev_kv=put.prev_kv)
        if put.ignore_lease:
            plain.lease = signed(old.lease)
            self.guards += _exists(old), Compare(key=old.key, lease=old.lease)
        if put.ignore_value:
            plain.value = old.value
            self._kept_bytes += len(old.value)
            if self._kept_bytes > VALUE_BYTES_MAX:
                raise TOO_LARGE.error()
            target = "value" if len(old.value) <= GUARDED_VALUE_BYTES_MAX else "mod_revision"
            self.guards.append(Compare(key=old.key, **{target: getattr(old, target)}))
        return plain


def _opposites(compare: Compare) -> list[Compare.Result]:
    """Return the results that exclude that of a compare."""
    if compare.result == Compare.RESULT_EQUAL:
        return [Compare.RESULT_NOT_EQUAL]
    if compare.result == Compare.RESULT_NOT_EQUAL:
        return [Compare.RESULT_EQUAL]
    is_less = compare.result == Compare.RESULT_LESS
    return [Compare.RESULT_EQUAL, Compare.RESULT_GREATER if is_less else Compare.RESULT_LESS]


def _exists(pair: KeyValue) -> Compare:
    return Compare(key=pair.key, result=Compare.RESULT_GREATER, version=0)
