"""A process with services. Arguments: the URL, its file for notes, and the numbers of its services.

Each service has a client with default settings. The process ends when its stdin is closed, or when a service
gets an error that no outage explains. Times are those of `time.monotonic`, which all processes share.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import os
import random
import sys
import time
from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any, TypeVar

import msgspec
import uvloop

import raftstate
from chaos.runner.notes import noting
from chaos.runner.tolerance import tolerating_outages

SERVICES, ANSWERS, WRITTEN = "services/", "answers/", "written/"
"""Each key under `WRITTEN` is put at most once, so the store's last state tells its whole history."""
SETTINGS = WRITTEN + "settings/"
ROLL_CALL = b"roll call"
"""Each service answers a setting with this value. The answer has that setting's revision."""
TTL_S = 10.0
BUSY = raftstate.ResourceExhaustedError
"""A write gets this if an outage has used up its time, and the returning fleet is ahead of it."""
_START_S, _WRITE_PAUSE_S, _FENCED_PAUSE_S = 3.0, 30.0, 1.0
_T = TypeVar("_T")

log = logging.getLogger(__name__)


class Seen(msgspec.Struct, tag=True):
    """A service's watch has delivered a change."""

    service: int
    key: str
    revision: int


class Written(msgspec.Struct, tag=True):
    """An acknowledged put."""

    key: str
    revision: int


class Held(msgspec.Struct, tag=True):
    """A holder was sure of its lock between these times."""

    lock: str
    token: int
    since_s: float
    until_s: float


class Fenced(msgspec.Struct, tag=True):
    """The store has accepted a holder's write."""

    lock: str
    token: int
    revision: int


class Lost(msgspec.Struct, tag=True):
    """A service has lost a lock, or its place in the lock's queue."""

    lock: str
    at_s: float


Note = Seen | Written | Held | Fenced | Lost


def lock_of(service: int) -> str | None:
    """Return a service's lock. One in twenty keeps its own, and as many take turns in groups of five."""
    return {0: f"kept-{service}", 1: f"shared-{service // 100}"}.get(service % 20)


class Service:
    """`note` appends to the notes of its process."""

    def __init__(self, url: str, number: int, note: Callable[[Note], object]) -> None:
        self._store = raftstate.connect_async(url)
        self._number = number
        self._note = note
        self._roll_calls: asyncio.Queue[int] = asyncio.Queue()

    async def run(self) -> None:
        """Serve for ever. The watch begins first, so a registered service must see every later change."""
        await asyncio.sleep(random.uniform(0, _START_S))
        store, lock = self._store, lock_of(self._number)
        watch = await _enter(lambda: store.watch(prefix=SETTINGS))
        await _enter(lambda: store.register(f"{SERVICES}{self._number}", b"10.0.0.7:8080", ttl=TTL_S))
        work = [self._follow(watch), self._answer(), self._write()]
        if lock is not None:
            work.append(self._contend(lock))
        await asyncio.gather(*work)

    async def _follow(self, watch: raftstate.AsyncWatch) -> None:
        async for event in watch:
            self._note(Seen(self._number, event.kv.key.decode(), event.revision))
            if event.kv.value == ROLL_CALL:
                self._roll_calls.put_nowait(event.revision)

    async def _answer(self) -> None:
        revision = await self._roll_calls.get()
        while True:
            with tolerating_outages(BUSY):
                await self._store.put(f"{ANSWERS}service {self._number}", b"%d" % revision)
                revision = await self._roll_calls.get()

    async def _write(self) -> None:
        for count in itertools.count():
            await asyncio.sleep(random.expovariate(1 / _WRITE_PAUSE_S))
            key = f"{WRITTEN}{self._number}/{count}"
            with tolerating_outages(BUSY):
                self._note(Written(key, (await self._store.put(key, b"")).revision))

    async def _contend(self, name: str) -> None:
        while True:
            with tolerating_outages(BUSY):
                try:
                    async with self._store.lock(name, ttl=TTL_S) as lock:
                        await self._hold(name, lock)
                except raftstate.LockLostError:
                    self._note(Lost(name, time.monotonic()))
                    raise

    async def _hold(self, name: str, lock: raftstate.AsyncLock) -> None:
        since_s, token, answer = time.monotonic(), lock.token, raftstate.Put(f"{ANSWERS}lock {name}", b"")
        while True:
            with tolerating_outages(BUSY):
                result = await self._store.txn().when(lock.held()).then(answer).commit()
                self._note(
                    Fenced(name, token, result.revision) if result.succeeded else Lost(name, time.monotonic())
                )
            await asyncio.sleep(_FENCED_PAUSE_S)
            until_s = time.monotonic()  # before the check, so a stall in between claims nothing false
            lock.check()
            self._note(Held(name, token, since_s, until_s))
            if name.startswith("shared"):
                return


async def _enter(make: Callable[[], AbstractAsyncContextManager[_T]]) -> _T:
    """Enter a block that lasts as long as the process. On a busy machine, the first try may time out."""
    while True:
        with tolerating_outages(BUSY):
            return await make().__aenter__()


async def _or_exit(work: Coroutine[Any, Any, None]) -> None:
    """End the process if the work fails, so that the run notices it."""
    try:
        await work
    except Exception:
        log.exception("a service failed")
        os._exit(1)


async def _main(url: str, note: Callable[[Note], object], numbers: list[int]) -> None:
    async with asyncio.TaskGroup() as group:
        for number in numbers:
            group.create_task(_or_exit(Service(url, number, note).run()))
        await asyncio.to_thread(sys.stdin.read)
        os._exit(0)  # the run has died, and its nodes with it: there is nothing to close


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s process %(process)d: %(message)s")
    with noting(Path(sys.argv[2])) as append:
        uvloop.run(_main(sys.argv[1], append, list(map(int, sys.argv[3:]))))
