"""Collects the changes that a backup's watch delivers, until the backup stores them."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Self

from raftstate.admin.backup.layout import BackupRecord
from raftstate.admin.backup.proof import LOCKS_PREFIX
from raftstate.client import AsyncClient, AsyncWatch, KeyValue, WatchEvent
from raftstate.errors import OutOfRangeError
from raftstate.protocol.wrapped_keys import PREFIX

_RECORD_BYTES = 250
"""The memory that a record takes besides its key and value."""
_SETTLE_S = 0.1
"""How long to wait until a node says that it has sent all changes of a revision. Usually it takes less."""


class PendingChanges:
    """Changes from a watch that are not stored yet. Use it in `async with`, and begin with `read_after`.

    `revision`: all changes up to this one have arrived. Later changes may be incomplete.
    `prefix`: the prefix of the watched keys.
    """

    def __init__(self, client: AsyncClient, prefix: bytes = b"") -> None:
        self._client = client
        self._prefix = prefix
        self._watch: AsyncWatch | None = None
        self.revision = 0
        self._records: list[BackupRecord] = []
        self.bytes = 0
        """How much memory the changes take."""
        self.keys_revision = 0
        """The revision of the last change to a wrapped key. These changes are not kept."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        if self._watch is not None:
            await self._watch.close()

    async def read_after(self, revision: int) -> None:
        """Drop the pending changes, and read the store's history after a revision with a new watch.

        If the store went back to an old copy, the pending changes may no longer be in its history. So they
        are read again. If that history is compacted, as after an erase, they are kept instead, but only if
        the old watch never lost its connection. Otherwise this raises `OutOfRangeError`.
        """
        old = self._watch
        new = self._client.watch(prefix=self._prefix, start_revision=revision + 1)
        try:
            await new._begin(self._client.timeout_s)
        except OutOfRangeError:
            if old is None or old._was_resumed():
                raise
            return
        self._watch = new
        self._records = []
        self.revision = revision
        self.bytes = 0
        self.keys_revision = 0
        if old is not None:
            await old.close()

    async def wait(self, until: float) -> None:
        """Add the next changes from the watch. Wait for them until a time of the event loop's clock.

        Raises as the watch.
        """
        assert self._watch is not None
        with suppress(TimeoutError):
            async with asyncio.timeout_at(until):
                self._add(await self._watch._news(self.revision), self._watch.revision)

    async def settle(self) -> None:
        """Ask the node whether the last revision is complete, and `wait` for a moment.

        Without the question, that only shows when changes of the next revision arrive.
        """
        assert self._watch is not None
        self._watch._ask_for_progress()
        await self.wait(asyncio.get_running_loop().time() + _SETTLE_S)

    def has_news(self, revision: int) -> bool:
        """Return whether any key besides the backups' locks has changed after the last stored revision.

        If locks counted, two backups of an idle store would store each other's markers for ever.
        """
        if self.keys_revision > revision:
            return True
        return any(not each.key.startswith(LOCKS_PREFIX) for each in self._records)

    def _add(self, events: list[WatchEvent], revision: int) -> None:
        for event in events:
            if event.key.startswith(PREFIX):
                self.keys_revision = event.revision
            else:
                self._records.append(_change(event))
                self.bytes += memory_bytes(len(event.key) + len(event.value), 1)
        self.revision = revision

    def take(self, last: int) -> list[BackupRecord]:
        """Remove and return the changes up to a complete revision."""
        records = self._records
        end = len(records)
        while end and records[end - 1].mod_revision > last:
            end -= 1
        taken = records[:end]
        self._records = records[end:]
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
