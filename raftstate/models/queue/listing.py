"""Lists the jobs of a queue, page by page.

A listing reads one index, and checks each job against all filters. With an owner, a label or a wait, that is
the index of this filter, which `by_age` sorts. Otherwise it reads the lists of the statuses. The newest jobs
come from `stored.newest`.

With a period or a status, another list may have far fewer jobs, but in the wrong order. Then the listing
reads both by turns, and sorts the other list if that ends first.

A cursor names a job's position in the index, so it stays valid when that job moves on or is deleted.
"""

from __future__ import annotations

import asyncio
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial
from typing import NamedTuple, cast, get_args

from raftstate.errors import DataLossError, InvalidArgumentError
from raftstate.models.base.filters import Selection, ms_of, time_of
from raftstate.models.base.records import ListRow, id_component, now_ms
from raftstate.models.base.scan import PAGE_ROWS, ListReader, read_keys
from raftstate.models.base.store import Row, Store, Timeout
from raftstate.models.base.tuples import Element, pack, unpack
from raftstate.models.queue.by_age import KEYS_PER_PAGE, ByAge, Entry
from raftstate.models.queue.stored.identity import may_be_backdated
from raftstate.models.queue.stored.labels import Labels, labels_of_each, searched_hashes
from raftstate.models.queue.stored.newest import ALL_JOBS, SOURCES, may_rely_on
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

    @property
    def in_order(self) -> tuple[int, bytes]:
        """The sort key for any other order."""
        return self.span, self.suffix

    @classmethod
    def at(cls, time_ms: int, id: Element) -> Position:
        """Return a position in an index that is sorted by time."""
        return cls(time_ms, 0, pack((time_ms, id)))


