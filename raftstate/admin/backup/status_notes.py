"""Records the outcome of each backup in the cluster. Its nodes export that as metrics, for alerts."""

from __future__ import annotations

import time

from raftstate.admin.backup.layout import Moment
from raftstate.admin.backup.locations import place_name
from raftstate.client import AsyncClient
from raftstate.client.connection.engine import require_history
from raftstate.errors import RaftstateError
from raftstate.protocol.backup_note import LAST_KEY, FailedBackup, LastBackup, encode, failed_key


async def note_success(client: AsyncClient, point: Moment, place: str, cluster_id: int) -> None:
    """Note a restore point of a cluster, and forget an earlier failure in the same place.

    Raises the errors of `AsyncClient.put`.
    """
    await client.put(LAST_KEY, encode(LastBackup(point.time_ms, point.revision, place, cluster_id)))
    await client.delete(failed_key(place))


async def note_failure(client: AsyncClient, place: str, error: Exception) -> None:
    """Note that a backup failed.

    Args:
        client: a client of the cluster.
        place: as the user gave it. It may be a place that can't be opened.
        error: why the backup failed.

    Raises the errors of `AsyncClient.put`, or `UnimplementedError` if the store is an etcd.
    """
    require_history(client.endpoints, "note failed backups")
    why = error.message if isinstance(error, RaftstateError) else repr(error)
    nodes = [node for node in await client.status() if not node.error]
    note = FailedBackup(time.time_ns() // 1_000_000, why, nodes[0].cluster_id)
    await client.put(failed_key(place_name(place)), encode(note))
