"""Decides when an open page is read again.

An open page is to cost a node less than 1 % of a core, however busy the store is. No node works longer on a
read than the read takes. So each read is paid for with a pause of `_REST` times its duration.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from typing import Any, TypeVar

from raftstate.client import WatchEvent
from raftstate.models.base.store import load_keys
from raftstate.ui.logins import Visitor
from raftstate.ui.spans import Span

T = TypeVar("T")
Read = Callable[[], Awaitable[T]]
Live = Callable[[Visitor, Read[Any], Any], AsyncGenerator[Any]]
"""Takes a visitor, a function that reads a view, and the view's arguments. Yields the view again and again.
"""
Patch = Callable[[Any, WatchEvent], Any]
"""Returns a view as it is after a change; None: it must be read again."""

_GAP_S = 1.0
_REST = 200
_PAUSE_S_MAX = 30.0
"""A read that took longer has mostly waited, for a leader or for a busy machine."""
_CREDIT_S = 120.0
"""A page that was quiet may skip so many seconds of pauses, and half of each. So it shows a burst sooner."""


def polled(every_s: float) -> Live:
    """Read a view every few seconds. This is for lists, where a watch would see too much."""

    async def again(_visitor: Visitor, read: Read[T], _arguments: object) -> AsyncGenerator[T]:
        pause_s = every_s
        while True:
            await asyncio.sleep(pause_s)
            view, rest_s = await timed(read)
            yield view
            pause_s = max(every_s, rest_s)

    return again


def watched(spans_of: Callable[[Visitor, Any], Sequence[Span]], patch: Patch | None = None) -> Live:
    """Read a view when one of its keys changes, unless `patch` can do without a read.

    The watches end with such a change, so a node sends nothing during the pause.
    """

    async def again(visitor: Visitor, read: Read[T], arguments: object) -> AsyncGenerator[T]:
        paid_until = 0.0
        await load_keys(visitor.store, None)
        watch = partial(visitor.client.watch, prev_kv=patch is not None)
        while True:
            async with AsyncExitStack() as stack:
                began = time.monotonic()  # making the watches is work for a node, too
                watches = [
                    await stack.enter_async_context(watch(start, range_end=end))
                    for span in spans_of(visitor, arguments)
                    for start, end in visitor.readable(span)
                ]
                view: T | None = await read()
                read_at, rest_s = time.monotonic(), _rest_s(began)
                paid_until = max(paid_until, read_at - _CREDIT_S) + rest_s
                while view is not None:
                    yield (shown := view)
                    while view is shown:
                        for event in await first_of([each.next() for each in watches]):
                            view = patch(view, event) if patch and view else None
            await asyncio.sleep(max(paid_until, read_at + max(_GAP_S, rest_s / 2)) - time.monotonic())

    return again


async def first_of(waits: Sequence[Awaitable[T]]) -> list[T]:
    """Return the results of those that end first, and cancel the others. Without any, wait for ever."""
    tasks: list[asyncio.Future[T]] = [*map(asyncio.ensure_future, waits), asyncio.Future()]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    return [task.result() for task in tasks if not task.cancelled()]


async def seldom(visitor: Visitor, read: Callable[[Visitor], Awaitable[T]], every_s: float) -> T:
    """Return what `read` has last returned for this visitor, unless it is time to call it again.

    A read goes on if its caller gives up, so that a slow one is ready for a later call.
    """

    async def kept() -> T:
        result, rest_s = await timed(lambda: read(visitor))
        if visitor.kept.get(read) == (0.0, task):
            visitor.kept[read] = time.monotonic() + max(every_s, rest_s), task
        return result

    task: asyncio.Task[T] | None
    due_at, task = visitor.kept.get(read, (0.0, None))
    if task is None or (task.done() and time.monotonic() >= due_at):
        task = asyncio.create_task(kept())
        # Nobody may wait for it any more. Its error is not lost: the next call reads again.
        task.add_done_callback(lambda done: done.cancelled() or done.exception())
        visitor.kept[read] = 0.0, task
    return await asyncio.shield(task)


async def timed(read: Read[T]) -> tuple[T, float]:
    """Return the result of a read, and the pause that pays for it."""
    began = time.monotonic()
    result = await read()
    return result, _rest_s(began)


def _rest_s(began: float) -> float:
    return min((time.monotonic() - began) * _REST, _PAUSE_S_MAX)
