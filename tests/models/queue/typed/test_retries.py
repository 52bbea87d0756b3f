"""A typed job runs again from one of its calls."""

import asyncio
from collections import Counter

import pytest

import raftstate
from raftstate import AsyncJobContext
from tests.models.queue.typed import shop
from tests.models.queue.typed.running import DAY, ORDER_TOLD, finished_order, run, told


@pytest.mark.gate
@pytest.mark.parametrize(("name", "first"), [("note", 0), ("pack[0]", 1), ("thanks", 3), ("approval", 5)])
async def test_the_stream_tells_of_the_retry_and_has_later_events_again(store, name, first):
    job = await finished_order(store)
    await job.retry(from_step=name)
    await run(store, shop.order, shop.pack)
    await job.send(shop.APPROVAL, True)
    await run(store, shop.order, shop.pack)
    assert await told(job) == [*ORDER_TOLD[:-1], ("retried", "", {"from_step": name}), *ORDER_TOLD[first:]]


@pytest.mark.gate
@pytest.mark.parametrize(
    ("name", "again"),
    [
        ("items", [*range(30), "last"]),
        ("items[3]", [3, "last"]),
        ("one", ["one", "last"]),
        ("last", ["last"]),
    ],
)
async def test_call_and_map_are_dropped_with_their_joins(store, name, again):
    runs = Counter()

    @raftstate.job
    async def child(job: AsyncJobContext, item: int | str) -> int:
        runs[item] += 1
        return runs[item]

    @raftstate.job(retries=0, strict=True)
    async def parent(job: AsyncJobContext) -> int:
        items, one = await asyncio.gather(job.map("items", child, range(30)), job.call("one", child, "one"))
        return sum(items) + one + await job.call("last", child, "last")

    job = await store.queue(parent).add()
    await run(store, parent, child)
    await job.retry(from_step=name)
    await run(store, parent, child)
    assert await job.result(0) == 32 + len(again)
    assert {item for item, count in runs.items() if count == 2} == set(again)


async def test_no_handler_takes_the_refusal_of_a_renamed_step_for_its_failure(store):
    names, effects = ["charge"], []

    @raftstate.job(retries=0, strict=True)
    async def order(job: AsyncJobContext) -> None:
        try:
            await job.step(names[0], effects.append, names[0])
        except Exception:  # noqa: BLE001 - what a user would write
            effects.append("refund")
        await job.sleep("nap", DAY)

    job = await store.queue(order).add()
    await run(store, order, skip=0)
    names[0] = "pay"
    await run(store, order)
    await job.refresh()
    assert (job.status, "under 'charge'" in job.error, effects) == ("dead", True, ["charge"])
