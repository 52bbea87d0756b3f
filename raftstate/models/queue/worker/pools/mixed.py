"""The pool of an asyncio worker that has plain functions, too."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import copy_context

from raftstate.models.base.failures import Failure
from raftstate.models.queue.job import AsyncJob
from raftstate.models.queue.worker.pools.pool import Calls, OnLateResult, TaskPool
from raftstate.models.queue.worker.pools.threads import ThreadPool


class MixedPool(ThreadPool):
    """Calls plain functions on threads, and coroutine functions and the hooks on the event loop."""

    def __init__(self, calls: Calls, size: int, for_threads: Callable[[AsyncJob], object]) -> None:
        super().__init__(Calls(calls.function, None, None, None), size, for_threads, copy_context())
        self._tasks = TaskPool(calls, size)
        self.has_on_end = self._tasks.has_on_end

    async def start(self) -> None:
        """See `Pool.start`."""
        await self._tasks.start()
        await super().start()

    async def call(
        self, job: AsyncJob, late: OnLateResult | None, *, has_ended: bool = False
    ) -> bytes | Failure:
        """See `Pool.call`."""
        if has_ended or self._calls.is_async(job.queue):
            return await self._tasks.call(job, late, has_ended=has_ended)
        return await super().call(job, late)

    async def _stop(self) -> None:
        await super()._stop()
        await self._tasks.close()
