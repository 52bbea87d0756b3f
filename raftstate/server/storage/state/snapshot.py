"""Snapshots: a file written from one read transaction of the state, and a new generation built from such a
file.

Snapshots contain rows, not pages. So damage to a tree page is not copied, page sizes may differ, and the new
file has no free pages. `snapshot_format` defines the format.

    with store.read() as tables: write_snapshot(tables, meta, path, work)       on a thread

    builder = store.build(cluster_id)           on a thread, like the calls up to `finish`
    builder.feed(bytes)                         pieces of any size
    prepared = builder.finish(work)             now it is verified and durable, with its own checkpoint
    store.make_current(prepared)                from here on, a start opens it
    store.adopt(prepared)                       on the thread that applies
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import lmdb

from raftstate._util.fsync import sync_content
from raftstate._util.permissions import data_opener
from raftstate.errors import DataLossError, InvariantError, WrongClusterError
from raftstate.server.machine.rows.hot_rows import Meta, read_meta
from raftstate.server.machine.rows.tables import ReadTables, Table
from raftstate.server.storage.directory import raise_format
from raftstate.server.storage.files import disk_failure, fsync_directory, remove
from raftstate.server.storage.state.checkpoint import sync_data
from raftstate.server.storage.state.generation import new_generation
from raftstate.server.storage.state.open_generation import OpenGeneration, ReadTransaction, remove_closed
from raftstate.server.storage.state.snapshot_format import Block, SnapshotMeta, SnapshotParser
from raftstate.server.storage.state.transactions import WritableRows, lmdb_errors
from raftstate.server.storage.state.whole_state import Work, content_of, feed_state, verify_state

WRITE_BACK_BYTES = 16 << 20
"""A snapshot's file is synced in pieces of this size. Otherwise the system might write hundreds of them at
once, and the log's own sync would have to wait.
"""
TRANSACTION_BYTES = 16 << 20
"""The size of a builder's transactions. The pages are in memory until the commit, and synced after it. So the
disk gets them gradually, and a log on the same disk waits for a fraction of a second at most.
"""
ROWS_AT_ONCE = 1_000
"""Rows passed to LMDB in one call, which blocks other Python threads for less than a millisecond."""


def describe(tables: ReadTransaction, meta: Meta) -> SnapshotMeta:
    """Return the meta of a snapshot of these tables. `meta`: read in the same transaction. Raises the errors
    of `content_of`.
    """
    rows, raw_bytes = content_of(tables)
    return SnapshotMeta(
        cluster_id=meta.cluster_id,
        index=meta.applied_index,
        term=meta.applied_term,
        conf_state=meta.conf_state,
        machine_version=meta.machine_version,
        rows=rows,
        raw_bytes=raw_bytes,
    )


def write_snapshot(tables: ReadTransaction, meta: SnapshotMeta, path: Path, work: Work) -> int:
    """Write a snapshot of all tables. Call it on a thread that nobody waits for.

    Args:
        tables: a read transaction. This may end it early: see `whole_state`.
        meta: read in the same transaction. Its `rows` is the number of rows.
        path: the file, which is replaced if it exists. It need not be durable, because nobody reads it after
            a crash.
        work: paces or stops the work, and gets its progress.

    Returns:
        The size of the file in bytes.

    Raises:
        DataLossError: a page is damaged, or the number of rows in a table is wrong.
        StorageError: the disk is full or failed, or LMDB or the child process did.
    """
    try:
        with open(path, "wb", opener=data_opener) as file:

            def write(piece: bytes) -> None:
                before = file.tell()
                file.write(piece)
                if file.tell() // WRITE_BACK_BYTES > before // WRITE_BACK_BYTES:
                    sync_content(file.fileno())

            feed_state(tables, meta, write, work)
            return file.tell()
    except BaseException as error:
        with suppress(OSError):  # it adds nothing to the error that is being raised
            path.unlink(missing_ok=True)
        if isinstance(error, OSError):
            raise disk_failure("writing a snapshot", path, error) from error
        raise


class PreparedGeneration:
    """A generation that is ready to be opened, but not named by CURRENT yet. `SnapshotBuilder` makes it.

    Args:
        meta: the meta of the original snapshot.
        opened: its environment, which stays open when the generation is adopted.
    """

    def __init__(self, meta: SnapshotMeta, opened: OpenGeneration) -> None:
        self.meta = meta
        self.opened = opened
        """Can be read, written and checkpointed, to bring it up to date before it is adopted."""
        self.is_offered = False
        """Whether CURRENT may name it. Then it can't be discarded any more."""

    @property
    def path(self) -> Path:
        """Its directory."""
        return self.opened.path

    def discard(self) -> None:
        """Close it and remove its directory. Any thread may call it, and repeating it is harmless.

        Raises:
            InvariantError: CURRENT may name it.
            StorageError: the directory can't be removed; the next start does it.
        """
        if self.is_offered:
            raise InvariantError(f"{self.path} is discarded, but CURRENT may name it")
        remove_closed(self.opened)


