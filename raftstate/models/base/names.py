"""Lists the names of all workflows, conversations and so on, and runs calls concurrently in batches."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import TypeVar

import msgspec

from raftstate.errors import PermissionDeniedError
from raftstate.models.base.scan import read_keys
from raftstate.models.base.store import Store, Timeout
from raftstate.models.base.tuples import pack, prefix_range, unpack
from raftstate.protocol.limits import prefix_interval

N = TypeVar("N")
T = TypeVar("T")

_PAGE_KEYS = 100
"""The keys in one read. The next read skips the rest of the last model, which may have millions of keys."""
_BATCH_ITEMS = 50
_PAST_NAME = re.compile(rb"\x00[^\xff]")
"""Finds the end of a name that more follows. A right with such a prefix covers only a part of a model."""


async def names(store: Store, kind: str, *, timeout: Timeout = None) -> AsyncIterator[str]:
    """Yield the names of all models of a kind, in key order.

    Long names are hashed in keys. Most rows contain the full name, but a claim's row does not. So a model
    with a long name that has only a claim is left out.
    """
    async for name, _ in names_in(store, *prefix_range((kind,)), timeout):
        yield name


async def visible_names(store: Store, kind: str, *, timeout: Timeout = None) -> AsyncIterator[str]:
    """Like `names`, but yield only those that the user may read; see `where_readable`."""
    async for name, _ in where_readable(store, kind, partial(names_in, store, timeout=timeout), timeout):
        yield name


async def where_readable(
    store: Store, kind: str, read: Callable[[bytes, bytes], AsyncIterator[T]], timeout: Timeout
) -> AsyncIterator[T]:
    """Yield what `read(start, end)` finds among those models of a kind that the user may read.

    This is for lists that people see. Whatever must cover all models, such as an export, has to fail instead.
    Raises PermissionDeniedError if the user may read none of them.
    """
    start, end = prefix_range((kind,))
    has_begun = False
    try:
        async for found in read(start, end):
            has_begun = True
            yield found
    except PermissionDeniedError:
        ask = getattr(store.outside, "_readable_prefixes", None)
        prefixes = [] if has_begun or ask is None else await ask(timeout)
        inside = (prefix for prefix in prefixes if start <= prefix < end)
        spans = [prefix_interval(prefix) for prefix in inside if not _PAST_NAME.search(prefix, len(start))]
        if not spans:
            raise
    else:
        return
    for span in spans:
        async for found in read(*span):
            yield found


async def names_in(
    store: Store, start: bytes, end: bytes, timeout: Timeout
) -> AsyncGenerator[tuple[str, bytes]]:
    """Yield the names of the models in [start, end), each with the first key after its rows."""
    while True:
        rows = await read_keys(store, start, end, _PAGE_KEYS, timeout)
        for row in rows.kvs:
            if row.key < start:  # another row of the last model
                continue
            kind, component, *_ = unpack(row.key)
            start = pack((kind, component)) + b"\xff"
            name = component
            if not isinstance(name, str):
                name = await _full_name(store, row.key, start, timeout)
            if name is not None:
                yield name, start
        if not rows.more:
            return


async def _full_name(store: Store, start: bytes, end: bytes, timeout: Timeout) -> str | None:
    """Return the full name from the first row that contains it."""
    while (rows := await store.range(start, end, limit=1, skip_count=True, timeout=timeout)).kvs:
        [row] = rows.kvs
        with suppress(msgspec.DecodeError, ValueError):
            _, name, *_ = msgspec.msgpack.decode(row.value, type=list)
            if isinstance(name, str):
                return name
        start = row.key + b"\x00"
    return None


async def map_in_batches(
    items: AsyncIterator[N], call: Callable[[N], Awaitable[T]]
) -> AsyncGenerator[tuple[N, T]]:
    """Yield each item with its result, in order. A batch's calls run together, and share requests."""
    async for batch in in_batches(items):
        for pair in zip(batch, await asyncio.gather(*map(call, batch)), strict=True):
            yield pair


async def in_batches(items: AsyncIterator[N]) -> AsyncGenerator[list[N]]:
    """Yield the items in lists, none of which is empty."""
    batch: list[N] = []
    async for item in items:
        batch.append(item)
        if len(batch) == _BATCH_ITEMS:
            yield batch
            batch = []
    if batch:
        yield batch


async def gather_in_batches(
    call: Callable[[N], Awaitable[T]], items: Sequence[N], size: int = _BATCH_ITEMS
) -> list[T]:
    """Return the result of `call` for each item, in order. The calls of each batch run concurrently."""
    results: list[T] = []
    for start in range(0, len(items), size):
        results += await asyncio.gather(*map(call, items[start : start + size]))
    return results


async def write_in_batches(call: Callable[[N], Awaitable[T]], items: Sequence[N], size: int) -> list[T]:
    """Like `gather_in_batches`, but an error waits for the rest of its batch, so no write follows it."""
    results: list[T] = []
    for start in range(0, len(items), size):
        for outcome in await asyncio.gather(*map(call, items[start : start + size]), return_exceptions=True):
            if isinstance(outcome, BaseException):
                raise outcome
            results.append(outcome)
    return results


async def as_async(items: Iterable[N]) -> AsyncIterator[N]:
    """Turn an iterable into an async iterator."""
    for item in items:
        yield item
