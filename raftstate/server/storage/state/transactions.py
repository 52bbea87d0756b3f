"""The machine's tables in an LMDB transaction: one named database for each table, with rows as bytes.

This module reads and writes rows, translates LMDB's errors, and estimates how much a transaction has written.
`state` decides when a transaction may begin, and what must hold before it commits.

Rows are not wrapped in objects: a batch of a few hundred commands makes a few hundred `get`s and two or three
`put_many`s, and each should cost little more than LMDB's own call.
"""

from __future__ import annotations

import errno
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import chain, repeat
from math import inf
from pathlib import Path
from time import monotonic
from typing import Any, NoReturn

import lmdb

from raftstate.errors import (
    DataLossError,
    InvariantError,
    RaftstateError,
    ResourceExhaustedError,
    StorageError,
)
from raftstate.server.machine.rows.hot_rows import META_KEY
from raftstate.server.machine.rows.tables import LargeValueError, Table
from raftstate.server.storage.files import disk_failure
from raftstate.server.storage.space import pages_bytes
from raftstate.server.storage.state.large_values import LARGE_BYTES, SEVERAL_PAGES_BYTES, FoundValue
from raftstate.server.storage.waits import STEP_S, WaitBudget

Handles = dict[Table, "lmdb._Database"]

COMMIT_PAGES = 6
"""Pages that a commit writes if it changed anything: the meta page, the table of tables, and about four
pages of the free list.
"""

_CHANGES = Table.CHANGES
_FIRST_LOOKS = 3
"""At its start, and after a page fault, a transaction *looks* at the clock and its budget at each of this
many rows.
"""
_SKIPPED_ROWS = 15
"""Otherwise it looks only after this many rows. Reading the clock at each row would cost several percent."""
_PUT_ROWS = 64
"""Rows that are inserted between two looks at the budget. Most of their pages were read just before."""
_TABLE_SLOTS = max(Table) + 1
_FREED_PER_PAGE = 256
"""Page numbers per page of the free list: 512 fit, but a page may be half full."""


def table_name(table: Table) -> bytes:
    """Return the name of a table's LMDB database: its number, which never changes."""
    return b"%d" % table


def lmdb_failure(doing: str, path: Path, error: lmdb.Error) -> RaftstateError:
    """Return the error for a failed LMDB operation on the state. The caller raises it from `error`.

    Args:
        doing: the operation, as it follows "failed while".
        path: the environment's directory.
        error: LMDB's exception.

    Returns:
        `ResourceExhaustedError` if there was no reader slot for a read, which affects nothing else;
        `DataLossError` if a page contradicts its tree; otherwise `StorageError`.
    """
    if isinstance(error, lmdb.ReadersFullError):
        return ResourceExhaustedError(
            f"no reader slot is free in {path}: too many reads at once in this node and the processes that "
            "read its files; try again"
        )
    if isinstance(error, lmdb.CorruptedError | lmdb.PageNotFoundError | lmdb.InvalidError):
        return DataLossError(
            f"damaged pages were found while {doing} at {path} ({error}): replace this node, the others hold "
            "the data"
        )
    if isinstance(error, lmdb.MapFullError):
        return StorageError(
            f"failed while {doing} at {path}: the map is full, or its free pages are still being read; if "
            "writes don't continue soon, start the node again with a larger state_map_bytes",
            detail={"errno": errno.ENOSPC},
        )
    failure = disk_failure(doing, path, error)
    if failure.detail["errno"] == errno.EAGAIN:
        return StorageError(
            f"failed while {doing} at {path}: a process with this pid in another pid namespace has the "
            "environment open; run both in one",
            detail=failure.detail,
        )
    return failure


@contextmanager
def lmdb_errors(doing: str, path: Path) -> Iterator[None]:
    """Raise LMDB's errors as `lmdb_failure` returns them. Methods that run for each row do so themselves."""
    try:
        yield
    except lmdb.Error as error:
        raise lmdb_failure(doing, path, error) from error


class _Ended:
    """Stands for a read transaction that has ended: see `Rows.end`."""

    def _refuse(self, *_: object) -> NoReturn:
        raise lmdb.Error("the transaction has ended")

    get = _refuse
    cursor = _refuse
    stat = _refuse
    id = _refuse


_ENDED: Any = _Ended()


