"""A program that writes as fast as a cluster takes it, like an import. `overload` starts several.

    python -m chaos.live.bulk_writer KIND URL

It connects, and prints an empty line. It then writes from the first line on its stdin until stdin is closed,
and prints how many writes were acknowledged.
"""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Iterator
from itertools import count, islice
from typing import NamedTuple

from raftstate import AsyncClient, RaftstateError, connect_async

KEYS = 100_000
TIMEOUT_S = 60.0
RETRY_S = 0.1


class Bulk(NamedTuple):
    """What one program writes. `writes_max` protects the disk; None: no limit."""

    value_bytes: int
    at_once: int
    writes_max: int | None = None


KINDS = {"rows": Bulk(200, at_once=3_000), "uploads": Bulk(4 << 20, at_once=32, writes_max=80)}


class _Writer:
    def __init__(self, client: AsyncClient, bulk: Bulk) -> None:
        self._client = client
        self._value = os.urandom(bulk.value_bytes)
        self._numbers: Iterator[int] = islice(count(), bulk.writes_max)
        self.acknowledged = 0

    async def write(self) -> None:
        for number in self._numbers:
            try:
                await self._client.put(f"bulk/{number % KEYS}", self._value)
                self.acknowledged += 1
            except RaftstateError:  # an overloaded cluster may refuse it
                await asyncio.sleep(RETRY_S)


async def _main(kind: str, url: str) -> None:
    async with connect_async(url, timeout=TIMEOUT_S) as client:
        await client.put("bulk/first", b"")
        writer = _Writer(client, KINDS[kind])
        print(flush=True)
        await asyncio.to_thread(sys.stdin.readline)
        async with asyncio.TaskGroup() as writing:
            for _ in range(KINDS[kind].at_once):
                writing.create_task(writer.write())
            await asyncio.to_thread(sys.stdin.read)
            print(writer.acknowledged, flush=True)
            os._exit(0)  # a clean end would wait for thousands of writes


if __name__ == "__main__":
    asyncio.run(_main(*sys.argv[1:]))
