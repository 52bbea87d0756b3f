"""Queues on an embedded store: adding, finding and ending jobs."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime, timedelta

import pytest

import raftstate
from raftstate.models import AsyncJob, QueueStats
from raftstate.models.queue.stored.cron import next_ms
from raftstate.models.queue.worker.finder import JobFinder
from tests.models.queue import queues
from tests.models.queue.queues import Clock, echo, ids, order_of, queue_on

clock = queues.clock


@pytest.mark.parametrize("data", [None, {"to": "ann"}, "x" * 5_000], ids=["none", "small", "large"])
async def test_a_job_is_added_once_and_its_result_is_kept(store: raftstate.AsyncClient, data: object) -> None:
    mail = store.queue("mail")
    first, again = await mail.add(data, id="a"), await mail.add("other", id="a")
    assert (first.new, again.new, again.data, again.status) == (True, False, data, "waiting")
    await mail.work(echo, until_empty=True)
    assert await first.result() == data
    assert (first.status, first.tries, first.error) == ("done", 1, None)
    assert first.created_at <= first.started_at <= first.ended_at
    assert not (await mail.add("later", id="a")).new


async def test_jobs_begin_by_priority_and_then_in_order(store: raftstate.AsyncClient) -> None:
    queue = store.queue("q")
    for name, priority in (("low", -1), ("first", 0), ("urgent", 5), ("second", 0)):
        await queue.add(name, priority=priority)
    assert await order_of(queue) == ["urgent", "first", "second", "low"]


async def test_a_delayed_job_waits_for_its_time_and_then_has_its_priority(
    store: raftstate.AsyncClient, clock: Clock
) -> None:
    queue = store.queue("q")
    late = await queue.add("late", delay=60, priority=-1)
    async with queue.worker(echo):
        await (await queue.add("now")).result()
    await late.refresh()
    assert (late.status, late.due_at) == ("waiting", datetime(2030, 1, 7, 6, 1, tzinfo=UTC))
    await queue.add("other")
    clock.now_s += 60
    assert await order_of(queue) == ["other", "late"]


async def test_times_may_be_timedeltas(store: raftstate.AsyncClient, clock: Clock) -> None:
    queue = store.queue("q", keep=timedelta(hours=1))
    late = await queue.add(delay=timedelta(minutes=1))
    assert late.due_at == datetime(2030, 1, 7, 6, 1, tzinfo=UTC)
    await late.cancel()
    clock.now_s += 3_599
    assert await queue.job(late.id) is not None
    clock.now_s += 2
    assert await queue.job(late.id) is None


async def test_a_traceback_begins_with_the_function_of_the_job(store: raftstate.AsyncClient) -> None:
    async def fail(_: AsyncJob) -> None:
        raise KeyError("k")

    queue = store.queue("q", retries=0)
    job = await queue.add()
    await queue.work(fail, ttl=120, until_empty=True)
    await job.refresh()
    frames = [line for line in job.traceback.splitlines() if line.startswith("  File ")]
    assert [frame.rpartition(" in ")[2] for frame in frames] == ["fail"]


async def test_a_look_past_jobs_that_are_not_due_reads_few_rows_and_writes_nothing(
    store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue = store.queue("q")
    await asyncio.gather(*(queue.add(delay=3_600) for _ in range(200)))
    pages, read = [], store.range

    async def note(*args: object, **kwargs: object) -> raftstate.RangeResult:
        pages.append(await read(*args, **kwargs))
        return pages[-1]

    before = (await store.put("k", b"")).revision
    monkeypatch.setattr(store, "range", note)
    assert await JobFinder(queue._rows, 1).poll(4) == []
    assert sum(len(page.kvs) for page in pages) == 1
    assert (await read(start="k")).revision == before


@pytest.mark.gate
async def test_a_group_runs_in_order_whatever_happens_to_its_jobs(store: raftstate.AsyncClient) -> None:
    queue = store.queue("q", retries=1, wait=0)
    names = ["cancelled first", "dies", "cancelled", "deleted", "urgent", "last"]
    jobs = [await queue.add(name, id=name, group="g", priority=number) for number, name in enumerate(names)]
    assert [await jobs[0].cancel(), await jobs[2].cancel(), await jobs[3].delete()] == [True, True, None]
    assert await jobs[0].retry()
    ran = []

    async def run(job: AsyncJob) -> None:
        ran.append(job.data)
        await asyncio.sleep(0)
        assert (await queue.stats()).running == 1
        assert job.data != "dies"

    await queue.work(run, until_empty=True)
    assert ran == ["dies", "dies", "urgent", "last", "cancelled first"]
    assert await ids(queue, "dead") == ["dies"]


@pytest.mark.gate
async def test_jobs_that_are_added_to_a_group_at_once_keep_their_order(store: raftstate.AsyncClient) -> None:
    queue = store.queue("q")
    await asyncio.gather(*(queue.add(number, group="g") for number in range(20)))
    assert await order_of(queue) == list(range(20))


async def test_a_schedule_adds_one_job_after_a_break_and_survives_being_added_again(
    store: raftstate.AsyncClient, clock: Clock
) -> None:
    queue = store.queue("q")
    schedule = await queue.add("old", id="monday", cron="0 7 * * 1")
    assert (schedule.new, schedule.status) == (True, "scheduled")
    clock.now_s += 15 * 86_400
    large = "x" * 5_000
    assert not (await queue.add(large, id="monday", cron="0 7 * * 1")).new
    assert await order_of(queue) == [large]
    assert await ids(queue, "done") == ["monday@2030-01-07T07:00:00Z"]
    await schedule.refresh()
    assert schedule.due_at == datetime(2030, 1, 28, 7, tzinfo=UTC)
    changed = await queue.add("new", id="monday", cron="0 7 * * 1", zone="Asia/Tokyo")
    assert changed.due_at == datetime(2030, 1, 27, 22, tzinfo=UTC)
    assert await changed.cancel()
    clock.now_s += 15 * 86_400
    assert await order_of(queue) == []


@pytest.mark.parametrize(
    ("after", "expected"),
    [
        ("2030-03-30T01:30", "2030-03-31T01:00"),  # 02:30 does not exist on that day
        ("2030-10-27T00:30", "2030-10-28T01:30"),  # it comes twice on this one
        ("2030-10-27T01:10", "2030-10-28T01:30"),
    ],
)
def test_a_daily_time_comes_once_on_days_when_the_clocks_change(after: str, expected: str) -> None:
    after_ms, expected_ms = (
        int(datetime.fromisoformat(f"{each}Z").timestamp() * 1e3) for each in (after, expected)
    )
    assert next_ms("30 2 * * *", "Europe/Berlin", after_ms) == expected_ms


@pytest.mark.parametrize("zone", ["Europe/Berlin", "America/Santiago", "Australia/Lord_Howe", "UTC"])
@pytest.mark.parametrize("cron", ["30 2 * * *", "15 0,23 * * *", "0,30 1-3 * * 0", "15 * * 3,4,9,10 0"])
def test_six_fields_have_the_minutes_of_five_all_year(zone: str, cron: str) -> None:
    def times_ms(expression: str) -> list[int]:
        times = [next_ms(expression, zone, 1_893_456_000_000 - 1)]  # 2030
        while times[-1] < 1_924_992_000_000:
            times.append(next_ms(expression, zone, times[-1]))
        return times[:-1]

    minutes = times_ms(cron)
    assert times_ms(f"0 {cron}") == minutes
    assert times_ms(f"10,59 {cron}") == [each + ms for each in minutes for ms in (10_000, 59_000)]


@pytest.mark.gate
async def test_expired_jobs_are_hidden_free_their_ids_and_are_cleared(
    store: raftstate.AsyncClient, clock: Clock
) -> None:
    queue = store.queue("q", retries=0, keep=10, keep_dead=20)

    async def run(job: AsyncJob) -> None:
        await job.log("hello")
        assert job.id != "dead"

    jobs = await asyncio.gather(*(queue.add("x" * 2_000, id=id) for id in ["dead", *map(str, range(40))]))
    await queue.work(run, until_empty=True)
    clock.now_s += 10
    assert (await ids(queue), await queue.job("1"), (await queue.stats()).done) == (["dead"], None, 0)
    with pytest.raises(raftstate.OutOfRangeError, match="job '0' of queue 'q' was deleted, or has outlived"):
        await jobs[1].result()
    again = await queue.add(id="1")
    assert (again.new, await again.logs()) == (True, [])
    await again.delete()
    assert (await store.upkeep())["jobs"] == 39
    clock.now_s += 10
    async with queue.worker(echo):
        while await store.get(queue._rows.key_of("dead")):  # noqa: ASYNC110 - a worker clears it in passing
            await asyncio.sleep(0.01)
    assert (await store.range(prefix=b"\x07queue")).kvs == ()


async def test_the_figures_of_a_queue(store: raftstate.AsyncClient, clock: Clock) -> None:
    queue = store.queue("q", retries=0)
    assert await queue.stats() == QueueStats(0, 0, 0, 0, 0, 0, 0, 0, 0.0, None)

    async def run(job: AsyncJob) -> None:
        clock.now_s += job.data

    for seconds in (1, 3, "no number"):
        await queue.add(seconds)
    await queue.work(run, tasks=1, until_empty=True)
    await (await queue.add()).cancel()
    await queue.add(id="daily", cron="0 0 * * *")
    for delay in (10, 1_000):
        await queue.add(delay=delay)
    for _ in range(2):
        await queue.add(delay=20, group="g")
    clock.now_s += 100
    assert await queue.stats() == QueueStats(3, 1, 0, 2, 1, 1, 1, 0, oldest_s=90.0, mean_s=2.0)
    assert [name async for name in store.queues()] == ["q"]


async def test_the_oldest_job_may_have_any_priority(
    store: raftstate.AsyncClient, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftstate.models.queue.stored.adding.queued_us", lambda: clock.time_ns() // 1_000)
    queue = store.queue("q")
    for priority in (0, 9, -3, 0):
        await queue.add(priority=priority)
        clock.now_s += 10
    assert (await queue.stats()).oldest_s == 40


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        ({"data": {1, 2}}, "can't save data"),
        ({"data": bytes(1_000_001)}, "the limit is 1,000,000"),
        ({"id": ""}, "the job's id must be a str that is not empty"),
        ({"id": 7}, "the job's id must be a str"),
        ({"delay": -1}, "delay must be a number of seconds"),
        ({"delay": timedelta(seconds=-1)}, "delay must be a number of seconds"),
        ({"delay": "1"}, "delay must be a number of seconds"),
        ({"priority": 0.5}, "priority must be a whole number"),
        ({"group": 7}, "the job's group must be a str"),
        ({"cron": "* * * * *"}, "needs an id"),
        ({"id": "a", "cron": "daily"}, "cron must have minute, hour"),
        ({"id": "a", "cron": "0 0 32 2 *"}, "cron must have minute, hour"),
        ({"id": "a", "cron": "0 0 7 * * ?"}, "cron with six fields must have second, minute, hour"),
        ({"id": "a", "cron": "0 0 31 2 *"}, "names a date that never comes"),
        ({"id": "a", "cron": "0 0 0 31 4,jun *"}, "names a date that never comes"),
        ({"id": "a", "cron": "0 0 */31 2 1#5"}, "names a date that never comes"),
        ({"id": "a", "cron": "0 0 * * *", "zone": "Berlin"}, "zone must be the name of a time zone"),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
async def test_a_wrong_argument_is_named(arguments: dict[str, object], says: str) -> None:
    with pytest.raises(raftstate.InvalidArgumentError, match=says):
        await queue_on(None, "q", retries=0, wait=0, timeout=None, keep=1, keep_dead=1).add(**arguments)


async def test_the_longest_names_fit_into_keys(store: raftstate.AsyncClient) -> None:
    zeros = "\0" * 70
    queue = store.queue(zeros)
    jobs = [await queue.add(id=id, group=zeros) for id in ("long" * 100, zeros)]
    await queue.work(lambda job: job.step(zeros, len, job.id), until_empty=True)
    assert [await job.result() for job in jobs] == [400, 70]
    with pytest.raises(raftstate.InvalidArgumentError, match="the queue's name has at most 70 bytes"):
        store.queue(zeros + "x")
