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


class _Writes:
    """The writes in flight to one namespace of a thread. `begun`: how many have begun so far."""

    def __init__(self) -> None:
        self.begun = 0
        self.unfinished: set[asyncio.Future[None]] = set()


class Unfinished:
    """The writes that one client has in flight. Use it only on the client's event loop."""

    def __init__(self) -> None:
        self._namespaces: WeakValueDictionary[Namespace, _Writes] = WeakValueDictionary()

    @contextmanager
    def storing(self, namespace: Namespace) -> Iterator[None]:
        """Within this block, something is being stored in a namespace."""
        writes = self._namespaces.setdefault(namespace, _Writes())
        writes.begun += 1
        done = asyncio.get_running_loop().create_future()
        writes.unfinished.add(done)
        try:
            yield
        finally:
            writes.unfinished.remove(done)
            done.set_result(None)

    async def finish(self, namespace: Namespace) -> bool:
        """Wait until nothing is being stored in a namespace. Return whether something was."""
        writes = self._namespaces.get(namespace)
        was_storing = writes is not None and bool(writes.unfinished)
        while writes is not None and writes.unfinished:
            await asyncio.wait(writes.unfinished)
        return was_storing

    async def read_when_idle(self, namespace: Namespace, read: Callable[[], Awaitable[T]]) -> T:
        """Call `read` until no write to the namespace has overlapped it, and return its result.

        LangGraph stores one step after the other, so the next write may begin only during the read.
        """
        writes = self._namespaces.setdefault(namespace, _Writes())
        while True:
            await self.finish(namespace)
            begun = writes.begun
            found = await read()
            if writes.begun == begun:
                return found


_by_client: WeakKeyDictionary[AsyncClient, Unfinished] = WeakKeyDictionary()
"""By client, since programs may make a saver for each request."""


def unfinished_of(client: AsyncClient) -> Unfinished:
    """Return the tracker of a client's writes."""
    return _by_client.setdefault(client, Unfinished())
