"""Transactions: check compares, then run one of two lists of operations in one step."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from operator import attrgetter
from typing import Any, Self

from raftstate._util.sync_wrapper import Run
from raftstate.errors import IndefiniteError, InvalidArgumentError
from raftstate.pb.v1 import pipeline_pb2
from raftstate.protocol import limits
from raftstate.protocol.compare import Compare
from raftstate.protocol.operations import Delete, Get, Put, Range
from raftstate.protocol.types import Timeout, TxnResult

TxnOperation = Put | Get | Range | Delete
"""The operations that a transaction can contain."""

Commit = Callable[["TxnCommand", Timeout], Coroutine[Any, Any, TxnResult]]
"""Commits a transaction. The second argument is the timeout in seconds."""

_TXN_BYTES = 64
_ITEM_BYTES = 64
"""An upper bound for the wire's overhead of a transaction, and of each compare and operation in it. It is so
generous that a full batch stays below the 16,384 of them that a node accepts.
"""
_size_bytes = attrgetter("size_bytes")


class TxnCommand:
    """A complete transaction. Implements `operations.Operation`."""

    __slots__ = ("compares", "failure", "size_bytes", "success", "weight")

    def __init__(
        self,
        compares: tuple[Compare, ...],
        success: tuple[TxnOperation, ...],
        failure: tuple[TxnOperation, ...],
    ) -> None:
        self.compares = compares
        self.success = success
        self.failure = failure
        items = (*compares, *success, *failure)
        if len(items) > limits.TXN_OPERATIONS_MAX:
            raise InvalidArgumentError(
                f"a transaction has at most {limits.TXN_OPERATIONS_MAX:,} compares and operations in all, got"
                f" {len(compares):,} + {len(success):,} + {len(failure):,}; split it",
                field="operations",
            )
        self.weight = 1 + len(items)
        self.size_bytes = _TXN_BYTES + len(items) * _ITEM_BYTES + sum(map(_size_bytes, items))
        if self.size_bytes > limits.COMMAND_BYTES_MAX:
            raise InvalidArgumentError(
                f"a transaction has at most {limits.COMMAND_BYTES_MAX:,} bytes, got {self.size_bytes:,};"
                " split it",
                field="operations",
            )

    def _fill(self, command: pipeline_pb2.Command) -> None:
        txn = command.txn
        txn.SetInParent()  # marks the command as a transaction, even if it is empty
        add_compare = txn.compares.add
        add_operation = txn.success.add
        for compare in self.compares:
            compare._fill(add_compare())
        for operation in self.success:
            operation._fill(add_operation())
        for operation in self.failure:
            operation._fill(txn.failure.add())

    def _done(self, revision: int) -> TxnResult:
        raise IndefiniteError("the node answered a transaction without its result")

    def _result(self, answer: pipeline_pb2.Answer) -> TxnResult:
        txn = answer.txn
        revision = answer.revision
        succeeded = txn.succeeded
        answered = txn.responses[:]
        branch = self.success if succeeded else self.failure
        if len(branch) != len(answered):
            raise IndefiniteError(
                f"the node answered {len(branch)} operations of a transaction with {len(answered)} responses"
            )
        responses = [
            each._response(response, revision) for each, response in zip(branch, answered, strict=True)
        ]
        return TxnResult(revision, succeeded, tuple(responses))


class _Builder:
    """Collects the parts of a transaction. Nothing is sent until it is committed."""

    def __init__(self) -> None:
        self._compares: tuple[Compare, ...] = ()
        self._success: tuple[TxnOperation, ...] = ()
        self._failure: tuple[TxnOperation, ...] = ()

    def when(self, *compares: Compare) -> Self:
        """Add conditions, which must all hold. Without conditions, `then` runs.

        Args:
            compares: from `raftstate.where`, for example `where("key").version == 0`.

        Raises:
            InvalidArgumentError: one of them is not a compare.
        """
        for position, compare in enumerate(compares):
            if not isinstance(compare, Compare):
                raise InvalidArgumentError(
                    f"compare {position} must be made by where(), for example where('key').version == 0; got"
                    f" {type(compare).__name__}",
                    field="compares",
                )
        self._compares += compares
        return self

    def then(self, *operations: TxnOperation) -> Self:
        """Add operations that run, in order, if all compares hold.

        Args:
            operations: `Put`, `Get`, `Range` and `Delete`. A branch must not put a key twice, nor put a key
                that one of its deletes covers.

        Raises:
            InvalidArgumentError: one of them is not an operation.
        """
        self._success += _check_operations(operations)
        return self

    def otherwise(self, *operations: TxnOperation) -> Self:
        """Add operations that run, in order, if a compare does not hold.

        Arguments and errors are those of `then`.
        """
        self._failure += _check_operations(operations)
        return self

    def _command(self) -> TxnCommand:
        return TxnCommand(self._compares, self._success, self._failure)


class AsyncTxn(_Builder):
    """A transaction; see `AsyncClient.txn`."""

    def __init__(self, commit: Commit) -> None:
        super().__init__()
        self._commit = commit

    async def commit(self, *, timeout: Timeout = None) -> TxnResult:
        """Check the compares and run the matching branch, in one step and exactly once.

        Args:
            timeout: seconds for the whole call; None: the client's.

        Returns:
            Whether the compares held, and the result of each operation that ran.

        Raises:
            InvalidArgumentError: the transaction has more than 1,024 compares and operations, or more than 8
                MiB, or a put overlaps another write of its branch; nothing was done.
            LeaseNotFoundError: a put names a lease that does not exist; nothing was done.
            NeededKeyMissingError: a put of either branch needs a key that does not exist; nothing was done.
            OutOfRangeError: a revision to read is compacted or in the future; nothing was done.
            ResourceExhaustedError: the transaction covers too many keys or bytes; nothing was done.
            RaftstateError: otherwise as `AsyncClient.put`.
        """
        return await self._commit(self._command(), timeout)


class Txn(_Builder):
    """A transaction for threads; see `AsyncTxn` and `Client.txn`."""

    def __init__(self, commit: Commit, run: Run) -> None:
        super().__init__()
        self._commit = commit
        self._run = run

    def commit(self, *, timeout: Timeout = None) -> TxnResult:
        """Commit the transaction; see `AsyncTxn.commit`."""
        return self._run(self._commit(self._command(), timeout))


def _check_operations(operations: tuple[TxnOperation, ...]) -> tuple[TxnOperation, ...]:
    for position, operation in enumerate(operations):
        if not isinstance(operation, TxnOperation):
            raise InvalidArgumentError(
                f"operation {position} must be a Put, Get, Range or Delete of raftstate, got"
                f" {type(operation).__name__}",
                field="operations",
            )
    return operations
