"""Lets the items of a list share their requests.

The code that reads one thing then serves a whole page, too. If it runs for all things at once, the page takes
only as many requests as one thing does.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Sequence
from functools import partial
from typing import Any

from raftstate._util.tasks import Tasks
from raftstate.errors import DataLossError, InvalidArgumentError, PermissionDeniedError
from raftstate.models.base.middleware import MiddlewareStore, send
from raftstate.models.base.store import SHORT_RANGE_ROWS, Row, Store, range_many
from raftstate.protocol.types import RangeResult

_OF_ONE_READ = DataLossError, InvalidArgumentError, PermissionDeniedError
"""The errors that one read of a batch can cause. They must not fail the others."""
_PLAIN_RANGE = {"limit", "keys_only", "skip_count", "timeout"}

_ReadMany = Callable[[Sequence[Any]], Awaitable[Sequence[Any]]]
_Batch = list[tuple[Any, asyncio.Future[Any]]]


def batched(store: Store) -> Store:
    """Return a store that merges the gets of one turn of the loop, and also its ranges.

    Nothing is cached, so reads stay linearizable.
    """
    return store if isinstance(store, _BatchedStore) else _BatchedStore(store)


class _BatchedStore(MiddlewareStore):
    def __init__(self, store: Store) -> None:
        super().__init__(store, lambda change, otherwise, timeout: send(store, change, timeout, otherwise))
        self._open: dict[Hashable, _Batch] = {}
        self._sending = Tasks()

    async def get(self, key: bytes, /, **named: Any) -> Row | None:
        """See `Store.get`."""
        [row] = await self.get_many([key], **named)
        return row

    async def get_many(self, keys: Sequence[bytes], /, **named: Any) -> list[Row | None]:
        """See `Store.get_many`."""
        rows: list[Row | None] = await self._join(self._get_all, keys, named) if keys else []
        return rows

    async def _get_all(self, lists: Sequence[Sequence[bytes]], **named: Any) -> list[list[Row | None]]:
        keys = [key for each in lists for key in each]
        if len(keys) == 1:
            return [[await self.inner.get(keys[0], **named)]]
        rows = iter(await self.inner.get_many(keys, **named))
        return [[next(rows) for _ in each] for each in lists]

    async def range(self, start: bytes, end: bytes, /, **named: Any) -> RangeResult:
        """See `Store.range`."""
        given = {name for name, value in named.items() if value is not None}
        if not named.get("skip_count") or not {"limit"} <= given <= _PLAIN_RANGE:
            return await self.inner.range(start, end, **named)
        page: RangeResult = await self._join(self._range_all, (start, end), named)
        return page

    async def _range_all(self, spans: Sequence[tuple[bytes, bytes]], **named: Any) -> list[RangeResult]:
        """Read the first rows of all ranges together. Most have no more; the others are read again."""
        if len(spans) == 1:
            return [await self.inner.range(*spans[0], **named)]
        limit = min(named["limit"], SHORT_RANGE_ROWS)
        keys_only = named.get("keys_only", False)
        pages = await range_many(
            self.inner, spans, limit=limit, keys_only=keys_only, timeout=named.get("timeout")
        )
        cut = [at for at, page in enumerate(pages) if page.more and limit < named["limit"]]
        whole = await asyncio.gather(*(self.inner.range(*spans[at], **named) for at in cut))
        for at, page in zip(cut, whole, strict=True):
            pages[at] = page
        return pages

    def _join(self, read: Callable[..., Any], wanted: object, named: dict[str, Any]) -> asyncio.Future[Any]:
        kind = read, frozenset(each for each in named.items() if each[1] is not None)
        if kind not in self._open:
            batch: _Batch = []
            self._open[kind] = batch
            sending = self._sending.start(self._send(kind, partial(read, **named)))
            sending.add_done_callback(lambda _: self._end(kind, batch))
        answer = asyncio.get_running_loop().create_future()
        self._open[kind].append((wanted, answer))
        return answer

    async def _send(self, kind: Hashable, read: _ReadMany) -> None:
        await _answer(read, self._open.pop(kind))

    def _end(self, kind: Hashable, batch: _Batch) -> None:
        """If a batch's task was cancelled, even before it began, nobody may wait for it."""
        if self._open.get(kind) is batch:
            del self._open[kind]
        for _, answer in batch:
            answer.cancel()


async def _answer(read: _ReadMany, batch: _Batch) -> None:
    try:
        results = await read([wanted for wanted, _ in batch])
    except Exception as error:  # noqa: BLE001 (each reader raises it)
        if isinstance(error, _OF_ONE_READ) and len(batch) > 1:
            await asyncio.gather(*(_answer(read, [each]) for each in batch))
        for _, answer in batch:
            if not answer.done():
                answer.set_exception(error)
    else:
        for (_, answer), result in zip(batch, results, strict=True):
            if not answer.done():
                answer.set_result(result)
