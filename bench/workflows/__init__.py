"""The systems that `bench.durable` measures. Each has a module whose `connect` yields a `Workflows`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from typing import NamedTuple, Protocol

STEPS = 10
AT_ONCE = 32
END = -1
"""The message that ends a conversation."""

RunJob = Callable[[int], Awaitable[int]]
"""Adds a job with this number, and returns its result: the number plus 1 for each step."""
Effect = Callable[[int], None]
"""A conversation's step calls this with its message, from any thread."""


class Conversation(NamedTuple):
    """A job that does one step for each message. `until_waiting` returns once it waits for the next."""

    send: Callable[[int], Awaitable[object]]
    until_waiting: Callable[[], Awaitable[object]]


class Workflows(Protocol):
    """A client and a worker in this process."""

    def jobs(self, steps: int) -> AbstractAsyncContextManager[RunJob]:
        """Run jobs of so many steps, up to `AT_ONCE` at a time."""
        ...

    def conversation(self, effect: Effect, backlog: int) -> AbstractAsyncContextManager[Conversation]:
        """Run a conversation that has been sent the messages `range(backlog)`."""
        ...

    async def count_requests(self, run_job: RunJob) -> int | None:
        """Run one job, and return the reads and writes of client and worker. None: they aren't counted."""
        ...
