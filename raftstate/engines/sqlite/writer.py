"""The thread that writes to a file for all clients of this process. All jobs that wait share one commit.

Only this thread waits for the lock and the disk, so callers' timeouts hold if either hangs.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import sqlite3
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from io import FileIO
from queue import Empty, SimpleQueue
from typing import Any

from raftstate._util.inherited import leave_to_parent
from raftstate._util.logs import get_logger
from raftstate._util.permissions import data_opener
from raftstate._util.threads import OwnThread
from raftstate.client.runtime import fork
from raftstate.engines.sqlite import cleanup, litestream, lock, schema
from raftstate.engines.sqlite.commands import Machine, clock_ms
from raftstate.engines.sqlite.connection import Connection, error_of, overwritten
from raftstate.errors import (
    FailedPreconditionError,
    IndefiniteError,
    NoLeaderError,
    RaftstateError,
    WrongClusterError,
)
from raftstate.protocol.limits import REVISION_MAX

STALL_MS = 500
"""If no write was possible for this long, leases get some grace."""
CLEANUP_S = 1.0
NOTE_S = 60.0
"""How often a writer notes the time that long leases have left. That reads all leases."""
_FIRST_SWEEP_ROWS = 10
_SWEEP_PAUSE_S = 0.005
"""Other writers get the lock between two chunks of a long sweep."""
_BUSY_S = 0.05
_RETRY_PAUSES = 10
"""After a failure, cleanup pauses this many times longer. An attempt holds up the writes of all processes."""
_CLOSE_S = 10.0
_LOCK_HELD = "an earlier write still holds the file's lock; look for a stopped process or a slow disk"

log = get_logger("raftstate.client")


class Job:
    """Work for one transaction. `outcome` gets its result after the commit, or an exception as a value.

    `work`: None for cleanup alone. `makes_store`: make the file and its tables if they are missing.
    """

    def __init__(self, work: Callable[[Machine], object] | None = None, *, makes_store: bool = False) -> None:
        self.work = work
        self.makes_store = makes_store
        self.outcome: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self._taken = threading.Lock()

    def wait(self) -> asyncio.Future[Any]:
        """Return `outcome`. It survives a cancelled waiter, without the loop's turn that `shield` costs."""
        if self.outcome.cancelled():
            self.outcome = self.outcome.get_loop().create_future()
        return self.outcome

    def take(self) -> bool:
        """Claim the job, to run it or to withdraw it. Only the first caller gets True."""
        return self._taken.acquire(blocking=False)

    def withdraw(self, why: str = _LOCK_HELD) -> bool:
        """Fail with `NoLeaderError`; False: the work has begun. Call it on the job's loop."""
        is_taken = self.take()
        if is_taken:
            self._set_outcome(NoLeaderError(why))
        return is_taken

    def finish(self, outcome: object) -> None:
        """Pass on the outcome, from any thread."""
        with suppress(RuntimeError):  # its loop has ended
            self.outcome.get_loop().call_soon_threadsafe(self._set_outcome, outcome)

    def _set_outcome(self, outcome: object) -> None:
        self.work = None  # it holds the values
        self.wait().set_result(outcome)


