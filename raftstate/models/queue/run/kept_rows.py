"""Keeps the step rows of parked jobs in their worker, so that a long job's next run reads only the changes.

Any program may change the rows meanwhile, and none of them tells the worker. So the next run asks the store
two questions, and reads all rows as usual unless both answers are yes:

1. Did the commit that parked the job happen in this store? A restore or a lost commit lets revisions repeat,
   with other contents. The record of a forgotten owner can't be read, so it fails this test, too.
2. Are all old rows still there? A row is *old* if it was last written before the claim of the run that read
   it. No write makes a row old, so it is enough to count them. The newer rows are read again.

The worker asks while it claims the job, to save a round trip. The claim fails if the job has moved meanwhile.
Some writes don't move the job, such as a child's outcome. Missing one of those does no harm, because it could
just as well have come after the claim.

Only bytes are kept. Each run decodes them anew, so no two runs share an object.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from functools import partial
from typing import NamedTuple, Protocol, cast

from raftstate._util.tasks import Tasks
from raftstate.errors import RaftstateError
from raftstate.models.base.steps.stored import Shortcut
from raftstate.models.base.store import Row
from raftstate.models.queue.stored.record import JobRecord
from raftstate.models.queue.stored.rows import JobRows
from raftstate.protocol.types import RangeResult, SortBy

KEEP_S = 60.0
"""How long rows are kept. They are decrypted, and their owner may be forgotten meanwhile."""
ROWS_MIN = 100
"""Fewer rows are read as quickly as they are checked."""
BYTES_MAX = 32 << 20
"""The limit for all jobs of a worker together."""
_ROW_BYTES = 400
"""The memory that a row takes beside its key and its value."""
_NEWEST_ROWS = 12
"""Enough for a message, a few steps and the next wait."""


class _Sorting(Protocol):
    """A worker's store. It is a client, which can sort; the `Store` of a `together` can't."""

    async def range(
        self, start: bytes, end: bytes, /, *, limit: int, sort: SortBy, descending: bool
    ) -> RangeResult: ...


class Kept(NamedTuple):
    """All step rows of a job, as the run with the claim `token` read them. That run stored `parked`."""

    parked: JobRecord
    token: int
    rows: dict[bytes, Row]

    async def refresh(self, queue: JobRows) -> dict[bytes, Row] | None:
        """Return the rows as they are now, in the order of their keys. None: they must all be read."""
        try:
            is_same_history, current = await asyncio.gather(self._is_in_history(queue), self._updated(queue))
        except RaftstateError:  # the usual read deals with outages and damage, and needs no history
            return None
        return current if is_same_history else None

    async def _is_in_history(self, queue: JobRows) -> bool:
        row = await queue.store.get(queue.key_of(self.parked.id), revision=self.parked.revision)
        return row is not None and queue.decode(row.value, row.mod_revision) == self.parked

    async def _updated(self, queue: JobRows) -> dict[bytes, Row] | None:
        store = cast(_Sorting, queue.store)
        span = queue.keys_of(self.parked).steps
        for limit in (_NEWEST_ROWS, len(self.rows) // 2 + 1):
            page = await store.range(*span, limit=limit, sort="mod", descending=True)
            if page.kvs and page.kvs[-1].mod_revision < self.token:  # so the page has all newer rows
                rows = {key: row for key, row in self.rows.items() if row.mod_revision < self.token}
                rows |= {row.key: row for row in page.kvs}
                return {key: rows[key] for key in sorted(rows)} if len(rows) == page.count else None
        return None


class _Entry(NamedTuple):
    kept: Kept
    size_bytes: int
    expiry: asyncio.TimerHandle


class KeptRows:
    """The rows that one worker keeps, for all its queues. The oldest make room for new ones."""

    def __init__(self) -> None:
        self._entries: dict[tuple[str, str], _Entry] = {}
        self._reads = Tasks()
        self.size_bytes = 0

    def keep(self, queue: str, kept: Kept) -> None:
        """Keep the rows of a job that was just parked, if that is worth it."""
        job = kept.parked
        rows = kept.rows.values()
        self.take(queue, job)
        if len(rows) < ROWS_MIN:
            return
        size_bytes = _size_bytes(rows)
        if size_bytes > BYTES_MAX:
            return
        if any(row.owner not in (None, job.owner) for row in rows):  # `refresh` would miss its `forget`
            return
        while self.size_bytes + size_bytes > BYTES_MAX:
            self._drop(next(iter(self._entries)))
        expiry = asyncio.get_running_loop().call_later(KEEP_S, self._drop, (queue, job.id))
        self._entries[queue, job.id] = _Entry(kept, size_bytes, expiry)
        self.size_bytes += size_bytes

    def prefetch(self, queue: JobRows, job: JobRecord) -> Shortcut | None:
        """Begin to read the changes for a job that is about to be claimed. Return what awaits its rows."""
        kept = self.take(str(queue.name), job)
        if kept is None:
            return None
        if len(job.resumes_after or ()) != 1:  # `inbox.take_back` may change a row after the claim
            return partial(kept.refresh, queue)
        task = self._reads.start(kept.refresh(queue), name="raftstate-worker")
        return partial(asyncio.shield, task)

    def take(self, queue: str, job: JobRecord) -> Kept | None:
        """Remove the rows of a job, and return them unless they are of another round."""
        if (queue, job.id) not in self._entries:
            return None
        kept = self._drop((queue, job.id))
        return kept if kept.parked.generation == job.generation else None

    def clear(self) -> None:
        """Drop all rows."""
        self._reads.cancel()
        for key in list(self._entries):
            self._drop(key)

    def _drop(self, key: tuple[str, str]) -> Kept:
        entry = self._entries.pop(key)
        entry.expiry.cancel()
        self.size_bytes -= entry.size_bytes
        return entry.kept


def _size_bytes(rows: Iterable[Row]) -> int:
    return sum(len(row.key) + len(row.value) + _ROW_BYTES for row in rows)
