"""Keeps changed rows in memory, until a checkpoint needs them or they become too many.

LMDB writes a new page for each page that a commit changes. Even a single put would cost a dozen, and no later
commit could use them again before the next checkpoint. Rows that are flushed together share their pages, and
a row that is deleted soon never reaches the disk. So most commits write nothing. That loses nothing, because
a start opens the last checkpoint anyway, and replays the log.

The classes here put the buffers over the stored tables, so that their users see one state. The stored tables
alone are a state only after a flush. This module must not use LMDB, because the simulator uses it, too.

Threads: a transaction copies a buffer before it changes it. So a buffer that readers can see never changes,
and an abort only has to drop the copy.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left, insort
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain
from operator import lt
from typing import Generic, TypeVar

from raftstate.errors import InvariantError
from raftstate.server.machine.rows.tables import ReadTables, Table, TwoWayTables, WriteTables

ROWS_MAX = 4_096
"""The most rows in one table's buffer. Flushing this many holds the event loop for some milliseconds."""
BYTES_MAX = 256 << 10
"""The same limit for their size."""
APPENDED = Table.CHANGES
"""This table's buffer takes only appended rows, and is flushed by appending, which fills the pages."""

Readable = TypeVar("Readable", bound=ReadTables)
TwoWay = TypeVar("TwoWay", bound=TwoWayTables)
Writable = TypeVar("Writable", bound=WriteTables)


class Buffer:
    """The rows of one table that differ from the stored ones."""

    __slots__ = ("added", "is_mixed", "keys", "removed", "rows", "size_bytes")

    def __init__(self) -> None:
        self.rows: dict[bytes, bytes | None] = {}
        """None: the stored row is deleted."""
        self.keys: list[bytes] = []
        """The keys of `rows` in order."""
        self.added: list[bytes] = []
        """The keys that have no stored row, in order."""
        self.removed: list[bytes] = []
        """The keys whose stored row is deleted, in order."""
        self.size_bytes = 0
        """About the size of the rows."""
        self.is_mixed = False
        """Whether it has taken a kind of write that its table usually stores at once: see `APPENDED`."""

    def copy(self) -> Buffer:
        """Return a buffer with the same rows."""
        copy = Buffer()
        copy.rows, copy.size_bytes, copy.is_mixed = self.rows.copy(), self.size_bytes, self.is_mixed
        copy.keys, copy.added, copy.removed = self.keys.copy(), self.added.copy(), self.removed.copy()
        return copy

    def put(
        self,
        stored: ReadTables,
        table: Table,
        rows: Sequence[tuple[bytes, bytes]],
        known: Mapping[bytes, bool],
    ) -> None:
        """Insert or replace rows. `known`: for some keys, whether they have a stored row."""
        buffered, keys, size_bytes = self.rows, self.keys, self.size_bytes
        for key, row in rows:
            if key not in buffered:
                is_stored = known[key] if key in known else stored.get(table, key) is not None
                if not is_stored:
                    insort(self.added, key)
                insort(keys, key)
                size_bytes += len(key) + len(row)
            else:
                if (before := buffered[key]) is None:
                    _discard(self.removed, key)
                size_bytes += len(row) - len(before or b"")
            buffered[key] = row
        self.size_bytes = size_bytes

    def append(self, rows: Sequence[tuple[bytes, bytes]], size_bytes: int) -> None:
        """Add rows whose keys follow all others, in order."""
        keys = [key for key, _ in rows]
        self.rows.update(rows)
        self.keys += keys
        self.added += keys
        self.size_bytes += size_bytes

    def delete(self, stored: ReadTables, table: Table, keys: Sequence[bytes]) -> None:
        """Delete rows. Missing ones are ignored."""
        buffered = self.rows
        for key in keys:
            if key not in buffered:
                if stored.get(table, key) is None:
                    continue
                insort(self.keys, key)
            elif buffered[key] is None:
                continue
            elif _discard(self.added, key):
                _discard(self.keys, key)
                del buffered[key]
                continue
            insort(self.removed, key)
            buffered[key] = None

    def count_between(self, start: bytes, end: bytes | None) -> int:
        """Return how many more rows than stored ones have start <= key < end (None: no end)."""
        return len(_between(self.added, start, end)) - len(_between(self.removed, start, end))

    def merge(self, stored: Iterator[tuple[bytes, bytes]], positions: range) -> Iterator[tuple[bytes, bytes]]:
        """Yield the stored rows of an interval, changed by the rows at these positions of `keys`."""
        buffered = self.rows
        keys = iter(self.keys[positions.start : positions.stop])
        key = next(keys, None)
        for stored_row in stored:
            is_replaced = False
            while key is not None and key <= stored_row[0]:
                is_replaced = key == stored_row[0]
                if (row := buffered.get(key)) is not None:
                    yield key, row
                key = next(keys, None)
            if not is_replaced:
                yield stored_row
        while key is not None:
            if (row := buffered.get(key)) is not None:
                yield key, row
            key = next(keys, None)

    def merge_back(
        self, stored: Iterator[tuple[bytes, bytes]], positions: range
    ) -> Iterator[tuple[bytes, bytes]]:
        """Do the same as `merge` in descending order."""
        buffered = self.rows
        keys = (self.keys[at] for at in reversed(positions))
        written = ((key, row) for key in keys if (row := buffered[key]) is not None)
        yield from heapq.merge(written, (row for row in stored if row[0] not in buffered), reverse=True)