class Writer:
    """`share_writer` makes it. `listeners`: the thread calls them with the changed keys of each commit."""

    def __init__(self, path: str) -> None:
        self.connection = Connection(path, _BUSY_S, writes=True)
        self.listeners: set[Callable[[Sequence[bytes]], None]] = set()
        self.users = 0
        self._path = path
        self._jobs: SimpleQueue[Job] = SimpleQueue()
        self.submit = self._jobs.put
        self._lock_file: FileIO | None = None
        self._closing: Job | None = None
        self._waits_for_lock = False
        self._first_try_ms: int | None = None
        """When this thread first tried to write since its last commit."""
        self._cleanup_at = 0.0
        self._clean_at = 0.0
        self._note_at = 0.0
        self._has_cleanup = False
        """Whether cleanup must go on even if nobody writes."""
        self._erased = 0
        self._changes = 0
        self._committed = 0, 0
        """The store's id and its revision after this thread's last commit."""
        OwnThread("raftstate-sqlite", self._serve).start()

    async def release(self) -> None:
        """Remove a user. The last one waits until the file is closed, unless another process holds it up."""
        with _writers.mutex:
            self.users -= 1
            if self.users:
                return
            if _writers.by_path.get(self._path) is self:
                del _writers.by_path[self._path]
        self._closing = Job()
        self.submit(self._closing)
        await asyncio.wait([self._closing.outcome], timeout=_BUSY_S if self._waits_for_lock else _CLOSE_S)

    def _serve(self) -> None:
        while True:
            wait_s = max(0, self._cleanup_at - time.monotonic()) if self._has_cleanup else None
            try:
                jobs = [self._jobs.get(timeout=wait_s)]
            except Empty:
                jobs = []
            if self._closing is not None:
                break
            self._write(jobs)
        self.connection.close()
        if self._lock_file is not None:
            self._lock_file.close()
        self._closing.finish(None)

    def _write(self, jobs: list[Job]) -> None:
        """Take the lock, run all jobs that wait by then, and give each its outcome."""
        taken: list[Job] = []
        try:
            self._first_try_ms = self._first_try_ms or clock_ms()
            descriptor = self._lock()
            try:
                locked_ms = clock_ms()
                while not self._jobs.empty():
                    jobs.append(self._jobs.get())
                if self._closing is not None:
                    self.submit(self._closing)
                    return
                machine, outcomes = self._commit(jobs, taken, locked_ms - self._first_try_ms > STALL_MS)
                self._changes += len(machine.changed)
                if not self._cleanup_at:
                    self._run_first_cleanup()
                is_due = time.monotonic() >= self._cleanup_at or self._changes > cleanup.SWEEP_ROWS
                if is_due or machine.erased > self._erased:
                    self._announce(machine, taken, outcomes)  # cleanup may take long
                    self._run_cleanup()
                if clock_ms() - locked_ms > STALL_MS:  # the lock's next holder may not notice this stall
                    self._announce(machine, taken, outcomes)
                    self._commit([], [], was_stalled=True)
            finally:
                lock.release(descriptor)
            self._announce(machine, taken, outcomes)
        except Exception as error:  # noqa: BLE001 - each caller raises it
            self._has_cleanup = False
            failure = error
            if isinstance(error, OSError) and not isinstance(error, RaftstateError):
                failure = error_of(error, self._path)
            for job in (*taken, *filter(Job.take, jobs)):
                job.finish(failure)

    def _lock(self) -> int:
        is_deleted = self._lock_file is not None and not os.fstat(self._lock_file.fileno()).st_nlink
        if self._lock_file is None or (is_deleted and not self.connection.is_replaced()):
            with self.connection.mutex, self._lock_file or nullcontext():
                self._lock_file = None
                self._lock_file = lock.open_file(self._path)
                leave_to_parent(self._lock_file)  # a child's copy would keep the lock of a killed parent
        self._waits_for_lock = True
        lock.acquire(self._lock_file.fileno())
        self._waits_for_lock = False
        return self._lock_file.fileno()

    def _commit(self, jobs: list[Job], taken: list[Job], was_stalled: bool) -> tuple[Machine, list[object]]:
        """Add the jobs that are not withdrawn to `taken`, run them, and return their results."""
        makes_store = any(job.makes_store for job in jobs)
        if makes_store and not os.path.exists(self._path):
            with suppress(FileNotFoundError):  # processes that have a deleted store open still use it
                os.unlink(f"{self._path}-shm")
            with suppress(FileExistsError):  # SQLite would let other users read a new file
                os.close(data_opener(self._path, os.O_CREAT | os.O_EXCL | os.O_WRONLY))
        with self.connection as db:
            db.execute("begin immediate")
            if makes_store and not schema.has_store(db, self._path):
                schema.create(db, secrets.randbits(63) | 1)
            machine = Machine(db)
            if machine.has_litestream and litestream.has_wal_reset_bug():
                raise FailedPreconditionError(litestream.refusal(self._path))
            store, revision = self._committed
            # An old copy may have been restored through SQLite.
            if machine.store == store and machine.revision < revision:
                self._committed = store, REVISION_MAX
                raise WrongClusterError(overwritten(self._path))
            if makes_store and not machine.revision:
                machine.add_empty_revision()
            cleanup.end_leases(machine, was_stalled)
            if machine.due_ms is not None and time.monotonic() >= self._note_at:
                self._note_at = time.monotonic() + NOTE_S
                cleanup.note_time_left(machine)
            taken += filter(Job.take, jobs)
            outcomes = [job.work(machine) if job.work else None for job in taken]
            try:
                db.execute("commit")
            except sqlite3.Error as error:
                if error.sqlite_errorcode == sqlite3.SQLITE_FULL:
                    raise
                # After a failed sync, the WAL may hold the whole commit, and a recovery would find it.
                raise IndefiniteError(f"a commit to {self._path} failed: {error}; check its disk") from error
        self._first_try_ms = None
        self._committed = (machine.store, machine.revision)
        return machine, outcomes

    def _announce(self, machine: Machine, taken: list[Job], outcomes: list[object]) -> None:
        """Tell watches and callers of a commit, once."""
        changed, machine.changed = machine.changed, []
        for listener in tuple(self.listeners):
            listener(changed)
        while taken:
            taken.pop().finish(outcomes.pop())

    def _run_first_cleanup(self) -> None:
        """Do a little cleanup before the first answer. A program may end right after that without closing the
        file, as a child of `multiprocessing` does. Then `_run_cleanup` is cut off.
        """
        try:
            with self.connection as db:
                db.execute("begin immediate")
                cleanup.sweep(Machine(db), _FIRST_SWEEP_ROWS + self._changes)
                db.execute("commit")
                cleanup.shorten_wal(db, self._path)
        except Exception as error:  # noqa: BLE001 - the write is done, and `_run_cleanup` tries again
            log.debug("the first cleanup has failed", reason=str(error))

    def _run_cleanup(self) -> None:
        self._has_cleanup = False
        try:
            with self.connection as db:
                db.execute("begin immediate")
                machine = Machine(db)
                if machine.erased > self._erased:
                    self._erased = machine.erased
                    self._clean_at = 0.0
                # It deletes more than this process adds, in chunks that don't hold the lock for long.
                has_more = cleanup.sweep(machine, cleanup.SWEEP_ROWS + self._changes)
                db.execute("commit")
                if self.connection.pin and self.connection.pin.overwrites.is_blind:
                    db.execute("pragma wal_checkpoint(passive)").fetchall()  # a complete one ends `is_blind`
                if time.monotonic() >= self._clean_at and not cleanup.clean(db, self._path):
                    self._clean_at = time.monotonic() + _RETRY_PAUSES * CLEANUP_S
                self._has_cleanup = has_more or machine.erased > machine.cleaned
            pause_s = _SWEEP_PAUSE_S if has_more else CLEANUP_S
        except Exception as error:  # noqa: BLE001 - no caller waits for it
            pause_s = _RETRY_PAUSES * CLEANUP_S
            log.warning("old history stays in the file until a later write", reason=str(error))
        self._changes = 0
        self._cleanup_at = time.monotonic() + pause_s


class _Writers:
    def __init__(self) -> None:
        self.mutex = threading.Lock()
        self.by_path: dict[str, Writer] = {}
        fork.reset_in_child(self)

    def _reset_after_fork(self) -> None:
        fork.kept.append(self.by_path)
        self.mutex, self.by_path = threading.Lock(), {}


_writers = _Writers()


def share_writer(path: str) -> Writer:
    """Return a file's writer for one more user. Each call needs a matching `release`."""
    with _writers.mutex:
        writer = _writers.by_path.get(path)
        if writer is None or writer.connection.is_replaced():
            writer = Writer(path)
            _writers.by_path[path] = writer
        writer.users += 1
        return writer
