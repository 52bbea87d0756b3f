"""Empties caches of decrypted data, so that what was deleted or forgotten does not stay in memory.

Each event loop has one timer for all its caches, and holds them weakly. So a program may make a cache for
each request, and leaves neither its contents nor a timer behind.
"""

from __future__ import annotations

import asyncio
from contextvars import Context
from typing import Protocol
from weakref import WeakKeyDictionary, WeakSet

IDLE_S = 300.0
"""How long a cache keeps an item that is not used. Another program may have deleted the item meanwhile."""
SWEEP_S = 60.0
"""Time between two checks for such items."""


class Cache(Protocol):
    """A cache of decrypted data."""

    def drop_idle(self, idle_s: float) -> None:
        """Drop the items that were not used for so long."""


_caches: WeakKeyDictionary[asyncio.AbstractEventLoop, WeakSet[Cache]] = WeakKeyDictionary()


def register(cache: Cache) -> None:
    """Let the running event loop sweep a cache, for as long as both exist."""
    loop = asyncio.get_running_loop()
    if loop not in _caches:
        _caches[loop] = WeakSet()
        # An empty context, because the timer would keep the caller's context variables alive.
        loop.call_later(SWEEP_S, _sweep, context=Context())
    _caches[loop].add(cache)


def drop_all() -> None:
    """Empty the caches of the running event loop."""
    for cache in _caches.get(asyncio.get_running_loop(), ()):
        cache.drop_idle(0)


def _sweep() -> None:
    loop = asyncio.get_running_loop()
    if not _caches[loop]:
        del _caches[loop]
        return
    loop.call_later(SWEEP_S, _sweep)
    for cache in _caches[loop]:
        cache.drop_idle(IDLE_S)
