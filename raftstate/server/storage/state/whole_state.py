"""Reads all rows of a state, to encode a snapshot or to verify them. Call these functions on a thread.

A large state is read by a child process, so that the node keeps its interpreter. A small one isn't worth a
process, and the calling thread reads it. It does that, too, if no child can be started.

While a read transaction is open, LMDB reuses no page, so each put grows the file by some KiB. Copying the
file is over ten times as fast as encoding small rows. So if the disk has room, the file is copied first, the
transaction ends, and the child reads the copy. The copy has no name, so no crash can leave it behind. Its
free pages may hold erased data, but only rows go into a snapshot.
"""

from __future__ import annotations

import dataclasses
import os
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any, TypeVar

from raftstate._util.child_steps import NoChildError, in_child
from raftstate._util.fsync import sync_content
from raftstate._util.logs import get_logger
from raftstate.errors import DataLossError
from raftstate.server.machine.rows.tables import ReadTables, Table
from raftstate.server.machine.verify import check_in_slices
from raftstate.server.storage.files import copy_range
from raftstate.server.storage.space import file_system
from raftstate.server.storage.state.commit import Commit
from raftstate.server.storage.state.generation import SNAPSHOT_PREFIX
from raftstate.server.storage.state.open_generation import ReadTransaction
from raftstate.server.storage.state.snapshot_format import BLOCK_BYTES, Row, SnapshotEncoder, SnapshotMeta

log = get_logger("raftstate.storage.state.whole_state")

T = TypeVar("T")

CHILD_ROWS_MIN, CHILD_BYTES_MIN = 20_000, 64 << 20
"""From either size on, the work takes longer than starting a process."""
COPY_BYTES_PER_ROW_MAX = 2 << 10
"""With larger rows, or many free pages, copying the file takes nearly as long as encoding it."""
COPY_PIECE_BYTES = 16 << 20
UNSYNCED_COPY_BYTES_MAX = 512 << 20
"""A smaller copy is gone again before the system writes it. A larger one is synced piece by piece, because
the log's syncs would otherwise wait behind all of it."""

RowCounts = Mapping[Table, int]
"""How many rows of each table were read so far."""


@dataclass(frozen=True, slots=True)
class Work:
    """Controls a long read of a state."""

    pause: Callable[[], None] = lambda: None
    """Called every few milliseconds. It may sleep, or raise to stop the work."""
    report: Callable[[int, int], None] = lambda _done, _total: None
    """Called with the size of the pages read so far, and of all."""
    keep_free_bytes: int = 0
    """A copy of the file must leave this much of the disk free."""


def content_of(tables: ReadTransaction) -> tuple[int, int]:
    """Return the number of rows in the tables, and their approximate size.

    Raises:
        StorageError: LMDB can't tell.
    """
    return sum(map(tables.count, Table)), sum(map(tables.stored_bytes, Table))


def feed_state(
    tables: ReadTransaction, meta: SnapshotMeta, feed: Callable[[bytes], object], work: Work
) -> None:
    """Write a snapshot piece by piece, to a file or directly to a builder. This may end the transaction.

    Raises:
        DataLossError: a page is damaged, or the number of rows in a table is wrong.
        StorageError: the disk, LMDB or the child process failed.
    """
    report = _reporter(tables, work)
    with ExitStack() as stack:
        for piece, counts in _steps(stack, tables, work, _encode, meta, may_copy=True):
            feed(piece)
            report(counts)
            work.pause()


def verify_state(tables: ReadTransaction, work: Work) -> None:
    """Do the checks of `verify.check_state`. Raises as `feed_state`."""
    report = _reporter(tables, work)
    with ExitStack() as stack:
        for counts in _steps(stack, tables, work, check_in_slices, may_copy=False):
            report(counts)
            work.pause()


