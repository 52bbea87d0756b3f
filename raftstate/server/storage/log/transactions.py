"""The log on disk: transactions that are durable when they return.

The log thread calls everything here, unless a method says otherwise. Each write is checked against the data
on disk. `log` adds the loop thread's view.
"""

from __future__ import annotations

import errno
import os
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

import lmdb
import msgspec
from msgspec.structs import replace

from raftstate._util.shortages import is_shortage
from raftstate.errors import DataLossError, InvariantError, StorageError
from raftstate.server.raft.errors import Damaged
from raftstate.server.raft.types import Entry, HardState
from raftstate.server.storage.directory import mark_eio
from raftstate.server.storage.files import disk_errors, disk_failure
from raftstate.server.storage.log import format
from raftstate.server.storage.log.check import check_hard_state
from raftstate.server.storage.log.copy import copy_log
from raftstate.server.storage.log.environment import allocate, read_failure
from raftstate.server.storage.log.format import EMPTY, HARD_STATE_KEY, MetaRow
from raftstate.server.storage.log.rows import append_entries, delete_entries, put_meta, read_term
from raftstate.server.storage.log.unverified import UnverifiedPart
from raftstate.server.storage.space import Space, environment_space, pages_bytes

BULK_BYTES = 16 << 10
"""Smaller writes are made while the file has room for them, even on a full disk."""
AHEAD_BYTES = 128 << 10
"""While there is room, the file gets disk space this far ahead, for small writes on a full disk. Half of it
is kept for tree pages and elections."""
BULK_MARGIN_BYTES = 1 << 20
"""Additional free space for larger writes: for tree pages, and for what others write at the same moment."""


class LogWrite(msgspec.Struct, frozen=True):
    """A durable transaction and its effect on the log. `LogStore.publish` makes it visible to readers."""

    entries: Sequence[Entry]
    """The appended entries. Everything from the first one's index on was removed before."""
    hard_state: HardState
    meta: MetaRow
    refilled: Sequence[int] = ()
    """The indexes of damaged records that were repaired in place."""
    in_new_files: bool = False
    """Whether the log was rewritten, so that its transaction ids started over."""
    is_reset: bool = False
    """Whether all earlier entries were removed."""


