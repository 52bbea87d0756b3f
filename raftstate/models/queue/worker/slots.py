"""Shares the capacity of a worker's pool among its queues. Each running job takes one slot.

The worker has one runner for each queue. The runners take turns at claiming the free slots.
"""

from __future__ import annotations

import asyncio

from raftstate.models.queue.job import AsyncJob
from raftstate.models.queue.worker.pools.pool import Pool


class RunningJob:
    """A job that runs here, in `task`."""

    task: asyncio.Task[None]

    def __init__(self, job: AsyncJob) -> None:
        self.job = job
        self.may_interrupt = True
        """False once it was interrupted, or its function and its steps have ended."""

    def stop(self) -> None:
        """Interrupt the function, unless it has ended."""
        self.job.is_stopped = True
        if self.may_interrupt:
            self.may_interrupt = False
            self.task.cancel()


class Slots:
    """Counts the tries under one lease, and keeps a line of the runners that want more.

    Only the first runner in the line may claim jobs, so two never take the same slot. A runner is known by
    the event that wakes it.
    """

    def __init__(self, pool: Pool) -> None:
        self.pool = pool
        self.tries: set[RunningJob] = set()
        self.only_to_record: set[RunningJob] = set()
        """The tries that only have their result left to store. Their slots count as free."""
        self._line: list[asyncio.Event] = []

    def room(self, runner: asyncio.Event) -> int:
        """Join the line, and return how many jobs this runner may claim now."""
        if runner not in self._line:
            self._line.append(runner)
        size = self.pool.size
        tries = self.tries
        if self._line[0] is not runner:
            return 0
        if size > 1 and any(not each.job._record.is_shared for each in tries):
            return 0  # a job must run alone; see `outcomes`
        return min(self.pool.idle, size - len(tries) + min(len(self.only_to_record), size))

    def end_turn(self, runner: asyncio.Event) -> None:
        """Leave the line."""
        if runner in self._line:
            self._line.remove(runner)
            self.wake()

    def wake(self) -> None:
        """Tell the first runner that there may be room."""
        if self._line:
            self._line[0].set()

    def forget(self, ended: RunningJob) -> None:
        """Free the slot of a try."""
        self.tries.discard(ended)
        self.only_to_record.discard(ended)
        self.wake()
