"""Background tasks and retries, with a count of the errors that a store gave them."""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine
from time import monotonic
from typing import Any, TypeVar

import grpc.aio

from raftstate import RaftstateError

STORE_ERRORS = RaftstateError, grpc.aio.AioRpcError, asyncio.InvalidStateError, EOFError
"""The last two come from a gRPC stream that has ended."""
T = TypeVar("T")


class Tasks:
    """The background work of a process."""

    def __init__(self) -> None:
        self._running: set[asyncio.Task[Any]] = set()
        self._errors: Counter[str] = Counter()
        self._bug: BaseException | None = None

    def spawn(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start a task. `take_errors` reports its failure."""
        task = asyncio.create_task(work)
        self._running.add(task)
        task.add_done_callback(self._on_done)
        return task

    async def retry(self, call: Callable[[], Awaitable[T]], pause_s: float = 0.5) -> T:
        """Repeat a call until the store answers it."""
        while True:
            try:
                return await call()
            except STORE_ERRORS as error:
                self._errors[describe(error)] += 1
                await asyncio.sleep(pause_s)

    def take_errors(self) -> Counter[str]:
        """Return the store's errors since the last call. Raises any other error that has ended a task."""
        if self._bug is not None:
            raise self._bug
        errors, self._errors = self._errors, Counter()
        return errors

    def cancel(self) -> None:
        """Cancel all tasks."""
        for task in self._running:
            task.cancel()

    def _on_done(self, task: asyncio.Task[Any]) -> None:
        self._running.discard(task)
        error = None if task.cancelled() else task.exception()
        if isinstance(error, STORE_ERRORS):
            self._errors[describe(error)] += 1
        elif error is not None:
            self._bug = error


def describe(error: BaseException) -> str:
    """Return an error as one line without its numbers, so that errors of one kind are equal."""
    return re.sub(r"\d[\d.:]*", "N", " ".join(repr(error).split()))[:200]


async def until(condition: Callable[[], bool], seconds: float) -> None:
    """Return when the condition holds, or the time has passed."""
    end_s = monotonic() + seconds
    while not condition() and monotonic() < end_s:  # noqa: ASYNC110 - the clients offer no event for it
        await asyncio.sleep(0.02)
