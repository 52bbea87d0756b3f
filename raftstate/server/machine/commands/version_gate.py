"""Finds the commands that a cluster's machine version has no rules for.

The node that receives a batch takes them out, because nodes with older software would refuse them in other
words, and their digests would differ.
"""

from __future__ import annotations

from raftstate.pb.v1.pipeline_pb2 import Command, CommandBatch
from raftstate.server.machine.types import KEYS_SINCE, Code, Fault


def too_new(batch: CommandBatch, machine_version: int) -> dict[int, Fault]:
    """Return the refusals of the commands that need a later machine version, by position."""
    if machine_version >= KEYS_SINCE:
        return {}
    fields = {position: _new_field(command) for position, command in enumerate(batch.commands)}
    return {position: _fault(field, machine_version) for position, field in fields.items() if field}


def _new_field(command: Command) -> str:
    if command.put.needs or any(each.put.needs for each in (*command.txn.success, *command.txn.failure)):
        return "needs"
    return "keep_other_history" if command.erase.keep_other_history else ""


def _fault(field: str, machine_version: int) -> Fault:
    return Fault(
        Code.UNIMPLEMENTED,
        f"`{field}`, which encryption uses, takes machine version {KEYS_SINCE}, and the cluster is at"
        f" {machine_version}; it moves there by itself once all nodes run newer software and are up",
        field,
    )
