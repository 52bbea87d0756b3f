"""A process with many programs.

Each line on stdin is JSON. The first has the `Target` and the number of this process. Each later one has a
method of `Crowd` and its arguments, and gets the result as a line on stdout. The process ends with its stdin.
"""

from __future__ import annotations

import asyncio
import gc
import json
import logging
import os
import random
import sys
import traceback
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from time import monotonic

import uvloop

from bench.fleet.clusters import connect
from bench.fleet.names import EXPIRING, LOCK, QUEUE, RARE_CHECK_MS, SERVICES, SETTINGS, watched_keys
from bench.fleet.program import TTL_S, Program, RaftstateProgram, Target
from bench.fleet.tasks import Tasks, until
from raftstate import AsyncClient

_STARTING_MAX = 10
"""So many programs of a process start at a time, unless all start at once."""
_TICK_S = 0.02
_LEASES_A_BATCH = 500


@dataclass
class _Member:
    """A program, and the newest change that it has seen."""

    number: int
    program: Program
    revision: int = 0
    seen_s: float = 0.0

    def note_change(self, revision: int) -> None:
        if revision > self.revision:
            self.revision, self.seen_s = revision, monotonic()

    def key(self, prefix: bytes) -> bytes:
        return b"%s%d" % (prefix, self.number)

    @property
    def store(self) -> AsyncClient:
        assert isinstance(self.program, RaftstateProgram)
        return self.program.store


