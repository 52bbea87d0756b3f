"""An open generation of the state: its transactions, checkpoints and readers.

A write may leave rows in memory (`buffer`). Every transaction sees them, and a checkpoint flushes them
before it begins. Only checkpoints are ever opened again, so the files always hold a whole state.

Threads: `write`, `begin_checkpoint`, the checkpoint's `finish` and `close` belong to the thread that applies.
Any thread may begin or end a read. Never fork while one is open.
"""

from __future__ import annotations

import errno
import mmap
import os
import time
from collections.abc import Callable, Iterable
from threading import Lock

import lmdb

from raftstate._util.shortages import is_shortage
from raftstate.errors import ClosedError, InvariantError, RaftstateError, StorageError
from raftstate.server.histogram import Histogram
from raftstate.server.machine.rows.tables import Table
from raftstate.server.storage.files import disk_errors, disk_failure, remove, remove_large
from raftstate.server.storage.pages.tables import mapped, table_tree
from raftstate.server.storage.space import Reader, Space, environment_space, file_system, parse_readers
from raftstate.server.storage.state.buffer import (
    APPENDED,
    BufferedReads,
    BufferedWrites,
    Buffers,
    BufferVersion,
)
from raftstate.server.storage.state.checkpoint import Checkpoint, CheckpointRecord, Pin, lost_slot_error
from raftstate.server.storage.state.commit import Commit
from raftstate.server.storage.state.generation import Generation
from raftstate.server.storage.state.large_values import LARGE_BYTES, value_offset
from raftstate.server.storage.state.read_ahead import read_ahead
from raftstate.server.storage.state.start import create_environment, open_environment, open_tables
from raftstate.server.storage.state.transactions import Rows, WritableRows, lmdb_errors, lmdb_failure
from raftstate.server.storage.state.write_back import PIECE_BYTES
from raftstate.server.storage.waits import WaitBudget, major_faults

FLUSH_BYTES_MAX = 4 << 20
"""A commit flushes the buffers if that writes more pages than this. In a large index each row has a page of
its own, so waiting would save nothing, and the flush would hold the event loop for long.
"""
BUFFER_ROOM_BYTES = 64 << 20
"""With less room on the disk or in the map, every commit flushes the buffers. Only a checkpoint frees pages,
so a checkpoint should not need any.
"""


class _CommittedRows(Rows):
    """The stored tables at a commit."""

    __slots__ = ()

    def count_between(self, source: OpenGeneration, table: Table, start: bytes, end: bytes | None) -> int:
        faults = major_faults()

        def load(pages: Iterable[int]) -> None:
            # A page fault in Python's own map holds the GIL, and so stops the event loop. A read does not.
            if major_faults() != faults:
                with disk_errors("counting rows", source.path):
                    for page in pages:
                        os.pread(source._data_fd, 1, page * source.page_bytes)

        record = self._record(table)
        with mapped(source.generation.data_file) as content:
            content.madvise(mmap.MADV_RANDOM)  # otherwise one fault may wait for megabytes
            tree = table_tree(content, source.page_bytes, table, record)
            tree.load_leaves = load
            return tree.count_between(start, end)