class Rows:
    """The common part of read and write transactions (`ReadTables`). It ends with its transaction.

    Args:
        budget: with one, reading or writing a row on the event loop may raise `ColdError`. Reading the
            metadata never does.
        value_offset: see `large_values`; 0: the state has no large values.
    """

    __slots__ = (
        "_budget",
        "_changes",
        "_due_s",
        "_get",
        "_handles",
        "_looks",
        "_path",
        "_skip",
        "_transaction",
        "_value_offset",
        "value_bytes_max",
    )

    def __init__(
        self,
        transaction: lmdb.Transaction[bytes],
        handles: Handles,
        path: Path,
        budget: WaitBudget | None = None,
        value_offset: int = 0,
    ) -> None:
        self._transaction = transaction
        self._get = transaction.get
        self._handles = handles
        self._path = path
        self._budget = budget
        self._due_s = monotonic() + STEP_S
        self._looks = 0
        self._skip = 0
        self._value_offset = value_offset
        self.value_bytes_max = inf
        """Reading a larger change may raise `LargeValueError` instead of copying it."""
        self._changes: tuple[lmdb.Cursor[bytes], FoundValue] | None = None

    def end(self) -> None:
        """End a read transaction, and drop it. py-lmdb keeps its reader slot for as long as the object lives,
        and the traceback of an error may keep these rows until the next garbage collection.
        """
        self._transaction.abort()
        self._transaction = _ENDED
        self._get = _ENDED.get
        self._changes = None

    @property
    def transaction_id(self) -> int:
        """The id of the transaction."""
        return self._transaction.id()

    def _look(self) -> int:
        """Charge the budget if that is due. Return how many rows to skip before the next look."""
        if self._budget is not None and (now_s := monotonic()) > self._due_s:
            began_s = self._due_s - STEP_S
            self._due_s = now_s + STEP_S
            if self._budget.charge(began_s):
                self._looks = 0
        self._looks += 1
        return 0 if self._looks < _FIRST_LOOKS else _SKIPPED_ROWS

    def _open_changes(self) -> tuple[lmdb.Cursor[bytes], FoundValue]:
        cursor = self._transaction.cursor(self._handles[_CHANGES])
        return cursor, FoundValue.from_address(id(cursor) + self._value_offset)

    def _fetch(self, value: FoundValue) -> None:
        if value.size_bytes > self.value_bytes_max:
            raise LargeValueError(value.size_bytes)
        if value.is_cold():
            if self._budget is not None and value.size_bytes > LARGE_BYTES:
                self._budget.exhaust()
            value.prefetch()

    def get(self, table: Table, key: bytes) -> bytes | None:
        """Return the value under `key`, or None.

        Raises:
            DataLossError: a page on the path is damaged.
            StorageError: LMDB can't read it, or the transaction has ended.
        """
        try:
            if self._value_offset and table is _CHANGES:
                self._changes = self._changes or self._open_changes()
                cursor, value = self._changes
                row = None
                if cursor.set_key(key):
                    if value.size_bytes > SEVERAL_PAGES_BYTES:
                        self._fetch(value)
                    row = cursor.value()
            else:
                row = self._get(key, None, self._handles[table])
        except lmdb.Error as error:
            raise lmdb_failure("reading a row", self._path, error) from error
        if self._skip:
            self._skip -= 1
        elif key != META_KEY:
            self._skip = self._look()
        return row

    def scan(
        self, table: Table, start: bytes = b"", end: bytes | None = None
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield (key, value) for start <= key < end (None: no end), in key order.

        Raises:
            DataLossError: a page on the path is damaged.
            StorageError: LMDB can't read them, or the transaction has ended.
        """
        try:
            cursor = self._transaction.cursor(self._handles[table])
            is_found = cursor.set_range(start)
            self._skip = self._skip - 1 if self._skip else self._look()
            if not is_found:
                return
            skip = self._skip
            if self._value_offset and table is _CHANGES:
                value = FoundValue.from_address(id(cursor) + self._value_offset)
                read_value = cursor.value
                for key in cursor.iternext(keys=True, values=False):
                    if end is not None and key >= end:
                        return
                    if value.size_bytes > SEVERAL_PAGES_BYTES:
                        self._fetch(value)
                    skip = skip - 1 if skip else self._look()
                    yield key, read_value()
            else:
                for row in cursor.iternext():
                    if end is not None and row[0] >= end:
                        return
                    skip = skip - 1 if skip else self._look()
                    yield row
        except lmdb.Error as error:
            raise lmdb_failure("scanning a table", self._path, error) from error

    def scan_back(self, table: Table, start: bytes, end: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows of `scan` in descending order, with its errors. Large values are not prefetched."""
        try:
            cursor = self._transaction.cursor(self._handles[table])
            is_found = cursor.prev() if end is not None and cursor.set_range(end) else cursor.last()
            skip = self._skip - 1 if self._skip else self._look()
            self._skip = skip
            if not is_found:
                return
            for row in cursor.iterprev():
                if row[0] < start:
                    return
                skip = skip - 1 if skip else self._look()
                yield row
        except lmdb.Error as error:
            raise lmdb_failure("scanning a table", self._path, error) from error

    def count(self, table: Table) -> int:
        """Return the number of rows of a table, without reading them."""
        with lmdb_errors("counting rows", self._path):
            return self._transaction.stat(self._handles[table])["entries"]

    def _record(self, table: Table) -> bytes | None:
        """Return LMDB's record of a table's tree (`MDB_db`), as it was committed."""
        with lmdb_errors("looking for a table", self._path):
            return self._get(table_name(table))

    def stored_bytes(self, table: Table) -> int:
        """Return the size of a table's pages.

        Raises:
            StorageError: LMDB failed, or the transaction has ended.
        """
        with lmdb_errors("measuring a table", self._path):
            return pages_bytes(self._transaction.stat(self._handles[table]))


class WritableRows(Rows):
    """The tables of a write transaction (`WriteTables`). They keep track of what they change."""

    __slots__ = ("_bytes_put", "_rows_touched")

    def __init__(
        self,
        transaction: lmdb.Transaction[bytes],
        handles: Handles,
        path: Path,
        budget: WaitBudget | None = None,
        value_offset: int = 0,
    ) -> None:
        super().__init__(transaction, handles, path, budget, value_offset)
        self._rows_touched = [0] * _TABLE_SLOTS
        self._bytes_put = [0] * _TABLE_SLOTS

    def get_many(self, table: Table, keys: Sequence[bytes]) -> list[bytes | None]:
        """See `WriteTables.get_many`. Raises as `get`."""
        rows: list[bytes | None] = []
        defaults = repeat(None)
        handles = repeat(self._handles[table])
        try:
            while len(rows) < len(keys):
                rows += map(self._get, keys[len(rows) : len(rows) + self._skip + 1], defaults, handles)
                self._skip = self._look()
        except lmdb.Error as error:
            raise lmdb_failure("reading rows", self._path, error) from error
        return rows

    def put(self, table: Table, key: bytes, value: bytes) -> None:
        """Insert or replace one row.

        Raises:
            StorageError: LMDB can't write it.
        """
        self._rows_touched[table] += 1
        self._bytes_put[table] += len(key) + len(value)
        try:
            self._transaction.put(key, value, db=self._handles[table])
        except lmdb.Error as error:
            raise lmdb_failure("writing a row", self._path, error) from error
        self._skip = self._skip - 1 if self._skip else self._look()

    def put_many(self, table: Table, rows: Sequence[tuple[bytes, bytes]], *, append: bool = False) -> None:
        """Insert or replace rows in ascending key order. `append`: every key is greater than all keys in the
        table.

        Raises:
            InvariantError: `append` was given, but some keys are not.
            StorageError: LMDB can't write them.
        """
        self._rows_touched[table] += 1 if append and rows else len(rows)
        self._bytes_put[table] += sum(map(len, chain.from_iterable(rows)))
        try:
            with self._transaction.cursor(self._handles[table]) as cursor:
                added = 0
                step = len(rows) + 1 if append else _PUT_ROWS
                for at in range(0, len(rows), step):
                    added += cursor.putmulti(rows[at : at + step], append=append)[1]
                    self._look()
        except lmdb.Error as error:
            raise lmdb_failure("writing rows", self._path, error) from error
        if added != len(rows):
            raise InvariantError(
                f"{len(rows) - added} of {len(rows)} rows appended to {table.name} do not follow its last key"
            )

    def delete_many(self, table: Table, keys: Sequence[bytes]) -> None:
        """Delete rows, given in ascending key order. Missing ones are ignored.

        Raises:
            StorageError: LMDB can't write.
        """
        self._rows_touched[table] += 2 * len(keys)  # as in `delete`
        try:
            with self._transaction.cursor(self._handles[table]) as cursor:
                find = cursor.set_key
                delete = cursor.delete
                for key in keys:
                    if find(key):
                        delete()
                    self._skip = self._skip - 1 if self._skip else self._look()
        except lmdb.Error as error:
            raise lmdb_failure("deleting rows", self._path, error) from error

    def delete(self, table: Table, key: bytes) -> bool:
        """Delete one row; return whether it was there.

        Raises:
            StorageError: LMDB can't write.
        """
        try:
            found = self._transaction.delete(key, db=self._handles[table])
        except lmdb.Error as error:
            raise lmdb_failure("deleting a row", self._path, error) from error
        self._skip = self._skip - 1 if self._skip else self._look()
        if found:
            self._rows_touched[table] += 2  # a page that gets too empty is merged with its neighbour
        return found

    def dirtied_bytes(self) -> int:
        """Estimate the size of the pages that a commit writes. The estimate tends to be too high.

        LMDB does not report it, and page numbers don't show it, because freed pages are reused. But a commit
        writes a new page for each changed page and for the path to the root. So the estimate is the sum of:
        for each table, one leaf with its branches per touched row, limited to the size of the table;
        half-full pages for the written bytes; and the free list's record of the old pages.
        """
        pages = COMMIT_PAGES
        page_bytes = 0  # it stays 0 if no row was touched
        for table in self._handles:
            rows = self._rows_touched[table]
            put = self._bytes_put[table]
            if rows:
                table_pages, page_bytes = self.pages_for(table, rows, put)
                pages += table_pages
        return (pages + pages // _FREED_PER_PAGE) * page_bytes

    def pages_for(self, table: Table, rows: int, put_bytes: int) -> tuple[int, int]:
        """Estimate how many pages of a table are written if this many rows change. Also return their size."""
        try:
            tree = self._transaction.stat(self._handles[table])
        except lmdb.Error as error:
            raise lmdb_failure("measuring a table", self._path, error) from error
        pages = min(rows, tree["leaf_pages"]) + min(rows * (tree["depth"] - 1), tree["branch_pages"])
        return max(pages, 0) + 2 * put_bytes // tree["psize"] + 1, tree["psize"]
