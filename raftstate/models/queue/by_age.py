"""Reads the index of an owner, a label or a wait in the order in which its jobs were added.

Its keys end with (created_ms, id). For a child or a scheduled run, that time is earlier than the add; see
`stored.identity`. Such a job has *time rows* in the list "added", whose keys have the true time. The time
can't be the value of the index's row, because any value in a list row is a copy of the record.

A stored job may lack its time rows, and time rows may have outlived their job. So the index decides which
jobs there are, and a job without a time row costs a read of its record.

A page of an owner's jobs only counts the index's rows of a large tree; see `_has_all_time_rows`.
"""

from __future__ import annotations

import heapq
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from itertools import count
from typing import NamedTuple, cast

from msgspec.structs import replace

from raftstate.models.base.records import ListRow, id_component
from raftstate.models.base.scan import PAGE_ROWS, ListReader, has_keys
from raftstate.models.base.store import Row
from raftstate.models.base.tuples import Element, pack, unpack
from raftstate.models.queue.stored.identity import may_be_backdated
from raftstate.models.queue.stored.newest import ALL_JOBS, SOURCES, may_rely_on
from raftstate.models.queue.stored.record import WHOLE_QUEUE
from raftstate.models.queue.stored.rows import JobRows
from raftstate.protocol.types import RangeResult

KEYS_PER_PAGE = 1_000
_KEYS_PER_RECORD = 20
"""Reading this many keys takes about as long as reading one record."""
_LARGE_TREE = 1_000
"""Up to this many children, a listing reads all their keys."""


class Entry(NamedTuple):
    """A row of the index. `listed_ms`: that of its job's record. `id`: as it appears in keys."""

    listed_ms: int
    created_ms: int
    id: Element
    row: Row

    @property
    def order(self) -> bytes:
        """Sorts the oldest first."""
        return pack((self.listed_ms, self.id))


_Read = Callable[[], Awaitable[None]]


