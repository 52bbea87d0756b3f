"""Transactions: check compares, then run one of two lists of operations, as one step.

First, the keys that the puts of both branches need must exist. The other checks run in etcd's order: the
compares, and then, for the branch that they chose, the leases of its puts and the revisions of its ranges.
Some problems only show while it runs (too many keys, too many bytes, a full lease), and then everything is
undone. `simple_txn` has a fast path for most transactions.
"""

from __future__ import annotations

from raftstate.errors import InvariantError, ResourceExhaustedError
from raftstate.pb.v1.txn_pb2 import (
    SORT_ORDER_DESCEND,
    SORT_TARGET_KEY,
    Compare,
    DeleteCommand,
    PutCommand,
    RangeOp,
    TxnCommand,
)
from raftstate.server.machine.commands.budget import ReadsSpentError
from raftstate.server.machine.commands.checks import Operation, operations_of
from raftstate.server.machine.commands.simple_txn import COMPARED, HOLDS
from raftstate.server.machine.commands.step import Step
from raftstate.server.machine.history import FoundRow, check_revision, rows_at
from raftstate.server.machine.keyspace import NEVER, Keyspace
from raftstate.server.machine.limits import ANSWERS_BYTES_MAX
from raftstate.server.machine.reader import Sort, SortTarget, page_of
from raftstate.server.machine.rows.layout import IndexRow
from raftstate.server.machine.types import (
    DeleteDone,
    Fault,
    OperationDone,
    PutDone,
    RangeDone,
    TxnDone,
    covers,
    exhausted,
)


def run_txn(keyspace: Keyspace, txn: TxnCommand) -> TxnDone | Fault:
    """Run a transaction at the next revision. If its branch changes nothing, it makes no revision.

    Args:
        keyspace: the keys that it reads and writes.
        txn: the transaction, already checked.

    Returns the result, or the fault that refuses the whole transaction, with nothing done.

    Raises `LongApply`.
    """
    run = _Run(keyspace, txn)
    done = run.run()
    if isinstance(done, Fault):
        run.step.undo()
    return done


