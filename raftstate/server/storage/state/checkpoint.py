"""Checkpoints make the state recoverable after a crash, although its commits never wait for the disk.

The state commits without a sync. So a power cut may lose any of the pages written since the last sync,
including meta pages. A checkpoint is reliable: it is a commit P whose pages are all synced, whose meta page
is known, and whose pages have not been overwritten since. LMDB guarantees the last part to readers, so P is a
read transaction that stays open until the next checkpoint is durable. (The idea comes from libmdbx's
safe-nosync mode; here it works with plain LMDB.) A checkpoint takes five steps:

    1  on the apply thread, between two of its transactions: flush the buffered rows, and begin the read
       transaction P
    2  in the same step: copy P's meta page
    3  off the loop and off the apply thread: write the data file back in pieces, and sync it
    4  check that LMDB still has P's reader slot, then publish the file `checkpoint` durably
    5  on the apply thread: end the P of the previous checkpoint

`Pin` does steps 1 and 2, `Checkpoint.sync` steps 3 and 4, `Checkpoint.finish` step 5. From step 4 on, a start
uses the new checkpoint. Both P's are held until step 5, so either file is valid.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from threading import get_ident

import lmdb
import xxhash

from raftstate._util.shortages import is_shortage
from raftstate.errors import DataLossError, InvariantError, StorageError
from raftstate.server.storage.files import (
    disk_errors,
    disk_failure,
    durable_write,
    fsync_directory,
    mark_unsynced_on_failure,
    read_if_there,
)
from raftstate.server.storage.pages.meta_page import META_BYTES, MetaPage, read_meta_page
from raftstate.server.storage.state.generation import Generation
from raftstate.server.storage.state.transactions import lmdb_failure
from raftstate.server.storage.state.write_back import write_back

_MAGIC = b"RSCP"
_FORMAT = 1
_HEAD = struct.Struct("<4sIQ")
_CHECKSUM = struct.Struct("<Q")
REPLACE = "replace this node, or recover it if it is the only one"


@dataclass(frozen=True, slots=True)
class CheckpointRecord:
    """The contents of the file `checkpoint`."""

    applied_index: int
    """The last log entry that the checkpoint contains."""
    meta: MetaPage

    def to_bytes(self) -> bytes:
        """Return the file's contents: magic, format, applied index, meta page, and the xxh3-64 of all
        these.
        """
        body = _HEAD.pack(_MAGIC, _FORMAT, self.applied_index) + self.meta.to_bytes()[:META_BYTES]
        return body + _CHECKSUM.pack(xxhash.xxh3_64_intdigest(body))

    @classmethod
    def read(cls, path: Path) -> CheckpointRecord:
        """Read a checkpoint file.

        Raises:
            DataLossError: it is missing or damaged. Without it, no page of the state is reliable.
            StorageError: it can't be read.
        """
        try:
            content = path.read_bytes()
        except FileNotFoundError as error:
            raise DataLossError(
                f"{path} is missing, and without it the state beside it can't be trusted: {REPLACE}"
            ) from error
        except OSError as error:
            raise disk_failure("reading the checkpoint", path, error) from error
        body = content[: -_CHECKSUM.size]
        checksum = content[-_CHECKSUM.size :]
        if len(body) != _HEAD.size + META_BYTES or checksum != _CHECKSUM.pack(xxhash.xxh3_64_intdigest(body)):
            raise DataLossError(f"{path} is damaged ({len(content)} bytes, checksum mismatch): {REPLACE}")
        magic, file_format, applied_index = _HEAD.unpack_from(body)
        if magic != _MAGIC or file_format != _FORMAT:
            raise DataLossError(
                f"{path} has format {magic!r} {file_format}; this build reads {_MAGIC!r} {_FORMAT}"
            )
        return cls(applied_index, MetaPage.parse(body[_HEAD.size :], source=str(path)))


def sync_data(environment: lmdb.Environment) -> None:
    """Sync the environment's data file to the disk."""
    environment.sync(True)


