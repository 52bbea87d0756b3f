"""A process with three workers: for the first jobs of plain programs, for their children, and for typed jobs.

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

import msgspec

import raftstate
from raftstate.client.jobs.serving import Serving
from raftstate.models import AsyncQueue, AsyncWorker, Queue, Worker
from tests.models.queue.queues import queue_on
from tests.system.effects.faults import FaultyStore
from tests.system.effects.function import (
    RULES,
    WORKER_VARIABLE,
    children_queue,
    coroutine_function,
    plain_function,
)
from tests.system.effects.notes import Note, write_note
from tests.system.effects.programs import ASYNC_WAYS
from tests.system.effects.typed import definitions

GRACE_S = 40.0
_SIZES = {"threads": (24, 8), "tasks": (64, 16), "processes": (2, 1), "async-processes": (4, 1)}
"""How many first jobs, and how many children, a worker of the full size runs at once."""


class Setup(msgspec.Struct):
    """`file`: that of the worker's notes; its name is the worker's. `scale`: its share of the full size.

    `has_plain`, `has_typed`: whether there are such programs. Idle child processes would only cost time.
    """

    url: str
    way: str
    file: str
    seed: str
    ttl_s: float
    fault_rate: float
    scale: float
    has_plain: bool
    has_typed: bool

    def sizes(self) -> list[dict[str, int]]:
        argument = self.way.removeprefix("async-")
        return [{argument: math.ceil(size * self.scale)} for size in _SIZES[self.way]]

    def note(self, kind: str, detail: str = "") -> None:
        write_note(Path(self.file), Note(kind, detail=detail))


def _queues(setup: Setup, store: raftstate.AsyncClient) -> tuple[list[FaultyStore], list[AsyncQueue]]:
    names = (setup.way, children_queue(setup.way)) if setup.has_plain else ()
    stores = [FaultyStore(store, f"{setup.seed}/{name}", setup.note) for name in names]
    return stores, [queue_on(faulty, name, **RULES) for faulty, name in zip(stores, names, strict=True)]


def _typed_worker(
    setup: Setup, client: raftstate.Client | raftstate.AsyncClient, stores: list[FaultyStore]
) -> AsyncWorker:
    """Return one worker for all definitions of the way, and add its store to `stores`."""
    inner = client if isinstance(client, raftstate.AsyncClient) else client._async
    stores.append(faulty := FaultyStore(inner, f"{setup.seed}/typed", setup.note))
    serving = Serving(client, definitions(setup.way))
    serving.queues = [queue_on(faulty, each) for each in definitions(setup.way)]
    [size] = setup.sizes()[0].values()
    default = 8 if inner is client else 1
    pool = serving.pool(default, size, None) if "processes" in setup.way else serving.pool(size, None, None)
    return serving.worker(pool, setup.ttl_s, GRACE_S, until_empty=False)


def _begin_faults(setup: Setup, stores: list[FaultyStore]) -> None:
    for store in stores:
        store.rate = setup.fault_rate
    setup.note("ready")


def _work(setup: Setup) -> None:
    with raftstate.connect(setup.url) as store, ExitStack() as workers:
        stores, queues = _queues(setup, store._async)
        for inner, size in zip(queues, setup.sizes(), strict=False):
            queue = Queue(inner, store._run)
            workers.enter_context(queue.worker(plain_function, ttl=setup.ttl_s, grace=GRACE_S, **size))
        if setup.has_typed:
            workers.enter_context(Worker(_typed_worker(setup, store, stores), store._run))
        try:
            _begin_faults(setup, stores)
            while True:
                time.sleep(0.1)  # a signal that reaches another thread does not end a sleep
        finally:
            setup.note("stopping")


async def _work_async(setup: Setup) -> None:
    async with raftstate.connect_async(setup.url) as store, AsyncExitStack() as workers:
        stores, queues = _queues(setup, store)
        for queue, size in zip(queues, setup.sizes(), strict=False):
            worker = queue.worker(coroutine_function, ttl=setup.ttl_s, grace=GRACE_S, **size)
            await workers.enter_async_context(worker)
        if setup.has_typed:
            await workers.enter_async_context(_typed_worker(setup, store, stores))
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
