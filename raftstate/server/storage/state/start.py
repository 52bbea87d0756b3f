"""Decides how a start opens the state: which files, and what has to be done to them first.

After a clean stop, the environment is opened as it is. Otherwise the meta pages on disk are unreliable: they
may belong to a commit whose other pages were lost. And if only the process had ended, reads show the page
cache, not the disk. So the state goes back to its last durable checkpoint, whose meta page is in the file
`checkpoint`, and the log replays the rest:

    normally                           the checkpoint's meta page goes into both slots of data.mdb, lock.mdb
                                       is removed
    a sync of data.mdb failed before   data.mdb is copied into a new generation, the meta pages go into the
                                       copy, it is synced and read through, CURRENT is switched

A crash may follow any step. Before CURRENT is switched, only meta pages have changed in the current
generation, and the next start writes them again. After the switch, only an old directory is left to remove.
"""

from __future__ import annotations

import errno
import os
from pathlib import Path

import lmdb
from lmdb.verify import VerifyError
from lmdb.verify import verify as verify_pages

from raftstate._util.permissions import FOLDER_MODE
from raftstate._util.shortages import is_shortage
from raftstate.errors import DataLossError, FailedPreconditionError, StorageError
from raftstate.server.machine.rows.layout import unseal
from raftstate.server.machine.rows.tables import ReadTables, Table
from raftstate.server.storage.files import (
    copy_file,
    disk_errors,
    disk_failure,
    durable_remove,
    durable_write,
    open_descriptor,
    open_lmdb,
    read_if_there,
    remove,
)
from raftstate.server.storage.pages import check
from raftstate.server.storage.pages.meta_page import LMDB_VERSION, MetaPage, read_meta_pages
from raftstate.server.storage.pages.tables import PageTables, mapped
from raftstate.server.storage.state.checkpoint import REPLACE, CheckpointRecord, sync_data
from raftstate.server.storage.state.generation import Generation, current_generation, generations
from raftstate.server.storage.state.transactions import Handles, Rows, lmdb_errors, table_name

MAX_READERS = 512
"""Reader slots of the environment. Each takes 64 bytes."""

WALKED_ROWS_MAX = 100_000
"""A start looks at this many rows in some tenths of a second. Of more, it checks only the pages' headers."""

CLEAN_STOP = "clean-stop"
_BAD_COPY = "the copy of the state made after a failed sync can't be trusted"


def open_environment(generation: Generation, map_bytes: int, *, create: bool = False) -> lmdb.Environment:
    """Open the environment of a generation for writing.

    `sync=False` is intended; see `checkpoint`. Readahead is off, because the
    keys of a batch are scattered over the file.
    """
    return open_lmdb(
        generation.path,
        map_size=map_bytes,
        max_dbs=len(Table),
        max_readers=MAX_READERS,
        sync=False,
        readahead=False,
        create=create,
        mode=FOLDER_MODE,  # LMDB's files get it without the right to execute
        lib_version=LMDB_VERSION,
    )


def create_environment(generation: Generation, map_bytes: int) -> lmdb.Environment:
    """Create an environment with empty tables in a generation's directory, and leave it open.

    Raises:
        lmdb.Error: LMDB or the disk failed.
    """
    environment = open_environment(generation, map_bytes, create=True)
    try:
        with environment.begin(write=True) as transaction:
            for table in Table:
                environment.open_db(table_name(table), txn=transaction)
    except BaseException:
        environment.close()
        raise
    return environment


def create_first_generation(data_directory: Path, map_bytes: int) -> None:
    """Create `state-1` with empty tables and a checkpoint at index 0. An interrupted creation starts over.

    Args:
        data_directory: the node's directory.
        map_bytes: the size of the map, which is the state's maximum size. It is address space, not disk
            space.

    Raises:
        FailedPreconditionError: a state already exists.
        DataLossError: a state exists, but CURRENT is missing.
        StorageError: the disk or LMDB failed.
    """
    if current_generation(data_directory) is not None:
        raise FailedPreconditionError(
            f"{data_directory} holds a state already: open it, or remove the directory to begin anew"
        )
    for leftover in generations(data_directory):
        refuse_orphan(leftover)
        remove(leftover.path)
    generation = Generation(data_directory, 1)
    generation.make_directory()
    with (
        lmdb_errors("creating the state", generation.path),
        create_environment(generation, map_bytes) as environment,
    ):
        sync_data(environment)
        meta = max(read_meta_pages(generation.data_file), key=lambda page: page.transaction_id)
    durable_write(generation.checkpoint_file, CheckpointRecord(0, meta).to_bytes())
    generation.make_current()


