"""Pagination for the lists of the web UI, and the arguments that they share.

Most filters have no index. So a page scans a bounded part of the list, and returns a cursor for the rest.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing, suppress
from datetime import datetime
from typing import Annotated, Generic, Protocol, TypeVar

import msgspec
from msgspec import Meta

from raftstate.errors import DataLossError, InvalidArgumentError
from raftstate.models.base.filters import MOMENT_FORMS, Period, parse_moment
from raftstate.models.base.names import gather_in_batches, names_in
from raftstate.models.base.records import R, Records
from raftstate.models.base.scan import ListReader, read_keys
from raftstate.models.base.store import Row, Store, load_keys, refuse_missing_keys
from raftstate.models.base.tuples import Element, pack, prefix_range, unpack
from raftstate.protocol.escapes import escaped
from raftstate.ui.logins import Visitor
from raftstate.ui.spans import Span, span_of


class _Listed(Protocol):
    @property
    def key(self) -> bytes | str: ...


S = TypeVar("S", bound=_Listed)
T = TypeVar("T")

LIMIT = 50
LOOKS_MAX = 2_000
_SEARCH_S = 0.12
"""A filtered page begins no further batch after this time."""
_BATCH_SIZE = 50
_ROWS_AT_ONCE = 100
UNREADABLE = (DataLossError, InvalidArgumentError)
"""The errors for a damaged row, and for a key that no model has written."""

Name = Annotated[str, Meta(min_length=1)]
Limit = Annotated[int, Meta(ge=1, le=500, description="How many, at most.")]
After = Annotated[str, Meta(description="`next` of the page before.")]
Position = Annotated[str, Meta(description="The id of the last update that you have; or use Last-Event-ID.")]
Prefix = Annotated[str, Meta(description="Only names that begin with this.")]
Owner = Annotated[str, Meta(description="Only those of this owner.")]
Since = Annotated[str, Meta(description=f"Only those that were last active from then on: {MOMENT_FORMS}.")]
Until = Annotated[str, Meta(description="Only those that were last active before then.")]

Source = Callable[[bytes, bytes], AsyncGenerator[tuple[S, bytes]]]
"""Yields the entries in a span, each with the key at which the list continues. It decodes nothing that
may be damaged, because an error would end the list.
"""


class Damage(msgspec.Struct, frozen=True):
    """An entry of a list that can't be read. `key`: where it is listed."""

    key: str
    why: str


class Page(msgspec.Struct, Generic[T], frozen=True):
    """A part of a list.

    `next`: give it as `after` to go on; null: this is the end. `looked`: how many the filters were tried on.
    `is_partial`: the search has stopped before the page was full, so more may match behind `next`.
    """

    items: list[T]
    damaged: list[Damage]
    next: str | None
    looked: int
    is_partial: bool


async def page(
    visitor: Visitor,
    spans: Sequence[Span],
    source: Source[S],
    shown: Callable[[S], Awaitable[T | None]],
    after: str,
    limit: int,
) -> Page[T]:
    """Return a page of the entries in some spans. `shown` converts an entry, or returns None to skip it."""

    async def shown_or_damage(obj: S) -> T | Damage | None:
        try:
            return await shown(obj)
        except UNREADABLE as error:
            return Damage(obj.key if isinstance(obj.key, str) else escaped(obj.key), error.message)

    items: list[T] = []
    damaged: list[Damage] = []
    looked = 0
    ends_at = time.monotonic() + _SEARCH_S
    async with aclosing(_read_spans(visitor, spans, source, after)) as listed:
        ahead = await anext(listed, None)
        while ahead is not None:
            batch: list[tuple[S, str]] = []
            while ahead is not None and len(batch) < _BATCH_SIZE:
                batch.append(ahead)
                ahead = await anext(listed, None)
            _, last_cursor = batch[-1]
            found = await asyncio.gather(*(shown_or_damage(obj) for obj, _ in batch))
            for item, (_, cursor) in zip(found, batch, strict=True):
                looked += 1
                if isinstance(item, Damage):
                    damaged.append(item)
                elif item is not None:
                    items.append(item)
                if len(items) == limit:
                    is_last = ahead is None and cursor == last_cursor
                    return Page(items, damaged, None if is_last else cursor, looked, False)
            is_filtered = len(items) < looked
            if ahead is not None and is_filtered and (looked >= LOOKS_MAX or time.monotonic() > ends_at):
                return Page(items, damaged, last_cursor, looked, True)
    return Page(items, damaged, None, looked, False)


