"""`raftstate_jobs` runs jobs without waiting."""

from __future__ import annotations

from datetime import timedelta

import pytest

import raftstate
from raftstate import testing
from raftstate.models import AsyncJob, Job
from raftstate.testing import JobDriver
from tests.models.queue.orders import order, pack

raftstate_url, raftstate_store = testing.raftstate_url, testing.raftstate_store
raftstate_jobs = testing.raftstate_jobs


@pytest.mark.parametrize(("approves", "result"), [(True, "a box with a book"), (False, "refunded")])
def test_an_order_runs_to_its_end(
    raftstate_store: raftstate.Client, raftstate_jobs: JobDriver, approves: bool, result: str
) -> None:
    orders, packing = raftstate_store.queue("orders"), raftstate_store.queue("packing")
    job = orders.add({"items": ["book"]}, id="order-7", owner="ann")
    if approves:
        job.send("approval", True, id="click-1")
    raftstate_jobs.run({orders: order, packing: pack})
    assert job.result(timeout=0) == result


def test_skipped_time_adds_up_and_keeps_the_order(
    raftstate_store: raftstate.Client, raftstate_jobs: JobDriver
) -> None:
    queue, woken = raftstate_store.queue("q"), []

    def sleep(job: Job) -> None:
        for number, days in enumerate(job.data):
            job.sleep(f"sleep {number}", timedelta(days=days))
            job.step(f"tell {number}", woken.append, job.id)

    queue.add([5], id="long")
    queue.add([2, 2, 2], id="short")
    for days, expected in ((0, []), (3, ["short"]), (2.5, ["short", "short", "long"])):
        raftstate_jobs.run({queue: sleep}, skip=timedelta(days=days))
        assert woken == expected


async def test_it_stops_at_a_wait_without_a_timeout(raftstate_url: str, raftstate_jobs: JobDriver) -> None:
    async def ask(job: AsyncJob) -> object:
        await job.sleep("a year", timedelta(days=365))
        return await job.receive("name")

    async with raftstate.connect_async(raftstate_url) as store:
        queue = store.queue("q")
        job = await queue.add()
        await raftstate_jobs.run_async({queue: ask})
        await job.send("name", "ann")
        await raftstate_jobs.run_async({queue: ask})
        assert await job.result(timeout=0) == "ann"


async def test_the_driver_says_which_queues_it_takes(raftstate_url: str, raftstate_jobs: JobDriver) -> None:
    async with raftstate.connect_async(raftstate_url) as store:
        with pytest.raises(raftstate.InvalidArgumentError, match=r"store\.queue"):
            await raftstate_jobs.run_async({"orders": order})
        with pytest.raises(raftstate.InvalidArgumentError, match="run_async"):
            raftstate_jobs.run({store.queue("orders"): order})
