"""Keeps a backup's file of encryption keys up to date while the backup runs; `key_file` has the rules."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

import msgspec

from raftstate._util.threads import to_thread
from raftstate.admin.backup.key_file import (
    KeyFile,
    has_key_file,
    last_writer,
    newest_key_file,
    write_key_file,
)
from raftstate.admin.backup.layout import FORMAT_WITH_KEYS, BackupRecord, Chain, LocationNote
from raftstate.admin.backup.locations import ArchivedError, Files, run_to_end
from raftstate.admin.backup.pending import to_record
from raftstate.admin.loss import check_for_loss
from raftstate.client import AsyncClient
from raftstate.errors import FailedPreconditionError
from raftstate.protocol.backup_note import KEYS_PREFIX
from raftstate.protocol.wrapped_keys import PREFIX


@dataclass(eq=False)
class KeyFileWriter:
    """Writes the key file for one holder of a location's lock."""

    _client: AsyncClient
    _files: Files
    _location: LocationNote
    _writer: int
    """The lock's fencing token."""
    _confirm_lock: Callable[[], Awaitable[object]]
    """Raises if the lock is no longer held, or the location belongs to another backup."""
    _revision: int = 0
    """The revision of the file that was written last; 0: the location has none."""
    _first_created: int | None = None
    """The revision at which the oldest of its rows was created."""
    _written: frozenset[bytes] = frozenset()
    """The keys of its rows."""
    _one_at_a_time: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Two tasks may call `store`: a new base is copied while the old chain gets changes."""

    async def store(self) -> None:
        """Replace the file by the cluster's current keys. A store that never had keys gets no file.

        Raises as `Backup.take`.
        """
        async with self._one_at_a_time:
            scan = self._client.scan(prefix=PREFIX)
            records = [to_record(pair) async for pair in scan]
            if not records and not await to_thread(has_key_file, self._files):
                return
            assert scan.revision is not None
            keys = frozenset(record.key for record in records)
            if not self._revision or self._written - keys:
                await check_for_loss(self._client)  # damage must not pass for a `forget`
            await self._check_history(records, scan.revision)
            await self._confirm_lock()
            await self._client.put(_note_key(self._location.id), b"")
            content = KeyFile(self._location.cluster_id, self._location.id, scan.revision, records)
            await run_to_end(write_key_file, self._files, self._writer, content)
            self._revision = content.revision
            self._written = keys
            self._first_created = min((record.create_revision for record in records), default=None)

    async def _check_history(self, records: list[BackupRecord], revision: int) -> None:
        """Refuse to overwrite keys that the cluster has lost, rather than deleted."""
        if self._revision and await has_had_keys(self._client, self._location.id, self._revision):
            return
        try:
            old = await to_thread(newest_key_file, self._files, self._location.cluster_id)
        except ArchivedError:
            # Only its name is known. If the cluster has no note of that writer, it may have lost these keys.
            if await has_had_keys(self._client, self._location.id, await to_thread(last_writer, self._files)):
                return
            raise
        # The location has another id than that file if it has begun anew, after all its lists expired.
        if old is None or await has_had_keys(self._client, old.location_id, old.revision):
            return
        present = {record.key: record for record in records}
        # A restore takes the copy with the highest revision.
        if old.revision > revision or any(present.get(record.key) != record for record in old.records):
            raise FailedPreconditionError(
                f"the cluster did not make the last backup of encryption keys in {self._files.name}: it began"
                " anew, or went back to an old copy of its data. This run would destroy keys that the backups"
                " there need. Give another location"
            )

    async def include(self, revision: int) -> None:
        """Replace the file, unless it has the change of a key at this revision already."""
        if revision > self._revision:
            await self.store()

    def stamp(self, chain: Chain) -> Chain:
        """Return a chain that needs the present file."""
        if not self._revision:
            return chain
        version = max(chain.format_version, FORMAT_WITH_KEYS)
        return msgspec.structs.replace(chain, format_version=version, keys_revision=self._revision)

    def are_in_segments_of(self, chain: Chain) -> bool:
        """Return whether a chain without a key file has the keys in its segments, like other rows."""
        return (
            not chain.keys_revision and self._first_created is not None and self._first_created <= chain.last
        )


async def has_had_keys(client: AsyncClient, location_id: str, revision: int) -> bool:
    """Return whether a location's key file of this revision is from the cluster's own past.

    The cluster's id can't show that, because it stays when all data are lost. So a note is put into the
    cluster after its keys are read, and before they are written to the location.
    """
    note = await client.get(_note_key(location_id))
    return note is not None and note.mod_revision > revision


def _note_key(location_id: str) -> bytes:
    return KEYS_PREFIX + location_id.encode()
