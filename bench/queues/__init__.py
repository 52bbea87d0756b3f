"""The job queues that can be measured. Each has a module that is a `System`."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple, Protocol

Data = dict[str, Any]
"""The data of a job."""
Function = Callable[[Data], None]
"""Does a job."""


class Server(NamedTuple):
    """A running system. `settings`: its configuration, for the report."""

    address: str
    address_for_workers: str
    settings: str


class Queue(Protocol):
    """A connection to a queue."""

    async def add(self, jobs: Iterable[Data], callers: int) -> None:
        """Add jobs. Each caller adds one at a time, and waits until it is on disk."""
        ...

    async def work(self, function: Function, tasks: int) -> None:
        """Run `tasks` jobs at a time, for ever."""
        ...

    async def count_done(self) -> int | None:
        """Return how many jobs have succeeded. None: the system does not keep them."""
        ...

    async def is_empty(self) -> bool:
        """Return whether the end of every job is recorded."""
        ...


class System(Protocol):
    """A module of this package."""

    def missing(self) -> str | None:
        """Return what is not installed, and how to install it. None: nothing is missing."""
        ...

    def serve(self, scratch: Path) -> AbstractContextManager[Server]:
        """Start a fresh, durable server with its files in `scratch`; stop it at the end."""
        ...

    def connect(self, address: str, at_once: int) -> AbstractAsyncContextManager[Queue]:
        """Connect to the server, for so many callers or jobs at a time."""
        ...


def system(name: str) -> System:
    """Return the module of a system."""
    module: System = import_module(f"bench.queues.{name.replace('-', '_')}")
    return module


async def add_in_tasks(add: Callable[[Data], Awaitable[object]], jobs: Iterable[Data], callers: int) -> None:
    """Do `Queue.add` with a task for each caller."""
    left = iter(jobs)

    async def call() -> None:
        for data in left:
            await add(data)

    await asyncio.gather(*(call() for _ in range(callers)))
