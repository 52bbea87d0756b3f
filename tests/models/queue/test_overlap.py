"""Schedules whose runs must not overlap, and the last runs of a schedule."""

import asyncio

import pytest

import raftstate
from raftstate.models.base.records import now_ms
from raftstate.models.queue.stored.schedules import fire
from tests.models.queue.queues import clock  # noqa: F401
from tests.models.queue.typed.running import A, run

HOUR = 3_600


def reporting(begun, **settings):
    @raftstate.job(**settings)
    async def report(job: raftstate.AsyncJobContext) -> None:
        await job.step("begin", begun.append, job.id[-9:-7])
        await job.receive(A)

    return report


async def pass_hours(store, report, clock, hours):  # noqa: F811
    queue = store.queue(report)
    for _ in range(hours):
        clock.now_s += HOUR
        await queue.limits()
        assert await fire(queue._rows, await queue._rows.get("hourly"))
        await run(store, report)


async def statuses(schedule):
    return [each.status for each in await schedule.runs()]


@pytest.mark.gate
@pytest.mark.parametrize(
    ("overlap", "at_once", "after_the_end", "last"),
    [
        ("allow", ["07", "08", "09"], ["07", "08", "09", "10"], ["waiting", "waiting", "waiting", "done"]),
        ("skip", ["07"], ["07", "10"], ["waiting", "skipped", "skipped", "done"]),
        ("queue", ["07"], ["07", "08"], ["waiting", "waiting", "waiting", "done"]),
    ],
)
async def test_a_run_that_waits_holds_the_next_ones_back(store, clock, overlap, at_once, after_the_end, last):  # noqa: F811
    begun = []
    report = reporting(begun, limit=1)
    queue = store.queue(report)
    schedule = await queue.add(id="hourly", cron="@hourly", overlap=overlap, labels={"team": "ops"})
    await pass_hours(store, report, clock, 3)
    assert begun == at_once

    first = await queue.job((await schedule.runs())[-1].id)
    await first.send(A, 1)
    await run(store, report)
    await pass_hours(store, report, clock, 1)
    assert (begun, await statuses(schedule)) == (after_the_end, last)
    assert (first.overlap, await first.labels()) == ("allow", {"team": "ops"})


@pytest.mark.gate
async def test_a_schedule_keeps_its_last_ten_times_when_it_is_added_again(store, clock):  # noqa: F811
    report = reporting([])
    await store.queue(report).add(id="hourly", cron="@hourly", overlap="skip")
    await pass_hours(store, report, clock, 11)
    schedule = await store.queue(report).add(id="hourly", cron="@hourly", overlap="skip")
    assert [each.due_at.hour for each in await schedule.runs()] == list(range(17, 7, -1))
    assert schedule.due_at.hour == 18


@pytest.mark.gate
async def test_a_worker_stores_and_fires_a_definition_s_schedule(store):
    report = reporting([], schedule=raftstate.Schedule("* * * * * *", overlap="skip", labels={"team": "ops"}))
    async with store.worker(report):
        schedule = await store.queue(report).job("@schedule")
        async for _ in schedule.follow():
            if "skipped" in await statuses(schedule):
                break
    assert len([job async for job in store.jobs(labels={"team": "ops"}) if job.cron is None]) == 1


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"overlap": "skip"}, "give `cron`, too"),
        ({"overlap": "never", "cron": "@daily"}, "one of allow, skip, queue"),
        ({"overlap": "skip", "cron": "@daily", "group": "a"}, "not both"),
    ],
)
async def test_a_wrong_overlap_is_refused(store, options, message):
    with pytest.raises(raftstate.InvalidArgumentError, match=message):
        await store.queue("report").add(id="daily", **options)


@pytest.mark.gate
@pytest.mark.parametrize("id", ["hourly", "a schedule whose runs have ids that are too long for their keys"])
@pytest.mark.parametrize("before", [["allow"], ["skip", "allow"], ["allow", "allow", "skip"]])
@pytest.mark.parametrize("overlap", ["skip", "queue"])
async def test_runs_from_before_a_change_of_overlap_hold_the_next_ones_back(
    store,
    clock,  # noqa: F811
    id,
    before,
    overlap,
):
    async def work():
        async def has_ready_jobs():
            rows = (await store.range(*queue._rows.span("record"), limit=100)).kvs
            jobs = [queue._rows.decode(row.value, 0) for row in rows]
            return any(job.is_under_way and job.due_ms <= now_ms() and not job.turn for job in jobs)

        async with store.worker(report):
            while await has_ready_jobs():  # noqa: ASYNC110 - a postponed run keeps the queue from being empty
                await asyncio.sleep(0.01)

    async def pass_hour(overlap):
        await queue.add(id=id, cron="@hourly", overlap=overlap)
        clock.now_s += HOUR
        await queue.limits()
        assert await fire(queue._rows, await queue._rows.get(id))
        await work()

    begun = []
    report = reporting(begun)
    queue = store.queue(report)
    for each in before:
        await pass_hour(each)
    earlier = [job async for job in queue.jobs(waiting_for="message")]
    for job in earlier:
        await pass_hour(overlap)
        assert len(begun) == len(earlier)
        await job.send(A, 1)
        await work()
    await pass_hour(overlap)
    assert len(begun) == len(earlier) + 1
