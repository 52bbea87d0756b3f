"""Keeps changed rows in memory, until a checkpoint needs them or they become too many.

LMDB writes a new page for each page that a commit changes. Even a single put would cost a dozen, and no later
commit could use them again before the next checkpoint. Rows that are flushed together share their pages, and
a row that is deleted soon never reaches the disk. So most commits write nothing. That loses nothing, because
a start opens the last checkpoint anyway, and replays the log.

A small write doesn't even commit. Its rows stay in the *open transaction*, which the next writes continue.
They are neither sorted nor measured there. Whoever takes a view commits them to the buffers first
(`BufferVersion.commit`). That can't fail or wait, on any thread, because the write has already read all that
it needs from the disk. So answers may leave as soon as their write has ended.

The classes here put these rows over the stored tables, so that their users see one state. The stored tables
alone are a state only after a flush. This module must not use LMDB, because the simulator uses it, too.

Threads: a write copies a buffer or the open rows before it changes them. So what others can see never
changes. An abort only drops the copies, and the rows of earlier writes stay.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left, insort
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain, filterfalse, repeat
from operator import is_not, itemgetter, lt
from typing import Any, Generic, TypeVar

import msgspec
from typing_extensions import override

from raftstate.errors import InvariantError
from raftstate.server.machine.rows.tables import ReadTables, Table, TwoWayTables, WriteTables

ROWS_MAX = 2_048
"""The most rows in one table's buffer. Flushing this many holds the event loop for some milliseconds."""
BYTES_MAX = 256 << 10
"""The same limit for their size."""
OPEN_BYTES_MAX = 2 << 20
"""A transaction stays open until its rows may need pages of this size. That is about 30 lone puts."""
_ROW_BYTES = 8 << 10
"""The pages that an open row may need, besides twice its size: a leaf and a branch."""
APPENDED = Table.CHANGES
"""This table's buffer takes only appended rows, and is flushed by appending, which fills the pages."""

ChangedRows = dict[bytes, bytes | None]
"""Rows by key. None: the row is deleted."""
OpenRows = dict[Table, tuple[ChangedRows, int]]
"""For each table, the rows of the open transaction, and the size of all that it has written there."""
_NO_ROWS: tuple[ChangedRows, int] = {}, 0

Readable = TypeVar("Readable", bound=ReadTables)
TwoWay = TypeVar("TwoWay", bound=TwoWayTables)
Writable = TypeVar("Writable", bound=WriteTables)


class Buffer(msgspec.Struct):
    """The rows of one table that differ from the stored ones."""

    rows: ChangedRows = {}
    keys: list[bytes] = []
    """The keys of `rows` in order."""
    added: list[bytes] = []
    """The keys that have no stored row, in order."""
    removed: list[bytes] = []
    """The keys whose stored row is deleted, in order."""
    size_bytes: int = 0
    """About the size of the rows."""
    is_mixed: bool = False
    """Whether it has taken a kind of write that its table usually stores at once: see `APPENDED`."""

    def copy(self) -> Buffer:
        """Return a buffer with the same rows."""
        keys = self.keys.copy(), self.added.copy(), self.removed.copy()
        return Buffer(self.rows.copy(), *keys, self.size_bytes, self.is_mixed)

    def change(
        self, table: Table, rows: ChangedRows, size_bytes: int, is_stored: Mapping[bytes, bool]
    ) -> None:
        """Take a table's open rows. `is_stored`: whether those that are new here have stored rows."""
        if table is APPENDED and not self.is_mixed:
            self.rows.update(rows)
            self.keys += rows
            self.added += rows
            self.size_bytes += size_bytes
        else:
            self._replace(rows, is_stored)

    def _replace(self, rows: ChangedRows, is_stored: Mapping[bytes, bool]) -> None:
        buffered = self.rows
        keys = self.keys
        size_bytes = self.size_bytes
        for key, row in rows.items():
            if row is None:
                self._delete(key, is_stored)
                continue
            if key not in buffered:
                if not is_stored[key]:
                    insort(self.added, key)
                insort(keys, key)
                size_bytes += len(key) + len(row)
            else:
                if (before := buffered[key]) is None:
                    _discard(self.removed, key)
                size_bytes += len(row) - len(before or b"")
            buffered[key] = row
        self.size_bytes = size_bytes

    def _delete(self, key: bytes, is_stored: Mapping[bytes, bool]) -> None:
        if key not in self.rows:
            if not is_stored[key]:
                return
            insort(self.keys, key)
        elif self.rows[key] is None:
            return
        elif _discard(self.added, key):
            _discard(self.keys, key)
            del self.rows[key]
            return
        insort(self.removed, key)
        self.rows[key] = None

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
_EMPTY = Buffer()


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
        """Return the buffered value under a key, or else the stored one; None: there is none."""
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
        """Yield the rows of `scan` in descending order."""
        stored = self._stored.scan_back(table, start, end)
        buffer = self._buffers.get(table)
        if buffer is not None and (positions := _between(buffer.keys, start, end)):
            return buffer.merge_back(stored, positions)
        return stored

    def count(self, table: Table) -> int:
        """Return the number of a table's rows, with the buffered changes."""
        return self._stored.count(table) + self._more_between(table, b"", None)

    def _more_between(self, table: Table, start: bytes, end: bytes | None) -> int:
        buffer = self._buffers.get(table)
        return 0 if buffer is None else buffer.count_between(start, end)