class _Run:
    """One transaction under way."""

    def __init__(self, keyspace: Keyspace, txn: TxnCommand) -> None:
        self._compares = txn.compares[:]
        self._success = operations_of(txn.success)
        self._failure = operations_of(txn.failure)
        reads_tables = _reads_tables(self._compares, self._success + self._failure)
        self.step = Step(keyspace, reads_tables=reads_tables)
        self._keyspace = keyspace
        self._budget = keyspace.budget

    def run(self) -> TxnDone | Fault:
        succeeded = self._check_needs() or self._compare()
        if isinstance(succeeded, Fault):
            return succeeded
        operations = self._success if succeeded else self._failure
        fault = self._check(operations)
        if fault is not None:
            return fault
        responses: list[OperationDone] = []
        for operation in operations:
            self._budget.add_responses(1)
            done = self._operate(operation)
            if isinstance(done, Fault):
                return done
            responses.append(done)
        return TxnDone(succeeded, responses)

    def _check_needs(self) -> Fault | None:
        keyspace = self._keyspace
        for each in self._success + self._failure:
            if isinstance(each, PutCommand) and (each.needs or keyspace.requires_needs):
                fault = keyspace.check_needs(each.key, each.needs)
                if fault is not None:
                    return fault
        return None

    # -- compares

    def _compare(self) -> bool | Fault:
        """Return whether all compares hold. It stops at the first one that does not."""
        for compare in self._compares:
            key = compare.key
            if compare.range_end:
                found, count = self.step.find_range(key, compare.range_end, self._budget.reads_end)
                fault = self._budget.count_reads(count)
                if fault is not None:
                    return fault
            else:
                found = [(key, self.step.find(key) or NEVER)]
            if not self._holds(compare, found or [(key, NEVER)]):
                self._keyspace.failed_compare = key
                return False
        return True

    def _holds(self, compare: Compare, found: list[tuple[bytes, IndexRow]]) -> bool:
        target = compare.WhichOneof("target")
        assert target is not None  # checked before
        want = getattr(compare, target)
        holds = HOLDS[compare.result]
        position = COMPARED[target]
        for key, live in found:
            if position is not None:
                got: int | bytes = live[position]
            elif live is NEVER:
                return False
            else:
                got = self._keyspace.change(key, live).value
                self._budget.spend(0, len(got))
            if not holds(got, want):
                return False
        return True

    # -- operations

    def _check(self, operations: list[Operation]) -> Fault | None:
        """Check in advance whether a branch can run: first all leases, then all revisions."""
        keyspace = self._keyspace
        for operation in operations:
            if isinstance(operation, PutCommand) and operation.lease:
                lease = keyspace.leases.find(operation.lease)
                if isinstance(lease, Fault):
                    return lease
        for operation in operations:
            if isinstance(operation, RangeOp) and operation.revision:
                fault = check_revision(operation.revision, keyspace.compacted_revision, keyspace.revision)
                if fault is not None:
                    return fault
        return None

    def _operate(self, operation: Operation) -> OperationDone | Fault:
        if isinstance(operation, PutCommand):
            previous = self.step.put(operation.key, operation.value, operation.prev_kv, operation.lease)
            return previous if isinstance(previous, Fault) else PutDone(previous)
        if isinstance(operation, DeleteCommand):
            deleted = self.step.delete(operation.key, operation.range_end, operation.prev_kv)
            return deleted if isinstance(deleted, Fault) else DeleteDone(*deleted)
        if isinstance(operation, RangeOp):
            return self._range(operation)
        raise InvariantError(
            f"the operation {type(operation).__name__} passed its check, and nothing runs it"
        )

    def _range(self, operation: RangeOp) -> RangeDone | Fault:
        rows = self._find(operation)
        if isinstance(rows, Fault):
            return rows
        limit = min(operation.limit or self._budget.pairs_end, self._budget.pairs_end)
        try:
            page = page_of(
                self.step.tables,
                rows,
                limit=limit,
                keys_only=operation.keys_only,
                count_only=operation.count_only,
                bytes_max=ANSWERS_BYTES_MAX,
                sort=sort_of(operation.sort_order, operation.sort_target),
            )
        except ResourceExhaustedError as error:
            return exhausted(error.message, error.field)
        fault = self._budget.add_pairs(page.kvs)
        if fault is None and page.more and len(page.kvs) != operation.limit:
            fault = self._budget.range_fault()
        return fault or RangeDone(page.kvs, page.more, page.count)

    def _find(self, operation: RangeOp) -> list[FoundRow] | Fault:
        """Return the rows of a range in order, at the current or the requested revision."""
        if not operation.range_end and not operation.revision:
            live = self.step.find(operation.key)
            return [] if live is None else [(operation.key, live, None)]
        if operation.revision:
            return self._find_past(operation)
        found, count = self.step.find_range(operation.key, operation.range_end, self._budget.reads_end)
        return self._budget.count_reads(count) or [(key, live, None) for key, live in found]

    def _find_past(self, operation: RangeOp) -> list[FoundRow] | Fault:
        start, end = covers(operation.key, operation.range_end)
        compacted_revision = self._keyspace.compacted_revision
        rows = rows_at(self.step.past(), start, end, operation.revision, compacted_revision)
        try:
            if operation.range_end:
                self._budget.begin_past_range()
            # Drop the values that were read on the way. They may be large, and not all are wanted.
            found: list[FoundRow] = []
            for key, live, _ in rows:
                self._budget.count_past_key(key)
                found.append((key, live, None))
            return found
        except ReadsSpentError as error:
            return error.fault


def sort_of(order: int, target: int) -> Sort | None:
    """Convert a request's sort_order and sort_target, as etcd does; None: ascending by key.

    A target without an order sorts ascending.
    """
    if target == SORT_TARGET_KEY and order != SORT_ORDER_DESCEND:
        return None
    return Sort(SortTarget(target), order == SORT_ORDER_DESCEND)


def _reads_tables(compares: list[Compare], operations: list[Operation]) -> bool:
    for each in (*compares, *operations):
        if isinstance(each, PutCommand):
            continue
        if each.range_end or (isinstance(each, RangeOp) and each.revision):
            return True
    return False
