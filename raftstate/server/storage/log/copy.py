"""Copies the log row by row into new files, which then replace the old ones.

LMDB leaves deleted data in its file until other rows overwrite it. A new file that only ever received the
remaining rows contains nothing else.

The new environment is created, opened and written in a separate directory. Then its data file is renamed over
the old one, and after that its lock file. Both environments are open meanwhile, because renaming does not
affect open files. A crash leaves the old or the new data file, and both have the same rows, because nothing
is written to the log during the copy.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import NamedTuple

import lmdb

from raftstate.errors import InvariantError
from raftstate.server.raft.types import HardState
from raftstate.server.storage.files import disk_errors, fsync_directory
from raftstate.server.storage.log import format
from raftstate.server.storage.log.check import check_data_file, check_rows
from raftstate.server.storage.log.environment import DATA_FILE, LOCK_FILE, open_environment
from raftstate.server.storage.log.format import HARD_STATE_KEY, META_KEY, MetaRow, entry_key
from raftstate.server.storage.log.rows import put_meta, stored_record

_TRANSACTION_BYTES = 16 << 20
"""The size of the records in one transaction. All its pages are in memory until it commits."""
_ROWS_AT_ONCE = 1_000

Row = tuple[bytes, memoryview]


class LogCopy(NamedTuple):
    """A copy in a separate directory: open, durable and verified."""

    path: Path
    environment: lmdb.Environment
    data_file: int
    """A descriptor for reading it."""
    meta: MetaRow

    def discard(self) -> None:
        """Close the copy and remove it."""
        self.environment.close()
        os.close(self.data_file)
        shutil.rmtree(self.path, ignore_errors=True)

    def put_in_place(self, log_path: Path) -> None:
        """Rename its files to those of the log. This is durable when it returns.

        Raises:
            StorageError: a rename failed or could not be made durable, so a start may find either file.
        """
        with disk_errors("putting the copied log in place", log_path):
            os.replace(self.path / DATA_FILE, log_path / DATA_FILE)
            fsync_directory(log_path)
            os.replace(self.path / LOCK_FILE, log_path / LOCK_FILE)
            self.path.rmdir()
        fsync_directory(log_path.parent)


def copy_log(
    source: lmdb.Environment,
    path: Path,
    meta: MetaRow,
    hard_state: HardState,
    map_bytes: int,
) -> LogCopy:
    """Copy the rows of a log. Nobody may write to it meanwhile.

    Args:
        source: the log's environment.
        path: the directory to create. If it exists, it is left over from an earlier attempt and removed.
        meta: the log's meta row.
        hard_state: its hard state.
        map_bytes: the maximum size of the copy.

    Raises:
        DataLossError: a record is damaged or missing, or the copy differs from what was written to it.
        StorageError: the disk or LMDB failed. The log is unchanged.
    """
    with disk_errors("copying the log", path):
        shutil.rmtree(path, ignore_errors=True)
        environment = open_environment(path, map_bytes, create=True)
        data_file = -1
        try:
            data_file = os.open(path / DATA_FILE, os.O_RDONLY | os.O_CLOEXEC)
            sealed = _fill(source, environment, data_file, meta, hard_state, path)
            fsync_directory(path)
            _verify(environment, path, sealed, hard_state)
        except BaseException:
            environment.close()
            if data_file >= 0:
                os.close(data_file)
            shutil.rmtree(path, ignore_errors=True)
            raise
    return LogCopy(path, environment, data_file, sealed)


def _fill(
    source: lmdb.Environment,
    environment: lmdb.Environment,
    data_file: int,
    meta: MetaRow,
    hard_state: HardState,
    path: Path,
) -> MetaRow:
    """Write all rows, the meta row last, and return the meta row."""
    with source.begin(buffers=True) as reading:
        rows = _records(reading, meta)
        while batch := list(islice(rows, _ROWS_AT_ONCE)):
            with environment.begin(write=True) as txn:
                size = 0
                while batch:
                    with txn.cursor() as cursor:
                        _, added = cursor.putmulti(batch, overwrite=False, append=True)
                    if added != len(batch):
                        raise InvariantError(f"of {len(batch)} records, {added} were copied")
                    size += sum(len(value) for _, value in batch)
                    batch = list(islice(rows, _ROWS_AT_ONCE)) if size < _TRANSACTION_BYTES else []
    with environment.begin(write=True, buffers=True) as txn:
        sealed = put_meta(txn, data_file, environment.stat()["psize"], meta, str(path))
        txn.put(HARD_STATE_KEY, format.encode_hard_state(hard_state))
    return sealed


def _records(reading: lmdb.Transaction[memoryview], meta: MetaRow) -> Iterator[Row]:
    """Yield the rows of all records, each of them verified."""
    with reading.cursor() as cursor:
        for index in range(meta.boundary_index + 1, meta.last_index + 1):
            value = stored_record(cursor, index)
            format.verify_record(index, value)
            yield entry_key(index), value


def _verify(environment: lmdb.Environment, path: Path, meta: MetaRow, hard_state: HardState) -> None:
    """Check the copy like at a start."""
    newest, older = check_data_file(path / DATA_FILE)
    with environment.begin(buffers=True) as reading:
        check_rows(
            format.decode_meta(reading.get(META_KEY)),
            hard_state,
            newest=newest,
            older=older,
            transaction_id=reading.id(),
            rows=reading.stat()["entries"],
        )
        for _ in _records(reading, meta):
            pass
