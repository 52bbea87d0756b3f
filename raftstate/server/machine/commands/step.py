"""A step: one command's reads and writes at one revision, which succeed or are undone together.

`Keyspace` gathers writes in memory until it flushes them to the tables. A step's writes are gathered with all
others, and undoing removes them again. So nothing may be flushed during a step. A step that reads ranges
flushes everything before it begins, and merges its own writes into what it reads.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterator

from typing_extensions import override

from raftstate.errors import DataLossError
from raftstate.server.machine.digest import BUCKET_MASK, SUM_MASK
from raftstate.server.machine.keyspace import NEVER, Keyspace
from raftstate.server.machine.leases import Lease
from raftstate.server.machine.rows.layout import (
    CHANGE_CHECKSUM,
    LEASE,
    MILESTONE_REVISION_BYTES,
    IndexRow,
    checksum,
    name_key,
    read_index,
)
from raftstate.server.machine.rows.tables import ReadTables, Table
from raftstate.server.machine.types import Fault, KeyValue, covers


class Step:
    """The work of one command on the keys. Its writes stay unless it ends with `undo`.

    Args:
        keyspace: the keys that it reads and writes.
        reads_tables: whether it reads ranges or the past.
    """

    def __init__(self, keyspace: Keyspace, *, reads_tables: bool) -> None:
        if reads_tables:
            keyspace.flush()
        keyspace.budget.begin_command()
        self.tables: ReadTables = _View(keyspace)
        """The tables with the gathered changes, but with the index from before the step."""
        self._keyspace = keyspace
        self._budget = keyspace.budget
        self._revision_before = keyspace.revision
        self._milestones_start = len(self._keyspace.milestones)
        self._written: list[tuple[bytes, IndexRow, bool]] = []
        """Keys in the order of their changes. Each has its previous index row, and whether that was gathered.
        No key is written twice.
        """
        self._keys: list[bytes] = []
        """The same keys in order, for ranges."""

    def undo(self) -> None:
        """Undo all writes. The limits stay used up."""
        keyspace = self._keyspace
        for key, before, was_gathered in reversed(self._written):
            now = keyspace.live[key] or NEVER
            bucket = checksum(key) & BUCKET_MASK
            keyspace.sums[bucket] = (
                keyspace.sums[bucket] - now[CHANGE_CHECKSUM] + before[CHANGE_CHECKSUM]
            ) & SUM_MASK
            if keyspace.sum_changes is not None:
                keyspace.sum_changes.append((key, before[CHANGE_CHECKSUM] - now[CHANGE_CHECKSUM]))
            if now[LEASE] != before[LEASE]:
                keyspace.leases.move(key, now[LEASE], before[LEASE])
            if was_gathered:
                keyspace.live[key] = None if before is NEVER else before
            else:
                del keyspace.live[key]
            keyspace.changes.popitem()
            keyspace.checksums.pop()
        del keyspace.milestones[self._milestones_start :]
        keyspace.revision = self._revision_before

    # -- reading

    def past(self) -> ReadTables:
        """Return the tables for one read of the past; see `_Past`."""
        return _Past(self._keyspace)

    def find(self, key: bytes) -> IndexRow | None:
        """Return the index row of a key, as the step sees it; None: the key does not exist."""
        return self._keyspace.find(key)

    def find_range(
        self, key: bytes, range_end: bytes, scan_limit: int
    ) -> tuple[list[tuple[bytes, IndexRow]], int]:
        """Return the keys and index rows of a range, in order, as the step sees it. Also return the weight
        of the keys that it examined, including those that the step has deleted; see `Budget.take`.
        """
        rows, weight = self._budget.take(self._scan(*covers(key, range_end)), scan_limit)
        return [(each, row) for each, row in rows if row is not None], weight

    def _scan(self, start: bytes, end: bytes | None) -> Iterator[tuple[bytes, IndexRow | None]]:
        """Yield the keys of the table merged with those of the step; None: the step has deleted the key."""
        keys = self._keys
        at = bisect_left(self._keys, start)
        keys_end = len(keys) if end is None else bisect_left(keys, end)
        if at >= keys_end:
            for key, row in self._keyspace.tables.scan(Table.INDEX, start, end):
                yield key, read_index(key, row)
            return
        live = self._keyspace.live
        for key, row in self._keyspace.tables.scan(Table.INDEX, start, end):
            while at < keys_end and keys[at] < key:
                yield keys[at], live[keys[at]]
                at += 1
            if at < keys_end and keys[at] == key:
                yield key, live[key]
                at += 1
            else:
                yield key, read_index(key, row)
        for position in range(at, keys_end):
            yield keys[position], live[keys[position]]

    # -- writing

    def put(self, key: bytes, value: bytes, want_previous: bool, lease: int) -> KeyValue | Fault | None:
        """Write one key. Return the previous pair if it is wanted and there was one.

        Returns a fault if the lease does not exist or can't take another key, or if the answer gets too
        large.
        """
        written = (key, self.find(key) or NEVER, key in self._keyspace.live)
        done = self._keyspace.put(key, value, want_previous, lease, len(self._written))
        if isinstance(done, Fault):
            return done
        self._written.append(written)
        insort(self._keys, key)
        return self._budget.check_pairs() or done

    def delete(self, key: bytes, range_end: bytes, want_previous: bool) -> tuple[int, list[KeyValue]] | Fault:
        """Delete one key, or all of a range.

        Returns:
            The number of deleted keys, and their pairs if wanted. Or a RESOURCE_EXHAUSTED fault, with nothing
            deleted, if the ranges of this batch have covered more than 100,000 keys so far, or if the wanted
            pairs exceed 9 MiB or 10,000. Or the fault of `Keyspace.check_range_delete`.

        Raises `LongApply`.
        """
        if range_end:
            found, count = self.find_range(key, range_end, self._budget.deletes_end)
            fault = self._budget.count_deletes(count) or self._keyspace.check_range_delete(found)
            if fault is not None:
                return fault
        else:
            row = self.find(key)
            found = [] if row is None else [(key, row)]
            if found:
                self._keyspace.note_delete(key)
        pairs: list[KeyValue] = []
        if want_previous:
            for each, live in found:
                pairs.append(self._keyspace.pair(each, live))
                fault = self._budget.check_pairs()
                if fault is not None:
                    return fault
        self._delete_keys(found)
        return len(found), pairs

    def revoke(self, lease: Lease) -> int:
        """Delete the keys of a lease, in order, and end it. Return their number. This can't be undone.

        Raises `DataLossError` if a key attached to it does not exist, or an attachment is missing.
        """
        found = []
        for key in self._keyspace.leases.keys(self._keyspace.tables, lease.id):
            live = self.find(key)
            if live is None or live[LEASE] != lease.id:
                raise DataLossError(
                    f"{name_key(key)} is attached to lease {lease.id}, and its index row denies it"
                )
            found.append((key, live))
        if len(found) != lease.key_count:
            raise DataLossError(f"lease {lease.id} holds {lease.key_count} keys, and {len(found)} were found")
        self._delete_keys(found)
        self._keyspace.leases.end(lease)
        return len(found)

    def _delete_keys(self, found: list[tuple[bytes, IndexRow]]) -> None:
        gathered = self._keyspace.live
        first_sub = len(self._written)
        self._written += [(key, live, key in gathered) for key, live in found]
        self._keyspace.delete_keys(found, first_sub)
        if found:
            # Only the keys in between are sorted again, and the range covered them anyway.
            deleted = [key for key, _ in found]
            start = bisect_left(self._keys, deleted[0])
            end = bisect_left(self._keys, deleted[-1])
            self._keys[start:end] = sorted(self._keys[start:end] + deleted)


class _View(ReadTables):
    """The tables as a step sees them. It counts the reads for the call of apply."""

    def __init__(self, keyspace: Keyspace) -> None:
        self._tables = keyspace.tables
        self._changes = keyspace.changes
        self._budget = keyspace.budget

    @override
    def get(self, table: Table, key: bytes) -> bytes | None:
        row = self._changes.get(key) if table is Table.CHANGES else None
        if row is None:
            row = self._tables.get(table, key)
        if row is not None:
            self._budget.spend(0, len(row))
        return row

    @override
    def scan(
        self, table: Table, start: bytes = b"", end: bytes | None = None
    ) -> Iterator[tuple[bytes, bytes]]:
        return self._tables.scan(table, start, end)

    @override
    def count(self, table: Table) -> int:
        return self._tables.count(table)


class _Past(_View):
    """A view that also counts everything that a read of the past examines, for the batch's limit.

    Two things don't count for the batch, because they can differ between nodes, which sweep at different
    times: milestones up to the last compaction, and more than one milestone of a key. They only count for the
    call.

    `get` and the iterators of `scan` raise `ReadsSpentError`.
    """

    def __init__(self, keyspace: Keyspace) -> None:
        super().__init__(keyspace)
        self._compacted = keyspace.compacted_revision.to_bytes(MILESTONE_REVISION_BYTES, "big")
        self._milestone_of = b""
        """The key whose milestone was counted last."""

    def get(self, table: Table, key: bytes) -> bytes | None:
        self._budget.count_past_rows(1)
        return super().get(table, key)

    def scan(
        self, table: Table, start: bytes = b"", end: bytes | None = None
    ) -> Iterator[tuple[bytes, bytes]]:
        budget = self._budget
        for key, row in super().scan(table, start, end):
            if table is not Table.MILESTONES:
                budget.count_past_rows(1)
            elif key[-MILESTONE_REVISION_BYTES:] <= self._compacted or self._is_counted(key):
                budget.spend(1)
            else:
                budget.count_past_rows(1)
            yield key, row

    def _is_counted(self, row_key: bytes) -> bool:
        key_part = row_key[:-MILESTONE_REVISION_BYTES]
        before, self._milestone_of = self._milestone_of, key_part
        return key_part == before
