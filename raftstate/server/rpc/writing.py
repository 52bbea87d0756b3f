"""Writes to the log for all services, and returns the results."""

from __future__ import annotations

import asyncio
from typing import TypeVar

from raftstate.errors import InvariantError
from raftstate.pb.v1 import pipeline_pb2
from raftstate.server.machine.limits import BATCH_ANSWERS_BYTES_MAX, PAIR_OVERHEAD_BYTES_MAX
from raftstate.server.machine.types import (
    BatchResult,
    ByUser,
    Cancelled,
    ClientItem,
    Closed,
    Item,
    ItemResult,
    LeaseDone,
    PlainItem,
    Refused,
    Registered,
    SessionId,
    TxnDone,
)
from raftstate.server.machine.types import Done as DoneItem
from raftstate.server.node.local_service import LocalService
from raftstate.server.node.peers.messages import UNKNOWN_BYTES, Basis
from raftstate.server.rpc.access import current_caller
from raftstate.server.rpc.budgets.reservations import Reservation
from raftstate.server.rpc.refusals import RefusedError, refusal_of_fault

Result = TypeVar("Result", BatchResult, Registered, Cancelled, Closed, DoneItem)
Done = TypeVar("Done", TxnDone, LeaseDone)


Author = tuple[str, int] | None
"""A user's name, and the fingerprint of the rights by which a write was let in. None: the cluster is open."""


def author_of_call(service: LocalService) -> Author:
    """Return the author of the call that is being served. Don't wait between its check of rights and this."""
    users = service.users
    return None if users.is_open else current_caller.get().user_in(users)


async def apply_item(
    service: LocalService, item: PlainItem, expected: type[Result], *, timeout_s: float, answer_bytes: int = 0
) -> tuple[int, int, Result]:
    """Apply an item for the call that is being served. See `LocalService.write` and `result_of`."""
    item_by = authored(author_of_call(service), item)
    client = current_caller.get().address
    index, revision, result = await service.write(
        item_by, commands=1, timeout_s=timeout_s, client=client, answer_bytes=answer_bytes
    )
    return index, revision, result_of(result, expected)


def authored(author: Author, item: PlainItem) -> Item:
    """Return an item as the log has it: with its author, if the cluster has users."""
    return ByUser(*author, item) if author is not None and isinstance(item, ClientItem) else item


def result_of(result: ItemResult, expected: type[Result]) -> Result:
    """Return an item's result as this type. Raises `RefusedError` if the machine has refused the item."""
    if isinstance(result, Refused):
        raise RefusedError(refusal_of_fault(result.fault))
    if not isinstance(result, expected):
        raise InvariantError(f"an item was answered with {type(result).__name__}, not {expected.__name__}")
    return result


def expected_bytes(
    service: LocalService, batch: pipeline_pb2.CommandBatch, serials: list[int], reading: list[int]
) -> tuple[int, Basis | None, dict[int, int]]:
    """Estimate the pairs in the answers of a checked batch.

    `reading`: the positions of the commands that may return pairs. Returns `Request.answer_bytes`,
    `Request.basis`, and the size for each of those positions, if it is known.
    """
    size_bytes = 0
    sizes = None
    basis = None
    if reading:
        commands = batch.commands
        estimate = service.answer_sizes([commands[position] for position in reading])
        size_bytes = UNKNOWN_BYTES
        if estimate is not None:
            sizes, basis = estimate
            size_bytes = PAIR_OVERHEAD_BYTES_MAX + min(sum(sizes), BATCH_ANSWERS_BYTES_MAX + max(sizes))
    if batch.HasField("session"):
        session = SessionId(batch.session.index, batch.session.nonce)
        size_bytes += service.stored_answer_bytes(session, serials)
    return size_bytes, basis, dict(zip(reading, sizes, strict=True)) if sizes else {}


async def reserve(answer: Reservation, size_bytes: int, timeout_s: float) -> float:
    """Wait for the memory of a write's answer, and return the time that is left. See `Reservation.wait`."""
    now = asyncio.get_running_loop().time
    deadline_s = now() + timeout_s
    await answer.wait(size_bytes, timeout_s)
    return deadline_s - now()


def outcome(done: Done | None) -> Done:
    """Return an answer's result for its kind of command. Raises `InvariantError` if there is none."""
    if done is None:
        raise InvariantError("an answer without a fault does not say what came of its command")
    return done
