"""The places of a worker's pool, which all its queues share. They take turns at the free ones."""

from __future__ import annotations

import asyncio

from raftstate.models.queue.pools.pool import Pool
from raftstate.models.queue.running import RunningJob


class Places:
    """Counts the tries under one lease, and keeps a line of the runners that want more.

    Only the first runner in the line may claim jobs, so two never take the same place. A runner is known by
    the event that wakes it.
    """

    def __init__(self, pool: Pool) -> None:
        self.pool = pool
        self.tries: set[RunningJob] = set()
        self.only_to_record: set[RunningJob] = set()
        """The tries that are done, and have made room for the next jobs."""
        self._line: list[asyncio.Event] = []

    def room(self, runner: asyncio.Event) -> int:
        """Join the line, and return how many jobs this runner may claim now."""
        if runner not in self._line:
            self._line.append(runner)
        size, tries = self.pool.size, self.tries
        if self._line[0] is not runner or (size > 1 and any(not it.job._record.is_shared for it in tries)):
            return 0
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
        """Free the place of a try."""
        self.tries.discard(ended)
        self.only_to_record.discard(ended)
        self.wake()
