"""Typical user programs that run next to the load: counters, and work under locks."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable

from chaos.history import Recorder
from raftstate.client import AsyncClient, AsyncLock, Put, where
from raftstate.errors import IndefiniteError, RaftstateError

WORKERS = 3
"""Number of workers of each kind. They share a counter and a lock."""
THINK_S = 0.05
TRIES = 20
"""Attempts for one addition, since others add at the same time."""
TTL_S = 1.0
"""Time to live of the locks. It is shorter than most faults, so that locks get lost."""
ACQUIRE_TIMEOUT_S = 10.0
COUNTER, LOCK = "counter", "lock"


class Programs:
    """`counts` and `locks` have the recorded operations, for the models `counter` and `lock`."""

    def __init__(self, client: AsyncClient, now_ns: Callable[[], int], seed: int, rate: float = 1.0) -> None:
        self._think_s = THINK_S / rate
        self._client = client
        self._now_ns = now_ns
        self._random = random.Random(f"{seed}/programs")
        self.counts = Recorder()
        self.locks = Recorder()
        self._stopping = False
        self._workers: list[asyncio.Task[None]] = []

    def start(self) -> None:
        """Start the workers."""
        self._workers = [
            asyncio.create_task(self._repeat(work, process))
            for process in range(WORKERS)
            for work in (self._count, self._work_under_lock)
        ]

    async def stop(self) -> None:
        """Let each worker finish its current operation."""
        self._stopping = True
        await asyncio.gather(*self._workers)

    async def _repeat(self, work: Callable[[int], Awaitable[None]], process: int) -> None:
        while not self._stopping:
            await work(process)
            await asyncio.sleep(self._random.expovariate(1 / self._think_s))

    async def _count(self, process: int) -> None:
        """Read the counter, then add one to it."""
        reading = self.counts.invoke(process, "read", COUNTER, None, self._now_ns())
        try:
            pair = await self._client.get(COUNTER)
        except RaftstateError:
            self.counts.end(reading, "fail", self._now_ns())
            return
        self.counts.end(reading, "ok", self._now_ns(), int(pair.value) if pair else 0)
        adding = self.counts.invoke(process, "add", COUNTER, 1, self._now_ns())
        try:
            self.counts.end(adding, "ok" if await self._add() else "fail", self._now_ns())
        except IndefiniteError:
            self.counts.end(adding, "info", self._now_ns())
        except RaftstateError:
            self.counts.end(adding, "fail", self._now_ns())

    async def _add(self) -> bool:
        """Add one; return False if others were always faster."""
        for _ in range(TRIES):
            pair = await self._client.get(COUNTER)
            old = int(pair.value) if pair else 0
            compare = where(COUNTER).mod_revision == (pair.mod_revision if pair else 0)
            if (
                await self._client.txn().when(compare).then(Put(COUNTER, b"%d" % (old + 1))).commit()
            ).succeeded:
                return True
        return False

    async def _work_under_lock(self, process: int) -> None:
        """Take the lock, write a few times while it is held, and release it."""
        lock = self._client.lock(LOCK, ttl=TTL_S)
        acquiring = self.locks.invoke(process, "acquire", LOCK, None, self._now_ns())
        try:
            await lock.acquire(ACQUIRE_TIMEOUT_S)
        except RaftstateError:
            self.locks.end(acquiring, "fail", self._now_ns())
            return
        self.locks.end(acquiring, "ok", self._now_ns(), lock.token)
        for _ in range(3):
            await self._write_under(lock, process)
        token = lock.token
        releasing = self.locks.invoke(process, "release", LOCK, token, self._now_ns())
        try:
            await lock.release()
            self.locks.end(releasing, "ok", self._now_ns())
        except RaftstateError:
            self.locks.end(releasing, "info", self._now_ns())

    async def _write_under(self, lock: AsyncLock, process: int) -> None:
        token = lock.token
        writing = self.locks.invoke(process, "guard", LOCK, token, self._now_ns())
        try:
            done = await self._client.txn().when(lock.held()).then(Put("guarded", b"%d" % token)).commit()
            self.locks.end(writing, "ok" if done.succeeded else "fail", self._now_ns())
        except RaftstateError:
            self.locks.end(writing, "info", self._now_ns())
