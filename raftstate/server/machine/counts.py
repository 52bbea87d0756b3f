"""Counts the keys of an interval at a revision.

Each page of a range comes with the number of keys from its start on. Counting those anew for each page would
take quadratic time. So a node remembers recent counts, and subtracts the keys of the previous page.

Only reads use this. Applying must not depend on what a node remembers.
"""

from __future__ import annotations

from collections import deque
from threading import Lock
from typing import NamedTuple

from raftstate.server.machine.history import change_rows, rows_at, short_bound
from raftstate.server.machine.rows.hot_rows import Meta
from raftstate.server.machine.rows.layout import ChangeKind, read_head
from raftstate.server.machine.rows.tables import CommittedTables, Table

COUNTS_MAX = 1_024
"""After this many other counts between two pages, a range is counted anew. They take 1.3 MB at most, or 4.5
MB with the longest bounds.
"""
_KEYS_MIN = 256
"""Fewer keys are quickly counted at the latest revision. Such counts must not push the others out."""
_KEYS_PER_CHANGE = 16
"""Reading a change with its value may take as long as skipping this many keys."""


class _Count(NamedTuple):
    revision: int
    last_erase_index: int
    """Only an erase changes the keys of a revision that can still be read."""
    start: bytes
    end: bytes | None
    keys: int

    def excess(self, start: bytes, end: bytes | None) -> tuple[bytes, bytes | None] | None:
        """Return the interval to cut from one side of this one to get the given one; None: there is none."""
        if end == self.end and start >= self.start:
            return self.start, start
        if start == self.start and end is not None and (self.end is None or end < self.end):
            return end, self.end
        return None


class KeyCounter:
    """Counts keys, and remembers recent counts. Readers of one history may share it, on any thread."""

    def __init__(self) -> None:
        self._recent: deque[_Count] = deque(maxlen=COUNTS_MAX)
        self._lock = Lock()

    def count(
        self, tables: CommittedTables, meta: Meta, start: bytes, end: bytes | None, revision: int
    ) -> int:
        """Return the number of keys with start <= key < end (None: no end).

        Args:
            tables: a read transaction.
            meta: its record.
            start: the first key, of any length.
            end: the first key after the interval, of any length.
            revision: one that `check_revision` lets pass, not 0.

        Raises `DataLossError` if a row is damaged or missing.
        """
        start = short_bound(start)
        end = end and short_bound(end)
        if end is not None and end <= start:
            return 0
        with self._lock:
            wider = [
                (known.keys, excess)
                for known in self._recent
                if known.revision == revision
                and known.last_erase_index == meta.last_erase_index
                and (excess := known.excess(start, end))
            ]
        keys = None
        if wider:
            known_keys, (cut_start, cut_end) = min(wider, key=lambda each: each[0])
            if cut_start == cut_end:
                return known_keys
            # Count the smaller part. The second test reads many more pages, and is seldom needed.
            cut_now = tables.count_between(Table.INDEX, cut_start, cut_end)
            if 2 * cut_now <= known_keys or cut_now <= tables.count_between(Table.INDEX, start, end):
                keys = known_keys - _count_at(tables, cut_start, cut_end, cut_now, revision, meta.revision)
        if keys is None:
            keys_now = tables.count_between(Table.INDEX, start, end)
            keys = _count_at(tables, start, end, keys_now, revision, meta.revision)
        if keys >= _KEYS_MIN or revision < meta.revision:
            with self._lock:
                self._recent.appendleft(_Count(revision, meta.last_erase_index, start, end, keys))
        return keys


def _count_at(
    tables: CommittedTables, start: bytes, end: bytes | None, keys_now: int, revision: int, latest: int
) -> int:
    """Count an interval at a revision. Undo the later changes if they are few, or else walk over the keys."""
    if revision == latest:
        return keys_now
    if (latest - revision) * _KEYS_PER_CHANGE <= keys_now:
        keys = keys_now
        for changes, (row_key, row) in enumerate(change_rows(tables, revision + 1, 0)):
            (_, kind, _, _, version, _, _, _), key = read_head(row_key, row)
            if kind == ChangeKind.NOTHING:
                break  # an erase: a key that was deleted since may be gone from the past, too
            if changes * _KEYS_PER_CHANGE > keys_now:
                break  # one revision can have many
            if start <= key and (end is None or key < end):
                if kind == ChangeKind.DELETE:
                    keys += 1
                elif version == 1:
                    keys -= 1
        else:
            return keys
    return sum(1 for _ in rows_at(tables, start, end, revision))
