"""Lets concurrent calls share one task for each member of an etcd, such as a login."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from raftstate._util.tasks import mark_error_seen
from raftstate.client.connection.errors import no_answer
from raftstate.errors import ClosedError


class SharedTasks:
    """Runs `work(address)`, at most once at a time for each address.

    The work goes on when its callers give up, so it needs a time limit of its own.
    """

    def __init__(self, work: Callable[[str], Coroutine[Any, Any, None]]) -> None:
        self._work = work
        self._tasks: dict[str, asyncio.Task[None]] = {}

    def is_running(self, address: str) -> bool:
        """Return whether the work for an address is under way."""
        return address in self._tasks and not self._tasks[address].done()

    def begin(self, address: str) -> None:
        """Begin the work, unless it is under way."""
        if not self.is_running(address):
            self._tasks[address] = asyncio.create_task(self._work(address), name="raftstate-etcd")
            self._tasks[address].add_done_callback(mark_error_seen)

    async def run(self, address: str, timeout_s: float) -> None:
        """Begin or join the work, and wait for it. Raises its errors, or `RpcFailure` after the timeout."""
        self.begin(address)
        task = self._tasks[address]
        await asyncio.wait([task], timeout=timeout_s)
        if not task.done():
            raise no_answer(address, timeout_s)
        if task.cancelled():
            raise ClosedError("the client was closed")
        task.result()

    async def close(self) -> None:
        """End all work. Tasks of another event loop have ended with it."""
        loop = asyncio.get_running_loop()
        running = [task for task in self._tasks.values() if task.get_loop() is loop and task.cancel()]
        if running:
            await asyncio.wait(running)
