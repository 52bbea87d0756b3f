"""Keeps the changes that were just applied, until the watches that are up to date have got them.

A pass reads them here just as it would read the history, so both give the same events. But it needs no view
of the state, which would have to be committed first.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator

from raftstate.server.machine.keyspace import NEW_CHANGES_BYTES_MAX, NewChanges
from raftstate.server.machine.rows.tables import Table


class NotRecentError(Exception):
    """A row is wanted that only the state has, such as a previous value."""


class Recent:
    """The changes of whole, consecutive revisions. It stands in for the state's tables and its metadata."""

    def __init__(self, changes: NewChanges) -> None:
        self.first_revision = changes.first_revision
        self.revision = changes.revision
        self.compacted_revision = changes.compacted_revision
        self.applied_index = changes.applied_index
        self._rows = list(changes.rows)
        self._size_bytes = changes.size_bytes

    def extend(self, changes: NewChanges) -> bool:
        """Add the next changes. Return False, with nothing done, if they don't follow these or don't fit."""
        size_bytes = self._size_bytes + changes.size_bytes
        if changes.first_revision != self.revision + 1 or size_bytes > NEW_CHANGES_BYTES_MAX:
            return False
        self.revision = changes.revision
        self.compacted_revision = changes.compacted_revision
        self.applied_index = changes.applied_index
        self._rows += changes.rows
        self._size_bytes = size_bytes
        return True

    def get(self, table: Table, key: bytes) -> bytes | None:
        """See `ReadTables.get`. Always raises `NotRecentError`."""
        raise NotRecentError

    def count(self, table: Table) -> int:
        """See `ReadTables.count`. Always raises `NotRecentError`."""
        raise NotRecentError

    def scan(
        self, table: Table, start: bytes = b"", end: bytes | None = None
    ) -> Iterator[tuple[bytes, bytes]]:
        """See `ReadTables.scan`. Only for the changes from `first_revision` on."""
        last = None if end is None else bisect_left(self._rows, (end,))
        return iter(self._rows[bisect_left(self._rows, (start,)) : last])
