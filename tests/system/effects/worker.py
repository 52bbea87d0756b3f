"""A process with two workers: one for the first jobs of programs, and one for their children.

It reads a `Setup` from stdin, as a line of JSON. Its client has the default timeout. It runs until SIGTERM,
or until its stdin is closed.
"""

from __future__ import annotations

import asyncio
import math
import os
import sys
import threading
import time
from contextlib import AsyncExitStack, ExitStack
from pathlib import Path
from typing import Any

import msgspec

import raftstate
from raftstate.models import AsyncQueue, Queue
from tests.models.queue.queues import queue_on
from tests.system.effects.faults import FaultyStore
from tests.system.effects.function import WORKER_VARIABLE, children_queue, coroutine_function, plain_function
from tests.system.effects.notes import Note, write_note
from tests.system.effects.programs import ASYNC_WAYS

GRACE_S = 40.0
_RULES: dict[str, Any] = {"retries": 2, "wait": 0.02, "timeout": None, "keep": 86_400, "keep_dead": 86_400}
_SIZES = {"threads": (24, 8), "tasks": (64, 16), "processes": (2, 1), "async-processes": (4, 1)}
"""How many first jobs, and how many children, a worker of the full size runs at once."""


class Setup(msgspec.Struct):
    """`file`: that of the worker's notes; its name is the worker's. `scale`: its share of the full size."""

    url: str
    way: str
    file: str
    seed: str
    ttl_s: float
    fault_rate: float
    scale: float

    def sizes(self) -> list[dict[str, int]]:
        argument = self.way.removeprefix("async-")
        return [{argument: math.ceil(size * self.scale)} for size in _SIZES[self.way]]

    def note(self, kind: str, detail: str = "") -> None:
        write_note(Path(self.file), Note(kind, detail=detail))


def _queues(setup: Setup, store: raftstate.AsyncClient) -> tuple[list[FaultyStore], list[AsyncQueue]]:
    names = setup.way, children_queue(setup.way)
    stores = [FaultyStore(store, f"{setup.seed}/{name}", setup.note) for name in names]
    return stores, [queue_on(faulty, name, **_RULES) for faulty, name in zip(stores, names, strict=True)]


def _begin_faults(setup: Setup, stores: list[FaultyStore]) -> None:
    for store in stores:
        store.rate = setup.fault_rate
    setup.note("ready")


def _work(setup: Setup) -> None:
    with raftstate.connect(setup.url) as store, ExitStack() as workers:
        stores, queues = _queues(setup, store._async)
        for inner, size in zip(queues, setup.sizes(), strict=True):
            queue = Queue(inner, store._run)
            workers.enter_context(queue.worker(plain_function, ttl=setup.ttl_s, grace=GRACE_S, **size))
        try:
            _begin_faults(setup, stores)
            while True:
                time.sleep(0.1)  # a signal that reaches another thread does not end a sleep
        finally:
            setup.note("stopping")


async def _work_async(setup: Setup) -> None:
    async with raftstate.connect_async(setup.url) as store, AsyncExitStack() as workers:
        stores, queues = _queues(setup, store)
        for queue, size in zip(queues, setup.sizes(), strict=True):
            worker = queue.worker(coroutine_function, ttl=setup.ttl_s, grace=GRACE_S, **size)
            await workers.enter_async_context(worker)
        try:
            _begin_faults(setup, stores)
            await asyncio.Event().wait()
        finally:
            setup.note("stopping")


def _end_with_parent() -> None:
    os.read(0, 1)
    os._exit(1)


if __name__ == "__main__":
    given = msgspec.json.decode(sys.stdin.readline(), type=Setup)
    threading.Thread(target=_end_with_parent, daemon=True).start()
    os.environ[WORKER_VARIABLE] = Path(given.file).name
    if given.way in ASYNC_WAYS:
        asyncio.run(_work_async(given))
    else:
        _work(given)