class ReadTransaction(BufferedReads[_CommittedRows]):
    """`CommittedTables` at the last commit. A context manager that ends the transaction.

    Its methods raise `DataLossError` if a page is damaged, and `StorageError` if the file can't be read or
    the transaction has ended.
    """

    __slots__ = ("_source",)

    def __init__(
        self,
        source: OpenGeneration,
        transaction: lmdb.Transaction[bytes],
        buffers: Buffers,
        budget: WaitBudget | None,
    ) -> None:
        stored = _CommittedRows(transaction, source.handles, source.path, budget, source._value_offset)
        super().__init__(stored, buffers)
        self._source: OpenGeneration | None = source

    def __enter__(self) -> ReadTransaction:
        return self

    def __exit__(self, *exception: object) -> None:
        self.end()

    def end(self) -> None:
        """End the transaction, unless it has ended."""
        source, self._source = self._source, None
        self._buffers = {}
        if source is not None:
            self._stored.end()
            source._reader_left()

    @property
    def transaction_id(self) -> int:
        """The id of the commit being read."""
        return self._stored.transaction_id

    def count_between(self, table: Table, start: bytes, end: bytes | None) -> int:
        """Return how many rows have start <= key < end (None: no end), from the headers of the pages. This
        works because all pages of a commit are in the file, and none is overwritten while a transaction reads
        it.
        """
        if self._source is None:
            raise StorageError("rows of the state are counted after the transaction has ended")
        stored = self._stored.count_between(self._source, table, start, end)
        return stored + self._more_between(table, start, end)

    def limit_values(self, bytes_max: float) -> float:
        """Let a read of a larger change raise `LargeValueError` from now on. Return the limit before."""
        before, self._stored.value_bytes_max = self._stored.value_bytes_max, bytes_max
        return before

    def stored_bytes(self, table: Table) -> int:
        """Return the size of a table's pages. Buffered rows have none yet."""
        return self._stored.stored_bytes(table)

    def commit(self) -> Commit:
        """Return the commit being read, for another process. It is valid until the transaction ends."""
        source = self._source
        if source is None:
            raise StorageError("the state is handed on after the transaction has ended")
        records = {table: self._stored._record(table) for table in Table}
        return Commit(source._data_fd, source.path, source.page_bytes, records, self._buffers)

    def read_ahead(self, pause: Callable[[], None]) -> None:
        """Prepare for a scan of all rows; see the module `read_ahead`."""
        if self._source is None:
            raise StorageError("the state is read ahead after the transaction has ended")
        used_bytes = sum(map(self.stored_bytes, Table))
        read_ahead(self._source._data_fd, self._source.size_bytes(), used_bytes, pause)


class WriteTransaction(BufferedWrites[WritableRows]):
    """`WriteTables`. A context manager that keeps its rows, or drops them if its body raises. A small write
    leaves them in the open transaction, and any other commits.
    """

    __slots__ = ("_target", "_transaction")

    def __init__(
        self, target: OpenGeneration, transaction: lmdb.Transaction[bytes], budget: WaitBudget | None
    ) -> None:
        stored = WritableRows(transaction, target.handles, target.path, budget, target._value_offset)
        super().__init__(stored, target._version)
        self._transaction = transaction
        self._target = target

    def __enter__(self) -> WriteTransaction:
        return self

    def __exit__(self, kind: type[BaseException] | None, *exception: object) -> None:
        target = self._target
        transaction = self._transaction
        try:
            if kind is None:
                version = self.leave_open(target._version.flush_bytes)
                if version is not None and target._may_keep(version.flush_bytes + version.open_bytes, 0):
                    target._require_protection()
                    target._version.link(transaction.id(), version)
                else:
                    version, written_bytes = self._committed_version()
                    target._version.link(transaction.id(), version)
                    target._commit(transaction, written_bytes)
                target._version = version
        finally:
            self._buffers = {}
            self._open = {}
            target._abort(transaction)

    def _committed_version(self) -> tuple[BufferVersion, int]:
        """Return what stays in memory after the commit, and about how many bytes the commit writes. Flush
        first if too much would stay.
        """
        if self._stored.dirtied_bytes():
            # If the log is lost, `recover` saves the changes in the file, but only together with their sums.
            self._flush(APPENDED)
            self._flush(Table.HOT)
        buffers = self.freeze()
        flush_bytes = 0
        written_bytes = self._stored.dirtied_bytes()
        for table, buffer in buffers.items():
            rows = len(buffer.rows) + len(buffer.removed)  # a deletion may merge two pages
            rows = 1 if table is APPENDED else rows
            pages, page_bytes = self._stored.pages_for(table, rows, buffer.size_bytes)
            flush_bytes += pages * page_bytes
        if buffers and not self.in_memory and not self._target._may_keep(flush_bytes, written_bytes):
            self.flush()
            return BufferVersion(({}, {})), self._stored.dirtied_bytes()
        return BufferVersion((buffers, {}), flush_bytes), written_bytes


