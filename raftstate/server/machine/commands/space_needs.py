"""Finds the commands that need disk space, for a leader that has little left.

This affects no result, because refused commands never reach the log.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from raftstate.pb.v1.pipeline_pb2 import Command, CommandBatch
from raftstate.pb.v1.txn_pb2 import RequestOp
from raftstate.server.machine.commands.checks import parse_batch
from raftstate.server.machine.types import Fault


class SplitBatch(NamedTuple):
    """A batch split in two."""

    taking: list[int]
    """The serials of the commands that need space."""
    rest: bytes
    """A batch of the other commands. If no command needs space, these are the original bytes."""
    rest_commands: int
    """The number of the other commands."""


def split_by_need(raw: bytes) -> SplitBatch:
    """Split a serialized raftstate.v1.CommandBatch by the need for space. If it can't be parsed, nothing in
    it needs space.
    """
    batch = parse_batch(raw)
    if isinstance(batch, Fault):
        return SplitBatch([], raw, 0)
    taking = [command.serial for command in batch.commands if needs_space(command)]
    if not taking:
        return SplitBatch([], raw, len(batch.commands))
    rest = CommandBatch()
    rest.CopyFrom(batch)
    del rest.commands[:]
    rest.commands.extend(command for command in batch.commands if not needs_space(command))
    return SplitBatch(taking, rest.SerializeToString(), len(rest.commands))


def needs_space(command: Command) -> bool:
    """Whether a command may increase the stored data: a put, alone or in a transaction, or a new lease."""
    kind = command.WhichOneof("op")
    if kind == "txn":
        return _puts(command.txn.success) or _puts(command.txn.failure)
    return kind in ("put", "lease_grant")


def _puts(operations: Iterable[RequestOp]) -> bool:
    return any(operation.WhichOneof("op") == "put" for operation in operations)