_Span = tuple[bytes, bytes]
_Placed = tuple[Position, Row]
_Page = list[tuple[Position, JobRecord]]
_Position = Callable[[JobRecord], Position | None]
"""Returns a job's position in a listing; None: it has none."""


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

    async def jobs(self) -> AsyncIterator[tuple[Position, JobRecord, bytes]]:
        """Yield each job once, with its data; see `ListReader`."""
        seen: set[str] = set()  # rows can move after a compaction, and within `together`
        async for page in await self._pages(ListReader(self.rows.store, self.timeout)):
            wanted = [(position, job) for position, job in page if self._is_wanted(job)]
            wanted = await self._with_labels(wanted) if self.labels else wanted
            while wanted:
                size = len(wanted) if self.limit is None else self.limit - len(seen)
                part, wanted = wanted[:size], wanted[size:]
                found = await self.rows.data_of_each([job for _, job in part], self.timeout)
                for (position, job), data in zip(part, found, strict=True):
                    if data is not None and job.id not in seen:
                        seen.add(job.id)
                        yield position, job, data
                if len(seen) == self.limit:
                    return

    def _is_wanted(self, job: JobRecord) -> bool:
        return (
            fits(self.rows.store, self.status, self.owner, job)
            and self.selection.period.has(time_of(job.added_ms))
            and all((*each, job.created_ms) in lists_of(job) for each in self.parked)
        )

    async def _with_labels(self, page: _Page) -> _Page:
        """Return the jobs that have the wanted labels."""
        try:
            found = await labels_of_each(self.rows, [job for _, job in page], self.timeout)
        except DataLossError as error:
            if len(page) > 1:
                return [kept for each in page for kept in await self._with_labels([each])]
            log.error("queue %r: job %.200r is left out: %s", self.rows.name, page[0][1].id, error)
            return []
        return [each for each, has in zip(page, found, strict=True) if self.labels.items() <= has.items()]

    # ---- choosing the index

    async def _pages(self, reader: ListReader) -> AsyncIterator[_Page]:
        """Return the jobs of the best index, in the order that was asked for."""
        statuses = [self.status] if self.status else get_args(Status)
        spans = [span for each in statuses for span in self.rows.spans_of(each)]
        indexes = await self._indexes()
        index = await self._sparsest(indexes) if len(indexes) > 1 else next(iter(indexes), None)
        newest = await self._span_of_newest(index or [ALL_JOBS])
        if self.selection.newest_first:
            if newest is not None:
                pages = self._newest(*newest, reader)
                return self._sorted(spans, _position_by_add, reader, pages) if self.status else pages
            return self._by_index(index, reader) if index else self._sorted(spans, _position_by_add, reader)
        pages = self._by_index(index, reader) if index else self._in_order(spans, reader)
        position: _Position = _position_by_age if index else partial(self._position_by_status, spans)
        return pages if newest is None else self._sorted([newest], position, reader, pages)

    async def _span_of_newest(self, index: list[ListRow]) -> _Span | None:
        """Return where the jobs of an index are listed newest first, from the cursor on and within the
        period. None: that is of no use, or can't be relied on.
        """
        rows = self.rows
        source, *others = index
        if not self.selection.needs_times or others or source[0] not in SOURCES:
            return None
        if not await may_rely_on(rows, source, self.timeout):
            return None
        start, end = rows.span("newest", *source)
        since, until = self.selection.period
        if until is not None:
            start = rows.key("newest", *source, -ms_of(until))
        if since is not None:
            end = rows.key("newest", *source, 1 - ms_of(since))
        if self.after is not None and self.selection.newest_first:
            start = max(start, rows.key("newest", *source, -self.after.created_ms, self.after.id) + b"\x00")
        return start, end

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

    async def _in_order(self, spans: list[_Span], reader: ListReader) -> AsyncIterator[_Page]:
        """Yield the jobs after the cursor, in the order of their keys."""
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

    def _position_by_status(self, spans: list[_Span], job: JobRecord) -> Position | None:
        """Return the position at which `_in_order` finds a job."""
        key = self.rows.key(*lists_of(job)[0], id_component(job.id, "job"))
        numbers = [number for number, (start, end) in enumerate(spans) if start <= key < end]
        return Position(job.added_ms, numbers[0], key.removeprefix(self.rows.key())) if numbers else None

    async def _newest(self, start: bytes, end: bytes, reader: ListReader) -> AsyncIterator[_Page]:
        async for page in reader.pages(start, end, self._first_page_size, keys_only=True):
            placed = []
            for row in page.kvs:
                *_, negated_ms, id = self.rows.elements(row.key)
                placed.append((Position.at(-cast(int, negated_ms), id), row))
            yield await self._read(placed, reader)

    async def _sorted(
        self,
        spans: list[_Span],
        position_of: _Position,
        reader: ListReader,
        ordered: AsyncIterator[_Page] | None = None,
    ) -> AsyncIterator[_Page]:
        """Yield the jobs after the cursor from spans in the wrong order, which means reading them all.

        `ordered`: yields them in the right order, but among other jobs. While the spans have more keys, one
        of its pages comes after each of theirs. The caller may then have enough, and must skip repetitions.
        """
        parts = []
        for span in spans:
            async for keys in reader.pages(*span, keys_only=True):
                parts.append(keys.kvs)
                if keys.more and ordered is not None:
                    while (page := await anext(ordered, None)) == []:
                        pass
                    if page is None:
                        return
                    yield page
        found: _Page = []
        for part in parts:
            for job in await self.rows.of(part, timeout=self.timeout, read_at=reader.revision):
                position = position_of(job)
                if position is not None and self._is_after_cursor(position):
                    found.append((position, job))
        found.sort(key=lambda each: each[0].newest_first if self.selection.newest_first else each[0].in_order)
        for at in range(0, len(found), PAGE_ROWS):
            yield found[at : at + PAGE_ROWS]

    async def _by_index(self, index: list[ListRow], reader: ListReader) -> AsyncIterator[_Page]:
        """Yield the jobs of an index. Its keys give the order, so this reads only the records of a page."""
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
            first_ms = await by_age.first_ms_from(after.created_ms) if suffix else 0
            async for entry in by_age.entries(self._first_page_size, first_ms):
                if self._may_be_in_period(entry):
                    yield Position(entry.listed_ms, number, entry.order), entry.row

    async def _newest_rows(self, index: list[ListRow], reader: ListReader) -> AsyncIterator[_Placed]:
        """Without a list of the newest, this reads all keys, and sorts them."""
        last_ms = None if self.after is None else self.after.created_ms
        is_page = self.limit is not None
        placed = [
            (Position(entry.listed_ms, number, entry.order), entry.row)
            for number, span in enumerate(index)
            async for entry in ByAge(self.rows, span, reader, is_page).entries(KEYS_PER_PAGE, 0, last_ms)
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
        after = self.after
        if after is None:
            return True
        if not self.selection.newest_first:
            return position.in_order > after.in_order
        # The cursor's own job may have moved to a later span.
        return position.newest_first > after.newest_first and position.id != after.id


def _position_by_add(job: JobRecord) -> Position:
    return Position.at(job.added_ms, id_component(job.id, "job"))


def _position_by_age(job: JobRecord) -> Position:
    return Position.at(job.listed_ms, id_component(job.id, "job"))


def _with_keys(rows: Sequence[Row], jobs: list[JobRecord]) -> list[tuple[bytes, JobRecord]]:
    """Return the jobs of some list rows, each with the key of its row."""
    keys = {unpack(row.key)[-1]: row.key for row in rows}
    return [(keys[id_component(job.id, "job")], job) for job in jobs]