def refuse_orphan(generation: Generation) -> None:
    """Raise `DataLossError` if a generation that no CURRENT names is more than an unfinished creation."""
    if (
        generation.checkpoint_file.exists()
        and CheckpointRecord.read(generation.checkpoint_file).applied_index > 0
    ):
        raise DataLossError(
            f"{generation.data_directory / 'CURRENT'} is missing, but {generation.path} holds a state: "
            f"{REPLACE}"
        )


def mark_clean_stop(data_directory: Path) -> None:
    """Record that the last checkpoint has all commits and the environment is closed."""
    durable_write(data_directory / CLEAN_STOP, b"")


def distrust_state(data_directory: Path) -> None:
    """Make the next start copy the state, as after a failed sync whose marker could not be written then.

    Raises:
        StorageError: the marker still can't be written.
    """
    generation = current_generation(data_directory)
    if generation is not None:
        durable_write(generation.eio_marker, b"")


def prepare_for_opening(data_directory: Path) -> tuple[Generation, CheckpointRecord]:
    """Prepare the state for opening, by the rule above.

    Args:
        data_directory: the node's directory, locked by the caller.

    Returns:
        The generation to open, and its last durable checkpoint.

    Raises:
        FailedPreconditionError: there is no state.
        DataLossError: the checkpoint is missing or damaged, or a copy can't be trusted.
        StorageError: the disk failed.
    """
    generation = current_generation(data_directory)
    if generation is None:
        for orphan in generations(data_directory):
            refuse_orphan(orphan)
        raise FailedPreconditionError(f"{data_directory} holds no state: create it first")
    stopped_cleanly = (data_directory / CLEAN_STOP).exists()
    durable_remove(data_directory / CLEAN_STOP)
    record = CheckpointRecord.read(generation.checkpoint_file)
    failed_to_sync = generation.eio_marker.exists()
    if stopped_cleanly and not failed_to_sync and _ends_with(generation, record.meta):
        return generation, record
    if failed_to_sync:
        generation = _copy(generation, record)
    else:
        _rewind(generation, record)
    return generation, record


def _ends_with(generation: Generation, meta: MetaPage) -> bool:
    """Whether LMDB would open exactly this checkpoint, in full. Then the marker of a clean stop belongs to
    this file. If the file were truncated, reading its map beyond the end would raise SIGBUS.
    """
    try:
        pages = read_meta_pages(generation.data_file)
        size = generation.data_file.stat().st_size
    except DataLossError:
        return False
    except OSError as error:
        raise disk_failure("reading the meta pages", generation.data_file, error) from error
    is_whole = size >= (meta.last_page + 1) * meta.page_bytes
    return is_whole and meta in pages and all(page.transaction_id <= meta.transaction_id for page in pages)


def _rewind(generation: Generation, record: CheckpointRecord) -> None:
    """Make LMDB open the checkpoint, in place."""
    with disk_errors("going back to the last checkpoint", generation.data_file):
        with open_descriptor(generation.data_file, os.O_RDWR) as fd:
            is_short = os.fstat(fd).st_size < (record.meta.last_page + 1) * record.meta.page_bytes
            write_meta_pages(fd, record.meta)

        if is_short:
            # LMDB does not report some truncated pages; the process is killed instead.
            check_pages(generation)
        # Its reader table belongs to processes that are gone, including this node's earlier runs.
        generation.lock_file.unlink(missing_ok=True)


def write_meta_pages(fd: int, meta: MetaPage) -> None:
    """Write a checkpoint's meta page into its slot of a data file, and its predecessor into the other slot.

    Raises:
        OSError: a write failed.
    """
    for page in (meta.predecessor(), meta):
        content = page.to_bytes()
        if os.pwrite(fd, content, page.page_number * page.page_bytes) != len(content):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    # The file may end before the last page if that page is free. Extend it: a truncated page in use then
    # reads as zeros, which LMDB reports. Reading the map beyond the end of the file would raise SIGBUS.
    used_bytes = (meta.last_page + 1) * meta.page_bytes
    if os.fstat(fd).st_size < used_bytes:
        os.ftruncate(fd, used_bytes)


