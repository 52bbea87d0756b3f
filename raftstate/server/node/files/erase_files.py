"""The file operations that `erase.Eraser` needs to remove erased data: it decides, and this module acts."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from raftstate._util.threads import Workers
from raftstate.errors import RaftstateError
from raftstate.server.node.consensus.driver import Driver
from raftstate.server.node.files.defragment import Defragmenter, Rewritten
from raftstate.server.raft.roles import Role
from raftstate.server.storage.log.log import LogStore
from raftstate.server.storage.log.writer import LogWriter
from raftstate.server.storage.state.erased import write_erased
from raftstate.server.storage.state.state import StateStore

_LIMIT = "erase"
COPY_BYTES = 16 << 20
"""A log up to this size is copied without being cut before. That takes about a tenth of a second."""


class NodeFiles:
    """The files of one node. All methods and callbacks run on the node's event loop.

    Args:
        cut_index: returns the index up to which the log may be cut, with a small margin.
    """

    def __init__(
        self,
        driver: Driver,
        state: StateStore,
        log_store: LogStore,
        log_writer: LogWriter,
        defragmenter: Defragmenter,
        cut_index: Callable[[], int],
    ) -> None:
        self._driver = driver
        self._state = state
        self._log_store = log_store
        self._log_writer = log_writer
        self._defragmenter = defragmenter
        self._cut_index = cut_index
        self._thread = Workers("raftstate-erase")

    def generation(self) -> Path:
        """Return the directory of the state's current generation."""
        return self._state.path

    def durable_index(self) -> int:
        """Return the index of the last entry in the state's durable checkpoint."""
        return self._state.durable_applied_index

    def log_boundary(self) -> int:
        """Return the index up to which the log is cut."""
        return self._log_store.first_index() - 1

    def rewrite_state(self, done: Callable[[Rewritten | RaftstateError], None]) -> None:
        """Begin to rewrite the state. Raises `RaftstateError` if that is not possible now."""
        self._defragmenter.begin("erase", done)

    def followers_lack(self, index: int) -> bool:
        """Return whether this node leads followers that are up, but don't have the entry `index` yet."""
        raft = self._driver.raw.raft
        return raft.state is Role.LEADER and any(
            progress.recent_active and progress.match < index
            for peer, progress in raft.tracker.progress.items()
            if peer != raft.id
        )

    def retire_snapshots(self) -> None:
        """Stop using all present snapshots. Each is removed when it is not being sent any more."""
        self._driver.snapshots.own.state_replaced()

    def cut_log(self, to_index: int, done: Callable[[BaseException | None], None]) -> None:
        """Remove the log's entries up to `to_index`, without regard to the margin."""
        self._log_writer.compact(to_index, done)

    def rewrite_log(self, done: Callable[[BaseException | None], None]) -> None:
        """Copy the log into new files. A large log is first cut to a small margin, because appends wait
        during the copy, and all nodes copy their logs at about the same time."""
        to_index = self._cut_index()
        if self._log_store.size_bytes() <= COPY_BYTES or to_index <= self.log_boundary():
            self._log_writer.rewrite(done)
            return

        def cut(error: BaseException | None) -> None:
            if error is not None:
                done(error)
                return
            # A damaged record can keep a cut from getting as far as it should.
            go_on = self.rewrite_log if self.log_boundary() >= to_index else self._log_writer.rewrite
            try:
                go_on(done)
            except RaftstateError as failure:
                done(failure)

        self._log_writer.compact(to_index, cut)

    def write_erased(self, index: int, done: Callable[[BaseException | None], None]) -> None:
        """Write the file `erased`, on a thread. If the node stops before, the next start does it."""
        generation = self._state.path
        self._thread.run(lambda: write_erased(generation, index), done)

    def alarm(self, reason: str) -> None:
        """Tell operators why erased data is still in files. Empty: withdraw that."""
        if reason:
            self._driver.health.limit(_LIMIT, reason)
        else:
            self._driver.health.lift(_LIMIT)

    def close(self) -> None:
        """End the thread."""
        self._thread.shutdown()
