"""Keeps a long loop from blocking the event loop, which also renews leases and serves other calls."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from typing import TypeVar

T = TypeVar("T")

BLOCKING_S = 0.05
"""For how long a task may keep the event loop to itself."""
_TURNS = 20
"""How often the loop then turns. Another task needs several turns to send a request or read a reply."""


async def let_loop_turn() -> None:
    """Let other tasks run."""
    for _ in range(_TURNS):
        await asyncio.sleep(0)


async def paced(items: Iterable[T], pause: Callable[[], Awaitable[None]] = let_loop_turn) -> AsyncIterator[T]:
    """Yield items, with a pause whenever `BLOCKING_S` have passed."""
    due_s = time.monotonic() + BLOCKING_S
    for item in items:
        yield item
        if time.monotonic() >= due_s:
            await pause()
            due_s = time.monotonic() + BLOCKING_S