class Crowd:
    """Runs the programs of one process. A method `_as_ROLE` starts a program's work."""

    def __init__(self, target: Target, process: int, processes: int) -> None:
        self._target = target
        self._process, self._processes = process, processes
        self._tasks = Tasks()
        self._retry = self._tasks.retry
        self._prepared: list[Program] = []
        self._members: list[_Member] = []
        self._opened = AsyncExitStack()
        self._events_s: list[float] = []
        self._late_s = 0.0
        self._tasks.spawn(self._time_loop())

    async def health(self) -> tuple[float, dict[str, int]]:
        """Return the event loop's longest stall, and the programs' errors, both since the last call."""
        late_s, self._late_s = self._late_s, 0.0
        return late_s, self._tasks.take_errors()

    async def prepare(self, count: int) -> None:
        """Make the clients for `start`. They load their certificates, but don't connect yet."""
        self._prepared = [connect(self._target, self._tasks) for _ in self._share(count)]
        await asyncio.sleep(2 * _TICK_S)  # so that this stall is not counted for the next row

    async def start(self, role: str, count: int, ramp_s: float, limit_s: float, *options: int) -> int:
        """Start this process's share of `count` programs over `ramp_s`. Return how many ran in time."""
        numbers = self._share(count)
        room = asyncio.Semaphore(_STARTING_MAX if ramp_s else count)

        async def start_one(number: int) -> None:
            await asyncio.sleep(ramp_s * numbers.index(number) / len(numbers))
            async with room:
                program = self._prepared.pop() if self._prepared else connect(self._target, self._tasks)
                member = _Member(number, program)
                await getattr(self, f"_as_{role}")(member, *options)
                self._members.append(member)

        _, late = await asyncio.wait([self._tasks.spawn(start_one(n)) for n in numbers], timeout=limit_s)
        for task in late:
            task.cancel()
        return len(self._members)

    async def add(self, role: str) -> None:
        """Give all programs another role."""
        for at in range(0, len(self._members), _STARTING_MAX):
            await asyncio.gather(*map(getattr(self, f"_as_{role}"), self._members[at : at + _STARTING_MAX]))

    async def close_opened(self) -> None:
        """Close the workers, and the mirrors with rare checks."""
        await self._opened.aclose()

    async def wait_seen(self, revision: int, limit_s: float) -> tuple[float, int]:
        """Return when the last program saw a revision, and how many did not see it in time."""
        await until(lambda: all(each.revision >= revision for each in self._members), limit_s)
        unseen = sum(each.revision < revision for each in self._members)
        return monotonic() if unseen else max((each.seen_s for each in self._members), default=0), unseen

    async def wait_renewed(self, since_s: float, limit_s: float) -> int:
        """Wait until all programs have renewed after a `boot_s`. Return how many did not in time."""
        await until(lambda: all(each.program.renewed_s() > since_s for each in self._members), limit_s)
        return sum(each.program.renewed_s() <= since_s for each in self._members)

    async def lost_locks(self) -> int:
        """Return how many programs have lost their locks."""
        return sum(each.program.has_lost_lock() for each in self._members)

    async def events_s(self) -> list[float]:
        """Return each time at which a waiter got the lock, a job began, or one of many watches fired."""
        return self._events_s

    async def grant_leases(self, count: int, end_s: float) -> None:
        """Grant a share of `count` leases, each with a key. They expire in the second after `end_s`."""
        program = connect(self._target, self._tasks)
        keys = [b"%s%d" % (EXPIRING, number) for number in self._share(count)]
        size = _LEASES_A_BATCH // self._processes
        for at in range(0, len(keys), size):
            ttl_s = max(2, int(end_s - monotonic()) + 1)
            await self._retry(partial(program.put_expiring, keys[at : at + size], ttl_s))
        await program.close()

    def _share(self, count: int) -> range:
        return range(count * self._process // self._processes, count * (self._process + 1) // self._processes)

    def _note_event(self, _: object = None) -> None:
        self._events_s.append(monotonic())

    async def _time_loop(self) -> None:
        while True:
            due_s = monotonic() + _TICK_S
            await asyncio.sleep(_TICK_S)
            self._late_s = max(self._late_s, monotonic() - due_s)

    async def _as_registration(self, member: _Member, ttl_s: int = TTL_S) -> None:
        await self._retry(partial(member.program.register, member.key(SERVICES), ttl_s))

    async def _as_watcher(self, member: _Member, prefix: bytes = SETTINGS) -> None:
        await self._retry(partial(member.program.watch, prefix, member.note_change))

    async def _as_registry_watcher(self, member: _Member) -> None:
        await self._as_watcher(member, SERVICES)

    async def _as_mirror(self, member: _Member) -> None:
        await self._retry(partial(member.program.mirror, SETTINGS))

    async def _as_rare_mirror(self, member: _Member) -> None:
        mirror = partial(member.store.mirror, SETTINGS, check_ms=RARE_CHECK_MS)
        await self._retry(lambda: self._opened.enter_async_context(mirror()))

    async def _as_silent_service(self, member: _Member) -> None:
        await self._as_registration(member)
        await self._as_watcher(member)
        if member.number % 20 == 0:
            await self._retry(partial(member.program.lock, member.key(b"locks/")))

    async def _as_service(self, member: _Member) -> None:
        program = member.program

        async def call_now_and_then() -> None:
            while True:
                await asyncio.sleep(random.expovariate(1 / 60))
                await self._retry(partial(random.choice((program.put, program.get)), member.key(b"data/")))

        await self._as_silent_service(member)
        self._tasks.spawn(call_now_and_then())

    async def _as_waiter(self, member: _Member) -> None:
        async def take_turn() -> None:
            await self._retry(partial(member.program.lock, LOCK))
            self._note_event()
            await member.program.unlock()

        await self._retry(partial(member.program.put, member.key(b"data/")))
        self._tasks.spawn(take_turn())

    async def _as_worker(self, member: _Member) -> None:
        async def run(job: object) -> None:
            self._note_event()

        await self._retry(lambda: self._opened.enter_async_context(member.store.queue(QUEUE).worker(run)))

    async def _as_many_watches(self, member: _Member) -> None:
        keys = enumerate(watched_keys(member.number))
        calls = (partial(member.program.watch, key, self._note_event, bool(n % 2)) for n, key in keys)
        await asyncio.gather(*map(self._retry, calls))


async def _serve() -> None:
    # Both exits skip the cleanup, because closing thousands of clients takes long.
    try:
        target, *place = json.loads(sys.stdin.readline())
        crowd = Crowd(Target(*target), *place)
        while line := await asyncio.to_thread(sys.stdin.readline):
            method, *arguments = json.loads(line)
            print(json.dumps(await getattr(crowd, method)(*arguments)), flush=True)
    except Exception:  # noqa: BLE001 - it is printed, and the parent notices the exit
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


if __name__ == "__main__":
    gc.disable()  # a collection would stall all programs together, which real ones never do
    logging.disable()
    uvloop.run(_serve())