class OpenGeneration:
    """A generation's environment, opened once in this process, at a checkpoint or before its first one.

    Args:
        environment: the environment, just opened.
        generation: the environment's generation.
        applied_index: the last log entry that it contains durably.
    """

    def __init__(self, environment: lmdb.Environment, generation: Generation, applied_index: int) -> None:
        self.generation = generation
        self.path = generation.path
        """The directory, stored so that transactions don't have to build it each time."""
        self.durable_applied_index = applied_index
        """The last log entry that a crash can't remove from it."""
        self._written_bytes = 0
        """The estimated size of the pages written since the last durable checkpoint began."""
        self._version = BufferVersion(({}, {}))
        """The rows in memory after the last write."""
        self._commit_count = 0
        self._space: tuple[int, Space | None] = 0, None
        """The last measurement, after how many commits. Only a commit changes the file."""
        self._room_bytes = 0
        """How much the file could grow when the last checkpoint began."""
        self.failure: RaftstateError | None = None
        """Why nothing can be written to it any more; None: it is healthy."""
        self.commit_seconds = Histogram()
        """Durations of commits, which don't wait for a disk. The next generation continues the same
        histogram.
        """
        self.environment = environment
        self.handles = open_tables(environment)
        self._data_fd = os.open(generation.data_file, os.O_RDONLY | os.O_CLOEXEC)
        self.page_bytes = environment.stat()["psize"]
        self._value_offset = 0
        """Where LMDB's cursors have the value that they found (`large_values`); 0: unknown."""
        self._is_examined = False
        """Whether a transaction has looked for large values."""
        self._pin: Pin | None = None
        self._checkpoint: Checkpoint | None = None
        self._writing = False
        self._written_bytes_at_begin = 0
        self._lock = Lock()
        """Held while readers are counted, but never while anything waits."""
        self._readers = 0
        self._on_last_reader_left: Callable[[], object] | None = None
        """Called when the last reader has left. Once it is set, no new readers are admitted."""
        self._closed = False

    @classmethod
    def open(cls, generation: Generation, record: CheckpointRecord, map_bytes: int) -> OpenGeneration:
        """Open a generation at the checkpoint of `record`.

        Args:
            generation: the generation to open.
            record: its last checkpoint.
            map_bytes: the maximum size. It takes effect if it is larger than before, or if the address space
                has no room for the old size.

        Raises:
            StorageError: LMDB or the disk failed.
        """
        # Set the size before anything is read, because a map must not grow under a live transaction.
        return cls._from_environment(
            lambda: _open(generation, record.meta.map_bytes, map_bytes), generation, record.applied_index
        )

    @classmethod
    def create(cls, generation: Generation, map_bytes: int) -> OpenGeneration:
        """Create the environment of a generation, with empty tables. Raises as `open`."""
        return cls._from_environment(lambda: create_environment(generation, map_bytes), generation, 0)

    @classmethod
    def _from_environment(
        cls, make_environment: Callable[[], lmdb.Environment], generation: Generation, applied_index: int
    ) -> OpenGeneration:
        try:
            environment = make_environment()
            try:
                return cls(environment, generation, applied_index)
            except BaseException:
                environment.close()
                raise
        except lmdb.Error as error:
            raise lmdb_failure("opening the state", generation.path, error) from error
        except OSError as error:
            raise disk_failure("opening the state", generation.path, error) from error

    @property
    def dirtied_bytes(self) -> int:
        """A high estimate of the pages written since the last checkpoint began, and of those to come."""
        return self._written_bytes + self._version.flush_bytes + self._version.open_bytes

    @property
    def is_idle(self) -> bool:
        """Whether neither a write transaction nor a checkpoint is in progress."""
        return not self._writing and self._checkpoint is None

    @property
    def is_closed(self) -> bool:
        """Whether it was closed."""
        return self._closed

    @property
    def map_bytes(self) -> int:
        """The maximum size."""
        return self.environment.info()["map_size"]

    def space(self) -> Space:
        """Return the used and free space of the file. Any thread may ask. Raises as `StateStore.space`."""
        self._require_open()
        commit_count = self._commit_count
        measured_count, space = self._space
        if space is None or measured_count != commit_count:
            with self.read() as tables, lmdb_errors("measuring the state", self.path):
                space = environment_space(self.environment, sum(map(tables.stored_bytes, Table)))
            self._space = commit_count, space
        return space

    def readers(self) -> tuple[list[Reader], int]:
        """Return the current readers. Any thread may ask. Raises as `StateStore.readers`."""
        with lmdb_errors("listing readers", self.path):
            newest: int = self.environment.info()["last_txnid"]
            return parse_readers(self.environment.readers()), newest

    def size_bytes(self) -> int:
        """Return the size of the data file, free pages included."""
        with disk_errors("looking at the state's size", self.path):
            return os.fstat(self._data_fd).st_size

    def read(self, budget: WaitBudget | None = None) -> ReadTransaction:
        """Commit the open transaction, and begin to read. All views of the state come from here.

        Raises:
            ClosedError: it is closed, or will close with its last reader.
            ResourceExhaustedError: no reader slot is free. Only this read is affected.
            StorageError: LMDB failed.
        """
        with self._lock:
            self._require_open()
            self._readers += 1
        version = self._version  # before the transaction begins: see `BufferVersion`
        try:
            transaction = self.environment.begin()
            if not self._is_examined and self._pin is not None:  # a generation without one is being built
                self._look_for_large_values(transaction)
        except lmdb.Error as error:
            self._reader_left()
            raise lmdb_failure("beginning to read", self.path, error) from error
        return ReadTransaction(self, transaction, version.at(transaction.id()).commit(), budget)

    def write(self, budget: WaitBudget | None = None) -> WriteTransaction:
        """Begin the only write transaction. With a `budget`, it may raise `ColdError` on the event loop."""
        self._require_open()
        if self._writing:
            raise InvariantError("a writing transaction is begun while another one is open")
        self._require_protection()
        try:
            transaction = self.environment.begin(write=True)
        except lmdb.Error as error:
            raise self._write_failure("beginning to write", error, 0) from error
        self._writing = True
        return WriteTransaction(self, transaction, budget)

    def begin_checkpoint(self, applied_index: int) -> Checkpoint:
        """Begin a checkpoint of all commits, whose last applied entry is `applied_index`."""
        self._require_open()
        if self.failure is not None:
            raise _stopped_error(self.failure) from self.failure
        if not self.is_idle:
            raise InvariantError(
                "a checkpoint is begun within a transaction, or while another checkpoint is in progress"
            )
        if applied_index < self.durable_applied_index:
            raise InvariantError(
                f"a checkpoint at index {applied_index}, behind the last one's {self.durable_applied_index}"
            )
        self._measure_room()
        if any(self._version.rows):
            with self.write() as tables:
                tables.flush()
        # A run that was killed may have left any of the pages dirty.
        unsynced_bytes = self.size_bytes() if self._pin is None else self._written_bytes
        pin = Pin(self.environment, self._data_fd, self.page_bytes, self.path)
        self._written_bytes_at_begin = self._written_bytes
        self._checkpoint = Checkpoint(
            self.environment,
            self.generation,
            pin,
            applied_index,
            paced_fd=self._data_fd if unsynced_bytes > 2 * PIECE_BYTES else None,
            stop=self._stop,
            finished=self._finished,
        )
        return self._checkpoint

    def checkpoint(self, applied_index: int) -> None:
        """Take a complete checkpoint. This waits for the disk, and raises the errors of each step."""
        checkpoint = self.begin_checkpoint(applied_index)
        checkpoint.sync()
        checkpoint.finish()

    def clear_dead_readers(self) -> int:
        """Free the slots of readers whose process is gone. Return how many."""
        self._require_open()
        with lmdb_errors("clearing dead readers", self.path):
            return self.environment.reader_check()

    # -- closing

    def retire(self, ended: Callable[[], object]) -> None:
        """Admit no new readers. Call `ended` once, when the last reader has left: on that reader's thread, or
        here if there is none.

        Nobody may write to it any more. The checkpoint's read transaction ends at once, because no start will
        use this generation again.

        Raises:
            InvariantError: a write transaction or a checkpoint is in progress.
        """
        if not self.is_idle:
            raise InvariantError(f"{self.path} is retired within a transaction or a checkpoint")
        with self._lock:
            self._on_last_reader_left = ended
            is_last = self._readers == 0
        pin, self._pin = self._pin, None
        if pin is not None:
            pin.end()
        if is_last:
            ended()

    def close(self) -> bool:
        """Close the environment. Return False if it was already closed. No other thread may be reading."""
        with self._lock:
            if self._closed:
                return False
            self._closed = True
        self.environment.close()
        os.close(self._data_fd)
        return True

    def _look_for_large_values(self, transaction: lmdb.Transaction[bytes]) -> None:
        self._is_examined = True
        if not self._value_offset:
            pages = transaction.stat(self.handles[Table.CHANGES])["overflow_pages"]
            if pages * self.page_bytes > LARGE_BYTES:
                self._value_offset = value_offset(transaction)

    def _reader_left(self) -> None:
        with self._lock:
            self._readers -= 1
            ended = self._on_last_reader_left if self._readers == 0 else None
        if ended is not None:
            ended()

    # -- writing

    def _require_open(self) -> None:
        if self._closed or self._on_last_reader_left is not None:
            raise ClosedError(f"the state in {self.path} is closed")

    def _require_protection(self) -> None:
        """Raise if the pages of the last durable checkpoint could be overwritten.

        This is checked before a write, which may spill pages, and at its end. At 0.3 us each,
        this covers everything but the moment of the write itself.
        """
        if self.failure is not None:
            raise _stopped_error(self.failure) from self.failure
        if self._pin is None:
            raise InvariantError("a transaction before the checkpoint that every start begins with")
        if not self._pin.is_registered():
            failure = lost_slot_error(self.path)
            self._stop(failure)
            raise failure

    def _measure_room(self) -> None:
        info = self.environment.info()
        map_left_bytes = info["map_size"] - (info["last_pgno"] + 1) * self.page_bytes
        self._room_bytes = min(map_left_bytes, file_system(self.path).free_bytes)

    def _may_keep(self, flush_bytes: int, written_bytes: int) -> bool:
        """Return whether rows that need this much may stay in memory after a commit of `written_bytes`."""
        has_room = self._written_bytes + written_bytes + BUFFER_ROOM_BYTES <= self._room_bytes
        return has_room and flush_bytes <= FLUSH_BYTES_MAX

    def _commit(self, transaction: lmdb.Transaction[bytes], written_bytes: int) -> None:
        try:
            self._require_protection()
            if written_bytes > LARGE_BYTES:
                self._look_for_large_values(transaction)
            began_ns = time.perf_counter_ns()
            transaction.commit()
            self.commit_seconds.observe_ns(time.perf_counter_ns() - began_ns)
        except lmdb.Error as error:
            raise self._write_failure("committing", error, written_bytes) from error
        finally:
            self._abort(transaction)
        self._written_bytes += written_bytes
        self._commit_count += 1

    def _abort(self, transaction: lmdb.Transaction[bytes]) -> None:
        transaction.abort()
        self._writing = False

    def _write_failure(self, doing: str, error: lmdb.Error, wanted_bytes: int) -> RaftstateError:
        """Return the error for a failed write. It stops the state, unless the only problem is a shortage."""
        failure = lmdb_failure(doing, self.path, error)
        # If the disk had room for only a part of a write, LMDB reports EIO.
        if failure.detail.get("errno") == errno.EIO and file_system(self.path).free_bytes < wanted_bytes:
            failure = disk_failure(doing, self.path, OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)))
        if not is_shortage(failure):
            self._stop(failure)
        return failure

    def _stop(self, failure: RaftstateError) -> None:
        self.failure = self.failure or failure

    def _finished(self, checkpoint: Checkpoint) -> None:
        """Step 5: the checkpoint is durable, so the previous one may be overwritten."""
        if checkpoint is not self._checkpoint or self._closed:
            raise InvariantError(
                f"the checkpoint at index {checkpoint.applied_index} is finished twice, or after a close"
            )
        previous, self._pin = self._pin, checkpoint.pin
        self._checkpoint = None
        if previous is not None:
            previous.end()
        self.durable_applied_index = checkpoint.applied_index
        self._written_bytes -= self._written_bytes_at_begin


def remove_closed(opened: OpenGeneration) -> None:
    """Close a retired generation and remove its directory. This blocks while its file is being unlinked.

    If a crash interrupts this, CURRENT does not name the remains, and the next start removes them. Calling
    this for a closed generation is harmless.

    Raises:
        StorageError: the directory can't be removed. The next start tries again.
    """
    if opened.close():
        remove_large(opened.generation.data_file)
        remove(opened.path)


def _stopped_error(failure: RaftstateError) -> StorageError:
    message = f"the state takes no writes until the node is started again: {failure.message}"
    return StorageError(message, detail=failure.detail)


def _open(generation: Generation, former_bytes: int, map_bytes: int) -> lmdb.Environment:
    try:
        return open_environment(generation, max(former_bytes, map_bytes))
    except lmdb.MemoryError:
        if map_bytes >= former_bytes:
            raise
        # LMDB itself makes sure that there is room for what it stores.
        return open_environment(generation, map_bytes)
