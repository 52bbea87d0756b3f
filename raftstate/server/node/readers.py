"""Opens reads of a node's state: waits until it is fresh enough, and limits how many are open."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import TYPE_CHECKING

from raftstate._util.threads import Workers
from raftstate.errors import (
    ClosedError,
    DataLossError,
    DeadlineError,
    InvariantError,
    NoLeaderError,
    RaftstateError,
    ResourceExhaustedError,
)
from raftstate.server.machine.counts import KeyCounter
from raftstate.server.machine.reader import Reader
from raftstate.server.node.consensus.driver import Driver
from raftstate.server.node.consensus.freshness import Confirmed, Freshness
from raftstate.server.node.eager import Waiter, need_task
from raftstate.server.node.peers.messages import Rejected
from raftstate.server.node.reader import LocalReader, ShortRanges
from raftstate.server.node.service import ReadConsistency
from raftstate.server.storage.waits import WaitBudget

if TYPE_CHECKING:  # so that this module can be imported without lmdb
    from raftstate.server.storage.log.log import LogStore
    from raftstate.server.storage.state.open_generation import ReadTransaction
    from raftstate.server.storage.state.state import StateStore

OPEN_READS_MAX = 384
"""Below LMDB's 512 reader slots, because checkpoints need two and reads must not take them."""
COLD_THREADS = 8
"""Reads that may wait for the disk at once. A disk serves several about as fast as one."""


class _Read:
    """The context of one read."""

    def __init__(
        self,
        begin: Callable[[], Awaitable[tuple[LocalReader, ReadTransaction]]],
        end: Callable[[ReadTransaction], None],
    ) -> None:
        self._begin = begin
        self._end = end

    async def __aenter__(self) -> LocalReader:
        reader, self._tables = await self._begin()
        return reader

    async def __aexit__(self, *_: object) -> None:
        self._end(self._tables)


