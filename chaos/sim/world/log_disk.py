"""A node's log on a simulated disk, which can lose, damage, fail or delay writes, or be full."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from chaos.sim.world.memory_storage import MemoryStorage
from raftstate.errors import StorageError
from raftstate.server.node.environment import Done
from raftstate.server.raft.errors import Damaged
from raftstate.server.raft.storage import payload_bytes
from raftstate.server.raft.types import Entry, HardState, Snapshot

if TYPE_CHECKING:
    from chaos.sim.world.cluster import SimNode


class SimLog(MemoryStorage):
    """A log with damaged records. `rotten` are the unreadable ones, `damaged` those that the node knows of.

    The node reads with `storage.term(index)` and `storage.entries(...)`, which notice the damage. Checkers
    use `MemoryStorage.term(storage, index)`, which returns what was written.
    """

    def __init__(self) -> None:
        super().__init__()
        self.rotten: set[int] = set()
        self.damaged: tuple[int, ...] = ()
        self.damage_cut_to = 0
        """The log was cut up to here to remove damaged records, even if others needed the entries beside
        them.
        """

    def find_damage(self, after: int = 0) -> None:
        """Verify the records after an index. A node starts with those that its state lacks, and verifies all
        soon afterwards.
        """
        self.damaged = tuple(sorted(index for index in self.rotten if index > after))

    def entries(self, lo: int, hi: int, max_bytes: int) -> list[Entry]:
        found = super().entries(lo, hi, max_bytes)
        for entry in found:
            self._check(entry.index)
        return found

    def term(self, index: int) -> int:
        if index != self.last_index():
            self._check(index)
        return super().term(index)

    def _check(self, index: int) -> None:
        if index in self.rotten:
            if index not in self.damaged:
                self.damaged = tuple(sorted({*self.damaged, index}))
            raise Damaged(f"log entry {index} is damaged", detail={"index": index})

    def append(self, entries: list[Entry]) -> None:
        super().append(entries)
        self._keep(range(1, entries[0].index))

    def set_hard_state(self, hard_state: HardState) -> None:
        commit = max(hard_state.commit, self.first_index() - 1)  # compacted entries are committed
        super().set_hard_state(HardState(hard_state.term, hard_state.vote, commit))

    def apply_snapshot(self, snapshot: Snapshot) -> None:
        super().apply_snapshot(snapshot)
        self._keep(range(0))

    def compact(self, index: int) -> None:
        if self.damaged and self.damaged[0] <= index:
            self.damage_cut_to = index
        if index >= self.first_index():
            super().compact(index)
            self.set_hard_state(self._hard_state)
        self._keep(range(index + 1, self.last_index() + 1))

    def refill(self, entries: Sequence[Entry], anchor: tuple[int, int] | None) -> None:
        if anchor is not None and not self._holds(*anchor):
            return
        held = {
            entry.index: entry
            for entry in MemoryStorage.entries(self, self.first_index(), self.last_index() + 1, 1 << 60)
        }
        for entry in entries:
            if entry.index in self.rotten:
                assert held[entry.index] == entry, "refilled with another entry than was there"
        self.rotten -= {entry.index for entry in entries}
        self.damaged = tuple(index for index in self.damaged if index in self.rotten)

    def _holds(self, index: int, term: int) -> bool:
        # The log may have been cut at either end since the entries were requested.
        return self.first_index() <= index <= self.last_index() and MemoryStorage.term(self, index) == term

    def _keep(self, indexes: range) -> None:
        if not self.rotten and not self.damaged:
            return
        self.rotten = {index for index in self.rotten if index in indexes}
        if not self.rotten.issuperset(self.damaged):
            self.damaged = tuple(index for index in self.damaged if index in self.rotten)


class InjectedDiskError(StorageError):
    """A log write failed on purpose."""


class _Write(NamedTuple):
    write: Callable[[], None]
    done: Done | None
    needs_sync: bool = True
    is_append: bool = False
    is_awaited: bool = False
    """Whether it ends an append or an install, which count for `outstanding_since_ns`."""


class LogDisk:
    """Stands for `LogWriter`; readers use the `SimLog`. tests/tools/chaos/test_log_crashes.py compares both.

    Appends that wait share the next transaction. Every other write has its own. A commit index alone gets no
    transaction, so a crash forgets it.
    """

    is_closed = False

    def __init__(self, node: SimNode, epoch: int) -> None:
        self._node, self._epoch = node, epoch
        self._failed = False
        self._publish: Callable[[], None] | None = None
        self._hard_state, _ = node.storage.initial_state()
        """The newest one, which may not be durable."""
        self._unreported = 0
        self._waiting: deque[_Write] = deque()
        self._chores: deque[_Write] = deque()
        """Compactions and refills. They take turns with the other transactions."""
        self._under_way: list[_Write] = []

    def keep_some(self, random: random.Random) -> None:
        """At a crash, perhaps keep the open transaction: it reached the disk although nobody was told."""
        written, self._under_way = self._under_way, []
        if not self._failed and _needs_sync(written) and random.random() < 0.5:
            for each in written:
                each.write()

    def install(
        self, publish: Callable[[], None], hard_state: HardState, index: int, term: int, done: Done
    ) -> None:
        # A crash may happen between the two.
        self._publish, self._hard_state = publish, hard_state
        crash, self._node.crashes_at_install = self._node.crashes_at_install, None
        self._waiting.append(_Write(publish, None if crash is None else lambda _error: crash()))
        self._submit(
            _Write(lambda: self._node.begin_log_anew(hard_state, index, term), done, is_awaited=True)
        )

    def append(self, hard_state: HardState | None, entries: Sequence[Entry], done: Done) -> None:
        before, storage = self._hard_state, self._node.storage
        newest = self._hard_state = before if hard_state is None else hard_state
        needs_sync = bool(entries) or (newest.term, newest.vote) != (before.term, before.vote)
        if not needs_sync and not self._unreported and not self._failed:
            done(None)
            return

        def write() -> None:
            storage.set_hard_state(newest)
            if entries:
                storage.append(list(entries))

        self._submit(_Write(write, done, needs_sync, is_append=True, is_awaited=True))

    def refill(self, entries: Sequence[Entry], anchor: tuple[int, int] | None, done: Done) -> None:
        self._chores.append(_Write(lambda: self._node.storage.refill(entries, anchor), done))
        self._begin()

    def compact(self, to_index: int, done: Done) -> None:
        self._chores.append(_Write(lambda: self._node.storage.compact(to_index), done))
        self._begin()

    def first_index(self) -> int:
        return self._node.storage.first_index()

    def size_bytes(self) -> int:
        log = self._node.storage
        if log.last_index() < log.first_index():
            return 0
        return payload_bytes(MemoryStorage.entries(log, log.first_index(), log.last_index() + 1, 1 << 60))

    def _submit(self, write: _Write) -> None:
        self._unreported += 1
        self._node.write_since_ns = self._node.write_since_ns or self._node.local_ns()
        self._waiting.append(write)
        self._begin()

    def _begin(self, *, chore_first: bool = False) -> None:
        queue = self._chores if self._chores and (chore_first or not self._waiting) else self._waiting
        if self._under_way or not queue:
            return
        node, first = self._node, queue.popleft()
        self._under_way = [first]
        while first.is_append and queue and queue[0].is_append:
            self._under_way.append(queue.popleft())
        if _needs_sync(self._under_way):
            delay_ms = node.cluster.random.uniform(0.2, 1.8) * node.disk_delay_ms
            throttle = node.log_throttle
            if first.write is self._publish and node.state_throttle.delay_s:
                throttle = node.state_throttle
            node.cluster.time.call_later(delay_ms / 1e3, lambda: throttle.run(self._sync))
        else:
            node.cluster.time.call_soon(lambda: self._end(may_write=False))

    def _sync(self) -> None:
        node = self._node
        if node.epoch != self._epoch:
            return
        installs = self._under_way[0].write is self._publish
        if node.disk_is_full or (installs and node.is_switched):  # a repaired state goes first
            node.cluster.time.call_later(0.02, self._sync)
            return
        # A failed write may have reached the disk. Nothing is written after it.
        may_write = not self._failed and (not node.disk_fails or node.cluster.random.random() < 0.5)
        self._failed = self._failed or node.disk_fails
        node.disk_fails = False
        self._end(may_write=may_write)

    def _end(self, *, may_write: bool) -> None:
        node = self._node
        if node.epoch != self._epoch:
            return
        error = InjectedDiskError("the disk failed a write of the log") if self._failed else None
        written, self._under_way = self._under_way, []
        if written[0].is_awaited:
            node.write_since_ns = node.local_ns() if self._waiting else None
        # The log's thread goes on before the event loop hears of this transaction.
        self._begin(chore_first=written[0].is_awaited)
        for each in written:
            if may_write:
                each.write()
            node.call(self._epoch, partial(self._report, each, error))
            if node.epoch != self._epoch:
                return  # it has crashed

    def _report(self, write: _Write, error: BaseException | None) -> None:
        self._unreported -= write.is_awaited
        if write.done is not None:
            write.done(error)

    @property
    def outstanding_since_ns(self) -> int | None:
        return self._node.write_since_ns

    @property
    def writing_bytes(self) -> int:
        return 0  # here large writes take no longer

    @property
    def damaged(self) -> Sequence[int]:
        return self._node.storage.damaged


def _needs_sync(transaction: Sequence[_Write]) -> bool:
    return any(each.needs_sync for each in transaction)
