"""Reads from one state. Short reads run on the event loop, and so do the pages of scans, in slices. Other
long reads, and cold ones, run on threads.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from concurrent.futures import Executor
from contextlib import suppress
from functools import partial
from math import inf
from typing import TypeVar

from raftstate.errors import DataLossError
from raftstate.server.machine.limits import PAIR_OVERHEAD_BYTES_MAX
from raftstate.server.machine.reader import (
    BY_KEY_DESCENDING,
    Found,
    LeaseStatus,
    LongReadError,
    RangePage,
    Reader,
    Sort,
)
from raftstate.server.machine.times import TimeFound
from raftstate.server.machine.types import KeyValue
from raftstate.server.node.environment import Clock
from raftstate.server.storage.waits import ColdError, WaitBudget

T = TypeVar("T")

SHORT_RANGE_KEYS = 256
"""A range of up to this many keys is read on the event loop. On the thread, each row would wait for the
interpreter while the loop is busy.
"""
_YIELDING_KEYS = 64
"""The keys in a slice of a page that yields to writes. A write needs several turns of the loop until readers
see it, and may wait for a slice in each.
"""
_RANGE_KEYS_MIN = 128
"""A shorter range counts as this many keys, because each read has a fixed cost."""
_SLICE_ROWS_MAX = 4 * SHORT_RANGE_KEYS
"""To find a few keys of the past, a read may have to pass over any number of rows. The thread does that."""
_SLICE_COST = 3
"""Converting, sending and receiving a slice make it about this many times as costly as reading it."""


class ShortRanges:
    """Limits the keys of short ranges in one turn of the event loop. Further ranges go to the thread."""

    def __init__(self, clock: Clock, per_turn: int = 1_024) -> None:
        self._clock = clock
        self._per_turn = per_turn
        self._taken = 0

    def take(self, limit: int) -> bool:
        """Return whether one more range may be read in this turn. `limit`: its keys at most; 0: unknown."""
        keys = max(_RANGE_KEYS_MIN, min(limit or SHORT_RANGE_KEYS, SHORT_RANGE_KEYS))
        if self._taken + keys > self._per_turn:
            return False
        if not self._taken:
            self._clock.call_soon(self._begin_turn)
        self._taken += keys
        return True

    def _begin_turn(self) -> None:
        self._taken = 0


class LocalReader:
    """Reads one state, at one applied index.

    Args:
        reader: reads from that transaction.
        bound_us: returns the state's maximum age; None: unknown.
        lease_clock_ms: returns the node's lease clock.
        executor: a single thread, for long reads.
        cold_executor: threads for short reads that wait for the disk.
        budget: that of the transaction.
        short_ranges: shared by all readers of the node.
        require_may_read: raises if the node may not serve its data (any more).
        on_damage: called with damage found by a read.
        sleep_s: see `Pacer.sleep_s`. It paces the slices of a page.
        node_index: returns the index that the node has applied by now.
    """

    def __init__(
        self,
        reader: Reader,
        bound_us: Callable[[], int | None],
        lease_clock_ms: Callable[[], int],
        executor: Executor,
        cold_executor: Executor,
        budget: WaitBudget,
        short_ranges: ShortRanges,
        require_may_read: Callable[[], None],
        on_damage: Callable[[DataLossError], object],
        sleep_s: Callable[[float], float] = lambda _: 0.0,
        node_index: Callable[[], int] = lambda: 0,
    ) -> None:
        self.reader = reader
        self._bound_us = bound_us
        self._lease_clock_ms = lease_clock_ms
        self._executor = executor
        self._cold_executor = cold_executor
        self._budget = budget
        self._short_ranges = short_ranges
        self._require_may_read = require_may_read
        self._on_damage = on_damage
        self._sleep_s = sleep_s
        self._node_index = node_index

    @property
    def revision(self) -> int:
        """The store's revision for these reads."""
        return self.reader.revision

    @property
    def applied_index(self) -> int:
        """The index of the last log entry that these reads include."""
        return self.reader.applied_index

    @property
    def staleness_bound_us(self) -> int | None:
        """The reads include every write acknowledged before (now - this); None: unknown.

        Read this after the data.
        """
        return self._bound_us()

    async def get(self, key: bytes, *, revision: int = 0) -> KeyValue | None:
        """Return the pair under `key` at a revision (0: the latest), or None. It is a short read, because
        even reads of the past only need a few rows.

        Raises `OutOfRangeError` if the revision is compacted or in the future, and `DataLossError` if the
        data is damaged.
        """
        return await self._short(lambda: self.reader.get(key, revision=revision))

    async def get_many(
        self, wanted: list[tuple[bytes, int]], bytes_max: int, value_bytes_max: float = inf
    ) -> list[Found]:
        """See `Reader.get_many`. If pages are cold, the gets go to a thread together."""
        found = await self._short(lambda: self.reader.get_many(wanted, bytes_max, value_bytes_max))
        for each in found:
            if isinstance(each, DataLossError):
                self._on_damage(each)
        return found

    async def revision_at(self, time_ms: int) -> TimeFound:
        """Return what is known about the latest revision at a time, in ms since 1970.

        Raises `OutOfRangeError` if the time is too long ago, and `UnimplementedError` if the cluster does not
        record times yet.
        """
        return await self._short(lambda: self.reader.revision_at(time_ms))

    async def range(
        self,
        start: bytes,
        end: bytes | None,
        *,
        limit: int,
        keys_only: bool,
        count_only: bool,
        bytes_max: int,
        revision: int = 0,
        sort: Sort | None = None,
        skip_count: bool = False,
        value_bytes_max: float = inf,
    ) -> RangePage:
        """Return the pairs of start <= key < end (None: no end) at a revision (0: the latest), in the order
        of `sort` (None: ascending by key). There are at most `limit` pairs (0: no limit) and `bytes_max`
        bytes, but at least one pair. `skip_count`: leave the count at 0, and don't look beyond the page.

        Raises the errors of `get`, `ResourceExhaustedError` if a range has too many keys to sort, and
        `LargeValueError` instead of reading a large value over `value_bytes_max`.
        """
        read = partial(
            self.reader.range,
            start=start,
            end=end,
            keys_only=keys_only,
            revision=revision,
            sort=sort,
            value_bytes_max=value_bytes_max,
        )
        descending = sort == BY_KEY_DESCENDING
        is_plain = (sort is None or descending) and not count_only
        if is_plain and skip_count:
            read = partial(read, skip_count=True)
            return await self._page_in_slices(read, limit, bytes_max, descending, may_yield=revision > 0)
        read = partial(read, limit=limit, bytes_max=bytes_max)
        if is_plain and not revision and self._short_ranges.take(0):
            count = await self._short(lambda: self.reader.count_up_to(start, end, SHORT_RANGE_KEYS + 1))
            if count <= SHORT_RANGE_KEYS:
                page = await self._short(lambda: read(skip_count=True))
                return RangePage(page.kvs, page.more, count)
        return await self._on_thread(lambda: read(count_only=count_only, skip_count=skip_count))

    async def is_long(self, start: bytes, end: bytes | None, limit: int) -> bool:
        """Return whether a range with this limit (0: none) now has too many keys for the event loop."""
        if 0 < limit <= SHORT_RANGE_KEYS:
            return False
        count = await self._short(lambda: self.reader.count_up_to(start, end, SHORT_RANGE_KEYS + 1))
        return count > SHORT_RANGE_KEYS

    async def _page_in_slices(
        self, read: Callable[..., RangePage], limit: int, bytes_max: int, descending: bool, *, may_yield: bool
    ) -> RangePage:
        """Read a page as short ranges, one in each turn of the loop.

        A thread would trade the interpreter with the loop at each row. Under writes, that slows both down.

        `may_yield`: the page is at a given revision, like those of a scan or a backup. Once a write has come
        in between, the rest takes shorter slices, and sleeps as long as it works. The pacer would be too
        late, because it only acts when the lag is high already.
        """
        kvs: list[KeyValue] = []
        while True:
            left = limit and limit - len(kvs)
            is_yielding = may_yield and bool(kvs) and self._node_index() > self.applied_index
            keys_max = _YIELDING_KEYS if is_yielding else SHORT_RANGE_KEYS
            began_s = time.thread_time()
            page, is_rest = await self._slice(partial(read, bytes_max=bytes_max), left, keys_max)
            if is_rest and not kvs:
                return page
            bytes_max -= sum([len(kv.key) + len(kv.value) for kv in page.kvs])
            bytes_max -= len(page.kvs) * PAIR_OVERHEAD_BYTES_MAX
            if bytes_max < 0:  # a range has at least one pair, even if that doesn't fit
                return RangePage(kvs, more=True, count=0)
            kvs += page.kvs
            if is_rest:
                return RangePage(kvs, page.more, count=0)
            last = kvs[-1].key
            read = partial(read, end=last) if descending else partial(read, start=last + b"\0")
            step_s = _SLICE_COST * (time.thread_time() - began_s)
            await asyncio.sleep(step_s if is_yielding else self._sleep_s(step_s))

    async def _slice(
        self, read: Callable[..., RangePage], left: int, keys_max: int
    ) -> tuple[RangePage, bool]:
        """Return the next pairs of a page, and whether they are all the rest. `left`: 0 means no limit."""
        limit = min(left or keys_max, keys_max)
        if self._short_ranges.take(limit):
            with suppress(LongReadError):
                page = await self._short(lambda: read(limit=limit, rows_max=_SLICE_ROWS_MAX))
                return page, limit == left or not page.more or len(page.kvs) < limit
        return await self._on_thread(lambda: read(limit=left)), True

    async def lease(self, lease_id: int, *, keys_bytes_max: int) -> tuple[LeaseStatus, list[bytes]] | None:
        """Return a lease and its keys in order, up to `keys_bytes_max` bytes of them (0: none). None: no such
        lease.
        """
        status = await self._short(lambda: self.reader.lease(lease_id, self._lease_clock_ms()))
        if status is None:
            return None
        keys: list[bytes] = []
        if keys_bytes_max:
            keys = await self._on_thread(lambda: self.reader.lease_keys(lease_id, keys_bytes_max))
        return status, keys

    async def leases(
        self, *, above: int, limit: int, owner: str | None = None
    ) -> tuple[list[LeaseStatus], bool]:
        """Return at most `limit` leases with an id above `above`, in order, and whether there are more.
        `owner`: only leases of this user; None: all.
        """
        clock_ms = self._lease_clock_ms()
        return await self._on_thread(lambda: self.reader.leases(above, limit, clock_ms, owner))

    async def _short(self, call: Callable[[], T]) -> T:
        """Run the read at once on the loop, or on a thread if its pages are cold."""
        if not self._budget.is_cold():
            try:
                found = call()
            except ColdError:
                pass  # the thread reads it
            except DataLossError as error:
                self._on_damage(error)
                raise
            else:
                self._require_may_read()
                return found
        return await self._on_thread(call, self._cold_executor)

    async def _on_thread(self, call: Callable[[], T], executor: Executor | None = None) -> T:
        """Run the read on a thread; by default on the one for long reads.

        The transaction must outlive the read, so even a cancelled caller waits for it.
        """
        job = (executor or self._executor).submit(call)
        running = asyncio.wrap_future(job)
        try:
            found = await asyncio.shield(running)
        except asyncio.CancelledError:
            job.cancel()
            while not job.done():
                with suppress(asyncio.CancelledError):  # it may be cancelled more than once
                    await asyncio.wait([running])
            raise
        except DataLossError as error:
            self._on_damage(error)
            raise
        self._require_may_read()
        return found
