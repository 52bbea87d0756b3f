"""Handles writes that the cluster's machine version has no rules for (`machine.commands.version_gate`).

A write that stores something long makes the cluster move to version 7, if all members know that. Other long
writes are shortened, so that they don't cause the move.
"""

from __future__ import annotations

import asyncio

from msgspec.structs import replace

from raftstate.pb.v1.pipeline_pb2 import CommandBatch
from raftstate.server.machine.commands.version_gate import long_fault, shorten, stores_long, too_new
from raftstate.server.machine.history import FIRST_REVISION
from raftstate.server.machine.keyspace import IN_USE
from raftstate.server.machine.limits import SHORT_KEY_BYTES_MAX
from raftstate.server.machine.rows.user_records import PutRole, UserChange
from raftstate.server.machine.types import KEYS_SINCE, LONG_SINCE, Fault
from raftstate.server.node.local_service import LocalService

MOVE_WAIT_S = 3.0
"""How long a write that is too new waits for the cluster to move to its machine version. A new cluster
begins with an old version, and moves soon after it has elected a leader.
"""
_CONNECT_WAIT_S = 0.3
"""The same wait while a member is not connected. It is probably down, and the whole batch is held up."""
_POLL_S = 0.02


async def fit_to_version(
    service: LocalService, batch: CommandBatch, long: list[int], timeout_s: float
) -> tuple[dict[int, Fault], bool]:
    """Prepare a batch that has commands which are `too_new`.

    Args:
        service: the node.
        batch: a checked one. It may be changed.
        long: `BatchCheck.long`, without the commands that the caller refuses.
        timeout_s: the batch's.

    Returns the refusals of the commands that stay too new, by position, and whether any was shortened.

    Raises `NoLeaderError` or `ClosedError` if this node can't confirm the version, because it may be behind.
    """
    await service.freshness.confirm(timeout_s)
    commands = batch.commands
    faults = {}
    if service.revision >= FIRST_REVISION:
        faults = {position: IN_USE for position in long if commands[position].HasField("raise_revision")}
    storing = [position for position in long if position not in faults and stores_long(commands[position])]
    if storing:
        await _move(service, timeout_s)
    elif too_new(batch, [], service.machine_version):
        await _wait_for_usual_move(service, timeout_s)
    version = service.machine_version
    for position, fault in too_new(batch, storing, version).items():
        faults[position] = _with_cause(service, fault) if position in storing else fault
    others = [position for position in long if position not in faults] if version < LONG_SINCE else []
    for position in others:
        shorten(commands[position])
    return faults, bool(others)


async def fit_change_to_version(service: LocalService, change: UserChange, timeout_s: float) -> Fault | None:
    """Move the cluster to version 7 if a checked change of users needs that. Return the refusal if it can't.

    Raises as `fit_to_version`.
    """
    rights = change.rights if isinstance(change, PutRole) else []
    if service.machine_version >= LONG_SINCE or all(
        len(each.prefix) <= SHORT_KEY_BYTES_MAX for each in rights
    ):
        return None
    await service.freshness.confirm(timeout_s)
    await _move(service, timeout_s)
    if service.machine_version >= LONG_SINCE:
        return None
    what = f"a prefix of over {SHORT_KEY_BYTES_MAX} bytes"
    return _with_cause(service, long_fault(what, "prefix", service.machine_version))


async def _move(service: LocalService, timeout_s: float) -> None:
    """Ask for version 7 until the cluster is there, a member is too old for it, or the wait is over."""
    for poll in range(_polls(timeout_s)):
        versions = service.member_versions().values()
        if service.machine_version >= LONG_SINCE or any(0 < version < LONG_SINCE for version in versions):
            return
        if 0 in versions and poll >= round(_CONNECT_WAIT_S / _POLL_S):
            return
        service.ask_to_move(LONG_SINCE)
        await asyncio.sleep(_POLL_S)


async def _wait_for_usual_move(service: LocalService, timeout_s: float) -> None:
    for _ in range(_polls(timeout_s)):
        if service.machine_version >= KEYS_SINCE:
            return
        await asyncio.sleep(_POLL_S)


def _polls(timeout_s: float) -> int:
    return round(min(MOVE_WAIT_S, timeout_s / 2) / _POLL_S)


def _with_cause(service: LocalService, fault: Fault) -> Fault:
    """Add why the cluster has not moved to version 7."""
    causes = [
        f"{name} runs an older release" if version else f"{name} is not connected"
        for name, version in service.member_versions().items()
        if version < LONG_SINCE
    ]
    if not causes:
        return replace(fault, message=f"{fault.message}; the leader has not moved it in time; try again")
    advice = "try again when all members are up and run raftstate 0.8 or newer"
    return replace(fault, message=f"{fault.message}; {', and '.join(causes)}; {advice}")