Buffers = dict[Table, Buffer]


def _discard(keys: list[bytes], key: bytes) -> bool:
    """Remove a key from a sorted list. Return whether it was there."""
    at = bisect_left(keys, key)
    if at == len(keys) or keys[at] != key:
        return False
    del keys[at]
    return True


def _between(keys: list[bytes], start: bytes, end: bytes | None) -> range:
    """Return the positions of start <= key < end (None: no end) in a sorted list."""
    return range(bisect_left(keys, start), len(keys) if end is None else bisect_left(keys, end))


class BufferedReads(Generic[Readable]):
    """`ReadTables` of stored tables and the buffers that belong to the same commit."""

    __slots__ = ("_buffers", "_stored")

    def __init__(self, stored: Readable, buffers: Buffers) -> None:
        self._stored = stored
        self._buffers = buffers

    def get(self, table: Table, key: bytes) -> bytes | None:
        """See `ReadTables.get`."""
        buffer = self._buffers.get(table)
        if buffer is not None and key in buffer.rows:
            return buffer.rows[key]
        return self._stored.get(table, key)

    def scan(
        self, table: Table, start: bytes = b"", end: bytes | None = None
    ) -> Iterator[tuple[bytes, bytes]]:
        """See `ReadTables.scan`. Don't write to the table until the scan has ended."""
        stored = self._stored.scan(table, start, end)
        buffer = self._buffers.get(table)
        if buffer is not None and (positions := _between(buffer.keys, start, end)):
            return buffer.merge(stored, positions)
        return stored

    def scan_back(
        self: BufferedReads[TwoWay], table: Table, start: bytes, end: bytes | None
    ) -> Iterator[tuple[bytes, bytes]]:
        """See `TwoWayTables.scan_back`."""
        stored = self._stored.scan_back(table, start, end)
        buffer = self._buffers.get(table)
        if buffer is not None and (positions := _between(buffer.keys, start, end)):
            return buffer.merge_back(stored, positions)
        return stored

    def count(self, table: Table) -> int:
        """See `ReadTables.count`."""
        return self._stored.count(table) + self._more_between(table, b"", None)

    def _more_between(self, table: Table, start: bytes, end: bytes | None) -> int:
        buffer = self._buffers.get(table)
        return 0 if buffer is None else buffer.count_between(start, end)


