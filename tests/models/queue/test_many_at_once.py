"""A large `map` lets its worker's loop turn, and jobs under limits are claimed in batches."""

import asyncio
import itertools
from collections import Counter
from types import SimpleNamespace

import pydantic
import pytest

import raftstate
from raftstate.models.queue import pacing
from raftstate.models.queue.run import replay
from tests.models.queue import queues
from tests.models.queue.queues import Held, echo
from tests.models.queue.typed.running import run

clock = queues.clock
turns = Counter()
"""The turns of the loop so far, and how often each kind of work has seen each number."""


class Item(pydantic.BaseModel):
    number: int

    @pydantic.field_validator("number")
    @classmethod
    def note(cls, number: int) -> int:
        turns["decoded", turns["now"]] += 1
        return number


@raftstate.job
async def wrap(job: raftstate.AsyncJobContext, number: int) -> Item:
    return Item.model_construct(number=number)


@pytest.fixture
async def slow_work(monkeypatch):
    """Each look at the clock takes 20 ms. Counts the turns of the loop."""
    fake = SimpleNamespace(monotonic=itertools.count(step=0.02).__next__)
    monkeypatch.setattr(replay, "time", fake)
    monkeypatch.setattr(pacing, "time", fake)
    turns.clear()

    async def count():
        while True:
            turns["now"] += 1
            await asyncio.sleep(0)

    counting = asyncio.create_task(count())
    yield
    counting.cancel()


@pytest.mark.usefixtures("slow_work")
async def test_a_map_lets_the_loop_turn_while_it_encodes_items_and_decodes_results(store):
    def numbers():
        for number in range(12):
            turns["encoded", turns["now"]] += 1
            yield number

    @raftstate.job
    async def batch(job: raftstate.AsyncJobContext) -> list[int]:
        return [item.number for item in await job.map("all", wrap, numbers())]

    job = await store.queue(batch).add()
    await run(store, batch, wrap)
    assert await job.result() == [*range(12)]
    for work in "encoded", "decoded":
        assert 0 < max(count for key, count in turns.items() if key[0] == work) <= 4, work


async def test_a_sibling_s_wait_does_not_park_a_job_whose_map_is_encoding(store, monkeypatch):
    monkeypatch.setattr(pacing, "BLOCKING_S", 0)
    monkeypatch.setattr(replay.Replay, "is_turn_due", lambda _: True)
    monkeypatch.setattr(replay.Replay, "let_loop_turn", lambda _: asyncio.sleep(0.03))

    @raftstate.job
    async def batch(job: raftstate.AsyncJobContext) -> None:
        await asyncio.gather(job.sleep("long", 3_600), job.map("all", wrap, range(4)))

    job = await store.queue(batch).add()
    async with store.worker(batch):
        while not job.waiting_for:
            await asyncio.sleep(0.02)
            await job.refresh()
    assert (await store.queue(wrap).stats()).waiting == 4


@pytest.mark.parametrize(
    "limits", [{"limit": 1_000}, {"limit_per_key": 1_000}, {"rate": (1_000, 1)}, {"rate_per_key": (1_000, 1)}]
)
async def test_jobs_under_a_limit_are_claimed_in_batches(store, limits):
    queue, held = store.queue("q", **limits), Held()
    await asyncio.gather(*(queue.add(key=f"tenant {number % 5}") for number in range(30)))
    async with queue.worker(held, tasks=30, grace=0):
        assert len({(await held.began.get()).token for _ in range(30)}) == 2


@pytest.mark.usefixtures("clock")
@pytest.mark.parametrize("name", ["limit", "rate"])
async def test_batches_of_several_workers_keep_to_the_limits(store, name):
    whole, each = (7, 3) if name == "limit" else ((7, 100), (3, 100))
    limits = {name: whole, f"{name}_per_key": each}
    held = Held()
    for number in range(24):
        await store.queue("q", **limits).add(number, key="abc"[number % 3])
    first, second = (store.queue("q").worker(held, tasks=20, grace=0) for _ in range(2))
    async with first, second:
        began = [await held.began.get() for _ in range(7)]
        await asyncio.sleep(0.15)
        assert (await store.queue("q").stats()).running == 7
    assert max(Counter(job.key for job in began).values()) == 3


async def test_a_batch_begins_in_order_and_outlives_the_refusal_of_one_claim(store, monkeypatch):
    queue, ran = store.queue("q", limit=100), []
    jobs = [await queue.add(number) for number in range(8)]
    data_of = queue._rows.data_of

    async def cancel_meanwhile(job, *arguments):
        if job.id == jobs[7].id:
            await jobs[2].cancel()
        return await data_of(job, *arguments)

    async def note(job):
        ran.append(await echo(job))

    monkeypatch.setattr(queue._rows, "data_of", cancel_meanwhile)
    await queue.work(note, tasks=8, until_empty=True)
    assert ran == [0, 1, 3, 4, 5, 6, 7]
