"""Collects the changes that a backup's watch delivers, until the backup stores them."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from raftstate.admin.backup.layout import BackupRecord
from raftstate.client import AsyncWatch, KeyValue, WatchEvent
from raftstate.protocol.wrapped_keys import PREFIX

_RECORD_BYTES = 250
"""The memory that a record takes besides its key and value."""
SETTLE_S = 0.1
"""How long to wait until a node says that it has sent all changes of a revision. Usually it takes less."""


class PendingChanges:
    """Changes from the watch that are not stored yet.

    `revision`: all changes up to this one have arrived. Later changes may be incomplete.
    """

    def __init__(self, revision: int) -> None:
        self.revision = revision
        self._records: list[BackupRecord] = []
        self.bytes = 0
        """How much memory the changes take."""
        self.keys_revision = 0
        """The revision of the last change to a wrapped key. These changes are not kept."""

    async def wait(self, watch: AsyncWatch, until: float) -> None:
        """Add the next changes from the watch. Wait for them until a time of the event loop's clock.

        Raises as the watch.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout_at(until):
                self._add(await watch.news(self.revision), watch.revision)

    async def settle(self, watch: AsyncWatch) -> None:
        """Ask the node whether the last revision is complete.

        Without the question, that only shows when changes of the next revision arrive.
        """
        if max(self.keys_revision, self._records[-1].mod_revision if self._records else 0) > self.revision:
            watch.ask_for_progress()
            await self.wait(watch, asyncio.get_running_loop().time() + SETTLE_S)

    def _add(self, events: list[WatchEvent], revision: int) -> None:
        for event in events:
            if event.key.startswith(PREFIX):
                self.keys_revision = event.revision
            else:
                self._records.append(_change(event))
                self.bytes += memory_bytes(len(event.key) + len(event.value), 1)
        self.revision = revision

    def take(self) -> list[BackupRecord]:
        """Remove and return the changes of complete revisions."""
        records = self._records
        end = len(records)
        while end and records[end - 1].mod_revision > self.revision:
            end -= 1
        taken, self._records = records[:end], records[end:]
        self.bytes = sum(memory_bytes(len(each.key) + len(each.value), 1) for each in self._records)
        return taken


def memory_bytes(content_bytes: int, records: int) -> int:
    """Return how much memory records take, from the size of their keys and values and their number."""
    return content_bytes + records * _RECORD_BYTES


def to_record(pair: KeyValue) -> BackupRecord:
    """Return a pair as backups store it."""
    return BackupRecord(
        pair.key, pair.value, pair.create_revision, pair.mod_revision, pair.version, pair.lease
    )


def _change(event: WatchEvent) -> BackupRecord:
    if event.kind == "put":
        return to_record(event.kv)
    return BackupRecord(event.key, b"", 0, event.revision, 0)
