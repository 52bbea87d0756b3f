"""The state's environment. Its transactions don't wait for the disk; checkpoints make them durable.

    store = StateStore.open(directory)          goes back to the last checkpoint after a crash, and takes one
    with store.write() as tables: ...           keeps its rows at the end, drops them on an exception
    with store.read() as tables: ...            sees every write that has ended
    checkpoint = store.begin_checkpoint(index)  between two writes
    checkpoint.sync()                           on another thread
    checkpoint.finish()                         between two writes
    store.close(clean=True)                     if all is checkpointed: the next open is quick

A write is visible at once, and durable with the next checkpoint. The log has everything since the last one.
The module `checkpoint` explains checkpoints, and `start` explains how a start works.

Threads: `write`, `begin_checkpoint`, `finish` and `close` belong to the thread that applies. Any thread may
call `read`. Never fork while a store is open.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from threading import Condition
from typing import TypeVar, TypeVarTuple

from raftstate.errors import (
    ClosedError,
    FailedPreconditionError,
    InvariantError,
    RaftstateError,
    StorageError,
)
from raftstate.server.histogram import Histogram
from raftstate.server.storage.files import durable_remove, durable_write, read_if_there
from raftstate.server.storage.space import Reader, Space, file_system
from raftstate.server.storage.state.checkpoint import Checkpoint
from raftstate.server.storage.state.generation import remove_leftovers
from raftstate.server.storage.state.open_generation import (
    OpenGeneration,
    ReadTransaction,
    WriteTransaction,
    remove_closed,
)
from raftstate.server.storage.state.snapshot import PreparedGeneration, SnapshotBuilder
from raftstate.server.storage.state.start import (
    check_pages,
    check_sole_state,
    create_first_generation,
    mark_clean_stop,
    prepare_for_opening,
)
from raftstate.server.storage.waits import WaitBudget

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

Run = Callable[[Callable[[], None]], object]
"""Runs a function soon on a thread that may block, like `Executor.submit`."""


class StateStore:
    """The tables of the replicated state machine on disk. `create` or `open` makes it."""

    def __init__(self, opened: OpenGeneration) -> None:
        """Only `open` calls this, with the generation that CURRENT names, just opened."""
        self._opened = opened
        self._data_directory = opened.generation.data_directory
        self._offered: PreparedGeneration | None = None
        """The generation that CURRENT names, or is about to name, and that is not adopted yet."""
        self._not_yet_current: PreparedGeneration | None = None
        """The same generation, if CURRENT could not be written yet. Belongs to the thread that offered it."""
        self._adopted = Condition()
        """Notified when the new current generation is adopted."""
        self._retired: set[OpenGeneration] = set()
        """Replaced generations that are not closed yet."""

    @classmethod
    def create(cls, data_directory: Path, map_bytes: int) -> StateStore:
        """Create an empty state and open it. A creation interrupted by a crash starts over.

        Args:
            data_directory: the node's directory, locked by the caller.
            map_bytes: the state's maximum size.

        Raises:
            FailedPreconditionError: a state already exists.
            DataLossError: a state exists, but CURRENT is missing.
            StorageError: the disk or LMDB failed.
        """
        create_first_generation(data_directory, map_bytes)
        return cls.open(data_directory)

    @classmethod
    def open(
        cls,
        data_directory: Path,
        *,
        map_bytes: int = 0,
        suspect: bool = False,
        is_sole: bool = False,
    ) -> StateStore:
        """Open the state at its last durable checkpoint. After a clean stop, that is its latest commit.

        It takes a checkpoint before it returns, whose read transaction protects the pages that the next crash
        would need.

        Args:
            data_directory: the node's directory, locked by the caller.
            map_bytes: the state's maximum size, if that is larger than when it was created.
            suspect: check the structure of all pages before LMDB reads any, because the last run crashed and
                a page may be the cause.
            is_sole: no other node has a copy; see `check_sole_state`.

        Raises:
            FailedPreconditionError: there is no state in the directory.
            DataLossError: CURRENT or the checkpoint is missing or damaged, or a copy can't be trusted.
            StorageError: the disk or LMDB failed.
        """
        generation, record = prepare_for_opening(data_directory)
        if suspect:
            check_pages(generation)
        if is_sole:
            check_sole_state(generation, record.meta)
        store = cls(OpenGeneration.open(generation, record, map_bytes))
        try:
            store.clear_dead_readers()
            store.checkpoint(record.applied_index)
            remove_leftovers(generation)
        except BaseException:
            store.close(clean=False)
            raise
        return store

    @property
    def path(self) -> Path:
        """The directory of the generation that is open."""
        return self._opened.path

    @property
    def durable_applied_index(self) -> int:
        """The last log entry that a crash can't remove from the state. The log may be compacted up to it.

        Once CURRENT names another generation, that one counts, even if it is not adopted yet.
        """
        index = self._opened.durable_applied_index
        offered = self._offered
        return index if offered is None else min(index, offered.opened.durable_applied_index)

    @property
    def dirtied_bytes(self) -> int:
        """The estimated size of the pages written since the last durable checkpoint began, and of those that
        the buffered rows will take. It tends to be too high.
        """
        return self._opened.dirtied_bytes

    def distrust(self, reason: str) -> None:
        """Record durably that the open state can't be trusted. This lasts until another generation replaces
        it. Blocks on the disk; any thread may call it.

        Raises `StorageError` if it can't be recorded.
        """
        durable_write(self._opened.generation.distrust_file, reason.encode())

    def trust(self) -> None:
        """Undo `distrust`, because no other node is left whose state could replace this one.

        Raises `StorageError` if the disk failed.
        """
        durable_remove(self._opened.generation.distrust_file)

    def distrusted(self) -> str:
        """Return why the open state can't be trusted; empty: it can. Raises `StorageError`."""
        reason = read_if_there(self._opened.generation.distrust_file)
        return "" if reason is None else reason.decode(errors="replace") or "it was found damaged"

    @property
    def is_settled(self) -> bool:
        """Whether the open generation is the one that CURRENT names, so that no other one waits to be
        adopted.
        """
        return self._offered is None

    @property
    def failure(self) -> RaftstateError | None:
        """Why nothing can be written until the node restarts; None: it is healthy."""
        return self._opened.failure

    @property
    def map_bytes(self) -> int:
        """The maximum size of the state's file."""
        return self._opened.map_bytes

    def disk_free_bytes(self) -> int:
        """Return the file system's free space, without the part reserved for root. Raises `StorageError`."""
        return file_system(self._data_directory).free_bytes

    @property
    def commit_seconds(self) -> Histogram:
        """Durations of commits, which don't wait for a disk."""
        return self._opened.commit_seconds

    def size_bytes(self) -> int:
        """Return the size of the data file, free pages included."""
        return self._opened.size_bytes()

    def read(self, budget: WaitBudget | None = None) -> ReadTransaction:
        """Begin to read all writes so far. With a `budget`, reads on the event loop may raise `ColdError`.

        Use it as a context manager, and end it soon: it keeps pages from being reused, and a replaced
        generation from being removed.

        Raises:
            ResourceExhaustedError: no reader slot is free. Only this read is affected.
            StorageError: LMDB failed.
            ClosedError: the store is closed.
        """
        return self._call_on_open_generation(OpenGeneration.read, budget)

    def _call_on_open_generation(self, call: Callable[[OpenGeneration, *Ts], T], *arguments: *Ts) -> T:
        """Call a function with the open generation. Any thread may do so, even while another generation is
        being adopted and the old one closed.
        """
        while True:
            opened = self._opened
            try:
                return call(opened, *arguments)
            except (ClosedError, StorageError):
                if opened is self._opened:
                    raise

    def write(self, budget: WaitBudget | None = None) -> WriteTransaction:
        """Begin a write. As a context manager, it keeps its rows at the end, or drops them if the body
        raises. With a `budget`, its methods and its end may raise `ColdError` on the event loop.

        Raises:
            StorageError: the state has stopped (`failure`), or LMDB failed. The end of the context raises if
                the commit fails. If `failure` is still None then, the disk was full, nothing was changed, and
                you can retry the transaction.
            InvariantError: another write transaction is open.
            ClosedError: the store is closed.
        """
        return self._opened.write(budget)

    def begin_checkpoint(self, applied_index: int) -> Checkpoint:
        """Begin a checkpoint of all commits (steps 1 and 2).

        Args:
            applied_index: the last log entry applied in these commits.

        Returns:
            The checkpoint: call its `sync` on a thread that may block, then its `finish` on this one.

        Raises:
            InvariantError: a write transaction or another checkpoint is in progress, or the index is lower
                than the last checkpoint's.
            StorageError: the state has stopped, or LMDB or the disk failed. If `failure` is still None, the
                disk had no room for the buffered rows, nothing was changed, and you can retry.
            DataLossError: a page that the buffered rows belong on is damaged. Nothing was changed.
            ResourceExhaustedError: no reader slot is free.
            ClosedError: the store is closed.
        """
        return self._opened.begin_checkpoint(applied_index)

    def checkpoint(self, applied_index: int) -> None:
        """Take a complete checkpoint, for starts and stops. This waits for the disk, and raises the errors of
        each step.
        """
        self._opened.checkpoint(applied_index)

    def clear_dead_readers(self) -> int:
        """Free the slots of readers whose process is gone, and with them their pages. Return how many. Any
        thread may call it.
        """
        return self._call_on_open_generation(OpenGeneration.clear_dead_readers)

    # -- replacing the state

    def build(self, cluster_id: int = 0) -> SnapshotBuilder:
        """Begin to build another generation from a snapshot. Call it on a thread that may block.

        Args:
            cluster_id: the cluster that the snapshot must belong to; 0: any.

        Raises:
            StorageError: the disk or LMDB failed.
        """
        return SnapshotBuilder(self._data_directory, self._opened.map_bytes, cluster_id)

    def make_current(
        self, prepared: PreparedGeneration, *, instead_of: Path | None = None, wait_s: float = 0.0
    ) -> None:
        """Make CURRENT name a generation, durably. Every later start opens it. Call `adopt` afterwards.

        Until then, this store continues with its old generation, and everything written to that will be lost
        with it, checkpoints included. Blocks on the disk; any thread may call it.

        If the disk is full, you can call it again. CURRENT names either the old generation or this one.

        Args:
            prepared: the generation.
            instead_of: the path of the generation that it is meant to replace; None: any.
            wait_s: how long to wait, in seconds, while another generation waits to be adopted. Don't wait on
                the thread that adopts.

        Raises:
            FailedPreconditionError: another generation than `instead_of` is open by now. Nothing was done.
            InvariantError: it was already offered or discarded, or another one waits to be adopted.
            StorageError: CURRENT could not be written, so it is unknown which generation a start would open.
                If the disk is full, call it again. Otherwise stop.
        """
        if prepared is not self._not_yet_current:
            self._offer_in_turn(prepared, instead_of, wait_s)
            self._not_yet_current = prepared
        prepared.opened.generation.make_current()
        self._not_yet_current = None

    def _offer_in_turn(self, prepared: PreparedGeneration, instead_of: Path | None, wait_s: float) -> None:
        with self._adopted:
            self._adopted.wait_for(lambda: self._offered is None or self._opened.is_closed, wait_s)
            if instead_of is not None and self.path != instead_of:
                raise FailedPreconditionError(
                    f"the state is {self.path.name} by now, and {prepared.path.name} was made in place of "
                    f"{instead_of.name}"
                )
            self._offer(prepared)

    def _offer(self, prepared: PreparedGeneration) -> None:
        if self._offered is not None or prepared.is_offered or prepared.opened.is_closed:
            raise InvariantError(f"{prepared.path} can't become the current generation: it, or another, was")
        prepared.is_offered = True
        self._offered = prepared

    def adopt(self, prepared: PreparedGeneration, run: Run | None = None) -> None:
        """Switch to the generation that was made current. Call it on the thread that applies.

        Reads of the old generation continue to their end. Then it is closed and its directory removed, which
        may take a fraction of a second for each GiB.

        Args:
            prepared: the generation.
            run: runs that cleanup on another thread. The last reader calls it. The function passed to it
                raises `StorageError` if the directory can't be removed; the next start then does it. None:
                clean up on the spot.

        Raises:
            InvariantError: it was not made current, or a transaction or checkpoint is in progress in either
                generation.
        """
        if prepared is not self._offered:
            raise InvariantError(f"{prepared.path} is adopted, and was not made current")
        old = self._opened
        if not (old.is_idle and prepared.opened.is_idle):
            raise InvariantError(f"{prepared.path} is adopted within a transaction or a checkpoint")
        prepared.opened.commit_seconds = old.commit_seconds
        with self._adopted:
            self._opened, self._offered = prepared.opened, None
            self._adopted.notify_all()
        self._retired.add(old)

        def end() -> None:
            try:
                remove_closed(old)
            finally:
                self._retired.discard(old)

        def ended() -> None:
            if run is None:
                end()
                return
            # An executor that was shut down accepts nothing, so `close` does it.
            with suppress(RuntimeError):
                run(end)

        old.retire(ended)

    def space(self) -> Space:
        """Return the space in the state's file. Any thread may ask.

        Raises:
            ResourceExhaustedError: no reader slot is free.
            StorageError: LMDB failed.
            ClosedError: the store is closed.
        """
        return self._call_on_open_generation(OpenGeneration.space)

    def readers(self) -> tuple[list[Reader], int]:
        """Return the state's current readers, in this process and in others, and the id of the newest commit.
        Readers of that commit keep no page from being reused. This takes no slot. Any thread may ask.

        Raises:
            StorageError: LMDB failed.
            ClosedError: the store is closed.
        """
        return self._call_on_open_generation(OpenGeneration.readers)

    def close(self, *, clean: bool) -> None:
        """Close the environment. No other thread may be reading, or running the cleanup that `adopt` passed
        to `run`.

        Args:
            clean: write the marker of a clean stop, so that the next open can trust the files.

        Raises:
            InvariantError: `clean` was given, but there are commits after the last checkpoint, the state has
                stopped, or a generation that was made current is not adopted.
            StorageError: the marker could not be written, or a replaced generation could not be removed. The
                next open goes back to the checkpoint, which loses nothing.
        """
        opened = self._opened
        if opened.is_closed:
            return
        if clean and not (
            opened.is_idle and not opened.dirtied_bytes and opened.failure is None and self._offered is None
        ):
            raise InvariantError(
                f"a clean stop needs a last checkpoint: {opened.dirtied_bytes} bytes were dirtied after it, "
                f"failure: {opened.failure}"
            )
        if self._offered is not None:
            self._offered.opened.close()
        opened.close()
        for retired in list(self._retired):
            remove_closed(retired)
        if clean:
            mark_clean_stop(self._data_directory)