class Readers:
    """All reads of one node. Call everything on its event loop.

    Args:
        error_of: returns the error to raise for a refusal.
        on_damage, before_read, sleep_s: see `LocalService`.
    """

    def __init__(
        self,
        driver: Driver,
        log: LogStore,
        state: StateStore,
        freshness: Freshness,
        *,
        error_of: Callable[[Rejected], RaftstateError],
        on_damage: Callable[[DataLossError], object],
        before_read: Callable[[], None],
        sleep_s: Callable[[float], float],
    ) -> None:
        self._driver = driver
        self._log = log
        self._state = state
        self._freshness = freshness
        self._error_of = error_of
        self._on_damage = on_damage
        self._before_read = before_read
        self._sleep_s = sleep_s
        self._clock = driver.world.clock
        self._committed_at_start = driver.committed_index
        """The last index that this node knew to be committed at its start. No read returns an older state."""
        self.answered_index = 0
        """The last write that this node has answered through etcd's API. It may not be applied yet."""
        self.open_count = 0
        """The number of open reads, each with a reader slot of the state."""
        self._waiting: deque[asyncio.Future[None]] = deque()
        """The reads that wait for a slot."""
        self._reads = Workers("raftstate-read")
        self._cold_reads = Workers("raftstate-cold-read", COLD_THREADS)
        self.budget = WaitBudget()
        self._short_ranges = ShortRanges(self._clock)
        self.key_counter = KeyCounter()

    def open(
        self,
        consistency: ReadConsistency,
        *,
        max_staleness_ms: int,
        timeout_s: float,
        min_applied_index: int = 0,
    ) -> AbstractAsyncContextManager[LocalReader]:
        """Return a context for reads. Entering it waits until the state is fresh enough and includes the log
        entry `min_applied_index`. `max_staleness_ms` only applies to BOUNDED.

        Entering raises `NoLeaderError` if freshness can't be confirmed within `timeout_s`, `DeadlineError` if
        applying is too far behind, `ClosedError` or `DataLossError`.

        A bounded read uses the newest existing confirmation. If that is too old, the read waits at most as
        long as a linearizable one.
        """
        return _Read(
            partial(self._begin, consistency, max_staleness_ms, timeout_s, min_applied_index), self._end
        )

    async def _begin(
        self, consistency: ReadConsistency, max_staleness_ms: int, timeout_s: float, min_applied_index: int
    ) -> tuple[LocalReader, ReadTransaction]:
        self._before_read()  # it may halt the driver
        if not self._driver.running:
            raise ClosedError("this node is not serving")
        self._require_may_read()
        self.require_state()
        confirmed = await self._wait_until_fresh(consistency, max_staleness_ms, timeout_s, min_applied_index)
        if self.open_count >= OPEN_READS_MAX:
            await self._wait_for_slot(timeout_s)
        else:
            self.open_count += 1
        tables = None
        try:
            self._require_may_read()
            needed = self._driver.applied_index if confirmed is not None else min_applied_index
            tables = self._state.read(self.budget)
            try:
                reader = Reader(tables, self.key_counter)
            except DataLossError as error:
                self._on_damage(error)
                raise
            if reader.applied_index < needed:
                raise InvariantError(
                    f"a read sees index {reader.applied_index}, but {needed} was applied before it began"
                )
        except BaseException:
            self._end(tables)
            raise
        local_reader = LocalReader(
            reader,
            partial(self._bound_us, confirmed, consistency, max_staleness_ms),
            self._driver.lease_clock_ms,
            self._reads,
            self._cold_reads,
            self.budget,
            self._short_ranges,
            self._require_may_read,
            self._on_damage,
            self._sleep_s,
            lambda: self._driver.applied_index,
        )
        return local_reader, tables

    def _end(self, tables: ReadTransaction | None) -> None:
        """End a read. Its slot goes to the next read that waits."""
        if tables is not None:
            tables.end()
        while self._waiting:
            slot = self._waiting.popleft()
            if not slot.done():
                slot.set_result(None)
                return
        self.open_count -= 1

    def close(self) -> None:
        """End the reading threads after their current read."""
        self._reads.shutdown(cancel_futures=True)
        self._cold_reads.shutdown(cancel_futures=True)

    async def _wait_for_slot(self, timeout_s: float) -> None:
        """Wait for a reader slot, because one confirmation can release the reads of a thousand clients."""
        slot: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append(slot)
        try:
            await need_task()
            async with asyncio.timeout(timeout_s):
                await slot
        except (TimeoutError, asyncio.CancelledError) as error:
            if not slot.cancel() and not slot.cancelled():  # it has got the slot just now
                self._end(None)
            if not isinstance(error, TimeoutError):
                raise
            raise ResourceExhaustedError(
                f"{self.open_count} reads are under way at this node, its limit; try again, or another node"
            ) from None

    def _bound_us(
        self, confirmed: Confirmed | None, consistency: ReadConsistency, max_staleness_ms: int
    ) -> int | None:
        """Return the age to report for a read; None: unknown.

        A bounded read was within its bound when it arrived, however long it has taken since. That moment lies
        between the call and its answer, and a caller can't know more of any reported age.
        """
        bound_us = None if confirmed is None else self._freshness.bound_us(confirmed)
        if bound_us is None or consistency is not ReadConsistency.BOUNDED:
            return bound_us
        return min(bound_us, max_staleness_ms * 1_000)

    def _require_may_read(self) -> None:
        if not self._driver.health.may_read:
            raise self.refusal()

    def refusal(self) -> DataLossError:
        """Return the error for a read while this node may not serve its data."""
        return DataLossError(f"this node can't serve reads: {self._driver.health.why_not_read()}")

    async def _wait_until_fresh(
        self, consistency: ReadConsistency, max_staleness_ms: int, timeout_s: float, min_applied_index: int
    ) -> Confirmed | None:
        """Wait until this node's state is fresh enough for a read. Return the state's age, if known."""
        arrived_ns = self._clock.boot_ns()
        deadline_ns = arrived_ns + int(timeout_s * 1e9)
        if consistency is ReadConsistency.LINEARIZABLE:
            # Its index usually also covers the requested one.
            confirmed = await self._freshness.confirm(timeout_s)
            if min_applied_index:
                await self.wait_for(min_applied_index, deadline_ns)
            return confirmed
        if self.answered_index > self._driver.applied_index:
            self._driver.apply_now()
        index = max(min_applied_index, self._min_index_for_reads())
        if consistency is ReadConsistency.BOUNDED and index > self._driver.applied_index:
            self._freshness.prefetch(timeout_s)
        await self.wait_for(index, deadline_ns)
        if consistency is ReadConsistency.BOUNDED:
            return await self._freshness.within(max_staleness_ms, arrived_ns, deadline_ns)
        return self._freshness.newest()

    def _min_index_for_reads(self) -> int:
        """Return the index that must be applied before any read. Raises `DataLossError` if a damaged log
        record prevents that; other nodes are being asked for it.
        """
        index = self._committed_at_start
        damaged = self._log.first_damaged_index
        if damaged is not None and self._driver.applied_index < damaged <= index:
            raise DataLossError(
                f"this node has applied {self._driver.applied_index} of the {index} entries that it knew to "
                f"be committed, and entry {damaged} of its log is damaged; until it is mended, read elsewhere"
            )
        return index

    async def wait_for(self, index: int, deadline_ns: int) -> None:
        """Wait until this node has applied a log entry."""
        if index <= self._driver.applied_index:
            return
        waiting: Waiter[int | Rejected] = Waiter()
        timeout_ns = max(0, deadline_ns - self._clock.boot_ns())
        self._driver.wait_for(index, timeout_ns, waiting.resolve)
        outcome = await waiting
        if isinstance(outcome, Rejected):
            if self._driver.running:
                raise DeadlineError(outcome.fault.message)
            raise self._error_of(outcome)

    def require_state(self) -> None:
        """Raise `NoLeaderError` if this node is joining, because it has no data before its first snapshot."""
        if self._driver.applied.is_blank:
            raise NoLeaderError("this node is joining its cluster and has no data yet; ask another node")
