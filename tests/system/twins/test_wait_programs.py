"""Random jobs with steps, sleeps, messages, children and cancels end as in a plain in-memory twin.

The twin runs each job once, as a generator, and stores nothing. The real workers crash at random requests,
and lose answers. So do the programs that send messages and cancel.
"""

from __future__ import annotations

import asyncio
import itertools
import random
from collections import Counter, defaultdict, deque
from collections.abc import Awaitable, Callable, Generator, Sequence
from contextlib import suppress
from typing import Any

import pytest

import raftstate
from raftstate.client.jobs.driver import all_delayed
from raftstate.models import AsyncJob, AsyncQueue
from raftstate.models.base.change import Change
from raftstate.models.base.middleware import MiddlewareStore, send
from raftstate.models.queue.cancelling import finish_cancels
from tests.models import engines
from tests.models.queue.queues import queue_on

shared_url = engines.shared_url
DAY_S, FAULTS = 86_400, 0.02
Program = list[list[Any]]


def program_of(draw: random.Random, depth: int) -> Program:
    kinds = ["step", "declined", "sleep", "receive", "receive", "timed"] + ["all", "first"] * (depth > 0)
    program: Program = []
    for kind in draw.choices(kinds, k=draw.randint(1, 3 + depth)):
        if kind in ("all", "first"):
            # The first child to end is certain only if each needs a message.
            begin = [["receive", "a"]] * (kind == "first")
            program.append([kind, [begin + program_of(draw, depth - 1) for _ in range(draw.randint(1, 2))]])
        else:
            program.append([kind, draw.choice("ab")])
    ends = [[], [], [["die", None]], [["again", [["receive", "a"], ["step", None]]]]]
    return program + draw.choice(ends)


class TwinCancelError(Exception):
    pass


class Twin:
    """A job. Its generator yields the name of what it waits for, and whether that has a timeout."""

    def __init__(self, jobs: dict[str, Twin], path: str, program: Program) -> None:
        self.jobs, self.path, jobs[path] = jobs, path, self
        self.inbox: dict[str, deque[int]] = defaultdict(deque)
        self.children: list[Twin] = []
        self.status, self.result, self.waits, self.is_timed = "waiting", None, None, False
        self.is_woken = self.is_tidy = self.is_told = False
        self.ended = 0
        self.run = self._run(program)

    @property
    def _is_cancel_due(self) -> bool:
        return self.is_tidy and not self.is_told

    def _check_cancel(self) -> None:
        if self._is_cancel_due:
            self.is_told = True
            raise TwinCancelError

    def _join(self, name: str, children: list[Twin], first: bool) -> Generator[Any, None, list[Twin]]:
        """Return the children that count. A tidy cancel comes only if it has cancelled one of them."""
        while True:
            ended = sorted((child for child in children if child.ended), key=lambda child: child.ended)
            winners = [child for child in ended if child.status != "cancelled" or not self._is_cancel_due]
            if len(ended) == len(children) or (first and winners):
                break
            yield name, False
        wanted = (winners or ended)[:1] if first else children
        if any(child.status == "cancelled" for child in wanted):
            self._check_cancel()
        return wanted

    def _until(self, name: str, is_over: Callable[[], Any], is_timed: bool) -> Generator[Any, None, None]:
        self.is_woken = False
        while True:
            self._check_cancel()
            if self.is_woken or is_over():
                return
            yield name, is_timed

    def _run(self, program: Program, generation: int = 0) -> Generator[Any, None, Any]:
        trace: list[Any] = []
        try:
            for number, (kind, argument) in enumerate(program):
                name = f"{generation}.{number}"
                if kind == "die":
                    return "dead", None
                self._check_cancel()
                if kind == "again":
                    self.children = []
                    return (yield from self._run(argument, generation + 1))
                trace.append((yield from self._do(name, kind, argument)))
        except TwinCancelError:
            yield from self._until("undo", bool, True)
            return "cancelled", None
        return "done", trace

    def _do(self, name: str, kind: str, argument: Any) -> Generator[Any, None, Any]:
        if kind == "sleep":
            yield from self._until(name, bool, True)
        if kind in ("receive", "timed"):
            yield from self._until(name, lambda: self.inbox[argument], kind == "timed")
            return "timeout" if self.is_woken else self.inbox[argument].popleft()
        if kind in ("all", "first"):
            children = [Twin(self.jobs, f"{self.path}/{name}-{n}", each) for n, each in enumerate(argument)]
            self.children += children
            children = yield from self._join(name, children, kind == "first")
            return (
                [child.result for child in children]
                if all(c.status == "done" for c in children)
                else "failed"
            )
        return kind

    def end(self, status: str, result: Any = None) -> None:
        self.status, self.result, self.waits = status, result, None
        self.ended = 1 + max(job.ended for job in self.jobs.values())

    def cancel(self, tidy: bool) -> None:
        if not self.ended and tidy and self.is_tidy:
            return
        if not self.ended and not tidy:
            self.end("cancelled")
        self.is_tidy |= tidy
        for child in self.children:
            child.cancel(tidy)