def _copy(generation: Generation, record: CheckpointRecord) -> Generation:
    """Copy the checkpoint into a new generation and make it current."""
    copy = Generation(generation.data_directory, generation.number + 1)
    remove(copy.path)  # left by an interrupted start; CURRENT never named it, so nobody has it open
    copy.make_directory()
    size = (record.meta.last_page + 1) * record.meta.page_bytes
    try:
        with disk_errors(f"copying {generation.data_file}", copy.data_file):
            copy_file(
                generation.data_file, copy.data_file, size, lambda file: write_meta_pages(file, record.meta)
            )
    except StorageError:
        remove(copy.path)  # it may have filled the disk
        raise
    _verify(copy)
    distrusted = read_if_there(generation.distrust_file)
    if distrusted is not None:
        durable_write(copy.distrust_file, distrusted)
    durable_write(copy.checkpoint_file, record.to_bytes())
    copy.make_current()
    return copy


def _verify(generation: Generation) -> None:
    """Check a copy's pages, including its free list, then read all its rows, without a lock file."""
    environment_path = str(generation.path)
    try:
        problems: list[str] = verify_pages(environment_path)  # type: ignore[no-untyped-call]  # has no stub
        if problems:
            raise DataLossError(f"{_BAD_COPY}: {problems[0]} ({len(problems)} such findings); {REPLACE}")
        with (
            disk_errors("reading the copy", generation.path),
            lmdb.open(environment_path, max_dbs=len(Table), readonly=True, lock=False) as environment,
            environment.begin() as transaction,
        ):
            walk(Rows(transaction, open_tables(environment, transaction), generation.path))
    except (lmdb.Error, VerifyError, StorageError) as error:
        if is_shortage(error):
            raise
        raise DataLossError(f"{_BAD_COPY}: {error}; {REPLACE}") from error


def check_pages(generation: Generation) -> None:
    """Check the structure of all pages in the checkpoint, including its free list, without LMDB. LMDB trusts
    the pages, and a bad one can kill the process.

    The time grows with the size of the state.

    Raises:
        DataLossError: a page is invalid.
    """
    try:
        problems: list[str] = verify_pages(str(generation.path))  # type: ignore[no-untyped-call]  # has no stub
    except VerifyError as error:
        raise DataLossError(f"the pages of {generation.data_file} are damaged: {error}; {REPLACE}") from error
    except OSError as error:
        if error.errno == errno.EIO:
            # LMDB would be killed by this, because it reads through a map.
            raise DataLossError(f"{generation.data_file} can't be read: {error}; {REPLACE}") from error
        raise disk_failure("checking the pages of the state", generation.data_file, error) from error
    if problems:
        raise DataLossError(
            f"the pages of {generation.data_file} are damaged: {problems[0]} ({len(problems)} such "
            f"findings); {REPLACE}"
        )


def check_sole_state(generation: Generation, meta: MetaPage) -> None:
    """Check a state that has no copy, before LMDB opens it: a bad page would kill the user's program.

    Raises `DataLossError`, and `StorageError` if the file can't be read.
    """
    with mapped(generation.data_file) as content:
        tables = PageTables(content, meta)
        if sum(map(tables.count, Table)) > WALKED_ROWS_MAX:
            tables.check_headers()
            return
        check.check_pages(generation.data_file, meta, named=True)
        # A search misses a row whose key is damaged, and would answer that there is none.
        for table in (Table.INDEX, Table.MILESTONES, Table.HOT):
            for key, row in tables.scan(table):
                unseal(table, key, row)


def open_tables(environment: lmdb.Environment, transaction: lmdb.Transaction[bytes] | None = None) -> Handles:
    """Open the handles of all tables, which have existed since the state's creation.

    With a transaction, the handles end with it. Without one, py-lmdb begins a write transaction, which
    changes and commits nothing.
    """
    return {table: environment.open_db(table_name(table), txn=transaction, create=False) for table in Table}


def walk(tables: ReadTables) -> None:
    """Read every row of every table, and count them.

    Raises:
        DataLossError: the number of rows in a table is wrong.
        StorageError: a page can't be read.
    """
    for table in Table:
        found = sum(1 for _ in tables.scan(table))
        if found != tables.count(table):
            raise DataLossError(f"table {table.name} has {found} rows, its record says {tables.count(table)}")
