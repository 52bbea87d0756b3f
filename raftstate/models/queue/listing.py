"""Lists the jobs of a queue, page by page.

A listing reads one index, and checks each job against all filters. With an owner, a label or a wait, that is
the index of this filter, which is sorted by the jobs' age. Otherwise it reads the lists of the statuses.

A child or a scheduled run has an earlier time in those indexes than that of its add; see `stored.identity`.
Only its record has the true time, so a listing reads such records before it sorts.

A cursor names a job's place in the index, so it stays valid when that job moves on or is deleted.
"""

from __future__ import annotations

import asyncio
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import AsyncIterator, Sequence
from typing import NamedTuple, cast, get_args

from raftstate.errors import DataLossError, InvalidArgumentError
from raftstate.models.base.filters import Selection, time_of
from raftstate.models.base.records import ListRow, id_component, now_ms
from raftstate.models.base.scan import PAGE_ROWS, ListReader, read_keys
from raftstate.models.base.store import Row, Store, Timeout
from raftstate.models.base.tuples import Element, pack, unpack
from raftstate.models.queue.stored.identity import may_be_backdated
from raftstate.models.queue.stored.labels import Labels, read_labels, searched_hashes
from raftstate.models.queue.stored.record import JobRecord, Status, lists_of, owner_hashes
from raftstate.models.queue.stored.rows import JobRows, Listed, log

_KEYS_PER_PAGE = 1_000


class Position(NamedTuple):
    """A job's position in a listing. `span`: the number of its span. `suffix`: its key within that span."""

    created_ms: int
    span: int
    suffix: bytes

    @classmethod
    def of(cls, cursor: str) -> Position:
        """Parse a cursor. Raises InvalidArgumentError."""
        try:
            match unpack(urlsafe_b64decode(cursor + "==")):
                case (int(created_ms), int(span), bytes(suffix)) if unpack(suffix):
                    return cls(created_ms, span, suffix)
        except (InvalidArgumentError, TypeError, ValueError):
            pass
        raise InvalidArgumentError(
            f"after must be the `cursor` of a job that `jobs` has returned, got {cursor!r:.80}", field="after"
        )

    @property
    def cursor(self) -> str:
        """The position as text."""
        return urlsafe_b64encode(pack(tuple(self))).decode().rstrip("=")

    @property
    def id(self) -> Element:
        """The job's id as it appears in keys."""
        return unpack(self.suffix)[-1]

    @property
    def in_order(self) -> tuple[int, bytes]:
        """The sort key for the order of the keys."""
        return self.span, self.suffix

    @property
    def newest_first(self) -> tuple[int, int, bytes]:
        """The sort key for that order."""
        return -self.created_ms, self.span, self.suffix


class _Span(NamedTuple):
    """The keys from `start` to `end`, which all begin with `prefix`."""

    prefix: bytes
    start: bytes
    end: bytes


_Page = list[tuple[Position, JobRecord]]


def fits(store: Store, status: Listed | None, owner: str | None, job: JobRecord) -> bool:
    """Return whether a job has this status and this owner, and has not expired. None: any."""
    is_delayed = job.status == "waiting" and job.due_ms > now_ms()
    has_status = is_delayed if status == "delayed" else status in (None, job.status)
    return has_status and owner in (None, job.owner) and not job.is_expired(store)


def has_error(text: str | None, kind: str | None, wanted: str | None) -> bool:
    """Return whether a job's `error` contains `wanted`, or its `error_type` has that name. None: any."""
    return wanted is None or wanted in (text or "") or f".{kind or ''}".endswith(f".{wanted}")


