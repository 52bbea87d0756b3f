"""Writes to the log for all services, and returns the results."""

from __future__ import annotations

import asyncio
from collections.abc import Hashable
from typing import TypeVar

from raftstate.errors import InvariantError
from raftstate.pb.v1 import pipeline_pb2
from raftstate.server.machine.commands.version_gate import too_new
from raftstate.server.machine.types import (
    MACHINE_VERSION,
    BatchResult,
    ByUser,
    Cancelled,
    ClientItem,
    Closed,
    Fault,
    Item,
    LeaseDone,
    PlainItem,
    Refused,
    Registered,
    TxnDone,
)
from raftstate.server.machine.types import Done as DoneItem
from raftstate.server.node.local_service import LocalService
from raftstate.server.rpc.access import current_caller
from raftstate.server.rpc.refusals import RefusedError, refusal_of_fault

MOVE_WAIT_S = 3.0
"""How long a command that is too new waits for the cluster to move to its machine version. A new cluster
begins with an old version, and moves soon after it has elected a leader.
"""
_MOVE_POLL_S = 0.02

Result = TypeVar("Result", BatchResult, Registered, Cancelled, Closed, DoneItem)
Done = TypeVar("Done", TxnDone, LeaseDone)


Author = tuple[str, int] | None
"""A user's name, and the mark of the rights by which a write was let in. None: the cluster is open."""


def author_of_call(service: LocalService) -> Author:
    """Return the author of the call that is being served. Don't wait between its check of rights and this."""
    users = service.users
    if users.is_open:
        return None
    user = current_caller.get().name
    return user, users.mark_of(user)


async def apply_item(
    service: LocalService, item: PlainItem, expected: type[Result], *, timeout_s: float
) -> tuple[int, int, Result]:
    """Apply an item for the call that is being served. See `apply_as`."""
    author, client = author_of_call(service), current_caller.get().address
    return await apply_as(service, author, item, expected, client=client, timeout_s=timeout_s)


async def apply_as(
    service: LocalService,
    author: Author,
    item: PlainItem,
    expected: type[Result],
    *,
    client: Hashable,
    commands: int = 1,
    txn_operations: int = 0,
    timeout_s: float,
) -> tuple[int, int, Result]:
    """Apply an item.

    Args:
        service: the node.
        author: the log entry names this user.
        item: the item, checked as far as possible without the state.
        expected: the type of its result.
        client: in overload, clients take turns.
        commands: the number of commands in a batch; 1 for other items.
        txn_operations: the number of compares and operations in its transactions.
        timeout_s: how long the node may take, in seconds.

    Returns:
        The index of the item's log entry, the store's revision after it, and the result.

    Raises:
        RefusedError: the machine refused it.
        RaftstateError: see `LocalService.write`.
    """
    to_write: Item = item
    if isinstance(item, ClientItem) and author is not None:
        to_write = ByUser(*author, item)
    index, revision, result = await service.write(
        to_write, commands=commands, timeout_s=timeout_s, client=client, txn_operations=txn_operations
    )
    if isinstance(result, Refused):
        raise RefusedError(refusal_of_fault(result.fault))
    if not isinstance(result, expected):
        raise InvariantError(
            f"{type(item).__name__} was answered with {type(result).__name__}, expected {expected.__name__}"
        )
    return index, revision, result


async def refuse_too_new(
    service: LocalService, batch: pipeline_pb2.CommandBatch, timeout_s: float
) -> dict[int, Fault]:
    """Return the refusals of the commands that the cluster has no rules for yet, by position.

    Raises `NoLeaderError` or `ClosedError` if this node can't confirm the version, because it may be behind.
    """
    if not too_new(batch, service.machine_version):
        return {}
    await service.freshness.confirm(timeout_s)
    for _ in range(round(min(MOVE_WAIT_S, timeout_s / 2) / _MOVE_POLL_S)):
        if service.machine_version == MACHINE_VERSION:
            break
        await asyncio.sleep(_MOVE_POLL_S)
    return too_new(batch, service.machine_version)


def outcome(done: Done | None) -> Done:
    """Return an answer's result for its kind of command. Raises `InvariantError` if there is none."""
    if done is None:
        raise InvariantError("an answer without a fault does not say what came of its command")
    return done
