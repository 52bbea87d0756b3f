"""A lock for objects that outlive an event loop."""

from __future__ import annotations

import asyncio


class LoopLock:
    """`async with lock.here()`: an `asyncio.Lock` that begins anew on each event loop.

    A program may keep a conversation in a global, and use it in one `asyncio.run` after the other, or in a
    forked child. A plain lock would stay bound to the first loop, or stay held by a task that is gone.
    """

    _current: tuple[asyncio.AbstractEventLoop, asyncio.Lock] | None = None

    def here(self) -> asyncio.Lock:
        """Return the lock for the running loop."""
        current = self._current
        loop = asyncio.get_running_loop()
        lock_loop, lock = current or (None, None)
        if lock is None or lock_loop is not loop:
            lock = asyncio.Lock()
            self._current = loop, lock
        return lock
