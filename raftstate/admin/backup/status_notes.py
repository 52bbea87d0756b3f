"""Records the outcome of each backup in the cluster. Its nodes export that as metrics, for alerts."""

from __future__ import annotations

import time

from raftstate.admin.backup.layout import Moment
from raftstate.admin.backup.locations import location_name
from raftstate.admin.backup.times import latest
from raftstate.client import AsyncClient, Delete, where
from raftstate.client.connection.engine import require_history
from raftstate.errors import RaftstateError
from raftstate.protocol.backup_note import (
    FAILED_PREFIX,
    LAST_KEY,
    FailedBackup,
    LastBackup,
    decode,
    encode,
    failed_key,
)

_REMOVED_MAX = 100
"""How many notes of failures one backup looks at."""


async def note_success(client: AsyncClient, point: Moment, location: str, cluster_id: int) -> None:
    """Note a restore point of a cluster, and forget an earlier failure in the same location.

    Raises the errors of `AsyncClient.put`.
    """
    await client.put(
        LAST_KEY, encode(LastBackup(point.time_ms, point.revision, _printable(location), cluster_id))
    )
    await client.delete(failed_key(location))
    await _remove_old_failures(client, cluster_id)


async def note_failure(client: AsyncClient, location: str, error: Exception) -> None:
    """Note that a backup failed.

    Args:
        client: a client of the cluster.
        location: as the user gave it. It may be a location that can't be opened.
        error: why the backup failed.

    Raises the errors of `AsyncClient.put`, or `UnimplementedError` if the store is an etcd.
    """
    require_history(client.endpoints, "note failed backups")
    why = error.message if isinstance(error, RaftstateError) else repr(error)
    nodes = [node for node in await client.status() if not node.error]
    name = location_name(location)
    note = FailedBackup(time.time_ns() // 1_000_000, _printable(why), nodes[0].cluster_id, _printable(name))
    await client.put(failed_key(name), encode(note))
    await _remove_old_failures(client, note.cluster_id)


def _printable(text: str) -> str:
    """Return a text that JSON can hold. The name of a folder need not be UTF-8."""
    return text.encode(errors="backslashreplace").decode()


async def _remove_old_failures(client: AsyncClient, cluster_id: int) -> None:
    """Remove some notes that no longer count. No backup may ever succeed in their locations."""
    pairs = (await client.range(prefix=FAILED_PREFIX, limit=_REMOVED_MAX)).kvs
    if not pairs:
        return
    # By both clocks, so that a wrong one ends no alert.
    now_ms = min(time.time_ns() // 1_000_000, (await latest(client)).time_ms)
    for pair in pairs:
        note = decode(pair.value, FailedBackup)
        if note is not None and not note.counts(cluster_id, now_ms):
            is_unchanged = where(pair.key).mod_revision == pair.mod_revision
            await client.txn().when(is_unchanged).then(Delete(pair.key)).commit()
