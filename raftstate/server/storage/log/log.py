"""The replicated log and hard state of one node, in an LMDB environment that is durable at every commit.

Two threads use a `LogStore`, and each has its own view. The log thread writes (`write`, `compact`), and
checks its input against the data on disk. The loop thread reads published data through the core's `Storage`
protocol. `publish` takes the result of a committed write. So the view in memory may lag behind the disk, but
is never ahead of it.

Recent entries are held in memory, in a window that ends with the last published entry. Older ones are read
from LMDB and verified. A record with a wrong checksum is never served, and never taken for the end of the
log. Commits are atomic, so such a record is damaged data that was acknowledged.

This module opens and reads the log. `transactions` writes it, and `format` defines the formats.
`check` says what must hold at a start, and why that is enough.
"""

from __future__ import annotations

import os
from pathlib import Path
from time import monotonic

import lmdb
from typing_extensions import override

from raftstate.errors import DataLossError, InvariantError
from raftstate.server.raft.errors import Compacted, Damaged, SnapshotTemporarilyUnavailable, Unavailable
from raftstate.server.raft.storage import Storage, entry_bytes, limit_entries
from raftstate.server.raft.types import ConfState, Entry, HardState, Snapshot
from raftstate.server.storage.files import disk_failure
from raftstate.server.storage.log import format
from raftstate.server.storage.log.check import check_data_file, check_rows
from raftstate.server.storage.log.environment import DATA_FILE, create_log, open_environment, read_failure
from raftstate.server.storage.log.format import EMPTY, HARD_STATE_KEY, META_KEY, entry_key
from raftstate.server.storage.log.rows import check_ends, stored_record
from raftstate.server.storage.log.transactions import LogTransactions, LogWrite
from raftstate.server.storage.log.unfinished import finish_commit
from raftstate.server.storage.log.unverified import UnverifiedPart
from raftstate.server.storage.log.window import LogWindow
from raftstate.server.storage.waits import STEP_S, ColdError, WaitBudget

WINDOW_BYTES = 32 << 20
"""The default for how much of the log's end is held in memory: twice what a leader has in flight."""


