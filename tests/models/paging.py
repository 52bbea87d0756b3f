"""Changes a list of jobs between two of its pages."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from raftstate.models import AsyncJob
from raftstate.models.base.scan import ListReader
from tests.models.queue.settling import DAY


def after_first_page(
    monkeypatch: pytest.MonkeyPatch, change: Callable[[], Awaitable[Any]], rows: int = 1
) -> None:
    """Make a change as soon as a list has read a page with at least so many rows."""
    read, changes = ListReader.page, [change]

    async def page(*arguments: Any, **named: Any) -> Any:
        found = await read(*arguments, **named)
        if changes and len(found.kvs) >= rows:
            await changes.pop()()
        return found

    monkeypatch.setattr(ListReader, "page", page)


async def three_jobs(store: Any) -> tuple[Any, AsyncJob, AsyncJob, AsyncJob]:
    """Return a queue with a job in each of three lists, and these jobs."""
    queue = store.queue("q")
    ready, delayed = await queue.add(id="ready"), await queue.add(id="delayed", delay=DAY)
    cancelled = await queue.add(id="cancelled")
    await cancelled.cancel()
    return queue, ready, delayed, cancelled
