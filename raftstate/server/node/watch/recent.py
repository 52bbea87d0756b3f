"""Keeps the changes that were just applied, until the watches that are up to date have got them.

A pass reads them here just as it would read the history, so both give the same events. But it needs no view
of the state, which would have to be committed first.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator
from typing import NoReturn

from raftstate.server.machine.keyspace import NEW_CHANGES_BYTES_MAX, NewChanges
from raftstate.server.machine.rows.layout import CHANGE_KEY_AT, read_key_bytes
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

    def scan(self, table: Table, start: bytes = b"", end: bytes | None = None) -> NoReturn:
        """See `ReadTables.scan`. Always raises `NotRecentError`."""
        raise NotRecentError

    def wanted_rows(
        self, start: bytes, is_wanted: Callable[[bytes], object]
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows from `start` on whose keys are wanted, and the last one. A bulk write has many that
        nobody watches, and reads wait meanwhile.
        """
        rows = self._rows[bisect_left(self._rows, (start,)) :]
        for each in rows[:-1]:
            row = each[1]
            if is_wanted(row[CHANGE_KEY_AT : CHANGE_KEY_AT + read_key_bytes(row)[0]]):
                yield each
        yield from rows[-1:]