class Listing(NamedTuple):
    """The arguments of `AsyncQueue.jobs`. `parked`: the lists of waits that the jobs must be in."""

    rows: JobRows
    status: Listed | None
    owner: str | None
    labels: Labels
    parked: list[ListRow]
    selection: Selection
    after: Position | None
    limit: int | None
    timeout: Timeout

    async def jobs(self) -> AsyncIterator[tuple[Position, JobRecord]]:
        """Yield each job once; see `ListReader`. `limit` only sizes the first read; the caller stops."""
        seen: set[str] = set()  # rows can move after a compaction, and within `together`
        async for page in await self._pages():
            wanted = await asyncio.gather(*(self._is_wanted(job) for _, job in page))
            for (position, job), is_wanted in zip(page, wanted, strict=True):
                if is_wanted and job.id not in seen:
                    seen.add(job.id)
                    yield position, job

    async def _is_wanted(self, job: JobRecord) -> bool:
        if not fits(self.rows.store, self.status, self.owner, job):
            return False
        if not self.selection.period.has(time_of(job.added_ms)):
            return False
        if not all((*each, job.created_ms) in lists_of(job) for each in self.parked):
            return False
        try:
            labels = await read_labels(self.rows, job.id, self.timeout) if self.labels else {}
        except DataLossError as error:
            log.error("queue %r: job %.200r is left out: %s", self.rows.name, job.id, error)
            return False
        return self.labels.items() <= labels.items()

    # ---- choosing the index

    async def _pages(self) -> AsyncIterator[_Page]:
        """Return the jobs of the best index, in the order that was asked for."""
        indexes = await self._indexes()
        if indexes:
            spans = indexes[0] if len(indexes) == 1 else await self._sparsest(indexes)
            return self._newest_by_keys(spans) if self.selection.newest_first else self._oldest_by_keys(spans)
        statuses = [self.status] if self.status else get_args(Status)
        spans = [_Span(self.rows.key(), *span) for each in statuses for span in self.rows.spans_of(each)]
        return self._newest_by_records(spans) if self.selection.newest_first else self._in_order(spans)

    async def _indexes(self) -> list[list[_Span]]:
        """Return an index for each filter that has one. It has two spans during a move to encryption."""
        rows, store = self.rows, self.rows.store
        indexes: list[list[ListRow]] = []
        if self.owner is not None:
            indexes.append([("owner", each) for each in await owner_hashes(store, self.owner, self.timeout)])
        elif self.parked:
            indexes.append(self.parked[:1])
        for name, value in self.labels.items():
            indexes.append(
                [("label", each) for each in await searched_hashes(store, name, value, self.timeout)]
            )
        return [[_Span(rows.key(*each), *rows.span(*each)) for each in index] for index in indexes]

    async def _sparsest(self, indexes: list[list[_Span]]) -> list[_Span]:
        """Return the index with the fewest rows. If all have many, take the one that thins out most."""

        async def density(index: list[_Span]) -> tuple[int, int]:
            span = index[-1]
            rows = (await read_keys(self.rows.store, span.start, span.end, PAGE_ROWS, self.timeout)).kvs
            last_ms = cast(int, unpack(rows[-1].key)[-2]) if rows else 0
            return len(rows), -last_ms

        densities = await asyncio.gather(*map(density, indexes))
        return indexes[densities.index(min(densities))]

    # ---- reading it

    @property
    def _first_page_size(self) -> int:
        return min(self.limit or PAGE_ROWS, PAGE_ROWS)

    async def _in_order(self, spans: list[_Span]) -> AsyncIterator[_Page]:
        """Yield the jobs after the cursor, in the order of their keys."""
        reader, after = ListReader(self.rows.store, self.timeout), self.after
        for number, (prefix, start, end) in enumerate(spans):
            if after is not None and number < after.span:
                continue
            if after is not None and number == after.span:
                start = max(start, prefix + after.suffix + b"\x00")
            async for page in reader.pages(start, end, self._first_page_size):
                jobs = _with_keys(page.kvs, await self.rows.of_page(page, reader))
                yield [(Position(job.added_ms, number, key[len(prefix) :]), job) for key, job in jobs]

    async def _newest_by_records(self, spans: list[_Span]) -> AsyncIterator[_Page]:
        """Yield the jobs newest first. Only the records have their times, so this reads all of them."""
        pages = self._replace(after=None)._in_order(spans)
        found = [each async for page in pages for each in page if self._is_after_cursor(each[0])]
        yield sorted(found, key=lambda each: each[0].newest_first)

    async def _newest_by_keys(self, spans: list[_Span]) -> AsyncIterator[_Page]:
        """Yield the jobs newest first. No store reads backwards, so this reads all keys, and sorts them."""
        reader = ListReader(self.rows.store, self.timeout)
        listed: list[tuple[Position, Row]] = []
        for number, (prefix, start, end) in enumerate(spans):
            if self.after is not None:
                end = prefix + pack((self.after.created_ms + 1,))
            async for page in reader.pages(start, end, _KEYS_PER_PAGE, keys_only=True):
                placed = await self._place(page.kvs, number, prefix, reader)
                listed += (each for each in placed if self._is_after_cursor(each[0]))
        listed.sort(key=lambda each: each[0].newest_first)
        async for jobs in self._read(listed, reader):
            yield jobs

    async def _oldest_by_keys(self, spans: list[_Span]) -> AsyncIterator[_Page]:
        """Yield the jobs oldest first. A backdated job is held back until the scan has reached its time.

        Its row may come before the cursor, so the scan always begins with the first key.
        """
        reader, after = ListReader(self.rows.store, self.timeout), self.after
        size = self._first_page_size if after is None else _KEYS_PER_PAGE
        for number, (prefix, start, end) in enumerate(spans):
            held: list[tuple[Position, Row]] = []
            async for page in reader.pages(start, end, size, keys_only=True):
                placed = await self._place(page.kvs, number, prefix, reader)
                held += (each for each in placed if after is None or each[0].in_order > after.in_order)
                held.sort(key=lambda each: each[0].suffix)
                reached = page.kvs[-1].key[len(prefix) :] if page.kvs else b""
                count = sum(position.suffix <= reached for position, _ in held)
                async for jobs in self._read(held[:count], reader):
                    yield jobs
                del held[:count]
            async for jobs in self._read(held, reader):
                yield jobs

    async def _place(
        self, rows: Sequence[Row], number: int, prefix: bytes, reader: ListReader
    ) -> list[tuple[Position, Row]]:
        """Return the rows of an index that lie in the period, each with the position of its job.

        Keys hold `created_ms`, so this reads the records of the jobs that may have been added later.
        """
        doubtful = [row for row in rows if may_be_backdated(unpack(row.key)[-1])]
        added_ms: dict[bytes, int] = {}
        for at in range(0, len(doubtful), PAGE_ROWS):
            part = doubtful[at : at + PAGE_ROWS]
            jobs = await self.rows.of(part, timeout=self.timeout, read_at=reader.revision)
            added_ms |= {key: job.added_ms for key, job in _with_keys(part, jobs)}
        placed = []
        for row in rows:
            created_ms, id = unpack(row.key[len(prefix) :])
            time_ms = added_ms.get(row.key, cast(int, created_ms))
            if self.selection.period.has(time_of(time_ms)):
                time_ms = max(time_ms, cast(int, created_ms))  # with a slow clock, pages would miss it
                placed.append((Position(time_ms, number, pack((time_ms, id))), row))
        return placed

    async def _read(self, listed: list[tuple[Position, Row]], reader: ListReader) -> AsyncIterator[_Page]:
        """Yield the jobs of some rows of an index, in that order."""
        done, size = 0, self._first_page_size
        while part := listed[done : done + size]:
            positions, rows = {row.key: position for position, row in part}, [row for _, row in part]
            jobs = await self.rows.of(rows, timeout=self.timeout, read_at=reader.revision)
            yield [(positions[key], job) for key, job in _with_keys(rows, jobs)]
            done, size = done + size, PAGE_ROWS

    def _is_after_cursor(self, position: Position) -> bool:
        """Return whether a job is older than the cursor's. That job may have moved to a later span."""
        after = self.after
        return after is None or (position.newest_first > after.newest_first and position.id != after.id)


def _with_keys(rows: Sequence[Row], jobs: list[JobRecord]) -> list[tuple[bytes, JobRecord]]:
    """Return the jobs of some list rows, each with the key of its row."""
    keys = {unpack(row.key)[-1]: row.key for row in rows}
    return [(keys[id_component(job.id, "job")], job) for job in jobs]
