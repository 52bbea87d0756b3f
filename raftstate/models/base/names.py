"""Lists models by their names."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable
from contextlib import suppress
from typing import TypeVar

import msgspec

from raftstate.models.base.store import Store
from raftstate.models.base.tuples import pack, prefix_range, unpack

N = TypeVar("N")
T = TypeVar("T")

_PAGE_KEYS = 100
"""How many keys to read at once for their names. The next page begins behind the last name, since a model may
have millions of keys.
"""
_ASKED_TOGETHER = 50


async def names(store: Store, kind: str, *, timeout: float | None = None) -> AsyncIterator[str]:
    """Yield the names of all models of a kind, in key order.

    Long names are hashed in keys. Most rows contain the full name, but a claim's row does not. So a model
    with a long name that has only a claim is left out.
    """
    async for name, _ in names_in(store, *prefix_range((kind,)), timeout):
        yield name


async def names_in(
    store: Store, start: bytes, end: bytes, timeout: float | None
) -> AsyncGenerator[tuple[str, bytes]]:
    """Yield the names of the models in [start, end), each with the first key behind its rows."""
    while True:
        rows = await store.range(
            start, end, limit=_PAGE_KEYS, keys_only=True, skip_count=True, timeout=timeout
        )
        for row in rows.kvs:
            if row.key < start:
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


async def _full_name(store: Store, start: bytes, end: bytes, timeout: float | None) -> str | None:
    """Return the full name from the first row that contains it."""
    while (rows := await store.range(start, end, limit=1, skip_count=True, timeout=timeout)).kvs:
        [row] = rows.kvs
        with suppress(msgspec.DecodeError, ValueError):
            _, name, *_ = msgspec.msgpack.decode(row.value, type=list)
            if isinstance(name, str):
                return name
        start = row.key + b"\x00"
    return None


async def asked(named: AsyncIterator[N], ask: Callable[[N], Awaitable[T]]) -> AsyncGenerator[tuple[N, T]]:
    """Yield each name with the result of `ask`, in order. Several are asked at once, to share requests."""
    is_over = False
    while not is_over:
        some: list[N] = []
        while len(some) < _ASKED_TOGETHER and (name := await anext(named, None)) is not None:
            some.append(name)
        is_over = len(some) < _ASKED_TOGETHER
        for pair in zip(some, await asyncio.gather(*map(ask, some)), strict=True):
            yield pair


async def each_of(items: Iterable[N]) -> AsyncIterator[N]:
    """Yield items that are at hand, for `asked`."""
    for item in items:
        yield item
