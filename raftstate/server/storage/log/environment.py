"""Creates and opens the log's LMDB environment."""

from __future__ import annotations

import os
import shutil
import sys
from pathlib import Path

import lmdb
from msgspec.structs import replace

from raftstate._util.permissions import FOLDER_MODE
from raftstate._util.shortages import SHORTAGES
from raftstate.errors import DataLossError, FailedPreconditionError, StorageError
from raftstate.server.raft.types import HardState
from raftstate.server.storage.files import disk_errors, disk_failure, fsync_directory, open_lmdb
from raftstate.server.storage.log import format
from raftstate.server.storage.log.format import EMPTY, HARD_STATE_KEY, META_KEY, page_checksum
from raftstate.server.storage.pages.meta_page import LMDB_VERSION, read_meta_pages

DATA_FILE = "data.mdb"
LOCK_FILE = "lock.mdb"


def create_log(path: Path, map_bytes: int) -> None:
    """Make an empty log. It gets its name once it is durable, so that a crash leaves none.

    Raises:
        FailedPreconditionError: there is one already.
        StorageError: the disk or LMDB failed.
    """
    if path.exists():
        raise FailedPreconditionError(f"there is a log at {path} already; it is opened, not made anew")
    unfinished = path.with_name(path.name + ".new")
    with disk_errors("making a log", path):
        if unfinished.exists():
            shutil.rmtree(unfinished)
        with open_environment(unfinished, map_bytes, create=True) as environment:
            first, _ = read_meta_pages(unfinished / DATA_FILE)
            with environment.begin(write=True) as txn:
                row = replace(EMPTY, previous_page_checksum=page_checksum(first))
                txn.put(META_KEY, format.encode_meta(row))
                txn.put(HARD_STATE_KEY, format.encode_hard_state(HardState()))
        fsync_directory(unfinished)
        unfinished.rename(path)
    fsync_directory(path.parent)


def open_environment(path: Path, map_bytes: int, *, create: bool = False) -> lmdb.Environment:
    """Open the environment. `create`: create it first. Raises LMDB's errors."""
    # The durability flags are deliberately LMDB's defaults: when a commit returns, it is on disk. LMDB gives
    # its files the folder's mode without the right to execute.
    return open_lmdb(path, map_size=map_bytes, create=create, mode=FOLDER_MODE, lib_version=LMDB_VERSION)


def allocate(path: Path, start: int, end: int) -> bool:
    """Give the data file disk space between two offsets. Return False during a shortage.

    Raises OSError.
    """
    if sys.platform == "darwin":
        return True  # it has no such call
    try:
        with open(path / DATA_FILE, "r+b", buffering=0) as file:
            os.posix_fallocate(file.fileno(), start, end - start)
    except OSError as error:
        if error.errno not in SHORTAGES:
            raise
        return False
    return True


def read_failure(path: Path, error: lmdb.Error) -> DataLossError | StorageError:
    """Return the error for a failed read of the log."""
    if isinstance(error, lmdb.CorruptedError | lmdb.PageNotFoundError | lmdb.InvalidError):
        return DataLossError(f"the pages of the log at {path} are damaged: {error}")
    return disk_failure("reading the log", path, error)
