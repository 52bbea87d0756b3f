"""The thread that writes the log, with group commit.

The loop thread hands over appends and does not wait. The log thread combines the waiting ones, up to a few
MiB, into one durable transaction. Then it posts one callback to the loop, which publishes the transaction and
calls each append's `done`, in order. Only durable data is published or reported as done.

After a failure, nothing more is written, and all waiting and later requests get an error. A full disk is not
such a failure: the log thread gives up the reserved space, and retries the same group until there is room.
Everything else waits behind it, except compactions, which make room. A new commit index alone is not worth a
transaction, because it can be learned again from the leader, so it goes with the next one.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from queue import Empty, SimpleQueue

import msgspec

from raftstate._util.shortages import is_shortage
from raftstate._util.threads import OwnThread
from raftstate.errors import ClosedError, InvariantError, StorageError
from raftstate.server.histogram import Histogram
from raftstate.server.raft.storage import payload_bytes
from raftstate.server.raft.types import Entry, HardState
from raftstate.server.storage.log.check import check_hard_state
from raftstate.server.storage.log.log import LogStore
from raftstate.server.storage.log.transactions import LogWrite

Done = Callable[[BaseException | None], None]
"""Called with None once something is durable and published, otherwise with the error."""

COMPACTION_SLICE_ENTRIES = 512
"""How many entries a compaction removes in one transaction. An append may have to wait that long."""
GROUP_BYTES_MAX = 8 << 20
"""The maximum size of appends that share a transaction, or of one part of a larger append. Larger
transactions would hide for longer whether the disk makes progress.
"""
FULL_RETRY_S = 0.2
"""How long to wait before a retry when the disk is full."""


class _Append(msgspec.Struct, frozen=True):
    hard_state: HardState | None
    entries: Sequence[Entry]
    done: Done
    since_ns: int


class _Install(msgspec.Struct, frozen=True):
    publish: Callable[[], None]
    hard_state: HardState
    index: int
    term: int
    done: Done
    since_ns: int


class _Compaction(msgspec.Struct, frozen=True):
    to_index: int
    done: Done


class _Refill(msgspec.Struct, frozen=True):
    entries: Sequence[Entry]
    anchor: tuple[int, int] | None
    done: Done


class _Rewrite(msgspec.Struct, frozen=True):
    done: Done


_Request = _Append | _Install | _Compaction | _Refill | _Rewrite


class LogWriter:
    """Writes a log on its own thread. All methods and callbacks belong to the loop thread.

    Args:
        log: the log. Nothing else may write to it or publish.
        post: runs a function on the loop thread soon, in the order of the calls. Must work from any thread,
            like `loop.call_soon_threadsafe`.
        clock_ns: a monotonic clock, in nanoseconds.
        release: gives up reserved space, and returns whether there was any. Called on the log thread when the
            disk is full.
    """

    def __init__(
        self,
        log: LogStore,
        post: Callable[[Callable[[], None]], object],
        *,
        clock_ns: Callable[[], int],
        release: Callable[[], bool] = lambda: False,
    ) -> None:
        self._log = log
        self._post = post
        self._clock_ns = clock_ns
        self._release = release
        self.full: str | None = None
        """The disk's error while it has no room for the next write; otherwise None. The log thread sets it,
        and any thread may read it.
        """
        # Belongs to the loop thread: unreported appends and installs, oldest first.
        self._outstanding: deque[_Append | _Install] = deque()
        # The newest hard state, and the same one if its commit index still waits for the next write.
        self._latest_hard_state = log.last_hard_state
        self._unsent_hard_state: HardState | None = None
        self._submitted_count = 0
        self._failed = False
        self._closed = False
        self.commit_seconds = Histogram()
        """Durations of the log's transactions, until they were durable."""
        # From the loop thread to the log thread; None: end.
        self._queue: SimpleQueue[_Request | None] = SimpleQueue()
        # Belongs to the log thread: requests that arrived while it waited for room, and later ones.
        self._deferred: deque[_Request | None] = deque()
        # The commit index after a compaction that overtook a waiting group.
        self._commit_at_least = 0
        self._published: _Install | None = None
        self._refills: deque[_Refill] = deque()
        self._compactions: deque[_Compaction] = deque()
        self._rewrites: deque[_Rewrite] = deque()
        self._saved = log.last_hard_state
        self._newest = self._saved
        self._failure: StorageError | None = None
        self._done_count = 0
        """The number of finished appends and installs."""
        self._done_ns = 0
        """The time of the last one. It is written before the count."""
        self.writing_bytes = 0
        """The size of the entries in the current transaction. The log thread sets it, and any thread may read
        it.
        """
        # Set if the thread could not save its last data. Read after it has ended.
        self._last_failure: StorageError | None = None
        self._thread = OwnThread("raftstate-log", self._run)
        self._thread.start()

    @property
    def outstanding_since_ns(self) -> int | None:
        """Since when the log thread has had a write to do without finishing any, by the given clock; None: it
        has nothing to do. So writes waiting behind others don't count as stuck, nor do finished writes that
        are not reported yet.
        """
        unfinished = self._submitted_count - self._done_count
        return max(self._outstanding[-unfinished].since_ns, self._done_ns) if unfinished else None

    def append(self, hard_state: HardState | None, entries: Sequence[Entry], done: Done) -> None:
        """Hand over entries and a hard state. They are written after everything handed over before.

        Args:
            hard_state: the new hard state; None: unchanged. If only its commit index changes and there are no
                entries, `done` may be called before it is written.
            entries: see `LogStore.write`. Don't modify them afterwards.
            done: called with None once everything is durable and published, otherwise with the error. The
                first failed request gets the original error, later ones get a `StorageError`.

        Raises:
            ClosedError: the writer was closed.
        """
        self._check_open()
        before = self._latest_hard_state
        if hard_state is not None:
            self._latest_hard_state = self._unsent_hard_state = hard_state
        if (
            not entries
            and not self._outstanding
            and not self._failed
            and _only_commits(before, self._latest_hard_state)
        ):
            # Everything that must be durable already is. The log thread would have nothing to write, and
            # going through it would cost more than all other work for a single put on a follower.
            done(None)
            return
        request = _Append(self._unsent_hard_state, entries, done, self._clock_ns())
        self._unsent_hard_state = None
        self._submit(request)

    def install(
        self, publish: Callable[[], None], hard_state: HardState, index: int, term: int, done: Done
    ) -> None:
        """Replace the state and then empty the log, in order with all other requests.

        A crash between the two leaves the new state with the old log, which the next start resets.

        Args:
            publish: makes a start open the new state, which contains entry `index`. Called on the log's
                thread; may block.
            hard_state: see `LogStore.reset`.
            index: the last entry that the new state contains.
            term: its term.
            done: called with None once both are durable and the empty log is published, otherwise with the
                error. After a failed install, as after a failed append, the writer does nothing more.

        Raises:
            ClosedError: the writer was closed.
        """
        self._check_open()
        self._latest_hard_state, self._unsent_hard_state = hard_state, None
        self._submit(_Install(publish, hard_state, index, term, done, self._clock_ns()))

    def compact(self, to_index: int, done: Done) -> None:
        """Remove entries up to and including `to_index`, in slices, with appends written in between.

        Args:
            to_index: see `LogStore.compact`.
            done: called with None once everything is durably removed, otherwise with the error. After an
                error that does not come from the disk, or that reports a full disk, the writer remains
                usable.

        Raises:
            ClosedError: the writer was closed.
        """
        self._check_open()
        self._queue.put(_Compaction(to_index, done))

    def first_index(self) -> int:
        """Return the first index after the log's boundary, whether it has an entry or not."""
        return self._log.first_index()

    def size_bytes(self) -> int:
        """Return the size of the pages with the log's rows."""
        return self._log.size_bytes()

    @property
    def damaged(self) -> Sequence[int]:
        """The indexes of the damaged records found so far, ascending. A new object whenever this changes."""
        return self._log.damaged

    def refill(self, entries: Sequence[Entry], anchor: tuple[int, int] | None, done: Done) -> None:
        """Replace damaged records, after everything handed over before.

        Args:
            entries: see `LogStore.refill`.
            anchor: see `LogStore.refill`.
            done: called with None once this is durable and published, otherwise with the error.

        Raises:
            ClosedError: the writer was closed.
        """
        self._check_open()
        self._queue.put(_Refill(entries, anchor, done))

    def rewrite(self, done: Done) -> None:
        """Copy the log into new files after all earlier compactions; see `LogStore.rewrite`. Appends wait
        meanwhile, so compact the log first.

        Args:
            done: called with None once this is durable, otherwise with the error. Unless the whole log has
                failed, the writer remains usable.

        Raises:
            ClosedError: the writer was closed.
        """
        self._check_open()
        self._queue.put(_Rewrite(done))

    @property
    def is_closed(self) -> bool:
        """Whether `close` was called. Then new requests are refused."""
        return self._closed

    def close(self) -> None:
        """Write what is waiting, and end the thread. Requests are still reported after this returns.

        Closing twice does nothing. The log stays open.

        Raises:
            StorageError: a waiting commit index could not be written. Nothing else is lost.
        """
        if self._closed:
            return
        self._closed = True
        if self._unsent_hard_state is not None:
            self._submit(_Append(self._unsent_hard_state, (), lambda _error: None, self._clock_ns()))
        self._queue.put(None)
        self._thread.join()
        if self._last_failure is not None:
            raise self._last_failure

    def _submit(self, request: _Append | _Install) -> None:
        self._submitted_count += 1
        self._outstanding.append(request)
        self._queue.put(request)

    def _check_open(self) -> None:
        if self._closed:
            raise ClosedError("the log writer is closed: the node is stopping")

    def _report(
        self, requests: Sequence[_Append | _Install], write: LogWrite | None, error: BaseException | None
    ) -> None:
        """Publish and report one group, on the loop thread."""
        if write is not None:
            self._log.publish(write)
        self._failed = self._failed or error is not None
        for request in requests:
            self._outstanding.popleft()
            request.done(error)

    # -- the log thread

    def _run(self) -> None:
        running = True
        while running:
            appends, install, running = self._take_requests()
            if appends:
                self._run_and_report(appends, partial(self._write, appends))
            while self._refills:
                self._refill(self._refills.popleft())
            if install is not None:
                self._run_and_report((install,), partial(self._switch_and_reset, install))
            if self._compactions and running:
                self._compact_slice(self._compactions[0])
            elif self._rewrites and running:
                self._rewrite(self._rewrites.popleft())
        self._finish()

    def _take_requests(self) -> tuple[list[_Append], _Install | None, bool]:
        """Return the waiting appends, up to the next install or the maximum for one transaction; that
        install; and whether to continue. If there is nothing to compact, wait for a request.
        """
        appends: list[_Append] = []
        size_bytes = 0
        must_wait = not self._compactions and not self._rewrites
        while size_bytes < GROUP_BYTES_MAX and (must_wait or self._deferred or not self._queue.empty()):
            request = self._deferred.popleft() if self._deferred else self._queue.get()
            must_wait = False
            if request is None:
                return appends, None, False
            if isinstance(request, _Install):
                return appends, request, True
            if isinstance(request, _Append):
                appends.append(request)
                size_bytes += payload_bytes(request.entries)
            elif isinstance(request, _Refill):
                # A compaction checks the log's contents when it runs, so later appends may be written before
                # it.
                self._refills.append(request)
            elif isinstance(request, _Compaction):
                self._compactions.append(request)
            else:
                self._rewrites.append(request)
        return appends, None, True

    def _run_and_report(
        self, requests: Sequence[_Append | _Install], work: Callable[[], LogWrite | None]
    ) -> None:
        """Run the requested work, unless something failed before, and post the report."""
        write: LogWrite | None = None
        error: BaseException | None = self._failure
        if error is None:
            try:
                write = self._retry_until_room(work)
            except Exception as raised:  # noqa: BLE001 - the waiting callers must learn of any error
                error = raised
                self._failure = StorageError(
                    f"the log takes no more writes after an earlier failure: {raised}"
                )
                self._failure.__cause__ = raised
        self._done_ns = self._clock_ns()
        self._done_count += len(requests)
        self._post(partial(self._report, requests, write, error))

    def _switch_and_reset(self, install: _Install) -> LogWrite:
        """Make the new state current, once, and reset the log."""
        check_hard_state(self._newest, install.hard_state)
        if self._published is not install:
            install.publish()
            self._published = install
        write = self._log.reset(install.hard_state, install.index, install.term)
        self._newest = self._saved = write.hard_state
        return write

    def _retry_until_room(self, work: Callable[[], LogWrite | None]) -> LogWrite | None:
        """Run the work, and repeat it until the disk has room for it. No later request overtakes it."""
        while True:
            try:
                write = work()
            except StorageError as error:
                if not is_shortage(error):
                    raise
                self.full = error.message
                self._log.hurry_verifying()  # it pins pages
                if not self._release() and not self._wait_for_room():
                    raise
            else:
                self.full = None
                if not self._deferred:
                    self._commit_at_least = 0
                return write

    def _wait_for_room(self) -> bool:
        """Wait a moment and run compactions. Return False if the writer is closing."""
        deadline = time.monotonic() + FULL_RETRY_S
        while (left_s := deadline - time.monotonic()) > 0:
            if self._compactions:
                self._compact_slice(self._compactions[0])
            try:
                request = self._queue.get(timeout=0 if self._compactions else left_s)
            except Empty:
                continue
            if isinstance(request, _Compaction):
                self._compactions.append(request)
            else:
                self._deferred.append(request)
        return None not in self._deferred

    def _write(self, appends: list[_Append]) -> LogWrite | None:
        """Write a group in one transaction; None: nothing in it needs one."""
        entries: list[Entry] = []
        newest = self._newest
        for append in appends:
            hard_state = append.hard_state
            if hard_state is not None:
                if hard_state.commit < self._commit_at_least:
                    hard_state = msgspec.structs.replace(hard_state, commit=self._commit_at_least)
                check_hard_state(newest, hard_state)
                newest = hard_state
            if append.entries:
                merge_entries(entries, append.entries)
        if not entries and (newest.term, newest.vote) == (self._saved.term, self._saved.vote):
            self._newest = newest
            return None
        size_bytes = payload_bytes(entries)
        self._log.require_room(size_bytes)
        began_ns = self._clock_ns()
        self.writing_bytes = size_bytes
        try:
            write = self._log.write(newest, entries)
        finally:
            self.writing_bytes = 0
        self.commit_seconds.observe_ns(self._clock_ns() - began_ns)
        self._newest = self._saved = write.hard_state
        return write

    def _refill(self, refill: _Refill) -> None:
        write: LogWrite | None = None
        error: BaseException | None = self._failure
        if error is None:
            try:
                self._log.require_room(payload_bytes(refill.entries))
                write = self._log.refill(refill.entries, refill.anchor)
            except Exception as raised:  # noqa: BLE001 - the waiting caller must learn of any error
                error = raised
        self._post(partial(self._report, (), write, None))
        self._post(partial(refill.done, error))

    def _compact_slice(self, compaction: _Compaction) -> None:
        write: LogWrite | None = None
        error: BaseException | None = None
        try:
            write = self._log.compact(compaction.to_index, COMPACTION_SLICE_ENTRIES)
        except Exception as raised:  # noqa: BLE001 - the waiting caller must learn of any error
            error = raised
        if write is not None:
            self._saved = write.hard_state
            self._commit_at_least = self._saved.commit
            if self._newest.commit < self._saved.commit:
                self._newest = self._saved
            self._post(partial(self._report, (), write, None))
        if write is None or write.meta.boundary_index >= compaction.to_index:
            self._compactions.popleft()
            self._post(partial(compaction.done, error))

    def _rewrite(self, rewrite: _Rewrite) -> None:
        try:
            write = self._log.rewrite()
        except Exception as raised:  # noqa: BLE001 - the waiting caller must learn of any error
            self._post(partial(rewrite.done, raised))
        else:
            self._post(partial(self._report, (), write, None))
            self._post(partial(rewrite.done, None))

    def _finish(self) -> None:
        for rewrite in self._rewrites:
            error = ClosedError("the log writer was closed before it had rewritten it")
            self._post(partial(rewrite.done, error))
        for compaction in self._compactions:
            error = ClosedError(f"the log writer was closed before it had compacted to {compaction.to_index}")
            self._post(partial(compaction.done, error))
        if self._failure is None and self._newest != self._saved:
            try:
                write = self._log.write(self._newest, ())
            except StorageError as error:
                self._last_failure = error
            else:
                self._post(partial(self._report, (), write, None))


def _only_commits(current: HardState, new: HardState) -> bool:
    """Whether `new` only differs from `current` by a commit index that is not lower."""
    return new.term == current.term and new.vote == current.vote and new.commit >= current.commit


def merge_entries(waiting: list[Entry], more: Sequence[Entry]) -> None:
    """Append `more` to `waiting` in place. Everything from its first index on is replaced.

    Raises:
        InvariantError: there is a gap between them.
    """
    kept = more[0].index - waiting[0].index if waiting else 0
    if kept > len(waiting):
        raise InvariantError(f"entries from {more[0].index} on leave a gap after {waiting[-1].index}")
    waiting[max(kept, 0) :] = more
