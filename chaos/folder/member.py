"""A process that writes, watches, holds a lock and works jobs, until it is killed or told to close.

It appends what it sees to a file of its own, with one system call for each note, so a kill loses none. Times
are those of the monotonic clock, which all processes of a machine share.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import random
import signal
import time
from collections.abc import Callable

import msgspec

from raftstate import AsyncClient, DeadlineError, Put, connect_async
from raftstate.models import AsyncJob

WRITES, LOCK, QUEUE = "writes/", "lock", "jobs"
CLOSE = signal.SIGUSR1
"""Tells a member to close. It must be blocked when the member starts. SIGTERM would reach the job worker."""
TTL_S = 3.0
"""Of locks and claims. It is longer than the time between two kills, so each lease outlives some hosts."""
TIMEOUT_S = 30.0
"""Long, so that a busy machine shows as a wait in the report, and not as an error."""
THINK_S = 0.05
WORK_S = 0.2
"""The length of a job: long enough that some kills interrupt one."""
PADDINGS = ("",) * 9 + ("x" * 2_000,)
"""Every tenth key is long."""


class Note(msgspec.Struct, tag=True):
    """Something that a member saw."""

    member: int
    at_ns: int


class Wrote(Note):
    """A put was acknowledged. Each key is written once."""

    key: str
    revision: int
    began_ns: int


class Watching(Note):
    """The member's watch begins at a revision."""

    revision: int


class Saw(Note):
    """The watch delivered a change."""

    key: str
    revision: int


class Held(Note):
    """The member is between acquiring and releasing the lock."""

    token: int


class Added(Note):
    """A job was acknowledged."""

    job: str


class Ran(Note):
    """An attempt at a job began. If it ends, its result is its token."""

    job: str
    token: int


class Failed(Note):
    """A call raised an error, or the process ended by itself."""

    error: str


AnyNote = Wrote | Watching | Saw | Held | Added | Ran | Failed


class Member:
    """`append` adds a note to the member's file."""

    def __init__(self, number: int, append: Callable[[Note], object], seed: int) -> None:
        self._number = number
        self._append = append
        self._random = random.Random(f"{seed}/{number}")
        self._names = (
            f"{padding}{number}/{count}" for count, padding in enumerate(itertools.cycle(PADDINGS))
        )
        self._seen = 0

    def note(self, kind: type[Note], **fields: object) -> None:
        """Append a note to the file."""
        self._append(kind(self._number, time.monotonic_ns(), **fields))

    async def run(self, url: str, parent: int) -> None:
        """Work until the signal `CLOSE` comes, or the process `parent` is gone. Raises at the first error."""
        closing = asyncio.Event()
        asyncio.get_running_loop().add_signal_handler(CLOSE, closing.set)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [CLOSE])
        async with (
            connect_async(url, timeout=TIMEOUT_S) as store,
            store.queue(QUEUE, retries=1_000, wait=0).worker(self._work, tasks=2, ttl=TTL_S),
            asyncio.TaskGroup() as group,
        ):
            last = await self._write(store)
            loops = (self._watch(store, last), self._hold_lock(store), self._add_jobs(store))
            tasks = [group.create_task(loop) for loop in loops]
            while not closing.is_set() and os.getppid() == parent:
                await asyncio.sleep(self._random.uniform(0, 2 * THINK_S))
                last = await self._write(store)
            # A watch that has fallen silent has no gap, so it would pass without this.
            end_s = time.monotonic() + TIMEOUT_S
            while self._seen < last:
                if time.monotonic() > end_s:
                    raise TimeoutError(f"the watch stopped at revision {self._seen}, before {last}")
                await asyncio.sleep(THINK_S)
            for task in tasks:
                task.cancel()

    async def _write(self, store: AsyncClient) -> int:
        key, began_ns = WRITES + next(self._names), time.monotonic_ns()
        revision = (await store.put(key, b"")).revision
        self.note(Wrote, key=key, revision=revision, began_ns=began_ns)
        return revision

    async def _watch(self, store: AsyncClient, revision: int) -> None:
        self.note(Watching, revision=revision)
        async with store.watch(prefix=WRITES, start_revision=revision) as watch:
            async for event in watch:
                self._seen = event.revision
                self.note(Saw, key=event.key.decode(), revision=event.revision)

    async def _hold_lock(self, store: AsyncClient) -> None:
        """Take the lock whenever it is free. In a line for it, most members would die before their turn."""
        while True:
            await asyncio.sleep(self._random.uniform(0, 20 * THINK_S))
            lock = store.lock(LOCK, ttl=TTL_S)
            try:
                await lock.acquire(timeout=0)
            except DeadlineError:
                continue
            self.note(Held, token=lock.token)
            for _ in range(3):
                await asyncio.sleep(THINK_S)
                guarded = await store.txn().when(lock.held()).then(Put("guarded", b"")).commit()
                self.note(Held, token=lock.token)
                if not guarded.succeeded:
                    raise RuntimeError(f"the store refused a write under the lock's token {lock.token}")
            await lock.release()

    async def _add_jobs(self, store: AsyncClient) -> None:
        while True:
            job = await store.queue(QUEUE).add(None, id=next(self._names))
            self.note(Added, job=job.id)
            await asyncio.sleep(self._random.uniform(0, 10 * WORK_S))

    async def _work(self, job: AsyncJob) -> int:
        self.note(Ran, job=job.id, token=job.token)
        await asyncio.sleep(WORK_S)
        return job.token
