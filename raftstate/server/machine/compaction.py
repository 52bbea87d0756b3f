"""Physical compaction: deletes, in slices, the rows that reads from the compacted revision on don't need.

A compaction at C is logical first: from its log entry on, reads before C are refused. Each node deletes the
rows later, in its own time, and only their disk space shows how far it is. These rows are:

- changes that a later change of the same key, at C or before, has replaced;
- deletions before C, and revisions before C that changed nothing;
- the milestones of all these.

Everything at C or later stays, because watches may begin at C.

Each change names the change that it replaced. So one walk over the changes from the last compaction to C
finds all rows to delete: what each change replaced, and each deletion before C. A deletion at C stays until
the next compaction, which therefore walks the changes at C again. The position of the walk is stored in a row
in the same transaction as the deletions, so a crash undoes both or neither.
"""

from __future__ import annotations

from raftstate.server.machine.history import change_rows
from raftstate.server.machine.limits import SHORT_KEY_BYTES_MAX
from raftstate.server.machine.rows.hot_rows import SWEEP_KEY, SweepProgress, read_sweep, sweep_row
from raftstate.server.machine.rows.layout import (
    MILESTONE_VERSIONS,
    ChangeKind,
    change_key,
    milestone_key,
    read_change_key,
    read_head,
)
from raftstate.server.machine.rows.tables import ReadTables, Table, WriteTables

SWEEP_BYTES_MAX = 1 << 20
"""The size of a slice in rows read to verify them, about a millisecond. The last row may exceed it."""
SWEEP_WINDOW_CHANGES = 32_768
"""About 5 MB of memory during a sweep, and 10 ms to sort. If changes are spread evenly over the keys, most
rows to delete then share their page with others.
"""
SWEEP_WINDOW_BYTES = 64 << 20
"""A window of large values ends sooner, because a node that stops loses the walk of an unfinished window."""

_NOT_BEGUN = SweepProgress(1, 0, 0)


def pending(tables: ReadTables, compacted_revision: int) -> bool:
    """Return whether `sweep` has work left. Raises `DataLossError` if its row is damaged."""
    return (read_sweep(tables) or _NOT_BEGUN).revision <= compacted_revision


class Sweeper:
    """Sweeps one slice at a time: it first walks a window of changes, then deletes the rows that these made
    superfluous, in the order of CHANGES.

    The replaced changes lie scattered. Sorting them over a window puts those of one page together, so that
    each page is written once. The result of a walk is kept only in memory. That is safe, because the rows
    that a change makes superfluous are the change itself or lie before it. Once all such rows up to a
    position are deleted, a new walk from there misses nothing.
    """

    def __init__(self) -> None:
        self._start = (0, 0)
        """The start of the window: (revision, sub) of a change."""
        self._at = (0, 0)
        """The current or final position of the walk; (0, 0): there is no window."""
        self._target = 0
        self._walked = 0
        self._walked_bytes = 0
        self.finished_windows = 0
        self._to_delete: list[tuple[bytes, bytes]] = []
        """Rows to delete, as (key in CHANGES, key of its milestone or nothing). They are in walking order at
        first, and after the walk the remaining ones are in descending order.
        """
        self._is_walking = False

    def sweep(self, tables: WriteTables, compacted_revision: int, changes_max: int) -> int:
        """Continue the sweep up to `compacted_revision`.

        Args:
            tables: the caller's transaction. If it does not commit, use a new `Sweeper`. No gathered writes
                to keys may be pending outside of it.
            compacted_revision: the last compaction's revision, 0 for none. It must never decrease.
            changes_max: the maximum number of changes to walk or delete, at least 1. A slice also ends after
                1 MiB of walked rows.

        Returns:
            How many changes were walked or deleted. 0: nothing is left.

        Raises `DataLossError` if a change is damaged or missing.
        """
        if self._at == (0, 0) and not self._begin(tables, compacted_revision):
            return 0
        done = self._walk(tables, changes_max) if self._is_walking else 0
        if not self._is_walking:
            done += self._delete(tables, changes_max - done)
        return done

    def _begin(self, tables: WriteTables, compacted_revision: int) -> bool:
        """Begin a window, if there is work left."""
        revision, sub, target = read_sweep(tables) or _NOT_BEGUN
        if revision >= target and compacted_revision > target:
            revision = target  # for its deletions
            sub = 0
        if revision > compacted_revision:
            return False
        self._start = (revision, sub)
        self._at = self._start
        self._target = compacted_revision
        self._walked = 0
        self._walked_bytes = 0
        self._is_walking = True
        return True

    def _walk(self, tables: WriteTables, changes_max: int) -> int:
        """Collect the rows made superfluous by the next changes of the window. Return the number of
        changes.
        """
        walked = 0
        used_bytes = 0
        to_delete = self._to_delete
        for row_key, row in change_rows(tables, *self._at, self._target + 1):
            if walked == changes_max or used_bytes >= SWEEP_BYTES_MAX:
                return walked
            if self._walked >= SWEEP_WINDOW_CHANGES or self._walked_bytes >= SWEEP_WINDOW_BYTES:
                break
            revision, sub = read_change_key(row_key)
            (_, kind, _, _, version, _, previous_revision, previous_sub), key = read_head(row_key, row)
            is_delete = kind == ChangeKind.DELETE
            if kind == ChangeKind.NOTHING:
                if revision < self._target:
                    to_delete.append((row_key, b""))
            elif version != 1:
                is_milestone = is_delete or not (version - 1) % MILESTONE_VERSIONS
                milestone = milestone_key(key, previous_revision) if is_milestone else b""
                to_delete.append((change_key(previous_revision, previous_sub), milestone))
            if is_delete and revision < self._target:
                to_delete.append((row_key, milestone_key(key, revision)))
            self._at = revision, sub + 1
            self._walked += 1 + len(key) // SHORT_KEY_BYTES_MAX  # the window keeps the keys of milestones
            self._walked_bytes += len(row)
            walked += 1
            used_bytes += len(row)
        else:
            self._at = self._target + 1, 0
        to_delete.sort(reverse=True)
        self._is_walking = False
        return walked

    def _delete(self, tables: WriteTables, rows_max: int) -> int:
        """Delete the next superfluous rows and return their number."""
        to_delete = self._to_delete
        rows = [to_delete.pop() for _ in range(min(rows_max, len(to_delete)))]
        position = self._start
        if rows:
            tables.delete_many(Table.CHANGES, [row_key for row_key, _ in rows])
            tables.delete_many(Table.MILESTONES, sorted(milestone for _, milestone in rows if milestone))
            revision, sub = read_change_key(rows[-1][0])
            position = revision, sub + 1
        if not to_delete:
            position, self._at = self._at, (0, 0)
            self.finished_windows += 1
        position = max(position, self._start)
        tables.put(Table.HOT, SWEEP_KEY, sweep_row(SweepProgress(*position, self._target)))
        return len(rows)
