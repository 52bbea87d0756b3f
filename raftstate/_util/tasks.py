"""Keeps and ends background tasks. An event loop holds its tasks only weakly, so their owner must."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Iterable
from typing import Any, TypeVar

T = TypeVar("T")


class Tasks(set["asyncio.Task[Any]"]):
    """The running tasks of one owner. A task leaves the set when it ends."""

    def start(self, work: Coroutine[Any, Any, T], name: str | None = None) -> asyncio.Task[T]:
        """Run `work` in a task on the running loop."""
        return self.keep(asyncio.create_task(work, name=name))

    def keep(self, task: asyncio.Task[T]) -> asyncio.Task[T]:
        """Add a task, and return it."""
        self.add(task)
        task.add_done_callback(self.discard)
        return task

    def cancel(self) -> None:
        """Cancel all tasks, without waiting for their end."""
        for task in self:
            task.cancel()

    async def wait(self, timeout_s: float | None = None) -> None:
        """Wait until the present tasks have ended, or the time is over. Their errors are not raised."""
        if self:
            await asyncio.wait(self, timeout=timeout_s)

    async def stop(self) -> None:
        """Cancel all tasks, and wait for their end."""
        self.cancel()
        await self.wait()


async def cancel_all(tasks: Iterable[asyncio.Future[Any]]) -> None:
    """Cancel tasks whose outcomes nobody needs any more, and wait for their end."""
    tasks = list(tasks)
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


def mark_error_seen(task: asyncio.Task[object]) -> None:
    """Keep asyncio from logging a task's error. This is a callback for tasks whose waiters may be gone."""
    if not task.cancelled():
        task.exception()
