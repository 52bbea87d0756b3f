"""Lists the jobs of a queue, page by page.

A listing reads one index, and checks each job against all filters. With an owner, a label or a wait, that is
the index of this filter, which `by_age` sorts. Otherwise it reads the lists of the statuses.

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
from raftstate.models.queue.by_age import KEYS_PER_PAGE, ByAge, Entry
from raftstate.models.queue.stored.identity import may_be_backdated
from raftstate.models.queue.stored.labels import Labels, read_labels, searched_hashes
from raftstate.models.queue.stored.record import JobRecord, Status, lists_of, owner_hashes
from raftstate.models.queue.stored.rows import JobRows, Listed, log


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
    def newest_first(self) -> tuple[int, int, bytes]:
        """The sort key for that order."""
        return -self.created_ms, self.span, self.suffix


_Span = tuple[bytes, bytes]
_Placed = tuple[Position, Row]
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
        """Yield each job once; see `ListReader`. `limit` only shapes the reads; the caller stops."""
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
            index = indexes[0] if len(indexes) == 1 else await self._sparsest(indexes)
            return self._by_index(index)
        statuses = [self.status] if self.status else get_args(Status)
        spans = [span for each in statuses for span in self.rows.spans_of(each)]
        return self._newest_by_records(spans) if self.selection.newest_first else self._in_order(spans)

    async def _indexes(self) -> list[list[ListRow]]:
        """Return an index for each filter that has one. It has two spans during a move to encryption."""
        store = self.rows.store
        indexes: list[list[ListRow]] = []
        if self.owner is not None:
            indexes.append([("owner", each) for each in await owner_hashes(store, self.owner, self.timeout)])
        elif self.parked:
            indexes.append(self.parked[:1])
        for name, value in self.labels.items():
            indexes.append(
                [("label", each) for each in await searched_hashes(store, name, value, self.timeout)]
            )
        return indexes

    async def _sparsest(self, indexes: list[list[ListRow]]) -> list[ListRow]:
        """Return the index with the fewest rows. If all have many, take the one that thins out most."""

        async def density(index: list[ListRow]) -> tuple[int, int]:
            span = self.rows.span(*index[-1])
            rows = (await read_keys(self.rows.store, *span, PAGE_ROWS, self.timeout)).kvs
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
        reader = ListReader(self.rows.store, self.timeout)
        after = self.after
        prefix = self.rows.key()
        for number, (start, end) in enumerate(spans):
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

    async def _by_index(self, index: list[ListRow]) -> AsyncIterator[_Page]:
        """Yield the jobs of an index. Its keys give the order, so this reads only the records of a page."""
        reader = ListReader(self.rows.store, self.timeout)
        in_order = self._newest_rows if self.selection.newest_first else self._oldest_rows
        part = []
        size = self._first_page_size
        async for each in in_order(index, reader):
            part.append(each)
            if len(part) == size:
                yield await self._read(part, reader)
                part = []
                size = PAGE_ROWS
        yield await self._read(part, reader)

    async def _oldest_rows(self, index: list[ListRow], reader: ListReader) -> AsyncIterator[_Placed]:
        after = self.after or Position(0, 0, b"")
        for number, span in enumerate(index):
            if number < after.span:
                continue
            suffix = after.suffix if number == after.span else b""
            by_age = ByAge(self.rows, span, reader, self.limit is not None, suffix)
            async for entry in by_age.entries(self._first_page_size):
                if self._may_be_in_period(entry):
                    yield Position(entry.listed_ms, number, entry.order), entry.row

    async def _newest_rows(self, index: list[ListRow], reader: ListReader) -> AsyncIterator[_Placed]:
        """No store reads backwards, so this reads all keys, and sorts them."""
        last_ms = None if self.after is None else self.after.created_ms
        is_page = self.limit is not None
        placed = [
            (Position(entry.listed_ms, number, entry.order), entry.row)
            for number, span in enumerate(index)
            async for entry in ByAge(self.rows, span, reader, is_page).entries(KEYS_PER_PAGE, last_ms)
            if self._may_be_in_period(entry)
        ]
        for position, row in sorted(placed, key=lambda each: each[0].newest_first):
            if self._is_after_cursor(position):
                yield position, row

    def _may_be_in_period(self, entry: Entry) -> bool:
        period = self.selection.period
        if period.is_open:
            return True
        if entry.listed_ms == entry.created_ms and may_be_backdated(entry.id):
            period = period._replace(until=None)  # a slow clock may have given it an earlier time
        return period.has(time_of(entry.listed_ms))

    async def _read(self, placed: list[_Placed], reader: ListReader) -> _Page:
        """Return the jobs of some rows of an index, in that order."""
        positions = {row.key: position for position, row in placed}
        rows = [row for _, row in placed]
        jobs = await self.rows.of(rows, timeout=self.timeout, read_at=reader.revision)
        return [(positions[key], job) for key, job in _with_keys(rows, jobs)]

    def _is_after_cursor(self, position: Position) -> bool:
        """Return whether a job is older than the cursor's. That job may have moved to a later span."""
        after = self.after
        return after is None or (position.newest_first > after.newest_first and position.id != after.id)


def _with_keys(rows: Sequence[Row], jobs: list[JobRecord]) -> list[tuple[bytes, JobRecord]]:
    """Return the jobs of some list rows, each with the key of its row."""
    keys = {unpack(row.key)[-1]: row.key for row in rows}
    return [(keys[id_component(job.id, "job")], job) for job in jobs]