class LogTransactions:
    """The files of one log, and the writes to them.

    Args:
        path: the environment's directory.
        environment: opened, and checked.
        data_file: a descriptor of its data file. This object closes it.
        page_bytes: the size of its pages.
    """

    def __init__(self, path: Path, environment: lmdb.Environment, data_file: int, page_bytes: int) -> None:
        self._path = path
        self._source = str(path)
        self._environment = environment
        self._in_use = threading.Lock()
        """Held while another thread reads the environment, so that it is not replaced meanwhile."""
        self._in_long_use = threading.Lock()
        """The same for reads that may wait long for the disk. The event loop never takes it."""
        self._main = environment.open_db()
        self._data_file = data_file
        self._page_bytes = page_bytes
        self._failure: StorageError | None = None
        self._unverified: UnverifiedPart | None = None
        self._allocated_bytes = 0
        """How much of the file surely has disk space."""
        self._opened_bytes = os.fstat(data_file).st_size
        self._meta = EMPTY
        self._hard_state = HardState()

    def close(self) -> None:
        """Close the environment. No other thread may be using it. Closing twice does nothing."""
        if self._unverified is not None:
            self._unverified.release()
        self._environment.close()
        if self._data_file >= 0:
            os.close(self._data_file)
            self._data_file = -1

    def verify_rest(self) -> tuple[int, ...]:
        """Verify what `open` has left out, slowly. Any thread may call it. If another thread wants to remove
        entries, it speeds this up and waits.

        Returns the indexes of the damaged records. Pass them to `note_damage` on the loop thread.

        Raises:
            ClosedError: `stop_verifying` was called.
            StorageError: the disk failed, or more than records is damaged; see `distrust`.
        """
        return self._finish_verifying(hurry=False)

    @property
    def is_verified(self) -> bool:
        """Whether `verify_rest` is done, so that entries can be removed without waiting. Any thread may
        ask.
        """
        return self._unverified is None or self._unverified.is_verified

    def hurry_verifying(self) -> None:
        """Make `verify_rest` run without pauses. Any thread may call it."""
        if self._unverified is not None:
            self._unverified.hurry()

    def grown_bytes(self) -> int:
        """How much the file has grown since it was opened. Its unverified pages can't be reused."""
        return os.fstat(self._data_file).st_size - self._opened_bytes

    def stop_verifying(self) -> None:
        """Make `verify_rest` end soon. Any thread may call it."""
        if self._unverified is not None:
            self._unverified.stop()

    def _finish_verifying(self, *, hurry: bool = True) -> tuple[int, ...]:
        if self._unverified is None:
            return ()
        try:
            return self._unverified.verify(hurry=hurry)
        except DataLossError as error:
            raise self.distrust(error) from error

    def distrust(self, error: DataLossError) -> StorageError:
        """Record durably that more than records is damaged. The next start then copies the log, which shows
        whether the log is still usable or lost.

        Returns the error with which this node should halt.
        """
        failure = StorageError(
            f"this node's log is damaged: {error.message}; when the node starts again, it copies the log, or "
            "fetches it from the other nodes",
            detail=error.detail | {"errno": 0},
        )
        self._note_distrust(failure)
        return failure

    @property
    def map_bytes(self) -> int:
        """The maximum size of the log's file."""
        return int(self._environment.info()["map_size"])

    def size_bytes(self) -> int:
        """The size of the pages with the log's rows. Any thread may ask."""
        with disk_errors("measuring the log", self._path), self._in_use:
            return pages_bytes(self._environment.stat())

    def space(self) -> Space:
        """Return the free and used space of the log's file. Any thread may ask."""
        with disk_errors("measuring the log", self._path), self._in_use:
            return environment_space(self._environment, 0)

    # -- writing: the log thread

    def require_room(self, size_bytes: int) -> None:
        """Allocate room for a write, so that no other program can take it. Refuse the write if only a part
        may fit. A vote and a leader's first entry are always tried, because reads need them.

        LMDB reports such a partial write as EIO, like a failed sync. The log would then have to be copied,
        for which there is no room, and the node could serve nothing until there is. A refused write is simply
        retried.

        Free pages in the file don't count. LMDB can't use pages that a reader sees or that the last commit
        freed, and a large value needs a contiguous run.

        Raises:
            StorageError: there may not be enough room (`files.is_full`).
        """
        try:
            if size_bytes >= BULK_BYTES:
                self._require_free(size_bytes)
            end = (self._environment.info()["last_pgno"] + 1) * self._page_bytes + 2 * size_bytes
            if self._allocated_bytes < end + AHEAD_BYTES:
                self._allocate(end + 2 * AHEAD_BYTES)
                if size_bytes and not self._allocate(end + AHEAD_BYTES // 2):
                    self._require_free(size_bytes)
        except (OSError, lmdb.Error) as error:
            raise disk_failure("writing the log", self._path, error) from error

    def _require_free(self, size_bytes: int) -> None:
        system = os.fstatvfs(self._data_file)
        if system.f_bavail * system.f_frsize < 2 * size_bytes + BULK_MARGIN_BYTES:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def _allocate(self, end: int) -> bool:
        if self._allocated_bytes < end and allocate(self._path, self._allocated_bytes, end):
            self._allocated_bytes = end
        return self._allocated_bytes >= end

    def write(self, hard_state: HardState | None, entries: Sequence[Entry]) -> LogWrite:
        """Append entries and save the hard state in one transaction, which is durable when this returns.

        Args:
            hard_state: the new hard state; None: unchanged.
            entries: contiguous entries, or none. Everything from the first one's index on is removed before.

        Returns:
            The write, to be published.

        Raises:
            InvariantError: the entries leave a gap, are not contiguous, or replace committed or compacted
                ones; or the hard state goes backwards. Nothing was written.
            StorageError: the disk or LMDB failed, now or earlier. Whether this write is on disk is unknown,
                and all later writes are refused. But after a shortage (`is_shortage`), such as a full map,
                nothing was written, and you can retry.
        """
        target = self._hard_state if hard_state is None else hard_state
        check_hard_state(self._hard_state, target)
        meta = self._meta
        if entries:
            self._check_entries(entries)
            meta = replace(meta, last_index=entries[-1].index, last_term=entries[-1].term)
        if target.commit > meta.last_index:
            raise InvariantError(
                f"commit index {target.commit} exceeds the last index {meta.last_index} of the log"
            )
        replaces = bool(entries) and entries[0].index <= self._meta.last_index
        if replaces:
            self._finish_verifying()

        def change(txn: lmdb.Transaction[memoryview]) -> None:
            if replaces:
                delete_entries(txn, entries[0].index, self._meta.last_index)
            if entries:
                append_entries(txn, entries)

        return LogWrite(entries, target, self._transact(change, meta, target))

    def compact(self, to_index: int, entries_max: int, term: int | None = None) -> LogWrite | None:
        """Remove a limited number of entries up to and including `to_index`, which must be durably applied.

        Args:
            to_index: the new boundary, at most the last index.
            entries_max: how many entries to remove in this transaction, at least 1.
            term: the term of `to_index`, if it is known from elsewhere than the record.

        Returns:
            The write, to be published. None: the boundary is already at `to_index` or later.

        The term of the new boundary comes from its record. If that is damaged, the slice ends at another
        entry up to `to_index`. If none is intact, the result is None, too.

        Raises:
            InvariantError: `to_index` is beyond the end of the log.
            StorageError: see `write`.
        """
        first = self._meta.boundary_index + 1
        if to_index < first:
            return None
        if to_index > self._meta.last_index:
            raise InvariantError(
                f"the log can't be compacted to {to_index}: its last index is {self._meta.last_index}"
            )
        wanted = min(to_index, first + entries_max - 1)
        if wanted == to_index and term is not None:
            boundary = wanted
        else:
            found = self._intact_boundary(first, wanted, to_index)
            if found is None:
                return None
            boundary, term = found
        # Applied entries are committed, even if the saved commit index lags behind. The core refuses a commit
        # index before the boundary.
        hard_state = self._hard_state
        if hard_state.commit < boundary:
            hard_state = replace(hard_state, commit=boundary)
        self._finish_verifying()
        meta = replace(self._meta, boundary_index=boundary, boundary_term=term)
        meta = self._transact(lambda txn: delete_entries(txn, first, boundary), meta, hard_state)
        return LogWrite((), hard_state, meta)

    def _intact_boundary(self, first: int, wanted: int, to_index: int) -> tuple[int, int] | None:
        """Return the entry between `first` and `to_index` at which to cut, and its term: `wanted` or the next
        best.
        """
        try:
            with self._environment.begin(buffers=True) as txn, txn.cursor() as cursor:
                for index in (*range(wanted, first - 1, -1), *range(wanted + 1, to_index + 1)):
                    if index == self._meta.last_index:
                        return index, self._meta.last_term
                    with suppress(Damaged):
                        return index, read_term(cursor, index)
        except lmdb.Error as error:
            raise read_failure(self._path, error) from error
        return None

    def refill(self, entries: Sequence[Entry], anchor: tuple[int, int] | None) -> LogWrite:
        """Replace damaged records in place, in one transaction that is durable when this returns.

        Entries that are intact or no longer in the log are left alone, because the log may have changed since
        the request.

        Args:
            entries: the original contents of those records. They must certainly belong to this log.
            anchor: index and term of the entry that proves this: while the log contains it, the log contains
                everything before it. None: the entries are committed.

        Returns:
            The write, to be published. Its `refilled` lists the records that are intact now.

        Raises:
            DataLossError: not only the record is damaged but also its page. Nothing was written.
            StorageError: see `write`.
        """
        meta = self._meta
        intact: list[int] = []
        self._finish_verifying()

        def change(txn: lmdb.Transaction[memoryview]) -> None:
            with txn.cursor() as cursor:
                if anchor is None or self._has_entry(cursor, *anchor):
                    for entry in entries:
                        if meta.boundary_index < entry.index <= meta.last_index:
                            intact.append(entry.index)
                            self._repair_record(txn, cursor, entry)

        return LogWrite((), self._hard_state, self._transact(change, meta, self._hard_state), intact)

    def _repair_record(
        self, txn: lmdb.Transaction[memoryview], cursor: lmdb.Cursor[memoryview], entry: Entry
    ) -> None:
        try:
            read_term(cursor, entry.index)
        except Damaged:
            key, value = format.encode_record(entry)
            stored_bytes = len(cursor.value())
            # When LMDB replaces a node in a page, it trusts the node's size and moves its neighbours
            # accordingly. Large values have pages of their own.
            if stored_bytes != len(value) and min(stored_bytes, len(value)) <= self._page_bytes // 2:
                raise DataLossError(
                    f"log entry {entry.index} has a record of {stored_bytes} bytes, and {len(value)} belong "
                    "there: the page that it stands on is damaged"
                ) from None
            txn.put(key, value)

    def _has_entry(self, cursor: lmdb.Cursor[memoryview], index: int, term: int) -> bool:
        if index == self._meta.last_index:
            return term == self._meta.last_term
        if not self._meta.boundary_index < index < self._meta.last_index:
            return False
        try:
            return read_term(cursor, index) == term
        except Damaged:
            return False

    def rewrite(self) -> LogWrite:
        """Copy the existing rows into new files that replace the old ones. Entries removed earlier are then
        in no file of the log.

        Returns:
            The write, to be published.

        Raises:
            DataLossError: a record is damaged or missing. The log is unchanged.
            StorageError: the disk or LMDB failed. The log is unchanged, unless `write` fails from now on,
                too.
        """
        self._require_no_failure()
        self._finish_verifying()
        copy = copy_log(
            self._environment,
            self._path.with_name(self._path.name + ".copy"),
            self._meta,
            self._hard_state,
            self.map_bytes,
        )
        try:
            copy.put_in_place(self._path)
        except StorageError as error:
            # It is unknown which of the two files a power cut would leave, and a later successful sync would
            # prove nothing. So neither may be written to, and the next start creates a third one.
            copy.discard()
            failure = StorageError(
                error.message,
                detail=error.detail | {"errno": errno.EIO, "said": error.detail.get("errno", 0)},
            )
            self._fail(failure)
            raise failure from error
        old = self._environment
        old_file = self._data_file
        with self._in_long_use, self._in_use:
            self._environment, self._data_file = copy.environment, copy.data_file
            old.close()
        os.close(old_file)
        self._main = self._environment.open_db()
        self._meta = copy.meta
        self._allocated_bytes = 0
        return LogWrite((), self._hard_state, copy.meta, in_new_files=True)

    def _require_no_failure(self) -> None:
        if self._failure is not None:
            raise StorageError(
                f"the log at {self._path} takes no more writes after an earlier failure: {self._failure}",
                detail=self._failure.detail,
            ) from self._failure

    def reset(self, hard_state: HardState, index: int, term: int) -> LogWrite:
        """Remove all entries in one transaction, because the state was replaced by one that contains entry
        `index`.

        Args:
            hard_state: the new hard state, whose commit index is `index`.
            index: the new boundary and last index. It may lie beyond entries that were never committed.
            term: the term of that entry.

        Returns:
            The write, to be published.

        Raises:
            InvariantError: the hard state goes backwards or does not fit this boundary; or the log contains
                this very entry, and then the entries after it may have been acknowledged and must stay.
                Nothing was written.
            DataLossError: the record that would show it is damaged.
            StorageError: see `write`.
        """
        check_hard_state(self._hard_state, hard_state)
        if hard_state.commit != index or hard_state.term < term:
            raise InvariantError(
                f"the log can't be reset to entry {index} of term {term} with commit index "
                f"{hard_state.commit} in term {hard_state.term}"
            )
        if index <= self._meta.last_index and self._term_on_disk(index) == term:
            raise InvariantError(
                f"the log holds entry {index} of term {term}, up to {self._meta.last_index}: it is not reset"
            )
        self._finish_verifying()
        meta = replace(self._meta, last_index=index, last_term=term, boundary_index=index, boundary_term=term)
        meta = self._transact(
            lambda txn: txn.drop(self._main, delete=False), meta, hard_state, is_emptied=True
        )
        return LogWrite((), hard_state, meta, is_reset=True)

    def _term_on_disk(self, index: int) -> int:
        """Return the term of an entry between the boundary and the last one. For the log thread."""
        term = self._meta.end_term(index)
        if term is not None:
            return term
        try:
            with self._environment.begin(buffers=True) as txn, txn.cursor() as cursor:
                return read_term(cursor, index)
        except lmdb.Error as error:
            raise read_failure(self._path, error) from error

    def _check_entries(self, entries: Sequence[Entry]) -> None:
        meta = self._meta
        first = entries[0].index
        if not meta.boundary_index < first <= meta.last_index + 1:
            raise InvariantError(
                f"entries from {first} on can't be appended: the log holds {meta.boundary_index + 1} to "
                f"{meta.last_index}"
            )
        if first <= self._hard_state.commit:
            raise InvariantError(
                f"entries from {first} on would replace committed ones: "
                f"the commit index is {self._hard_state.commit}"
            )
        for expected, entry in enumerate(entries, first):
            if entry.index != expected:
                raise InvariantError(
                    f"entries from {first} on are not contiguous: got {entry.index}, expected {expected}"
                )

    def _transact(
        self,
        change: Callable[[lmdb.Transaction[memoryview]], None],
        meta: MetaRow,
        hard_state: HardState,
        *,
        is_emptied: bool = False,
    ) -> MetaRow:
        """Make a change and write the two fixed rows, in one durable transaction. Return the meta row.

        `is_emptied`: the change removes the fixed rows, too.
        """
        self._require_no_failure()
        try:
            txn = self._environment.begin(write=True, buffers=True)
            try:
                change(txn)
                meta = put_meta(txn, self._data_file, self._page_bytes, meta, self._source)
                if is_emptied or hard_state is not self._hard_state:
                    txn.put(HARD_STATE_KEY, format.encode_hard_state(hard_state))
            except BaseException:
                txn.abort()
                raise
            self._commit(txn)
        except (lmdb.Error, OSError) as error:
            failure = disk_failure("writing the log", self._path, error)
            if not is_shortage(failure):
                self._fail(failure)
            raise failure from error
        self._meta = meta
        self._hard_state = hard_state
        return meta

    def _fail(self, failure: StorageError) -> None:
        """Refuse all further writes in this run. If the page cache can't be trusted any more, also refuse
        them for this file in later runs.

        A shortage is different: the failed attempt only leaves unreferenced pages, and the next one writes
        all of its pages again.
        """
        self._failure = failure
        if failure.detail["errno"] == errno.EIO:
            self._note_distrust(failure)

    def _note_distrust(self, failure: StorageError) -> None:
        """Make the next start copy the log and verify the copy."""
        failure.detail["distrust"] = "log"
        try:
            mark_eio(self._path.parent, failure.message)
        except StorageError as mark_error:
            failure.add_note(f"nor could this be noted for the next start: {mark_error}")

    def _commit(self, txn: lmdb.Transaction[memoryview]) -> None:
        # A separate method, so that a test can make a commit fail or observe it.
        txn.commit()
