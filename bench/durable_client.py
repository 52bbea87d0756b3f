"""One run of `bench.durable`.

The `raftstate` on its path may be that of an earlier commit, so it imports only `bench.workflows`.
"""

from __future__ import annotations

import asyncio
import statistics
import time
from importlib import import_module
from typing import Any, NamedTuple

from bench.workflows import AT_ONCE, STEPS, RunJob, Workflows

WARM_UP_JOBS = 5
AROUND = 4
"""So many exchanges before and after the wanted one are timed with it."""
PAUSE_S = 0.03
"""The pause before each exchange."""


class Run(NamedTuple):
    """What to measure. `system`: a module of `bench.workflows`."""

    system: str
    url: str
    cases: list[str]
    seconds: float
    exchanges: list[int]
    one_by_one: bool


async def _times_s(run_job: RunJob, steps: int, seconds: float) -> list[float]:
    """Run one job after the other, at least one. Return the time of each."""
    times_s: list[float] = []
    end = time.perf_counter() + seconds
    while not times_s or time.perf_counter() < end:
        number, began = len(times_s), time.perf_counter()
        result = await run_job(number)
        times_s.append(time.perf_counter() - began)
        if result != number + steps:
            raise RuntimeError(f"a job has returned {result!r} instead of {number + steps}")
    return times_s


async def _lone(system: Workflows, seconds: float) -> dict[str, float]:
    async with system.jobs(STEPS) as run_job:
        for number in range(WARM_UP_JOBS):
            await run_job(number)
        figures = {"lone_ms": statistics.median(await _times_s(run_job, STEPS, seconds)) * 1e3}
        counts = [await system.count_requests(run_job) for _ in range(WARM_UP_JOBS)]
    if None not in counts:
        figures["requests"] = statistics.median(counts)
    return figures


async def _jobs_per_s(system: Workflows, steps: int, seconds: float) -> float:
    async with system.jobs(steps) as run_job:
        await asyncio.gather(*map(run_job, range(AT_ONCE)))  # fills the pools of threads and connections
        began = time.perf_counter()
        callers = await asyncio.gather(*(_times_s(run_job, steps, seconds) for _ in range(AT_ONCE)))
        return sum(map(len, callers)) / (time.perf_counter() - began)


async def _exchange_ms(system: Workflows, had: int, one_by_one: bool) -> float:
    """Return the median time from `send` to the step's effect, for a job that has had so many exchanges."""
    loop, effects = asyncio.get_running_loop(), asyncio.Queue[tuple[int, float]]()

    def effect(message: int) -> None:
        loop.call_soon_threadsafe(effects.put_nowait, (message, time.perf_counter()))

    async def time_of_effect(message: int) -> float:
        seen, at = await effects.get()
        if seen != message:
            raise RuntimeError(f"a step has run for message {seen} instead of {message}")
        return at

    around = min(AROUND, had)
    backlog = 0 if one_by_one else max(0, had - around - 1)  # leaves one exchange to warm up
    times_s = []
    async with system.conversation(effect, backlog) as conversation:
        for message in range(backlog):
            await time_of_effect(message)
        for message in range(backlog, had + around + 1):
            await conversation.until_waiting()
            await asyncio.sleep(PAUSE_S)
            began = time.perf_counter()
            await conversation.send(message)
            times_s.append(await time_of_effect(message) - began)
    return statistics.median(times_s[-(2 * around + 1) :]) * 1e3


async def measure(wanted: dict[str, Any]) -> dict[str, float]:
    """Return the figures of a `Run`, which is given by its fields."""
    run = Run(**wanted)
    module = import_module(f"bench.workflows.{run.system}")
    figures: dict[str, float] = {}
    async with module.connect(run.url) as system:
        if "lone" in run.cases:
            figures |= await _lone(system, run.seconds)
        if "many" in run.cases:
            figures["many_per_s"] = await _jobs_per_s(system, STEPS, run.seconds)
        if "exchange" in run.cases:
            for had in run.exchanges:
                figures[f"exchange_{had}_ms"] = await _exchange_ms(system, had, run.one_by_one)
        if "plain" in run.cases:
            figures["plain_per_s"] = await _jobs_per_s(system, 0, run.seconds)
    return figures
