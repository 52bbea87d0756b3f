"""A client process with many watches that records their events. `watch_load.py` starts and reads it.

    python -m tests.system.processes.watch_client URL WATCHES PREFIXES UNREAD

It prints a line when all watches exist. When each watch has seen the last key of its prefix, it prints the
(watch, revision, serial) of all events as a line of JSON.
"""

from __future__ import annotations

import asyncio
import gc
import json
import sys
from contextlib import AsyncExitStack

import uvloop

from raftstate import AsyncWatch, connect_async
from tests.system.processes.watch_load import LAST, prefix_of, serial_of


async def read(watch: AsyncWatch, number: int, events: list[tuple[int, int, int]]) -> None:
    """Record every event of a watch until the last one."""
    async for event in watch:
        events.append((number, event.revision, serial_of(event.value)))
        if event.key.endswith(LAST):
            return


async def run(url: str, watches: int, prefixes: int, unread: int) -> None:
    """Open all watches, and read some of them to their end: all but the `unread` ones."""
    events: list[tuple[int, int, int]] = []
    async with connect_async(url, timeout=30) as client, AsyncExitStack() as stack:
        every = [client.watch(prefix=prefix_of(number % prefixes)) for number in range(watches + unread)]
        await asyncio.gather(*(stack.enter_async_context(watch) for watch in every))
        gc.freeze()
        print("ready", flush=True)
        async with asyncio.TaskGroup() as readers:
            for number, watch in enumerate(every[:watches]):
                readers.create_task(read(watch, number, events))
        print(json.dumps(events), flush=True)


if __name__ == "__main__":
    uvloop.run(run(sys.argv[1], *map(int, sys.argv[2:])))