class Pin:
    """The read transaction P of one checkpoint, and its meta page (steps 1 and 2)."""

    __slots__ = ("_environment", "_slot", "_transaction", "meta")

    def __init__(self, environment: lmdb.Environment, data_fd: int, page_bytes: int, path: Path) -> None:
        """Begin the transaction. No write transaction may be open.

        Args:
            environment: the state's.
            data_fd: its data file, opened for reading.
            page_bytes: its page size.
            path: its directory, for messages.

        Raises:
            InvariantError: there is no commit yet, or there was one meanwhile.
            ResourceExhaustedError: no reader slot is free.
            StorageError: LMDB or the read failed.
        """
        self._environment = environment
        try:
            self._transaction = environment.begin()
            transaction_id = self._transaction.id()
        except lmdb.Error as error:
            raise lmdb_failure("beginning a checkpoint", path, error) from error
        try:
            # Before the first commit, both meta pages have id 0, and either could be P's.
            if transaction_id == 0:
                raise InvariantError(f"a checkpoint of {path} before its first commit")
            with disk_errors("reading the meta page", path):
                self.meta = read_meta_page(data_fd, transaction_id & 1, page_bytes, source=str(path))
            if self.meta.transaction_id != transaction_id:
                raise InvariantError(
                    f"the reader of a checkpoint of {path} sees transaction {transaction_id}, the meta page "
                    f"is of {self.meta.transaction_id}: a transaction was committed between the two"
                )
        except BaseException:
            self._transaction.abort()
            raise
        self._slot = f"{os.getpid():10d} {get_ident():x} {transaction_id}\n"

    def is_registered(self) -> bool:
        """Whether LMDB still protects the pages that this transaction reads, because it is in the reader
        table.

        If this process opens and closes lock.mdb in any way, it loses LMDB's lock on the file. The next
        process that opens the environment then takes the reader table for a crashed process's, and clears it.
        """
        return self._slot in self._environment.readers()

    def end(self) -> None:
        """Allow LMDB to reuse the pages."""
        self._transaction.abort()


class Checkpoint:
    """A checkpoint in progress, made by `StateStore.begin_checkpoint`. Call `sync`, then `finish`.

    Args:
        environment: the state's.
        generation: the environment's generation.
        pin: the result of steps 1 and 2.
        applied_index: the last log entry in the pinned commit.
        paced_fd: the data file, if so much was written that it should go to the disk in pieces.
        stop: called on the thread of `sync` if nothing more may be written to the environment.
        finished: called by `finish`.
    """

    def __init__(
        self,
        environment: lmdb.Environment,
        generation: Generation,
        pin: Pin,
        applied_index: int,
        *,
        paced_fd: int | None,
        stop: Callable[[StorageError], None],
        finished: Callable[[Checkpoint], None],
    ) -> None:
        self._environment = environment
        self._generation = generation
        self.pin = pin
        self.applied_index = applied_index
        self._paced_fd = paced_fd
        self._stop = stop
        self._finished = finished
        self._synced = False
        self._published = False

    def sync(self) -> None:
        """Make it durable and publish it (steps 3 and 4).

        This blocks on the disk. Don't call it on the event loop's thread or on the thread that applies.

        Raises:
            StorageError: it failed. Either the state has stopped (`StateStore.failure`), or a shortage
                has hit the file `checkpoint`. In the second case the state continues, and you can call this
                again: both P's are still held, so a crash may find either file.
        """
        path = self._generation.path
        if not self._synced:
            try:
                if self._paced_fd is not None:
                    write_back(self._paced_fd)
                sync_data(self._environment)
            except (lmdb.Error, OSError) as error:
                failure = disk_failure("syncing the state", path, error)
                self._stop_for_good(failure)
                raise failure from error
            self._synced = True
        if not self.pin.is_registered():
            failure = lost_slot_error(path)
            self._stop(failure)
            raise failure
        try:
            self._publish()
        except StorageError as failure:
            if not is_shortage(failure):
                self._stop_for_good(failure)
            raise
        self._published = True

    def _publish(self) -> None:
        file = self._generation.checkpoint_file
        content = CheckpointRecord(self.applied_index, self.pin.meta).to_bytes()
        if read_if_there(file) == content:
            # A start without a commit since the last checkpoint. It writes nothing, so that a node can also
            # start on a full disk. The last run may have been killed before it had synced the file's name.
            fsync_directory(file.parent)
        else:
            durable_write(file, content)

    def finish(self) -> None:
        """End the previous checkpoint (step 5), on the thread that applies. From now on this one counts as
        durable.

        Raises:
            InvariantError: the checkpoint is not published.
        """
        if not self._published:
            raise InvariantError(
                f"the checkpoint at index {self.applied_index} is finished before it is published"
            )
        self._finished(self)

    def _stop_for_good(self, failure: StorageError) -> None:
        """Stop, and make sure that this file is never synced again.

        The kernel reports a lost write only once, and the next sync of the same file succeeds (Rebello et
        al., "Can Applications Recover from fsync Failures?", ATC 2020). So any failure is final, whatever its
        error number.
        """
        self._stop(failure)
        try:
            with mark_unsynced_on_failure(self._generation.eio_marker):
                durable_write(self._generation.eio_marker, b"")
        except StorageError as mark_error:
            failure.detail["distrust"] = "state"
            failure.add_note(f"nor could this be noted for the next start: {mark_error}")


def lost_slot_error(path: Path) -> StorageError:
    """Return the error for a checkpoint whose reader LMDB no longer knows."""
    return StorageError(
        f"the reader slot that protects the checkpoint in {path} is gone: another program opened lock.mdb "
        "there. Stop that program and start the node again; nothing is lost"
    )