class BufferedWrites(BufferedReads[Writable]):
    """`WriteTables` that change copies of the buffers. After an error, abort the stored tables' transaction,
    and drop this.
    """

    __slots__ = ("_copied", "_known", "_rows_max", "in_memory")

    def __init__(self, stored: Writable, buffers: Buffers, rows_max: int = ROWS_MAX) -> None:
        super().__init__(stored, dict(buffers))
        self._rows_max = rows_max
        self.in_memory = False
        """Set this before the first write to buffer all rows, of any number and kind. The commit then needs
        no disk space."""
        self._copied: set[Table] = set()
        """The tables whose buffers nobody else sees."""
        self._known: dict[Table, dict[bytes, bool]] = defaultdict(dict)
        """Whether the keys that were read have a stored row. That saves their writes a second look."""

    def get(self, table: Table, key: bytes) -> bytes | None:
        """See `ReadTables.get`."""
        buffer = self._buffers.get(table)
        if buffer is not None and key in buffer.rows:
            return buffer.rows[key]
        row = self._stored.get(table, key)
        self._known[table][key] = row is not None
        return row

    def put(self, table: Table, key: bytes, value: bytes) -> None:
        """See `WriteTables.put`."""
        buffer = self._buffer_for(table, 1, len(value))
        if buffer is None:
            self._stored.put(table, key, value)
        else:
            buffer.put(self._stored, table, ((key, value),), self._known[table])

    def put_many(self, table: Table, rows: Sequence[tuple[bytes, bytes]], *, append: bool = False) -> None:
        """See `WriteTables.put_many`."""
        size_bytes = sum(map(len, chain.from_iterable(rows)))
        if append and rows and not self._follow(table, rows):
            raise InvariantError(f"rows appended to {table.name} do not follow its last key")
        buffer = self._buffer_for(table, len(rows), size_bytes, append=append)
        if buffer is None:
            self._stored.put_many(table, rows, append=append)
        elif append and not buffer.is_mixed:
            buffer.append(rows, size_bytes)
        else:
            buffer.put(self._stored, table, rows, self._known[table])

    def delete_many(self, table: Table, keys: Sequence[bytes]) -> None:
        """See `WriteTables.delete_many`."""
        buffer = self._buffer_for(table, len(keys))
        if buffer is None:
            self._stored.delete_many(table, keys)
        else:
            buffer.delete(self._stored, table, keys)

    def delete(self, table: Table, key: bytes) -> bool:
        """See `WriteTables.delete`."""
        buffer = self._buffer_for(table, 1)
        if buffer is None:
            return self._stored.delete(table, key)
        was_there = self.get(table, key) is not None
        buffer.delete(self._stored, table, (key,))
        return was_there

    def _follow(self, table: Table, rows: Sequence[tuple[bytes, bytes]]) -> bool:
        keys = [key for key, _ in rows]
        return all(map(lt, keys, keys[1:])) and next(self.scan(table, keys[0]), None) is None

    def _buffer_for(
        self, table: Table, rows: int, size_bytes: int = 0, *, append: bool = False
    ) -> Buffer | None:
        """Return the buffer that takes this many rows. None: write them to the stored table, which is up to
        date.
        """
        buffer = self._buffers.get(table) or Buffer()
        is_full = len(buffer.rows) + rows > self._rows_max or buffer.size_bytes + size_bytes > BYTES_MAX
        is_wrong_kind = append != (
            table is APPENDED
        )  # only that table's buffer takes appends, and only those
        if (is_full or is_wrong_kind) and not self.in_memory:
            self._flush(table)
            return None
        if table not in self._copied:
            self._copied.add(table)
            buffer = buffer.copy()
        buffer.is_mixed |= is_wrong_kind
        self._buffers[table] = buffer
        return buffer

    def flush(self) -> None:
        """Move all buffered rows into the stored tables."""
        for table in list(self._buffers):
            self._flush(table)

    def _flush(self, table: Table) -> None:
        self._known.pop(table, None)  # every change of a stored table begins here
        buffer = self._buffers.pop(table, None)
        if buffer is not None:
            buffered = buffer.rows
            self._stored.delete_many(table, buffer.removed)
            rows = [(key, row) for key in buffer.keys if (row := buffered[key]) is not None]
            self._stored.put_many(table, rows, append=table is APPENDED and not buffer.is_mixed)

    def freeze(self) -> Buffers:
        """Return the buffers, for readers and later transactions. They will not change any more."""
        self._copied.clear()
        return {table: buffer for table, buffer in self._buffers.items() if buffer.rows}


class BufferVersion:
    """The buffers of one commit, and a link to those of the next one.

    A reader on another thread can't begin a transaction and take the buffers in one step, and a lock would
    make it wait for long commits. So it takes the newest version first, then begins its transaction, and
    then follows the links up to the commit that it sees. The writer links a version before it commits.

    A commit that writes no page gets no id from LMDB, so its link has the id of the next one that does. A
    reader of the earlier id stops before it, at a version that was the newest while the reader began.

    Args:
        buffers: frozen ones.
        flush_bytes: the estimated size of the pages that their flush will write.
    """

    __slots__ = ("_next", "buffers", "flush_bytes")

    def __init__(self, buffers: Buffers, flush_bytes: int) -> None:
        self.buffers = buffers
        self.flush_bytes = flush_bytes
        self._next: tuple[int, BufferVersion] | None = None

    def link(self, transaction_id: int, following: BufferVersion) -> None:
        """Name the version of the commit that is about to be made. If that commit fails, no reader gets its
        id, and the next attempt replaces the link.
        """
        self._next = transaction_id, following

    def at(self, transaction_id: int) -> Buffers:
        """Return the buffers for a reader that began after this version was the newest."""
        version = self
        while (link := version._next) is not None:
            next_id, following = link
            if next_id > transaction_id:
                break
            version = following
        return version.buffers
