"""Tracks a client's unfinished writes to LangGraph's threads.

When a run is stopped, its last step is often still being stored in the background. If the thread's next run
began without that step, it would be refused as one that has fallen behind.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import TypeVar
from weakref import WeakKeyDictionary, WeakValueDictionary

from raftstate.client import AsyncClient
from raftstate.integrations.langgraph.rows import Namespace

T = TypeVar("T")


class _Stores:
    """What is being stored in one place. `begun`: how many stores have begun."""

    def __init__(self) -> None:
        self.begun = 0
        self.unfinished: set[asyncio.Future[None]] = set()


class Unfinished:
    """What one client is still storing. Use it only on the client's event loop."""

    def __init__(self) -> None:
        self._places: WeakValueDictionary[Namespace, _Stores] = WeakValueDictionary()

    @contextmanager
    def storing(self, place: Namespace) -> Iterator[None]:
        """Within this block, something is being stored in a place."""
        stores = self._places.setdefault(place, _Stores())
        stores.begun += 1
        done = asyncio.get_running_loop().create_future()
        stores.unfinished.add(done)
        try:
            yield
        finally:
            stores.unfinished.remove(done)
            done.set_result(None)

    async def finish(self, place: Namespace) -> bool:
        """Wait until nothing is being stored in a place. Return whether something was."""
        stores = self._places.get(place)
        was_storing = stores is not None and bool(stores.unfinished)
        while stores is not None and stores.unfinished:
            await asyncio.wait(stores.unfinished)
        return was_storing

    async def settled(self, place: Namespace, read: Callable[[], Awaitable[T]]) -> T:
        """Return what `read` returns once nothing is stored in the place meanwhile.

        LangGraph stores one step after the other, so the next store may begin only during the read.
        """
        stores = self._places.setdefault(place, _Stores())
        while True:
            await self.finish(place)
            begun = stores.begun
            found = await read()
            if stores.begun == begun:
                return found


_of_clients: WeakKeyDictionary[AsyncClient, Unfinished] = WeakKeyDictionary()
"""By client, since programs may make a saver for each request."""


def unfinished_of(client: AsyncClient) -> Unfinished:
    """Return what a client is still storing."""
    return _of_clients.setdefault(client, Unfinished())