class BufferedWrites(BufferedReads[Writable]):
    """`WriteTables` for one write, which continues a version and doesn't change it. The write ends with
    `leave_open` or `freeze`. After an error, abort the stored tables' transaction, and drop this.
    """

    __slots__ = ("_copied", "_is_stored", "_open", "_open_bytes", "_rows_max", "in_memory")

    def __init__(self, stored: Writable, version: BufferVersion, rows_max: int = ROWS_MAX) -> None:
        buffers, open_rows = version.rows
        self._stored = stored
        self._buffers = buffers.copy()
        self._open = open_rows.copy()
        self._open_bytes = version.open_bytes
        self._rows_max = rows_max
        self.in_memory = False
        """Set this before the first write to buffer all rows, of any number and kind. The commit then needs
        no disk space."""
        self._copied: set[Table] = set()
        """The tables whose buffers nobody else sees."""
        self._is_stored = defaultdict(dict, version.is_stored)

    @override
    def get(self, table: Table, key: bytes) -> bytes | None:
        rows, _ = self._open.get(table, _NO_ROWS)
        if key in rows or key in (rows := self._buffers.get(table, _EMPTY).rows):
            return rows[key]
        is_stored = self._is_stored[table]
        if is_stored.get(key) is False:
            return None
        row = self._stored.get(table, key)
        is_stored[key] = row is not None
        return row

    def get_many(self, table: Table, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the value or None for each key, and note which keys have a stored row."""
        rows, _ = self._open.get(table, _NO_ROWS)
        buffered = self._buffers.get(table, _EMPTY).rows
        others = [key for key in keys if key not in rows and key not in buffered]
        stored = dict(zip(others, self._stored.get_many(table, others), strict=True))
        self._is_stored[table].update(zip(others, map(is_not, stored.values(), repeat(None)), strict=True))
        return [stored[key] if key in stored else rows[key] if key in rows else buffered[key] for key in keys]

    @override
    def scan(
        self, table: Table, start: bytes = b"", end: bytes | None = None
    ) -> Iterator[tuple[bytes, bytes]]:
        self._buffer_open_rows(table)
        return super().scan(table, start, end)

    @override
    def scan_back(
        self: BufferedWrites[Any], table: Table, start: bytes, end: bytes | None
    ) -> Iterator[tuple[bytes, bytes]]:
        self._buffer_open_rows(table)
        return super().scan_back(table, start, end)

    @override
    def _more_between(self, table: Table, start: bytes, end: bytes | None) -> int:
        self._buffer_open_rows(table)
        return super()._more_between(table, start, end)

    def put(self, table: Table, key: bytes, value: bytes) -> None:
        """Insert or replace one row, in memory if it fits."""
        if not self._keep(table, {key: value}, len(value)):
            self._stored.put(table, key, value)

    def put_many(self, table: Table, rows: Sequence[tuple[bytes, bytes]], *, append: bool = False) -> None:
        """Insert or replace rows in ascending order of key. `append`: they follow the table's last key."""
        if append and rows and not self._follow(table, rows):
            raise InvariantError(f"rows appended to {table.name} do not follow its last key")
        if not self._keep(table, dict(rows), sum(map(len, chain.from_iterable(rows))), append=append):
            self._stored.put_many(table, rows, append=append)

    def delete_many(self, table: Table, keys: Sequence[bytes]) -> None:
        """Delete rows, in memory if that fits. Missing ones are ignored."""
        if not self._keep(table, dict.fromkeys(keys), 0):
            self._stored.delete_many(table, keys)

    def delete(self, table: Table, key: bytes) -> bool:
        """Delete one row, in memory if that fits. Return whether it was there."""
        was_there = self.get(table, key) is not None
        if was_there and not self._keep(table, {key: None}, 0):
            self._stored.delete(table, key)
        return was_there

    def _follow(self, table: Table, rows: Sequence[tuple[bytes, bytes]]) -> bool:
        keys: list[bytes] = list(map(itemgetter(0), rows))
        if not all(map(lt, keys, keys[1:])):
            return False
        buffer = self._buffers.get(table, _EMPTY)
        appended = self._open.get(table, _NO_ROWS)[0] or buffer.rows
        if appended and table is APPENDED and not buffer.is_mixed:
            return next(reversed(appended)) < keys[0]
        return next(self.scan(table, keys[0]), None) is None

    def _keep(self, table: Table, rows: ChangedRows, size_bytes: int, *, append: bool = False) -> bool:
        """Keep rows in memory. False: write them to the stored table instead, which is up to date."""
        buffer = self._buffers.get(table, _EMPTY)
        before, before_bytes = self._open.get(table, _NO_ROWS)
        is_wrong_kind = append != (table is APPENDED)
        is_full = not self.in_memory and (
            len(buffer.rows) + len(before) + len(rows) > self._rows_max
            or buffer.size_bytes + before_bytes + size_bytes > BYTES_MAX
        )
        if before and (is_full or is_wrong_kind):
            self._buffer_open_rows(table)  # rows that replace others count only once from then on
            return self._keep(table, rows, size_bytes, append=append)
        if is_full or (is_wrong_kind and not self.in_memory):
            self._flush(table)
            return False
        if is_wrong_kind:
            buffer = self._own_buffer(table)
            buffer.is_mixed = True
        if not append or buffer.is_mixed:
            # The commit needs these facts, and must not read the disk.
            is_stored = self._is_stored[table]
            for key in filterfalse(is_stored.__contains__, rows):
                if key not in buffer.rows:
                    is_stored[key] = self._stored.get(table, key) is not None
        self._open[table] = (before | rows if before else rows), before_bytes + size_bytes
        self._open_bytes += len(rows) * _ROW_BYTES + 2 * size_bytes
        if self._open_bytes > OPEN_BYTES_MAX:
            self._buffer_open_rows(table)
        return True

    def _buffer_open_rows(self, table: Table) -> None:
        if table in self._open:
            self._own_buffer(table).change(table, *self._open.pop(table), self._is_stored[table])

    def _own_buffer(self, table: Table) -> Buffer:
        if table not in self._copied:
            self._copied.add(table)
            self._buffers[table] = self._buffers.get(table, _EMPTY).copy()
        return self._buffers[table]

    def flush(self) -> None:
        """Move all rows from memory into the stored tables."""
        for table in [*self._buffers, *self._open]:
            self._flush(table)

    def _flush(self, table: Table) -> None:
        """Every change of a stored table begins here."""
        self._buffer_open_rows(table)
        self._open_bytes = OPEN_BYTES_MAX + 1  # only a commit keeps such a change
        self._is_stored.pop(table, None)
        self._copied.discard(table)
        buffer = self._buffers.pop(table, None)
        if buffer is not None:
            buffered = buffer.rows
            self._stored.delete_many(table, buffer.removed)
            rows = [(key, row) for key in buffer.keys if (row := buffered[key]) is not None]
            self._stored.put_many(table, rows, append=table is APPENDED and not buffer.is_mixed)

    def leave_open(self, flush_bytes: int = 0) -> BufferVersion | None:
        """Return the version with this write's rows in the open transaction. None: the write must commit,
        because it has changed a stored table, or the transaction has grown too large.

        `flush_bytes`: those of the version that it continues.
        """
        if self._open_bytes > OPEN_BYTES_MAX or sum(map(len, self._is_stored.values())) > ROWS_MAX:
            return None
        return BufferVersion((self._buffers, self._open), flush_bytes, self._open_bytes, self._is_stored)

    def freeze(self) -> Buffers:
        """Return the buffers with all rows, for readers and later writes. They will not change any more."""
        for table in list(self._open):
            self._buffer_open_rows(table)
        self._copied.clear()
        return {table: buffer for table, buffer in self._buffers.items() if buffer.rows}


class BufferVersion(msgspec.Struct):
    """The rows in memory after one write, and a link to those after the next one.

    A reader on another thread can't begin a transaction and take the buffers in one step, and a lock would
    make it wait for long commits. So it takes the newest version first, then begins its transaction, and
    then follows the links up to the commit that it sees. The writer links a version before it commits.

    A write that changes no page gets no id from LMDB, so its link has the id of the next one that does. A
    reader of the earlier id stops before it, at a version that was the newest while the reader began.
    """

    rows: tuple[Buffers, OpenRows]
    """One attribute, so that other threads see both parts as they were before `commit`, or after it."""
    flush_bytes: int = 0
    """The estimated size of the pages that a flush will write, when a writer last committed."""
    open_bytes: int = 0
    """The same for the rows that were written since. This is rough, and tends to be too high."""
    is_stored: dict[Table, dict[bytes, bool]] = {}
    """Whether keys have a stored row. Writes share and extend these facts until they flush the table."""
    _next: tuple[int, BufferVersion] | None = None

    def link(self, transaction_id: int, following: BufferVersion) -> None:
        """Name the version of the write that is about to end. If its commit fails, no reader gets its id,
        and the next attempt replaces the link.
        """
        self._next = transaction_id, following

    def at(self, transaction_id: int) -> BufferVersion:
        """Return the version for a reader that began after this one was the newest."""
        version = self
        while (link := version._next) is not None and link[0] <= transaction_id:
            _, version = link
        return version

    def commit(self) -> Buffers:
        """Commit the open transaction, and return the buffers for a view. Threads need no lock for this,
        because they would all make the same buffers.
        """
        buffers, open_rows = self.rows
        if open_rows:
            buffers = buffers.copy()
            for table, (rows, size_bytes) in open_rows.items():
                buffer = buffers.get(table, _EMPTY).copy()
                buffers[table] = buffer
                buffer.change(table, rows, size_bytes, self.is_stored.get(table, {}))
            self.rows = buffers, {}
        return buffers
