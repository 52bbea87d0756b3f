"""`Change`, the building block of the models' transactions, and the loops that commit one.

A transaction has *compares*, which are conditions on keys, and operations. If a compare fails, the
transaction is *refused*, and none of the change's operations is applied.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from typing import Any, TypeVar

import msgspec

from raftstate._util.logs import get_logger
from raftstate.errors import ConflictError
from raftstate.models.base.store import Row, Store, Timeout
from raftstate.models.base.turns import Turn
from raftstate.protocol.compare import Compare, where
from raftstate.protocol.operations import Put

T = TypeVar("T")

log = get_logger("raftstate.models")

_REFUSALS_MAX = 10
"""How often the same change may be refused. A few refusals can be chance: something may have appeared and
disappeared since it was read.
"""


class Change(msgspec.Struct, frozen=True):
    """The compares of a transaction and its operations. `+` combines two changes.

    A change is based on current data. If the transaction is refused, ask the model for a new one, as `commit`
    does.
    """

    compares: tuple[Any, ...] = ()
    operations: tuple[Any, ...] = ()

    def __add__(self, other: Change) -> Change:
        return Change(self.compares + other.compares, self.operations + other.operations)

    def owned_by(self, owner: str | None) -> Change:
        """Return the change with an owner for the puts that have none; see `ownership`."""
        if owner is None:
            return self
        operations = [
            Put(each.key, each.value, lease=each.lease, prev_kv=each.prev_kv, owner=owner)
            if type(each) is Put and each.owner is None
            else each
            for each in self.operations
        ]
        return Change(self.compares, tuple(operations))


async def commit(store: Store, prepare: Callable[[], Awaitable[Change]], *, timeout: Timeout = None) -> int:
    """Apply a change in one transaction. Return its revision, or 0 if there was nothing to do.

    Args:
        store: the store to change.
        prepare: returns the change. Called again if the transaction is refused, or has waited for its turn.
        timeout: seconds for each request to the store, and for that wait.

    Raises:
        ConflictError: the transaction was refused repeatedly, though nothing that the change compares has
            changed. So the claim behind it has ended.
    """
    refused: tuple[Any, ...] | None = None
    refusals = 0
    with Turn(store, timeout) as turn:
        while True:
            change = await prepare()
            if not change.operations:
                return 0
            if await turn.is_outrun(change.compares, change.operations):
                continue
            refusals = refusals + 1 if change.compares == refused else 0
            if refusals == _REFUSALS_MAX:
                raise claim_ended()
            txn = store.txn().when(*change.compares).then(*change.operations)
            done = await txn.commit(timeout=timeout)
            if done.succeeded:
                return done.revision
            log.debug("somebody else wrote first, reading again", compares=len(change.compares))
            refused = change.compares


async def commit_all(
    store: Store, changes: Sequence[Change], *compares: Any, at_once: int = 50, timeout: Timeout = None
) -> bool:
    """Apply changes in several transactions. Return False, and stop, if one was refused.

    Args:
        store: the store to change.
        changes: in the order in which to apply them.
        compares: conditions for each transaction.
        at_once: how many changes to apply in one transaction. etcd allows 126 operations.
        timeout: seconds for each request to the store.
    """
    for first in range(0, len(changes), at_once):
        part = sum(changes[first : first + at_once], Change(compares))
        done = await store.txn().when(*part.compares).then(*part.operations).commit(timeout=timeout)
        if not done.succeeded:
            return False
    return True


def unmoved(key: bytes, row: Row | None) -> Compare:
    """Return a compare that holds while a key is as it was read. `row`: None if it did not exist."""
    return where(key).mod_revision == (0 if row is None else row.mod_revision)


def claim_ended() -> ConflictError:
    """Return the error for a transaction that only a lost claim can explain."""
    return ConflictError("nothing was written: the claim of this worker has ended")


def batches(
    items: Iterable[T], count_max: int, bytes_max: int, size_of: Callable[[T], int]
) -> Iterator[list[T]]:
    """Split items into batches that fit a transaction. No batch is empty; a larger item is one by itself."""
    return (batch for batch, _ in batches_with_last(items, count_max, bytes_max, size_of) if batch)


def batches_with_last(
    items: Iterable[T], count_max: int, bytes_max: int, size_of: Callable[[T], int]
) -> Iterator[tuple[list[T], bool]]:
    """Yield each batch, and whether it is the last. Without items, there is one empty batch."""
    batch: list[T] = []
    size_bytes = 0
    for item in items:
        item_bytes = size_of(item)
        if batch and (len(batch) == count_max or size_bytes + item_bytes > bytes_max):
            yield batch, False
            batch = []
            size_bytes = 0
        batch.append(item)
        size_bytes += item_bytes
    yield batch, True