class LogStore(LogTransactions, Storage):
    """The log in one directory. `LogStore.open` makes it.

    Records may be damaged. `damaged` lists those found so far, at opening and by reads, which verify
    everything. They are never served, but the log continues around them: entries can be appended, conflicts
    and compactions remove damaged records like others, and `refill` repairs them.
    """

    def __init__(self, path: Path, environment: lmdb.Environment, data_file: int, page_bytes: int) -> None:
        super().__init__(path, environment, data_file, page_bytes)
        self.damaged: tuple[int, ...] = ()
        """The indexes of the damaged records found so far, ascending. It is replaced by a new object when it
        changes.
        """
        self._published = EMPTY
        self._published_hard_state = HardState()
        self._window = LogWindow(WINDOW_BYTES, next_index=1)
        self.budget: WaitBudget | None = None
        """If the event loop exceeds it, `entries` returns fewer entries, but at least one."""

    # -- opening and closing

    @classmethod
    def open(
        cls,
        path: Path,
        *,
        map_bytes: int,
        create: bool = False,
        verify_after: int = 0,
        window_bytes: int = WINDOW_BYTES,
    ) -> LogStore:
        """Open the log and verify it.

        Args:
            path: the environment's directory.
            map_bytes: the maximum size of the log, as address space rather than disk space. A multiple of the
                page size.
            create: create a new, empty log first. It gets its name when it is durable, so a crash leaves
                none.
            verify_after: don't verify entries up to this index now, but in `verify_rest`. They are durable in
                the state, so a start does not need them, and verifying them takes long if the log is large.
            window_bytes: how much of the log's end to hold in memory. At first, only verified entries.

        Raises:
            FailedPreconditionError: `create` was given, but a log exists.
            DataLossError: there is no log, its meta row or hard state is damaged, or no crash could have left
                its files like this. Damaged records don't raise; see `damaged`.
            StorageError: the disk or LMDB failed.
        """
        if create:
            create_log(path, map_bytes)
        trusted_key = entry_key(verify_after) if verify_after else b""
        newest, older = check_data_file(path / DATA_FILE, trusted_key=trusted_key)
        finish_commit(path / DATA_FILE, newest)
        try:
            data_file = os.open(path / DATA_FILE, os.O_RDONLY | os.O_CLOEXEC)
            try:
                environment = open_environment(path, map_bytes)
                try:
                    store = cls(path, environment, data_file, newest.page_bytes)
                except BaseException:
                    environment.close()  # or this process could never open it again
                    raise
            except BaseException:
                os.close(data_file)
                raise
        except lmdb.Error as error:
            raise read_failure(path, error) from error
        except OSError as error:
            raise disk_failure("opening the log", path, error) from error
        try:
            with environment.begin(buffers=True) as txn:
                meta = format.decode_meta(txn.get(META_KEY))
                hard_state = format.decode_hard_state(txn.get(HARD_STATE_KEY))
                check_rows(
                    meta,
                    hard_state,
                    newest=newest,
                    older=older,
                    transaction_id=txn.id(),
                    rows=txn.stat()["entries"],
                )
                check_ends(txn, meta)
                store._meta = meta
                store._published = meta
                store._hard_state = hard_state
                store._published_hard_state = hard_state
                store._load(txn, verify_after, window_bytes)
            if verify_after > meta.boundary_index:
                last = min(verify_after, meta.last_index)
                store._unverified = UnverifiedPart(
                    environment, path / DATA_FILE, newest, meta.boundary_index + 1, last
                )
        except lmdb.Error as error:
            store.close()
            raise read_failure(path, error) from error
        except BaseException:
            store.close()
            raise
        return store

    def _load(self, txn: lmdb.Transaction[memoryview], verify_after: int, window_bytes: int) -> None:
        """Verify records, and fill the window with the last ones that are intact.

        If a record is missing at its index, the tree is damaged, not the record. Nothing may be written to
        such a tree.
        """
        recent: list[Entry] = []
        recent_bytes = 0
        damaged: list[int] = []
        with txn.cursor() as cursor:
            # Start from the end, because only entries that fit into the window are copied. For a long log,
            # copying would take longer than the checksums.
            for index in range(self._meta.last_index, max(self._meta.boundary_index, verify_after), -1):
                value = stored_record(cursor, index)
                try:
                    if damaged or recent_bytes > window_bytes:
                        format.verify_record(index, value)
                    else:
                        recent.append(format.decode_record(index, value))
                        recent_bytes += len(value)
                except Damaged:
                    damaged.append(index)
        recent.reverse()
        self._window = LogWindow(window_bytes, next_index=self._meta.last_index + 1 - len(recent))
        if recent:
            self._window.append(recent)
        self.damaged = tuple(reversed(damaged))

    # -- reading: the loop thread

    @property
    def first_damaged_index(self) -> int | None:
        """The lowest index whose record is known to be damaged, or None."""
        return self.damaged[0] if self.damaged else None

    @property
    def last_hard_state(self) -> HardState:
        """The hard state of the last published write."""
        return self._published_hard_state

    @override
    def initial_state(self) -> tuple[HardState, ConfState]:
        """Return the hard state. The configuration is empty here, because the state contains it, not the
        log.
        """
        return self._published_hard_state, ConfState()

    @override
    def first_index(self) -> int:
        return self._published.boundary_index + 1

    @override
    def last_index(self) -> int:
        return self._published.last_index

    @override
    def term(self, index: int) -> int:
        """See `Storage.term`.

        Raises:
            Damaged: the record is damaged. The last entry's term is in the meta row, too, so it is always
                known.
            StorageError: it can't be read.
        """
        if index >= self._window.first_index and index <= self._published.last_index:
            return self._window.term(index)
        term = self._published.end_term(index)
        if term is not None:
            return term
        if index < self._published.boundary_index:
            raise Compacted(
                f"the term of entry {index} is compacted; the boundary is {self._published.boundary_index}"
            )
        if index > self._published.last_index:
            raise Unavailable(
                f"entry {index} is not in the log; the last index is {self._published.last_index}"
            )
        return self._read(index, index + 1, 0, self.budget)[0].term

    @override
    def entries(self, lo: int, hi: int, max_bytes: int) -> list[Entry]:
        """See `Storage.entries`.

        Raises:
            Damaged: a record is damaged.
            StorageError: one can't be read.
        """
        _check_range(lo, hi, self._published.boundary_index, self._published.last_index)
        start = self._window.first_index
        if lo >= start:
            return limit_entries(self._window.slice(lo, hi), max_bytes)
        found = self._read(lo, min(hi, start), max_bytes, self.budget)
        if found[-1].index + 1 == start:
            found.extend(self._window.slice(start, hi))
        return limit_entries(found, max_bytes)

    def is_cold(self, index: int) -> bool:
        """Return whether reading this entry would probably wait for the disk."""
        is_stored = self._published.boundary_index < index < self._window.first_index
        return is_stored and self.budget is not None and self.budget.is_cold()

    def stored(self, lo: int, hi: int, max_bytes: int, budget: WaitBudget | None = None) -> list[Entry]:
        """Return committed entries like `entries`, but read from disk. Any thread may call it.

        Raises:
            Compacted, Unavailable, Damaged, DataLossError, StorageError: as for `entries`.
        """
        return self._read(lo, hi, max_bytes, budget, on_loop=False)

    def note_damage(self, index: int) -> None:
        """Record that another thread has found this entry damaged, if the log still contains it."""
        if self._published.boundary_index < index <= self._published.last_index and index not in self.damaged:
            self.damaged = tuple(sorted({*self.damaged, index}))

    @override
    def snapshot(self) -> Snapshot:
        raise SnapshotTemporarilyUnavailable("the log has no snapshot, and none is made of the state yet")

    def publish(self, write: LogWrite) -> None:
        """Make a committed write visible to readers. Publish each write once, in order.

        Raises:
            InvariantError: `write` is not newer than the last one published.
        """
        if write.meta.transaction_id <= self._published.transaction_id and not write.in_new_files:
            raise InvariantError(
                f"log transaction {write.meta.transaction_id} was published after "
                f"{self._published.transaction_id}"
            )
        if write.is_reset:
            self._window = LogWindow(self._window.max_bytes, next_index=write.meta.boundary_index + 1)
        if write.entries:
            self._window.append(write.entries)
        if write.meta.boundary_index >= self._window.first_index:
            self._window.drop_through(write.meta.boundary_index)
        if self.damaged:
            self._forget_damage(write)
        self._published = write.meta
        self._published_hard_state = write.hard_state

    def _read(
        self, lo: int, hi: int, max_bytes: int, budget: WaitBudget | None, *, on_loop: bool = True
    ) -> list[Entry]:
        """Return entries from disk, from `lo` on, as many as fit into `max_bytes`, but at least one."""
        found: list[Entry] = []
        size = 0
        began_s = monotonic()
        in_use = self._in_use if on_loop else self._in_long_use
        try:
            with in_use, self._environment.begin(buffers=True) as txn, txn.cursor() as cursor:
                # The disk may be ahead of the published data, so a gap there need not be damage.
                meta = format.decode_meta(txn.get(META_KEY))
                _check_range(lo, hi, meta.boundary_index, meta.last_index)
                for index in range(lo, hi):
                    try:
                        entry = format.decode_record(index, stored_record(cursor, index))
                    except Damaged:
                        if on_loop:
                            self.note_damage(index)
                        raise
                    except DataLossError as error:
                        if on_loop:
                            raise self.distrust(error) from error
                        raise
                    found.append(entry)
                    size += entry_bytes(entry)
                    if budget is not None and monotonic() > began_s + STEP_S:
                        budget.charge(began_s)
                        began_s = monotonic()
                    if size > max_bytes:
                        break
        except ColdError:
            return found
        except lmdb.Error as error:
            raise read_failure(self._path, error) from error
        return found

    def _forget_damage(self, write: LogWrite) -> None:
        end = write.entries[0].index if write.entries else write.meta.last_index + 1
        kept = tuple(
            index
            for index in self.damaged
            if write.meta.boundary_index < index < end and index not in write.refilled
        )
        if len(kept) < len(self.damaged):
            self.damaged = kept


def _check_range(lo: int, hi: int, boundary_index: int, last_index: int) -> None:
    if lo <= boundary_index:
        raise Compacted(f"entry {lo} is compacted; the first index is {boundary_index + 1}")
    if hi > last_index + 1:
        raise Unavailable(f"entry {hi - 1} is not in the log; the last index is {last_index}")
