"""Erases the past of one key, and leaves the history of all others.

The key's puts can't be deleted: revisions must stay consecutive, and the sweep follows the links between a
key's changes. So each put is replaced by a change of kind ERASED, which has everything but the value. Readers
treat it as if the key had not existed then.

A put that was replaced at the compacted revision or before is left to the sweep, because some nodes have
deleted it already. So all nodes change the same rows here.
"""

from __future__ import annotations

from raftstate.server.machine.history import chained_row, check_key
from raftstate.server.machine.keyspace import Keyspace
from raftstate.server.machine.rows.layout import (
    MILESTONE_VERSIONS,
    ChangeKind,
    change_key,
    change_row,
    milestone_key,
    milestone_row,
    milestones_after,
    read_head,
    read_milestone,
)
from raftstate.server.machine.rows.tables import Table


def erase_alone(keyspace: Keyspace, key: bytes) -> bool:
    """Delete a key, if it exists, and remove the values from its history. Return whether it existed.

    Raises `LongApply`, and `DataLossError` if one of its changes is damaged or missing.
    """
    existed = keyspace.erase(key)
    keyspace.flush()
    # Each life of the key now ends with a deletion, and each deletion has a milestone.
    start = milestone_key(key, keyspace.compacted_revision + 1)
    deletions = []
    for row_key, row in keyspace.tables.scan(Table.MILESTONES, start, milestones_after(start, None)):
        keyspace.budget.spend(1)
        revision, sub, kind, _ = read_milestone(row_key, row)
        if kind == ChangeKind.DELETE:
            deletions.append((revision, sub))
    for position in deletions:
        _erase_versions(keyspace, key, position)
    return existed


def erase_deleted(keyspace: Keyspace) -> list[bytes]:
    """Erase the wrapped keys that the last command has deleted, and return them. Raises as `erase_alone`.

    A transaction can't erase. With a second command for that, a client could die between the two.
    """
    keys = [key for key in keyspace.to_erase if keyspace.find(key) is None]
    keyspace.to_erase.clear()
    for key in keys:
        erase_alone(keyspace, key)
    return keys


def _erase_versions(keyspace: Keyspace, key: bytes, deletion: tuple[int, int]) -> None:
    """Remove the values of the puts before a deletion, back to the key's creation or the compaction."""
    tables = keyspace.tables
    position = deletion
    while True:
        revision, sub = position
        row_key = change_key(revision, sub)
        row = chained_row(tables, key, position, row_key)
        keyspace.budget.spend(1, len(row))
        (_, kind, _, create, version, lease, previous_revision, previous_sub), found = read_head(row_key, row)
        check_key(position, key, found)
        if kind == ChangeKind.ERASED:
            return  # an earlier erase has done the rest
        previous = previous_revision, previous_sub
        if kind == ChangeKind.PUT:
            row, row_checksum = change_row(
                row_key, ChangeKind.ERASED, key, b"", (create, version, lease), previous
            )
            tables.put(Table.CHANGES, row_key, row)
            keyspace.checksums.append(row_checksum)
            if not version % MILESTONE_VERSIONS:
                row_key = milestone_key(key, revision)
                tables.put(Table.MILESTONES, row_key, milestone_row(row_key, sub, ChangeKind.ERASED, version))
        if version == 1 or revision <= keyspace.compacted_revision:
            return
        position = previous
