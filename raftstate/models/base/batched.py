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
from raftstate.models.base.store import Row, Store, range_many
from raftstate.protocol.types import RangeResult

_ROWS_MAX = 16
"""Longer ranges are read by themselves, because an etcd puts a whole batch into one answer."""
_OF_ONE_READ = DataLossError, InvalidArgumentError, PermissionDeniedError
"""The errors that one read of a batch can cause. They must not fail the others."""

_ReadMany = Callable[[Sequence[Any]], Awaitable[Sequence[Any]]]
_Batch = list[tuple[Any, asyncio.Future[Any]]]


def batched(store: Store) -> Store:
    """Return a store that merges the gets of one turn of the loop, and also its short ranges.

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
        row: Row | None = await self._join("get", self.inner.get_many, key, named)
        return row

    async def range(self, start: bytes, end: bytes, /, **named: Any) -> RangeResult:
        """See `Store.range`."""
        options = {name: value for name, value in named.items() if value is not None}
        is_short = options.pop("skip_count", False) and options["limit"] <= _ROWS_MAX
        if not is_short or not options.keys() <= {"limit", "keys_only", "timeout"}:
            return await self.inner.range(start, end, **named)
        page: RangeResult = await self._join("range", partial(range_many, self.inner), (start, end), options)
        return page

    def _join(
        self, name: str, read: Callable[..., Any], wanted: object, named: dict[str, Any]
    ) -> asyncio.Future[Any]:
        kind = name, frozenset(each for each in named.items() if each[1] is not None)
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