async def page_of_records(
    visitor: Visitor, rows: Records[R], span: Span, line: Callable[[R], T | None], after: str, limit: int
) -> Page[T]:
    """Return a page of the unexpired records in a span. `line` converts one, or returns None to skip it."""
    reader = ListReader(visitor.store)

    async def shown(row: Row) -> T | None:
        found = (
            each
            for each in await rows.of([row], read_at=reader.revision)
            if not each.is_expired(visitor.store)
        )
        return next((line(each) for each in found if rows.is_within(each, *span)), None)

    return await page(visitor, [span], rows_of(reader), shown, after, limit)


async def shortest(visitor: Visitor, indexes: list[list[Span]], after: str) -> list[Span]:
    """Return the index with the fewest rows. A later page stays in the index of its cursor."""
    _, key = _parse_cursor(after)
    for spans in indexes:
        if len(indexes) == 1 or any(start <= key < end for start, end in spans):
            return spans

    async def size(spans: list[Span]) -> int:
        parts = [part for span in spans for part in visitor.readable(span)]
        pages = await gather_in_batches(lambda part: read_keys(visitor.store, *part, LOOKS_MAX), parts)
        return sum(len(page.kvs) for page in pages)

    sizes = await asyncio.gather(*map(size, indexes))
    return indexes[sizes.index(min(sizes))]


async def _read_spans(
    visitor: Visitor, spans: Sequence[Span], source: Source[S], after: str
) -> AsyncGenerator[tuple[S, str]]:
    """Yield the entries that the visitor may read, each with a cursor: its span's number and the next key."""
    first, key = _parse_cursor(after)
    for number, (start, end) in [*enumerate(spans)][first:]:
        for part in visitor.readable((max(start, key) if number == first else start, end)):
            async with aclosing(source(*part)) as objects:
                async for obj, next_key in objects:
                    yield obj, f"{number}-{next_key.hex()}"


def _parse_cursor(after: str) -> tuple[int, bytes]:
    number, _, key = after.partition("-")
    try:
        return int(number or 0), bytes.fromhex(key)
    except ValueError:
        raise InvalidArgumentError(
            f"after takes `next` of the page before, got {after!r:.80}", field="after"
        ) from None


def rows_of(reader: ListReader) -> Source[Row]:
    """Return the source of a list that has one row for each object."""

    async def rows(start: bytes, end: bytes) -> AsyncGenerator[tuple[Row, bytes]]:
        async for found in reader.pages(start, end):
            for row in found.kvs:
                yield row, row.key + b"\x00"

    return rows


def first_rows_of(store: Store) -> Source[Row]:
    """Return the source of objects whose keys begin with (kind, name): the first key of each."""

    async def rows(start: bytes, end: bytes) -> AsyncGenerator[tuple[Row, bytes]]:
        more = True
        while more and start < end:
            found = await store.range(start, end, limit=_ROWS_AT_ONCE, keys_only=True, skip_count=True)
            for row in found.kvs:
                if row.key >= start:
                    start = row.key + b"\x00"
                    with suppress(InvalidArgumentError):  # `name_in` raises it again
                        start = pack(unpack(row.key)[:2]) + b"\xff"
                    yield row, start
            more = found.more

    return rows


async def name_in(store: Store, row: Row) -> str | None:
    """Return the name of an object from `first_rows_of`; None: it is hashed, and no row has it in full."""
    prefix = unpack(row.key)[:2]
    if isinstance(prefix[1], str):
        return prefix[1]
    async with aclosing(names_in(store, row.key, pack(prefix) + b"\xff", None)) as names:
        async for name, _ in names:
            return name
    return None


def named(*key_prefix: Element, prefix: str = "") -> Span:
    """Return the keys under `key_prefix` whose next element is a name that begins with `prefix`."""
    return span_of(pack((*key_prefix, prefix))[:-1]) if prefix else prefix_range(key_prefix)


def period_of(since: str, until: str) -> Period:
    """Parse the arguments `since` and `until`. Raises InvalidArgumentError."""
    return Period(moment_in(since, "since"), moment_in(until, "until"))


def moment_in(text: str, field: str) -> datetime | None:
    """Parse a time; None: the argument is empty. Raises InvalidArgumentError."""
    return parse_moment(text or None, field)


async def prepare_owner(visitor: Visitor, owner: str) -> None:
    """Prepare to look under an owner's name or its hash. Raises ConfigError if that takes missing keys."""
    await load_keys(visitor.store, None)
    if owner:
        await refuse_missing_keys(visitor.store, None)


def is_in(period: Period, at: datetime | None) -> bool:
    """Return whether something that was last active at a time passes the filter."""
    return period.is_open or (at is not None and period.has(at))