class SnapshotBuilder:
    """Builds a generation from a snapshot. Only one thread may use it at a time. `StateStore.build` makes it.

    After an exception, only call `discard`.

    Args:
        data_directory: the directory for the new generation.
        map_bytes: the generation's maximum size.
        cluster_id: the cluster that the snapshot must belong to; 0: any.

    Raises:
        StorageError: the disk or LMDB failed.
    """

    def __init__(self, data_directory: Path, map_bytes: int, cluster_id: int) -> None:
        self._cluster_id = cluster_id
        self._parser = SnapshotParser()
        self._transaction: lmdb.Transaction[bytes] | None = None
        self._tables: WritableRows | None = None
        self._uncommitted_bytes = 0
        self._is_usable = True
        self._is_finished = False
        generation = new_generation(data_directory)
        try:
            self._opened = OpenGeneration.create(generation, map_bytes)
        except BaseException:
            remove(generation.path)
            raise

    @property
    def meta(self) -> SnapshotMeta | None:
        """The snapshot's meta, once enough bytes have been fed."""
        return self._parser.meta

    @property
    def path(self) -> Path:
        """The directory of the generation."""
        return self._opened.path

    def feed(self, data: bytes | memoryview) -> None:
        """Take the next bytes of the snapshot, and write the rows in them.

        Args:
            data: any number of bytes. At most one block of rows and one transaction's pages are held in
                memory.

        Raises:
            DataLossError: the snapshot is damaged.
            WrongClusterError: the snapshot belongs to another cluster.
            FailedPreconditionError: it has a newer format.
            StorageError: the disk or LMDB failed.
            InvariantError: an earlier call has raised, or `finish` was already called.
        """
        self._begin_call()
        self._parser.feed(data)
        block = self._parser.next_block()
        self._check_cluster()
        while block is not None:
            self._put(block)
            block = self._parser.next_block()
        self._is_usable = True

    def finish(self, work: Work) -> PreparedGeneration:
        """Verify the new generation, and make it durable with a checkpoint of its own.

        Args:
            work: paces or stops the verification, and gets its progress.

        Raises:
            DataLossError: the snapshot is incomplete, its rows don't match its meta, or a row is damaged or
                missing.
            StorageError: the disk or LMDB failed.
            InvariantError: see `feed`.
        """
        self._begin_call()
        meta = self._parser.finish()
        self._commit()
        with self._opened.read() as tables:
            _check_counts(tables, self._parser.rows)
            verify_state(tables, work)
            _check_agree(meta, read_meta(tables))
        raise_format(self._opened.generation.data_directory, meta.machine_version)
        self._opened.checkpoint(meta.index)
        fsync_directory(self._opened.path)
        fsync_directory(self._opened.path.parent)
        self._is_finished = True
        return PreparedGeneration(meta, self._opened)

    def discard(self) -> None:
        """Close the environment and remove the directory. Harmless after `finish`, and when repeated.

        Raises:
            StorageError: the directory can't be removed. The next start does it.
        """
        if self._is_finished:
            return
        self._is_usable = False
        if self._transaction is not None:
            self._transaction.abort()
            self._transaction = None
            self._tables = None
        remove_closed(self._opened)

    def _begin_call(self) -> None:
        if not self._is_usable:
            raise InvariantError(
                f"the builder of {self._opened.path} is used after it failed, or was finished or discarded"
            )
        self._is_usable = False  # until this call succeeds

    def _check_cluster(self) -> None:
        meta = self._parser.meta
        if meta is not None and self._cluster_id not in (0, meta.cluster_id):
            raise WrongClusterError(
                f"the snapshot is of cluster {meta.cluster_id:016x}, and this node is of cluster "
                f"{self._cluster_id:016x}; nothing of it was used"
            )

    def _put(self, block: Block) -> None:
        for start in range(0, len(block.rows), ROWS_AT_ONCE):
            rows = block.rows[start : start + ROWS_AT_ONCE]
            self._writable().put_many(block.table, rows, append=True)
            self._uncommitted_bytes += sum(len(key) + len(value) for key, value in rows)
            if self._uncommitted_bytes >= TRANSACTION_BYTES:
                self._commit()

    def _writable(self) -> WritableRows:
        if self._tables is None:
            with lmdb_errors("beginning to write", self._opened.path):
                self._transaction = self._opened.environment.begin(write=True)
            self._tables = WritableRows(self._transaction, self._opened.handles, self._opened.path)
        return self._tables

    def _commit(self) -> None:
        """Commit the written rows, and sync them."""
        if self._transaction is None:
            return
        transaction, self._transaction = self._transaction, None
        self._tables = None
        self._uncommitted_bytes = 0
        with lmdb_errors("writing a snapshot's rows", self._opened.path):
            transaction.commit()
            sync_data(self._opened.environment)


def _check_counts(tables: ReadTables, rows: dict[Table, int]) -> None:
    for table, count in rows.items():
        if tables.count(table) != count:
            raise DataLossError(
                f"{count} rows of table {table.name} were received, and {tables.count(table)} are there"
            )


def _check_agree(meta: SnapshotMeta, found: Meta) -> None:
    declared = (meta.cluster_id, meta.index, meta.term, meta.machine_version, meta.conf_state)
    stored = (
        found.cluster_id,
        found.applied_index,
        found.applied_term,
        found.machine_version,
        found.conf_state,
    )
    if declared != stored:
        raise DataLossError(
            "a snapshot's (cluster, index, term, machine version, configuration) should be "
            f"{declared}, and its rows say {stored}"
        )