def settle(jobs: dict[str, Twin]) -> None:
    before = None
    while before != (before := [(job.status, job.waits) for job in jobs.values()]):
        for job in [job for job in jobs.values() if not job.ended]:
            try:
                job.waits, job.is_timed = next(job.run)
            except StopIteration as end:
                job.end(*end.value)


class FaultyStore(MiddlewareStore):
    """Fails at random requests, before or after it has passed them on. After a crash, it fails at all."""

    def __init__(self, store: raftstate.AsyncClient, draw: random.Random, faults: Counter[str]) -> None:
        super().__init__(store, self._commit)
        self._draw, self._faults = draw, faults
        self.rate = 0.0
        self.may_crash, self.crashed = False, asyncio.Event()

    async def _faulty(self, request: Callable[[], Awaitable[Any]], error: type[Exception]) -> Any:
        if self.crashed.is_set():
            raise raftstate.NoLeaderError("crashed")
        if self._draw.random() >= self.rate:
            return await request()
        if is_applied := self._draw.random() < 0.7:
            await request()
        if self.may_crash and self._draw.random() < 0.4:
            self.crashed.set()
        self._faults[
            "crash" if self.crashed.is_set() else "lost answer" if is_applied else "lost request"
        ] += 1
        raise error("on purpose")

    async def _commit(self, change: Change, otherwise: Sequence[Any], timeout: float | None) -> Any:
        return await self._faulty(
            lambda: send(self.inner, change, timeout, otherwise), raftstate.IndefiniteError
        )

    async def get(self, key: bytes, /, **named: Any) -> Any:
        return await self._faulty(lambda: self.inner.get(key, **named), raftstate.DeadlineError)

    async def get_many(self, keys: Any, /, **named: Any) -> Any:
        return await self._faulty(lambda: self.inner.get_many(keys, **named), raftstate.DeadlineError)

    async def range(self, start: bytes, end: bytes, /, **named: Any) -> Any:
        return await self._faulty(lambda: self.inner.range(start, end, **named), raftstate.DeadlineError)


