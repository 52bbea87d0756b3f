"""Random programs on a queue with real workers, against a plain twin in memory."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from contextlib import AsyncExitStack
from dataclasses import dataclass
from datetime import UTC, datetime

import pytest

import raftstate
from raftstate.models import AsyncJob, AsyncQueue
from tests.models import engines
from tests.models.queue import queues
from tests.models.queue.queues import Clock

clock = queues.clock
shared_url = engines.shared_url

RULES = {"retries": 1, "wait": 10, "keep": 150, "keep_dead": 350}
TICK_S = 100
"""The clock moves in steps that are longer than the wait for a retry, with its random part."""
CRON, CRON_S = "*/5 * * * *", 300


@dataclass
class Plain:
    data: object
    priority: int = 0
    group: str | None = None
    due_s: float = 0
    status: str = "waiting"
    tries: int = 0
    error: str | None = None
    result: object = None
    until_s: float = float("inf")


class Twin:
    """What a queue does, without a store. `jobs` are in the order in which they were queued."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.jobs: dict[str, Plain] = {}
        self.next_time_s = clock.now_s + CRON_S

    def add(self, id: str, data: object, delay: int, **others: object) -> bool:
        job = Plain(data, due_s=delay and self._clock.now_s + delay, **others)
        return self.jobs.setdefault(id, job) is job

    def end(self, id: str, status: str) -> bool:
        job = self.jobs[id]
        if job.status not in ("waiting", "running"):
            return False
        job.status, job.until_s = (
            status,
            self._clock.now_s + RULES["keep_dead" if status == "dead" else "keep"],
        )
        return True

    def fail(self, id: str) -> None:
        job = self.jobs[id]
        job.error = "KeyError"
        if job.tries > RULES["retries"]:
            self.end(id, "dead")
        else:
            job.status, job.due_s = "waiting", self._clock.now_s + RULES["wait"]

    def retry(self, id: str) -> bool:
        if self.jobs[id].status in ("waiting", "running"):
            return False
        job = self.jobs.pop(id)
        return self.add(id, job.data, 0, priority=job.priority, group=job.group)

    def expire(self) -> None:
        self.jobs = {id: job for id, job in self.jobs.items() if job.until_s > self._clock.now_s}

    def fire(self) -> None:
        if self.next_time_s <= self._clock.now_s:
            self.add(f"often@{datetime.fromtimestamp(self.next_time_s, UTC):%Y-%m-%dT%H:%M:%SZ}", "tick", 0)
            self.next_time_s = (self._clock.now_s // CRON_S + 1) * CRON_S

    def firsts(self) -> dict[str, Plain]:
        """Return the jobs that wait or run, except those behind another one of their group."""
        firsts: dict[str, tuple[str, Plain]] = {}
        for id, job in self.jobs.items():
            if job.status in ("waiting", "running"):
                firsts.setdefault(job.group or id, (id, job))
        return dict(firsts.values())

    def may_begin(self) -> list[str]:
        """Return the most urgent job without a delay, and all delayed ones that are due."""
        ready = {id: job for id, job in self.firsts().items() if job.due_s <= self._clock.now_s}
        at_once = sorted((id for id in ready if not ready[id].due_s), key=lambda id: -ready[id].priority)
        return at_once[:1] + [id for id in ready if ready[id].due_s]


class Program:
    """Does the same to a queue and to its twin. A worker is there only while it holds one job."""

    def __init__(self, store: raftstate.AsyncClient, name: str, clock: Clock, seed: int) -> None:
        self._store, self._clock, self._draw = store, clock, random.Random(seed)
        self.queue, self._twin = store.queue(name, **RULES), Twin(clock)
        self.worker = AsyncExitStack()
        self._held: AsyncJob | None = None

    async def step(self) -> None:
        steps = [self._add] * 3 + [self._add_together, self._change, self._change]
        steps += [self._finish] * 3 if self._held else [self._begin] * 6 + [self._tick] * 2
        await self._draw.choice(steps)()
        await self._compare()

    def _arguments(self) -> dict[str, object]:
        choice = self._draw.choice
        return {
            "id": choice("abcdefghij"),
            "data": choice([None, self._draw.random(), "x" * 2_000]),
            "delay": choice([0, 0, 0, 50, 150]),
            "priority": choice([0, 0, 1, -1]),
            "group": choice([None, "G", "G", "H"]),
        }

    async def _add(self) -> None:
        arguments = self._arguments()
        assert (await self.queue.add(**arguments)).new == self._twin.add(**arguments)

    async def _add_together(self) -> None:
        several = [self._arguments() for _ in range(3)]

        async def add(t: raftstate.AsyncTogether) -> list[bool]:
            return [(await t.queue(self.queue.name).add(**each)).new for each in several]

        assert await self._store.together(add) == [self._twin.add(**each) for each in several]

    async def _change(self) -> None:
        id, twin = self._draw.choice("abcdefghij"), self._twin
        job = await self.queue.job(id)
        assert (job is not None) == (id in twin.jobs)
        if job is None:
            return
        match self._draw.randrange(3):
            case 0:
                assert await job.cancel() == twin.end(id, "cancelled")
            case 1:
                assert await job.retry() == twin.retry(id)
                return
            case _:
                await job.delete()
                del twin.jobs[id]
        if self._held is not None and self._held.id == id:
            await self._left.wait()
            await self._end_worker()

    async def _tick(self) -> None:
        self._clock.now_s += TICK_S
        self._twin.expire()
        if self._draw.random() < 0.3:
            await self._store.upkeep()

    async def _begin(self) -> None:
        self._twin.fire()
        if not self._twin.may_begin():
            return
        began = asyncio.Future()
        outcome, left = self._outcome, self._left = asyncio.Future(), asyncio.Event()

        async def run(job: AsyncJob) -> object:
            if began.done():  # a further job goes back unchanged when the worker ends
                await asyncio.Event().wait()
            began.set_result(job)
            try:
                return await outcome
            finally:
                left.set()

        await self.worker.enter_async_context(self.queue.worker(run, tasks=1, ttl=600, grace=0))
        self._held = await began
        assert self._held.id in self._twin.may_begin()
        plain = self._twin.jobs[self._held.id]
        plain.status, plain.tries = "running", plain.tries + 1
        assert (self._held.data, self._held.tries) == (plain.data, plain.tries)

    async def _finish(self) -> None:
        id, how = self._held.id, self._draw.choice(["returns", "raises", "raises", "is put back"])
        plain = self._twin.jobs[id]
        if how == "returns":
            plain.result, plain.error = self._draw.random(), None
            self._outcome.set_result(plain.result)
            self._twin.end(id, "done")
        elif how == "raises":
            self._outcome.set_exception(KeyError())
            self._twin.fail(id)
        else:
            plain.status, plain.tries = "waiting", plain.tries - 1
        if self._outcome.done():
            await self._left.wait()
        await self._end_worker()
        if how == "returns":
            assert await (await self.queue.job(id)).result() == plain.result

    async def _end_worker(self) -> None:
        await self.worker.aclose()
        self._held = None

    async def _compare(self) -> None:
        twin = self._twin
        jobs = [job async for job in self.queue.jobs() if job.status != "scheduled"]
        assert sorted((job.id, *_seen(job)) for job in jobs) == sorted(
            (id, *_seen(job)) for id, job in twin.jobs.items()
        )
        counts = Counter(job.status for job in twin.jobs.values())
        delayed = sum(job.due_s > self._clock.now_s for job in twin.firsts().values())
        counts.update(waiting=-delayed, delayed=delayed, schedules=1, workers=self._held is not None)
        stats = await self.queue.stats()
        names = "waiting", "delayed", "running", "done", "dead", "cancelled", "schedules", "workers"
        assert {name: getattr(stats, name) for name in names} == {name: counts[name] for name in names}


def _seen(job: AsyncJob | Plain) -> tuple[object, ...]:
    return job.status, job.tries, job.error, job.priority, job.group, job.data


async def leftovers(store: raftstate.AsyncClient, queue: AsyncQueue, clock: Clock) -> list[object]:
    """Delete all jobs, and return the rows that remain."""
    for job in [job async for job in queue.jobs()]:
        await job.delete()
    clock.now_s += RULES["keep_dead"]
    await store.upkeep()
    return [queue._rows.elements(row.key) for row in (await store.range(*queue._rows.span())).kvs]


@pytest.mark.gate
@engines.with_seeds
async def test_a_queue_does_what_its_twin_does(shared_url: str, seeds: range, clock: Clock) -> None:
    async with raftstate.connect_async(shared_url, timeout=60) as store:
        for seed in seeds:
            clock.now_s -= clock.now_s % CRON_S
            program = Program(store, f"seed {seed}", clock, seed)
            await program.queue.add("tick", id="often", cron=CRON)
            async with program.worker:
                for _ in range(150):
                    await program.step()
            assert await leftovers(store, program.queue, clock) == []
