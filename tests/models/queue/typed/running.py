"""What the tests of typed jobs share."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest

import raftstate
from raftstate.testing import JobDriver
from tests.models.queue.typed import shop
from tests.models.queue.typed.shop import APPROVAL, Order

DAY = timedelta(days=1)
A, B = raftstate.Topic("a", int), raftstate.Topic("b", int)


async def run(store: raftstate.AsyncClient, *definitions: raftstate.Definition, skip: Any = math.inf) -> None:
    await JobDriver().run_async(store, *definitions, skip=skip)


async def failure_of(store: raftstate.AsyncClient, function: Callable[..., Any], *others: Any) -> str:
    """Run a function that takes no data as a job without retries, and return its error."""
    definition = raftstate.job(retries=0)(function)
    job = await store.queue(definition).add()
    await run(store, definition, *others)
    await job.refresh()
    if job.status != "dead":
        pytest.fail(f"the job is {job.status}")
    return job.error


async def told(job: raftstate.AsyncJob, after: str | None = None) -> list[tuple[str, str, Any]]:
    """Return the stream of a job that has ended. The tokens of a step are joined."""
    found: list[tuple[str, str, Any]] = []
    async for event in job.events(after=after):
        if event.kind == "token" and found and found[-1][:2] == ("token", event.source):
            found[-1] = "token", event.source, found[-1][2] + event.data
        else:
            found.append((event.kind, event.source, event.data.status if event.kind == "end" else event.data))
    return found


async def finished(store, definition, *others):
    job = await store.queue(definition).add()
    await run(store, definition, *others)
    await job.refresh()
    return job


async def kinds_of(job):
    return {event.kind for event in await job.timeline(limit=1_000)}


class Flaky:
    """Steps that note their calls. Each name in `failing` fails once."""

    def __init__(self, *failing):
        self.failing, self.calls = set(failing), Counter()

    def __call__(self, name: str) -> str:
        self.calls[name] += 1
        if name in self.failing:
            self.failing.remove(name)
            raise ConnectionError(name)
        return name


ORDER_TOLD = [
    ("packing", "", {"items": ["book"], "price": "9.90"}),
    ("reset", "pack[0]/talk", None),
    ("token", "pack[0]/talk", "packing a book "),
    ("reset", "thanks", None),
    ("token", "thanks", "thank you "),
    ("question", "", {"name": "approval", "topic": "approval", "question": "Ship it?"}),
    ("answered", "", {"name": "approval", "timed_out": False}),
    ("end", "", "done"),
]


async def finished_order(store, **options):
    job = await store.queue(shop.order).add(Order(("book",)), **options)
    await run(store, shop.order, shop.pack)
    await job.send(APPROVAL, True)
    await run(store, shop.order, shop.pack)
    return job
