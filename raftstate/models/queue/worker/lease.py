"""A worker's work under one lease: a runner for each of its queues."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

from raftstate.errors import RaftstateError
from raftstate.models.queue.stored.record import Rules
from raftstate.models.queue.stored.rows import JobRows, are_empty
from raftstate.models.queue.worker.places import Places
from raftstate.models.queue.worker.pools.pool import Pool
from raftstate.models.queue.worker.queue_loop import JobRunner


class Runners:
    """Works on queues until it is ended, or its lease is.

    Args:
        queues: each with the rules for its jobs.
        pool: runs the jobs.
        ttl_s: the time to live of the lease.
        chore: a background task of another model, which fires the timeouts of agents.
    """

    def __init__(
        self,
        queues: Sequence[tuple[JobRows, Rules]],
        pool: Pool,
        ttl_s: float,
        chore: Callable[[], Awaitable[None]],
    ) -> None:
        self._queues = [rows for rows, _ in queues]
        self._chore = chore
        self._lease = self._queues[0].store.lease(ttl_s)
        self._places = Places(pool)
        self.over: asyncio.Future[Exception | None] = asyncio.get_running_loop().create_future()
        """Gets the error after which the work can't continue; None: the queues are empty."""
        self.each = [JobRunner(*queue, self._places, self._lease, ttl_s, self.over) for queue in queues]

    async def begin(self, until_empty: bool) -> None:
        """Join the queues' workers, and begin to take jobs. Call `end` afterwards, even if this fails."""
        await self._lease.__aenter__()
        for runner in self.each:
            await runner.join()
        self._places.pool.on_change = self._wake
        first, *others = self.each
        first.begin((lambda: are_empty(self._queues)) if until_empty else None, self._chore)
        for runner in others:
            runner.begin(None)

    def _wake(self) -> None:
        self._places.wake()
        for runner in self.each:
            runner.wake()

    async def end(self, grace_s: float) -> None:
        """Take no more jobs, give those that run `grace_s` seconds, and put the rest back."""
        try:
            await asyncio.gather(*(runner.end(grace_s) for runner in self.each))
        finally:
            for runner in self.each:
                runner.cancel()
            with suppress(RaftstateError):  # without renewals, it ends by itself
                await self._lease.__aexit__(None, None, None)
