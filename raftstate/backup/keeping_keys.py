"""Keeps the key file of a place up to date while a backup runs. `key_file` has the format and the rules."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import msgspec

from raftstate.backup.key_file import KeyFile, has_key_file, write_key_file
from raftstate.backup.layout import FORMAT_WITH_KEYS, Chain
from raftstate.backup.pending import to_record
from raftstate.backup.places import Files, run_to_end
from raftstate.client import AsyncClient
from raftstate.threads import aside
from raftstate.wrapped_keys import PREFIX


class KeyKeeper:
    """Writes the key file for one holder of a place's lock.

    Args:
        writer: the lock's fencing token.
        confirm_lock: raises if the lock is no longer held.
    """

    def __init__(
        self,
        client: AsyncClient,
        files: Files,
        cluster_id: int,
        writer: int,
        confirm_lock: Callable[[], Awaitable[None]],
    ) -> None:
        self._client = client
        self._files = files
        self._cluster_id = cluster_id
        self._writer = writer
        self._confirm_lock = confirm_lock
        self._revision = 0
        """The revision of the file that was written last; 0: the place has none."""
        self._first_created: int | None = None
        """The revision at which the oldest of its rows was created."""
        self._one_at_a_time = asyncio.Lock()  # a new base is copied while the old chain gets changes

    async def store(self) -> None:
        """Replace the file by the cluster's current keys. A store that never had keys gets no file.

        Raises as `Backup.take`.
        """
        async with self._one_at_a_time:
            scan = self._client.scan(prefix=PREFIX)
            records = [to_record(pair) async for pair in scan]
            if not records and not await aside(has_key_file, self._files):
                return
            assert scan.revision is not None
            await self._confirm_lock()
            content = KeyFile(self._cluster_id, scan.revision, records)
            await run_to_end(write_key_file, self._files, self._writer, content)
            self._revision = content.revision
            self._first_created = min((record.create_revision for record in records), default=None)

    async def include(self, revision: int) -> None:
        """Replace the file, unless it has the change of a key at this revision already."""
        if revision > self._revision:
            await self.store()

    def stamp(self, chain: Chain) -> Chain:
        """Return a chain that needs the present file. Releases that know no key file refuse such a chain."""
        if not self._revision:
            return chain
        return msgspec.structs.replace(chain, format_version=FORMAT_WITH_KEYS, keys_revision=self._revision)

    def are_in_parts_of(self, chain: Chain) -> bool:
        """Return whether a release that knows no key file has copied keys into a chain, like other rows."""
        return (
            not chain.keys_revision and self._first_created is not None and self._first_created <= chain.last
        )
