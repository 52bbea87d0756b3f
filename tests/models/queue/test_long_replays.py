"""A replay that takes long lets the event loop turn, and a short one does not."""

from __future__ import annotations

import asyncio
from itertools import pairwise
from types import SimpleNamespace

import pytest

import raftstate
from raftstate.models.queue.run import replay
from tests.models.queue.typed.running import A, run

CALLS = 6


class Turns:
    """Counts the turns of the event loop. It also has the replay's clock, which only the job moves."""

    def __init__(self) -> None:
        self.count, self.now_s = 0, 0.0
        self.runs: list[list[int]] = []

    async def loop(self, call, seconds: float) -> None:
        """Make some calls, each followed by work that takes so long. Note the count after each."""
        self.runs.append(counts := [])
        for number in range(CALLS):
            await call(f"call {number}")
            counts.append(self.count)
            self.now_s += seconds
            self._count_on(3)

    def _count_on(self, left: int) -> None:
        def turn() -> None:
            self.count += 1
            self._count_on(left - 1)

        if left:
            asyncio.get_running_loop().call_soon(turn)

    def in_last_run(self) -> list[bool]:
        """Return whether the loop has turned in each call after the first."""
        assert len(self.runs) > 1
        return [before < after for before, after in pairwise(self.runs[-1])]


@pytest.fixture
def turns(monkeypatch: pytest.MonkeyPatch) -> Turns:
    made = Turns()
    monkeypatch.setattr(replay, "time", SimpleNamespace(monotonic=lambda: made.now_s))
    return made


@raftstate.job
async def child(_: raftstate.AsyncJobContext) -> None:
    pass


async def caught(job, name):
    with pytest.raises(ZeroDivisionError):
        await job.step(name, divmod, 1, 0)


KINDS = {
    "steps": lambda job, name: job.step(name, lambda: 1),
    "errors": caught,
    "sleeps": lambda job, name: job.sleep(name, 0),
    "messages": lambda job, name: job.receive(A, name=name),
    "starts": lambda job, name: job.start(name, child),
    "calls": lambda job, name: job.call(name, child),
    "log": lambda job, name: job.log(name),
    "events": lambda job, name: job.emit(name),
}
PACES = pytest.mark.parametrize(
    ("seconds", "expected"),
    [(0.001, [False] * 5), (0.03, [False, True, False, True, False])],
    ids=["short", "long"],
)


@PACES
@pytest.mark.parametrize(
    "kind", [pytest.param(each, marks=[pytest.mark.gate] * (each == "calls")) for each in KINDS]
)
async def test_a_replay_lets_the_loop_turn_by_its_time(store, turns, kind, seconds, expected):
    @raftstate.job(retries=0)
    async def long(job: raftstate.AsyncJobContext) -> None:
        await job.step("first", lambda: 1)
        await turns.loop(lambda name: KINDS[kind](job, name), seconds)
        await job.sleep("last", 60)

    added = await store.queue(long).add()
    for number in range(CALLS if kind == "messages" else 0):
        await added.send(A, number)
    await run(store, long, child)
    await added.result(timeout=0)
    assert turns.in_last_run() == expected


@PACES
async def test_so_does_the_retry_of_a_plain_job_that_has_no_order(store, turns, seconds, expected):
    async def long(job: raftstate.AsyncJob) -> None:
        await turns.loop(lambda name: job.step(name, int), seconds)
        if job.tries == 1:
            raise RuntimeError

    queue = store.queue("long", wait=0)
    added = await queue.add()
    async with queue.worker(long):
        await added.result()
    assert turns.in_last_run() == expected


async def test_the_turns_leave_the_order_of_concurrent_outcomes_alone(store, turns):
    orders: list[list[str]] = []

    @raftstate.job(retries=0)
    async def race(job: raftstate.AsyncJobContext) -> None:
        async def branch(name: str, count: int) -> None:
            for number in range(count):
                await job.step(f"{name} {number}", asyncio.sleep, 0.002 * count)
                order.append(f"{name} {number}")
                turns.now_s += len(orders) - 1  # only replays are slow

        orders.append(order := [])
        await asyncio.gather(branch("a", 3), branch("b", 2), branch("c", 1))
        await branch("own", 2)
        await job.sleep("last", 60)

    added = await store.queue(race).add()
    await run(store, race)
    await added.result(timeout=0)
    assert orders[1:] == [orders[0]]


@pytest.mark.parametrize("kind", ["log", "events"])
async def test_no_outcome_overtakes_a_task_that_lets_the_loop_turn(store, turns, kind):
    orders, fast_is_back = [], asyncio.Event()

    @raftstate.job(retries=0)
    async def race(job: raftstate.AsyncJobContext) -> None:
        async def fast() -> None:
            await job.step("fast", int)
            await KINDS[kind](job, "first")
            turns.now_s += 1
            await KINDS[kind](job, "second")
            order.append("fast")
            fast_is_back.set()

        async def slow() -> None:
            await job.step("slow", fast_is_back.wait)
            order.append("slow")

        orders.append(order := [])
        await asyncio.gather(slow(), fast())
        await job.sleep("last", 60)

    await store.queue(race).add()
    await run(store, race)
    assert orders == [["fast", "slow"]] * 2