class ByAge:
    """One pass over an index.

    `is_page`: the caller wants only some entries. `after`: it wants only those with a greater `order`.
    """

    def __init__(
        self, rows: JobRows, index: ListRow, reader: ListReader, is_page: bool, after: bytes = b""
    ) -> None:
        self._rows = rows
        self._index = index
        self._reader = reader
        self._after = after
        self._may_count = is_page and index[0] == "owner"
        self._times: ListRow = "added", index[1] if index[0] == "owner" else WHOLE_QUEUE
        self._heap: list[tuple[bytes, int, Entry | _Read]] = []
        """Entries by their order, and reads by the lowest order that they can find."""
        self._numbers = count()

    async def entries(self, size: int, first_ms: int = 0, last_ms: int | None = None) -> AsyncIterator[Entry]:
        """Yield the oldest first. `size`: that of the first read. The other arguments bound `created_ms`."""
        start, end = self._rows.key(*self._index, first_ms), self._rows.span(*self._index)[1]
        if last_ms is not None:
            end = self._rows.key(*self._index, last_ms + 1)
        await self._read_index(start, end, size)
        while self._heap:
            order, _, item = heapq.heappop(self._heap)
            if not isinstance(item, Entry):
                await item()
            elif order > self._after:
                yield item

    async def first_ms_from(self, listed_ms: int) -> int:
        """Return the lowest `created_ms` that a job may have if it is listed at this time or later."""
        rows = self._rows
        timeout = self._reader.timeout
        earlier = rows.span(*self._times)[0], rows.key(*self._times, listed_ms)
        if not listed_ms or await has_keys(rows.store, *earlier, timeout):
            return 0
        # A job that is among the newest has its time rows, too.
        source = self._index if self._index[0] in SOURCES else ALL_JOBS
        return listed_ms if await may_rely_on(rows, source, timeout) else 0

    def _push(self, order: bytes, item: Entry | _Read) -> None:
        heapq.heappush(self._heap, (order, next(self._numbers), item))

    async def _read_index(self, start: bytes, end: bytes, size: int) -> None:
        """Put the next rows of the index on the heap, and the read of those after them."""
        page = await self._reader.page(start, end, size, keys_only=True)
        found = self._entries_of(page.kvs)
        if page.more:
            last = found[-1]
            start = last.row.key + b"\x00"
            if may_be_backdated(last.id):
                # The children of a tree share their `created_ms`, and any of them may be the oldest.
                tree_end = self._rows.span(*self._index, last.created_ms)[1]
                if self._may_count and await self._has_all_time_rows(last.created_ms):
                    found = [each for each in found if each.created_ms != last.created_ms]
                    await self._read_tree(last.created_ms, self._after, size)
                else:
                    async for rest in self._reader.pages(start, tree_end, KEYS_PER_PAGE, keys_only=True):
                        found += self._entries_of(rest.kvs)
                start = tree_end
            lowest = start.removeprefix(self._rows.key(*self._index))
            size = min(4 * size, KEYS_PER_PAGE)
            self._push(lowest, partial(self._read_index, start, end, size))
        times = await self._times_of([each for each in found if may_be_backdated(each.id)])
        for _, created_ms, id, row in found:
            entry = Entry(times.get((created_ms, id), created_ms), created_ms, id, row)
            self._push(entry.order, entry)

    def _entries_of(self, rows: Sequence[Row]) -> list[Entry]:
        """Return rows of the index with the times in their keys."""
        length = len(self._rows.key(*self._index))
        entries = []
        for row in rows:
            created_ms, id = cast("tuple[int, Element]", unpack(row.key[length:]))
            entries.append(Entry(created_ms, created_ms, id, row))
        return entries

    async def _times_of(self, entries: list[Entry]) -> dict[tuple[int, Element], int]:
        """Return the `listed_ms` of some jobs, by their `created_ms` and id."""
        times = await self._read_time_rows(entries) if entries else {}
        unknown = [each.row for each in entries if (each.created_ms, each.id) not in times]
        for at in range(0, len(unknown), PAGE_ROWS):
            part = unknown[at : at + PAGE_ROWS]
            for job in await self._rows.of(part, timeout=self._reader.timeout, read_at=self._reader.revision):
                times[job.created_ms, id_component(job.id, "job")] = job.listed_ms
        return times

    async def _read_time_rows(self, entries: list[Entry]) -> dict[tuple[int, Element], int]:
        """Like `_times_of`. It gives up if so many rows belong to other jobs that the records are cheaper."""
        rows = self._rows
        times = {}
        length = len(rows.key(*self._times))
        keys_left = _KEYS_PER_RECORD * len(entries)
        span = (
            rows.key(*self._times, entries[0].created_ms),
            rows.key(*self._times, entries[-1].created_ms + 1),
        )
        async for page in self._reader.pages(*span, min(keys_left, KEYS_PER_PAGE), keys_only=True):
            for row in page.kvs:
                created_ms, listed_ms, id = cast("tuple[int, int, Element]", unpack(row.key[length:]))
                times[created_ms, id] = listed_ms
            keys_left -= len(page.kvs)
            if keys_left <= 0:
                break
        return times

    # ---- large trees

    async def _has_all_time_rows(self, created_ms: int) -> bool:
        """Return whether a tree is large, and has as many time rows as jobs.

        The numbers also agree if exactly as many children lack their time rows as stale ones are left. Pages
        then miss those children until `upkeep`. Old children expire first, so the oldest must still be there.
        """
        rows = self._rows
        times = await self._count(*self._times, created_ms)
        if times.count <= _LARGE_TREE or times.count != (await self._count(*self._index, created_ms)).count:
            return False
        oldest = await rows.of(times.kvs, timeout=self._reader.timeout)
        # A parent in this queue may have no time row, so a single deleted child would hide it.
        return any(job.parent is None or job.parent.queue != rows.name for job in oldest)

    async def _count(self, *prefix: Element) -> RangeResult:
        """Return the first key with a prefix, and their number. It is much cheaper to count the present."""
        span = self._rows.span(*prefix)
        reader = self._reader
        present = await self._rows.store.range(*span, limit=1, keys_only=True, timeout=reader.timeout)
        if present.revision == reader.revision or present.count <= _LARGE_TREE:
            return present
        return await reader.page(*span, 1, keys_only=True, skip_count=False)

    async def _read_tree(self, created_ms: int, after: bytes, size: int) -> None:
        """Like `_read_index`, from the time rows of a tree alone."""
        rows = self._rows
        prefix = rows.key(*self._times, created_ms)
        listed = rows.key(*self._index, created_ms)
        end = rows.span(*self._times, created_ms)[1]
        page = await self._reader.page(prefix + after + b"\x00", end, size, keys_only=True)
        for row in page.kvs:
            after = row.key.removeprefix(prefix)
            listed_ms, id = cast("tuple[int, Element]", unpack(after))
            self._push(after, Entry(listed_ms, created_ms, id, replace(row, key=listed + pack((id,)))))
        if page.more:
            self._push(after, partial(self._read_tree, created_ms, after, KEYS_PER_PAGE))
