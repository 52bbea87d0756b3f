"""`raftstate_jobs` runs jobs without waiting."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime, timedelta

import pytest

import raftstate
from raftstate import testing
from raftstate.models import AsyncJob, Job
from raftstate.testing import JobDriver
from tests.models.queue import queues
from tests.models.queue.orders import order, pack

raftstate_url, raftstate_store = testing.raftstate_url, testing.raftstate_store
raftstate_jobs, clock = testing.raftstate_jobs, queues.clock
HOUR, DAY = timedelta(hours=1), timedelta(days=1)


@pytest.mark.gate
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


@pytest.mark.gate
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


@pytest.mark.gate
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


@pytest.mark.gate
def test_a_rate_lets_jobs_begin_in_skipped_time(
    raftstate_store: raftstate.Client, raftstate_jobs: JobDriver
) -> None:
    model, alarms, begun = raftstate_store.queue("model", rate=(2, HOUR)), raftstate_store.queue("alarms"), []
    for number in range(5):
        model.add(number)
    alarms.add("alarm", delay=1.5 * HOUR)
    functions = dict.fromkeys([model, alarms], lambda job: begun.append(job.data))
    for hours, expected in ((0, [0, 1]), (0.6, []), (0.6, [2, 3]), (9, ["alarm", 4])):
        begun.clear()
        raftstate_jobs.run(functions, skip=hours * HOUR)
        assert begun == expected


@pytest.mark.gate
def test_each_key_has_its_own_rate(raftstate_store: raftstate.Client, raftstate_jobs: JobDriver) -> None:
    queue, begun = raftstate_store.queue("q", rate_per_key=(1, HOUR), limit=1), []
    for key in ("ann", "ann", "ann", "bob"):
        queue.add(key=key)
    for hours, expected in ((0, ["ann", "bob"]), (1.5, ["ann"]), (1, ["ann"])):
        begun.clear()
        raftstate_jobs.run({queue: lambda job: begun.append(job.key)}, skip=hours * HOUR)
        assert sorted(begun) == expected


@pytest.mark.gate
def test_time_also_passes_for_queues_that_a_run_leaves_out(
    raftstate_store: raftstate.Client, raftstate_jobs: JobDriver
) -> None:
    queue, begun = raftstate_store.queue("q", rate=(2, HOUR)), []
    functions = {queue: lambda job: begun.append(job.data)}
    for number in range(3):
        queue.add(number)
    raftstate_jobs.run(functions, skip=0)
    queue.add("delayed", delay=HOUR)
    raftstate_jobs.run({raftstate_store.queue("other"): print}, skip=DAY)
    raftstate_jobs.run(functions, skip=0)
    assert begun == [0, 1, 2, "delayed"]


@pytest.mark.gate
def test_a_paused_queue_stays_as_it_is(raftstate_store: raftstate.Client, raftstate_jobs: JobDriver) -> None:
    queue = raftstate_store.queue("q", rate=(1, HOUR))
    jobs = [queue.add(), queue.add(), queue.add(delay=DAY)]
    functions = {queue: lambda job: raftstate_store.queue("q").pause()}
    raftstate_jobs.run(functions)
    assert [job.id for job in queue.jobs(status="done")] == [jobs[0].id]


@pytest.mark.gate
def test_retries_come_after_their_waits(raftstate_store: raftstate.Client, raftstate_jobs: JobDriver) -> None:
    queue = raftstate_store.queue("q", retries=2, wait=HOUR)
    job = queue.add()
    for hours, tries in ((0.9, 1), (0.5, 2), (0.5, 2), (1, 3)):
        raftstate_jobs.run({queue: lambda job: 1 / 0}, skip=hours * HOUR)
        job.refresh()
        assert job.tries == tries


@pytest.mark.gate
@pytest.mark.parametrize(("days", "second"), [(1.5, "timeout"), (0.5, "second sleep")])
async def test_waits_at_once_end_in_their_true_order(
    raftstate_url: str, raftstate_jobs: JobDriver, days: float, second: str
) -> None:
    ended: list[str] = []

    async def sleep_twice(job: AsyncJob) -> None:
        for name, time in (("first sleep", DAY), ("second sleep", days * DAY)):
            await job.sleep(name, time)
            await job.step(f"after {name}", ended.append, name)

    async def ask(job: AsyncJob) -> None:
        await job.receive("answer", timeout=2 * DAY, default=None)
        await job.step("after timeout", ended.append, "timeout")

    async def both(job: AsyncJob) -> None:
        await asyncio.gather(sleep_twice(job), ask(job))

    async with raftstate.connect_async(raftstate_url) as store:
        queue = store.queue("q")
        job = await queue.add()
        await raftstate_jobs.run_async({queue: both}, skip=2.6 * DAY)
        assert ended[:2] == ["first sleep", second]
        await job.result(timeout=0)


@pytest.mark.gate
@pytest.mark.parametrize("first_wait", ["until a datetime", "for a duration"])
def test_an_appointment_stays_where_it_is(
    raftstate_store: raftstate.Client, raftstate_jobs: JobDriver, first_wait: str
) -> None:
    queue, at = raftstate_store.queue("q"), datetime.now(UTC) + 5 * DAY

    def remind(job: Job) -> None:
        job.sleep("the day before", 4 * DAY if job.data else at - DAY)
        job.sleep("the appointment", at)

    job = queue.add({"visits": [at]} if first_wait == "for a duration" else None)
    for days, status in ((4.9, "waiting"), (0.2, "done")):
        raftstate_jobs.run({queue: remind}, skip=days * DAY)
        job.refresh()
        assert job.status == status


@pytest.mark.gate
def test_a_datetime_from_the_clock_counts_from_the_start_of_its_wait(
    raftstate_store: raftstate.Client, raftstate_jobs: JobDriver
) -> None:
    def sleep(job: Job) -> None:
        for number in range(3):
            job.sleep(f"day {number}", datetime.now(UTC) + DAY)

    queue = raftstate_store.queue("q")
    job = queue.add({"ordered": datetime.now(UTC) - timedelta(seconds=1)})
    for days, status in ((2.9, "waiting"), (0.2, "done")):
        raftstate_jobs.run({queue: sleep}, skip=days * DAY)
        job.refresh()
        assert job.status == status


def test_skipped_time_changes_no_stored_time(
    raftstate_store: raftstate.Client, raftstate_jobs: JobDriver
) -> None:
    queue = raftstate_store.queue("q", keep=HOUR)
    first = queue.add()
    raftstate_jobs.run({queue: lambda job: "kept"}, skip=DAY)
    second = queue.add(delay=HOUR)
    assert first.result(timeout=0) == "kept"
    assert second.due_at is not None
    assert second.due_at <= datetime.now(UTC) + HOUR


@pytest.mark.gate
@pytest.mark.usefixtures("clock")
def test_a_frozen_clock_changes_nothing(raftstate_store: raftstate.Client, raftstate_jobs: JobDriver) -> None:
    queue = raftstate_store.queue("q", rate=(1, HOUR))
    job = queue.add()
    for days, status in ((2.9, "waiting"), (0.2, "done")):
        raftstate_jobs.run({queue: lambda job: [job.sleep(name, DAY) for name in "abc"]}, skip=days * DAY)
        job.refresh()
        assert job.status == status