def _reporter(tables: ReadTransaction, work: Work) -> Callable[[RowCounts], None]:
    sizes = [(table, max(1, tables.count(table)), tables.stored_bytes(table)) for table in Table]
    total_bytes = sum(size_bytes for _, _, size_bytes in sizes)

    def report(counts: RowCounts) -> None:
        work.report(sum(size_bytes * counts[table] // rows for table, rows, size_bytes in sizes), total_bytes)

    return report


# -- where the work runs


def _steps(
    stack: ExitStack,
    tables: ReadTransaction,
    work: Work,
    steps: Callable[..., Iterator[T]],
    *arguments: object,
    may_copy: bool,
) -> Iterator[T]:
    """Return the items of `steps(tables, *arguments)`. The stack ends the child, and removes the copy."""
    rows, used_bytes = content_of(tables)
    if rows >= CHILD_ROWS_MIN or used_bytes >= CHILD_BYTES_MIN:
        commit = tables.commit()
        try:
            with ExitStack() as attempt:
                copy_fd = _copy(attempt, commit, rows, used_bytes, work) if may_copy else None
                if copy_fd is not None:
                    commit = dataclasses.replace(commit, fd=copy_fd)
                child = in_child(_on_commit, commit, steps, *arguments, fds=[commit.fd], waiting=work.pause)
                items: Iterator[T] = attempt.enter_context(child)
                stack.enter_context(attempt.pop_all())
        except NoChildError as error:
            log.warning(
                "no child process; a thread reads the whole state, which is slower", reason=str(error)
            )
        else:
            if copy_fd is not None:
                tables.end()
            return items
    tables.read_ahead(work.pause)
    return steps(tables, *arguments)


def _on_commit(commit: Commit, steps: Callable[..., Iterator[Any]], *arguments: object) -> Iterator[Any]:
    with commit.tables() as tables:
        yield from steps(tables, *arguments)


def _copy(stack: ExitStack, commit: Commit, rows: int, used_bytes: int, work: Work) -> int | None:
    """Copy the data file, if that saves time and there is room. Return the copy's descriptor."""
    folder = commit.path.parent
    try:
        size_bytes = os.fstat(commit.fd).st_size
        # The result needs room, too, and other nodes may share the disk.
        needed_bytes = 2 * (size_bytes + used_bytes) + work.keep_free_bytes
        if size_bytes > rows * COPY_BYTES_PER_ROW_MAX or file_system(folder).free_bytes < needed_bytes:
            return None
        with ExitStack() as attempt:
            copy = attempt.enter_context(tempfile.TemporaryFile(prefix=SNAPSHOT_PREFIX, dir=folder))
            for start in range(0, size_bytes, COPY_PIECE_BYTES):
                copy_range(commit.fd, copy.fileno(), start, min(start + COPY_PIECE_BYTES, size_bytes))
                if size_bytes > UNSYNCED_COPY_BYTES_MAX:
                    sync_content(copy.fileno())
                work.pause()
            stack.enter_context(attempt.pop_all())
            return copy.fileno()
    except OSError as error:  # the disk has filled up, or has a bad sector in a free page
        log.warning("state not copied; its file grows while the snapshot is made", reason=str(error))
        return None


# -- encoding


def _encode(tables: ReadTables, meta: SnapshotMeta) -> Iterator[tuple[bytes, RowCounts]]:
    encoder, counts = SnapshotEncoder(), dict.fromkeys(Table, 0)
    yield encoder.begin(meta), counts
    for table in Table:
        for rows in _blocks(tables, table):
            counts[table] += len(rows)
            yield encoder.block(table, rows), counts
        if counts[table] != tables.count(table):
            raise DataLossError(
                f"table {table.name} has {counts[table]} rows, its record says {tables.count(table)}: a page "
                "of its tree is damaged"
            )
    yield encoder.end(), counts


def _blocks(tables: ReadTables, table: Table) -> Iterator[list[Row]]:
    rows: list[Row] = []
    block_bytes = 0
    for row in tables.scan(table):
        rows.append(row)
        block_bytes += len(row[0]) + len(row[1])
        if block_bytes >= BLOCK_BYTES:
            yield rows
            rows, block_bytes = [], 0
    if rows:
        yield rows