class Play:
    """The real jobs of one seed, beside their twins."""

    def __init__(self, store: raftstate.AsyncClient, seed: int, faults: Counter[str]) -> None:
        self.store, self.faults, self.name = store, faults, f"waits {seed}"
        self.draw, self.chance = random.Random(seed), random.Random(-seed)
        self.queue = store.queue(self.name)
        self.twins: dict[str, Twin] = {}
        self.round = 0
        self.numbers = itertools.count()
        self.results: dict[tuple[str, str], set[int]] = defaultdict(set)
        self.declined_in: dict[tuple[str, str], int] = {}

    def faulty_queue(self) -> tuple[FaultyStore, AsyncQueue]:
        store = FaultyStore(self.store, self.chance, self.faults)
        return store, queue_on(
            store, self.name, retries=1_000, wait=0, timeout=None, keep=DAY_S, keep_dead=DAY_S
        )

    async def work(self) -> None:
        while True:
            store, queue = self.faulty_queue()
            async with queue.worker(self.function, tasks=3, ttl=600, grace=0) as worker:
                store.rate, store.may_crash = FAULTS, True
                try:
                    await store.crashed.wait()
                finally:
                    store.crashed.set()
                    # A job that fails just as it is cancelled would try to record that until the lease ends.
                    while tasks := worker._runners.each[0]._tasks.copy():
                        for task in tasks:
                            task.cancel()
                        await asyncio.wait(tasks, timeout=0.01)

    async def function(self, job: AsyncJob) -> object:
        path, generation, program = job.data
        trace = []
        try:
            for number, (kind, argument) in enumerate(program):
                if kind == "die":
                    return {"not", "plain"}  # so it is dead without retries
                if kind == "again":
                    await job.again([path, generation + 1, argument])
                trace.append(await self.do(job, path, f"{generation}.{number}", kind, argument))
        except raftstate.JobCancelledError:
            await job.sleep("undo", DAY_S)
            raise
        return trace

    async def do(self, job: AsyncJob, path: str, name: str, kind: str, argument: Any) -> object:
        def charge() -> str:  # it would succeed in later rounds, so a forgotten error shows
            return {}[0] if self.declined_in.setdefault((path, name), self.round) == self.round else "charged"

        if kind == "step":
            self.results[path, name].add(await job.step(name, next, self.numbers))
        elif kind == "declined":
            with suppress(KeyError):
                return await job.step(name, charge)
        elif kind == "sleep":
            await job.sleep(name, DAY_S)
        elif kind in ("receive", "timed"):
            timeout = DAY_S if kind == "timed" else None
            return await job.receive(name, topic=argument, timeout=timeout, default="timeout")
        else:
            children = [
                await job.start(f"{name}-{n}", self.name, [f"{path}/{name}-{n}", 0, each])
                for n, each in enumerate(argument)
            ]
            try:
                results = await job.join(name, children, first=kind == "first")
            except (raftstate.JobFailedError, raftstate.InvalidArgumentError):
                return "failed"
            return [results] if kind == "first" else results
        return kind

    async def compare(self) -> dict[str, str]:
        """Wait until all jobs stand still, and compare them with their twins. Return their ids."""
        settle(self.twins)
        while await all_delayed([self.queue]) is None:  # noqa: ASYNC110 - no event tells of that
            await asyncio.sleep(0.005)
        jobs = [job async for job in self.queue.jobs()]
        found = [
            (
                job.data[0],
                job.status,
                [w.name for w in job.waiting_for],
                job.status == "done" and await job.result(0),
            )
            for job in jobs
        ]
        assert sorted(found) == [
            (path, twin.status, [twin.waits] if twin.waits else [], twin.status == "done" and twin.result)
            for path, twin in sorted(self.twins.items())
        ]
        assert all(len(results) == 1 for results in self.results.values())
        self.round += 1
        return {job.data[0]: job.id for job in jobs}

    async def until_answered(self, id: str, call: Callable[[AsyncJob], Awaitable[object]]) -> None:
        store, queue = self.faulty_queue()
        job, store.rate = await queue.job(id), 5 * FAULTS
        while True:
            with suppress(raftstate.IndefiniteError, raftstate.DeadlineError):
                await call(job)
                return

    async def step(self) -> None:
        ids, draw = await self.compare(), self.draw
        waiting = [twin for twin in self.twins.values() if not twin.ended]
        if len(waiting) < 2:
            path, program = f"root {self.round}", program_of(draw, 2)
            Twin(self.twins, path, program)
            await self.queue.add([path, 0, program], owner=draw.choice([None, f"{self.name} ann"]))
            return
        twin, chance = draw.choice(waiting), draw.random()
        if chance < 0.12:
            twin.cancel(tidy := chance < 0.08)
            await self.until_answered(ids[twin.path], lambda job: job.cancel(tidy=tidy))
            await finish_cancels(self.queue._rows)
        elif twin.is_timed and chance < 0.7:
            twin.is_woken = True
            assert await (await self.queue.job(ids[twin.path])).wake()
        else:
            for topic in draw.choices("ab", k=3):  # later ones meet the job while it runs or parks
                twin.inbox[topic].append(number := next(self.numbers))
                with suppress(raftstate.FailedPreconditionError):  # it has ended, as its twin must
                    await self.until_answered(
                        ids[twin.path], lambda job, t=topic, n=number: job.send(t, n, id=str(n))
                    )


@pytest.mark.gate
@engines.with_seeds
async def test_jobs_that_wait_do_what_their_twins_do(
    shared_url: str, seeds: range, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftstate.models.base.outages.AGAIN_S", 0.005)
    faults: Counter[str] = Counter()
    async with raftstate.connect_async(shared_url, timeout=60) as store:
        for seed in seeds:
            play = Play(store, seed, faults)
            workers = [asyncio.create_task(play.work()) for _ in range(2)]
            try:
                for _ in range(40):
                    await play.step()
                await play.compare()
            finally:
                for worker in workers:
                    worker.cancel()
                ends = await asyncio.gather(*workers, return_exceptions=True)
            assert [type(end) for end in ends] == [asyncio.CancelledError] * 2
            faults.update(f"{twin.status} jobs" for twin in play.twins.values())
    print(dict(faults))
    assert faults["crash"]
    assert faults["lost answer"]
