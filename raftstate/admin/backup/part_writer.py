"""Writes the parts of a chain, which are its data files. `layout` has the format."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from dataclasses import dataclass, field

from raftstate.admin.backup.layout import BackupRecord, Chain, Part, PartNote, pack
from raftstate.admin.backup.locations import Files, run_to_end
from raftstate.client import AsyncClient, AsyncLock


@dataclass(eq=False)
class PartWriter:
    """Writes parts for the holder of a place's lock. Each task needs its own."""

    _client: AsyncClient
    _files: Files
    _lock: AsyncLock
    _ttls: dict[int, int] = field(default_factory=dict)
    """The times to live of leases, in ms, by their ids."""
    _listed_revision: int = 0
    """The leases were listed after this revision. Those of its records that were not found have ended, so
    listing all leases again for each part would be in vain.
    """

    async def store(
        self, chain: Chain, name: str, part: Part, first: int, last: int, time_ms: int
    ) -> PartNote:
        """Write a part, and return its entry for the chain's list. See `PartNote` for the arguments."""
        self._lock.check()
        records = part.records

        def write() -> PartNote:
            file = pack(part)
            self._files.write(f"{chain.folder}/{name}", file)
            return PartNote(
                name=name,
                first=first,
                last=last,
                records=len(records),
                bytes=len(file),
                content_bytes=sum(len(record.key) + len(record.value) for record in records),
                sha256=hashlib.sha256(file).hexdigest(),
                time_ms=time_ms,
                last_key=records[-1].key.hex() if records else "",
            )

        return await run_to_end(write)

    async def ttls_of(self, records: Iterable[BackupRecord], revision: int) -> dict[int, int]:
        """Return the times to live, in ms, of the leases that records name. Leases that ended before this
        could read them are left out.

        `revision`: one that the store has reached, and that no record is newer than.
        """
        lease_ids = {record.lease for record in records} - {0}
        if lease_ids - self._ttls.keys() and revision > self._listed_revision:
            present = {lease.id: round(lease.ttl_s * 1_000) for lease in await self._client.leases()}
            self._ttls = {id: ttl for id, ttl in self._ttls.items() if id in lease_ids} | present
            self._listed_revision = revision
        return {id: self._ttls[id] for id in sorted(lease_ids) if id in self._ttls}
