"""Merges the requests that are ready at the same time: changes into one transaction, and reads into one read.

Each transaction costs every node some work, whatever it changes. Changes that touch no common key can share
one, and the result is the same as committing them one after the other, except that they get the same
revision. If the store refuses the shared transaction, each change is tried alone. So no change fails because
of another.

With merged reads, the code that reads one object serves a whole page of a list, too. If it runs for all
objects at once, the page takes only as many requests as one object does.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Awaitable, Callable, Hashable, Sequence
from functools import partial
from typing import Any

from typing_extensions import override

from raftstate._util.tasks import Tasks
from raftstate.errors import (
    DataLossError,
    DeadlineError,
    IndefiniteError,
    InvalidArgumentError,
    NoLeaderError,
    PermissionDeniedError,
    RaftstateError,
)
from raftstate.models.base.change import Change
from raftstate.models.base.middleware import MiddlewareStore, send
from raftstate.models.base.store import SHORT_RANGE_ROWS, Row, Store, range_many
from raftstate.protocol.compare import Compare, covers_any
from raftstate.protocol.operations import Delete, Put
from raftstate.protocol.types import RangeResult

Commit = Callable[[Change], Awaitable[int]]
"""Applies a change, and returns its revision; 0: it was refused."""
_Range = tuple[bytes, bytes]

ITEMS_MAX = 120
"""The maximum number of operations, and of compares, in a shared transaction. etcd allows 126 of each."""
BYTES_MAX = 256 << 10
WAIT_S = 0.1
"""The longest time that a change waits for others. A busy store is slow, but gains most from merging."""
_ALONE = -1
"""In place of a revision: nothing was applied, and the change must be tried alone."""
_OF_ONE_READ = DataLossError, InvalidArgumentError, PermissionDeniedError
"""The errors that one read of a batch can cause. They must not fail the others."""
_PLAIN_RANGE = {"limit", "keys_only", "skip_count", "timeout"}

_ReadMany = Callable[[Sequence[Any]], Awaitable[Sequence[Any]]]
_Batch = list[tuple[Any, asyncio.Future[Any]]]


class _Group:
    """Changes that share a transaction, each with the future of its revision."""

    def __init__(self) -> None:
        self.changes: dict[asyncio.Future[int], Change] = {}
        self.timer: asyncio.Handle | None = None
        self.is_due = False
        self.sending: asyncio.Task[None] | None = None
        self._compared: set[bytes] = set()
        self._ranges: set[_Range] = set()
        """The compared ranges."""
        self._written: set[bytes] = set()
        self._compares = 0
        self._size_bytes = 0

    def admit(self, change: Change) -> bool:
        """Return whether a change can join the group. If so, record its keys and its size."""
        compared = {each.key for each in change.compares}
        ranges = {(each.key, each.range_end) for each in change.compares if each.range_end} - self._ranges
        written = {each.key for each in change.operations}
        compares = self._compares + len(change.compares)
        size_bytes = self._size_bytes + sum(each.size_bytes for each in change.operations)
        if self.changes and (
            max(compares, len(self._written) + len(written)) > ITEMS_MAX
            or size_bytes > BYTES_MAX
            or not self._written.isdisjoint(compared | written)
            or not self._compared.isdisjoint(written)
            or covers_any(ranges, self._written)
            or covers_any(self._ranges, written)
        ):
            return False
        self._ranges |= ranges
        self._compared |= compared
        self._written |= written
        self._compares = compares
        self._size_bytes = size_bytes
        return True

    def merged(self) -> Change:
        """Return all changes as one. A compare that several of them have is included once."""
        changes = self.changes.values()
        compares: dict[Compare, None] = {each: None for change in changes for each in change.compares}
        return Change(tuple(compares), tuple(each for change in changes for each in change.operations))


class Merger:
    """Merges the commits of the tasks on one event loop. `commit`: sends a transaction."""

    def __init__(self, commit: Commit) -> None:
        self._commit = commit
        self._loop = asyncio.get_running_loop()
        self._context = contextvars.copy_context()
        """A shared transaction must not run in the context of one caller, which may name an owner."""
        self._open = _Group()
        self._sending: set[asyncio.Task[None]] = set()

    async def commit(self, change: Change, *, may_wait: bool = False) -> int:
        """Apply a change, and return its revision; 0: it was refused. Raises the store's errors.

        It is sent with the other changes of this iteration of the event loop. With `may_wait`, it is held
        until a change without `may_wait` comes, `flush` is called, or `WAIT_S` has passed.
        """
        if not _writes_single_keys(change):
            self.flush()
            return await self._commit(change)
        if not self._open.admit(change):
            self.flush()
            self._open.admit(change)
        group = self._open
        outcome = self._loop.create_future()
        group.changes[outcome] = change
        if not may_wait and not group.is_due:
            self._set_timer(self._loop.call_soon(self.flush))
            group.is_due = True
        elif group.timer is None:
            self._set_timer(self._loop.call_later(WAIT_S, self.flush))
        try:
            revision: int = await outcome
        except asyncio.CancelledError:
            if group.sending is not None and all(each.done() for each in group.changes):
                group.sending.cancel()
            raise
        return await self._commit(change) if revision == _ALONE else revision

    def flush(self) -> None:
        """Send the changes that wait."""
        self._set_timer(None)
        group, self._open = self._open, _Group()
        if group.changes:
            task = self._loop.create_task(self._send(group), context=self._context.copy())
            group.sending = task
            self._sending.add(task)
            task.add_done_callback(partial(self._finish_group, group))

    async def settle(self) -> None:
        """Wait for the transactions that were sent. One goes on if only some of its callers are cancelled."""
        if self._sending:
            await asyncio.wait(self._sending)

    def _set_timer(self, timer: asyncio.Handle | None) -> None:
        if self._open.timer is not None:
            self._open.timer.cancel()
        self._open.timer = timer

    async def _send(self, group: _Group) -> None:
        group.changes = {outcome: change for outcome, change in group.changes.items() if not outcome.done()}
        if not group.changes:
            return
        is_shared = len(group.changes) > 1
        try:
            revision = await self._commit(group.merged())
        except (IndefiniteError, DeadlineError, NoLeaderError):
            raise  # no single change is the cause
        except RaftstateError:
            if not is_shared:
                raise
            revision = 0
        for outcome in group.changes:
            if not outcome.done():
                outcome.set_result(_ALONE if is_shared and not revision else revision)

    def _finish_group(self, group: _Group, task: asyncio.Task[None]) -> None:
        self._sending.discard(task)
        error = None if task.cancelled() else task.exception()
        for outcome in group.changes:
            if error is None:
                outcome.cancel()  # no effect once it has its result
            elif not outcome.done():
                outcome.set_exception(error)


def _writes_single_keys(change: Change) -> bool:
    """Return whether a change only puts and deletes single keys."""
    return all(
        type(each) is Put or (type(each) is Delete and not each.range_end) for each in change.operations
    )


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

    @override
    async def get(self, key: bytes, /, **named: Any) -> Row | None:
        [row] = await self.get_many([key], **named)
        return row

    @override
    async def get_many(self, keys: Sequence[bytes], /, **named: Any) -> list[Row | None]:
        rows: list[Row | None] = await self._join(self._get_all, keys, named) if keys else []
        return rows

    async def _get_all(self, lists: Sequence[Sequence[bytes]], **named: Any) -> list[list[Row | None]]:
        keys = [key for each in lists for key in each]
        if len(keys) == 1:
            return [[await self.inner.get(keys[0], **named)]]
        rows = iter(await self.inner.get_many(keys, **named))
        return [[next(rows) for _ in each] for each in lists]

    @override
    async def range(self, start: bytes, end: bytes, /, **named: Any) -> RangeResult:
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
