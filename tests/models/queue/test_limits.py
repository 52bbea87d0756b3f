"""Limits, turns, pauses, due jobs, and what operators do to jobs."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from typing import Any

import pytest
from msgspec.structs import replace

import raftstate
from raftstate.models import AsyncJob, AsyncQueue, QueueLimits
from raftstate.models.base.change import Change
from raftstate.models.queue.stored.limits import admit
from raftstate.models.queue.stored.rows import JobRows
from raftstate.models.queue.worker.finder import JobFinder
from raftstate.models.queue.worker.lifecycle import Runners
from raftstate.models.queue.worker.pools.pool import Calls, TaskPool
from tests.models.queue import queues
from tests.models.queue.queues import Clock, Held, echo, ids, order_of, queue_on

clock = queues.clock


async def offered(queue: AsyncQueue) -> list[str]:
    """Return the jobs that a further worker would claim."""
    await queue.limits()
    return [job.id for job in await JobFinder(queue._rows, 1).poll(10)]


@pytest.mark.gate
async def test_a_limit_holds_over_all_workers_and_can_be_changed(store: raftstate.AsyncClient) -> None:
    await store.queue("q", limit=2).add(id="a")
    queue, held = store.queue("q"), Held()
    for id in "bcd":
        await queue.add(id=id)
    async with queue.worker(held, grace=0), store.queue("q").worker(held, grace=0):
        first, _ = await held.began.get(), await held.began.get()
        assert await offered(queue) == []
        await first.cancel()
        await held.began.get()
        assert (await queue.stats()).running == 2
        await queue.set_limits()
        await held.began.get()
    assert (await store.range(*queue._rows.span("slot"))).kvs == ()


@pytest.mark.case(96)
async def test_two_claims_can_t_take_the_last_slot(store: raftstate.AsyncClient) -> None:
    queue = store.queue("q", limit=1)
    rows, claims = queue._rows, []
    for id in "ab":
        await queue.add(id=id)
        job = await rows.stored(id)
        [mine], beside = await admit(rows, rows.limits, [replace(job, status="running", worker=1)])
        claims.append(rows.change(job, mine) + beside)
    assert [bool(await rows.commit(claim)) for claim in claims] == [True, False]


@pytest.mark.gate
async def test_a_rate_counts_starts_in_any_period(store: raftstate.AsyncClient, clock: Clock) -> None:
    queue = store.queue("q", rate=(2, 100))
    a, b, c, d = [await queue.add(id=id) for id in "abcd"]
    for jobs, passed_s, expected in (((a, b), 99, []), ((), 6, ["c", "d"]), ((c, d), 200, [])):
        async with queue.worker(echo):
            for job in jobs:  # both have room, so either may begin first
                await job.result()
        clock.now_s += passed_s
        assert await offered(queue) == expected
    await store.upkeep()
    assert (await store.range(*queue._rows.span("starts"))).kvs == ()


@pytest.mark.gate
async def test_owners_take_turns_on_request(store: raftstate.AsyncClient) -> None:
    queue = store.queue("q")
    await asyncio.gather(*(queue.add("ann", owner="ann") for _ in range(8)))
    await queue.add("nobody")
    await queue.add("bob", owner="bob")
    await queue.set_limits(fair=True)
    assert sorted((await order_of(queue))[:3]) == ["ann", "bob", "nobody"]


@pytest.mark.gate
async def test_a_full_key_does_not_block_the_others(store: raftstate.AsyncClient) -> None:
    queue, held = store.queue("q", limit_per_key=1), Held()
    await asyncio.gather(*(queue.add(key="big") for _ in range(20)))
    async with queue.worker(held, tasks=3, grace=0):
        assert (await held.began.get()).key == "big"
        await queue.add(key="small")
        assert (await held.began.get()).key == "small"
        assert await offered(queue) == []


@pytest.mark.gate
async def test_a_pause_holds_jobs_back_and_leaves_nothing_behind(store: raftstate.AsyncClient) -> None:
    queue = store.queue("q")
    async with queue.worker(echo):
        await store.queue("q").pause()
        job = await store.queue("q").add(1)
        assert (await queue.limits(), await offered(queue)) == (QueueLimits(paused=True), [])
        await job.refresh()
        assert job.tries == 0
        await store.queue("q").resume()
        assert await job.result() == 1
    await job.delete()
    await store.upkeep()
    assert [name async for name in store.queues()] == []


async def test_an_urgent_job_passes_a_backlog_that_is_due(store: raftstate.AsyncClient, clock: Clock) -> None:
    queue = store.queue("q")
    await asyncio.gather(*(queue.add(id=f"{number:02}", delay=1) for number in range(30)))
    urgent = await queue.add(id="urgent", delay=2, priority=1)
    clock.now_s += 2
    assert (await offered(queue))[:3] == ["urgent", "00", "01"]
    due_at = urgent.due_at
    await urgent.refresh()
    assert urgent.due_at == due_at


async def test_replace_debounces_and_wake_ends_the_delay(store: raftstate.AsyncClient, clock: Clock) -> None:
    queue = store.queue("q")
    for data in ("x" * 2_000, "y" * 2_000, "last"):
        job = await queue.add(data, id="a", delay=30, replace=True, group="g")
        clock.now_s += 20
    assert (job.new, await ids(queue, "delayed"), await ids(queue, "waiting")) == (False, ["a"], ["a"])
    assert [await job.wake(), await job.wake(), await ids(queue, "delayed")] == [True, False, []]
    assert await order_of(queue) == ["last"]
    await queue.add("after its end", id="a", replace=True)
    held = Held()
    async with queue.worker(held, grace=0):
        await held.began.get()
        await queue.add("while it runs", id="a", replace=True)
        assert (await held.stopped.get(), (await held.began.get()).data) == ("a", "while it runs")


@pytest.mark.gate
async def test_jobs_are_retried_and_cancelled_in_bulk_and_keep_their_history(
    store: raftstate.AsyncClient,
) -> None:
    queue = store.queue("q", retries=1, wait=0)
    jobs = [await queue.add(id=id, group=group) for id, group in zip("abc", (None, "g", "g"), strict=True)]

    async def fail(job: AsyncJob) -> None:
        raise KeyError(job.tries)

    await queue.work(fail, until_empty=True)
    assert [await queue.retry_all(), await queue.cancel_all(), await ids(queue, "waiting")] == [3, 3, []]
    assert await queue.retry_all(status="cancelled") == 3
    await queue.work(echo, until_empty=True)
    told = [(each.number, each.outcome, each.error) for each in await jobs[0].attempts()]
    assert told == [(1, "failed", "KeyError: 1"), (2, "failed", "KeyError: 2"), (1, "done", None)]


async def test_the_figures_take_a_bounded_number_of_reads(
    store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue, reads, read = store.queue("q"), [], store.range
    await asyncio.gather(*(queue.add(priority=number) for number in range(100)))
    monkeypatch.setattr(store, "range", lambda *args, **named: reads.append(args) or read(*args, **named))
    assert ((await queue.stats()).waiting, len(reads) < 40) == (100, True)


@pytest.mark.usefixtures("clock")
async def test_cron_has_nicknames_and_warns_of_six_fields(
    store: raftstate.AsyncClient, caplog: pytest.LogCaptureFixture
) -> None:
    queue = store.queue("q")
    assert (await queue.add(id="a", cron="@daily")).due_at == datetime(2030, 1, 8, tzinfo=UTC)
    assert not caplog.messages
    await queue.add(id="b", cron="0 7 * * * *")
    assert "2030-01-07 06:07:00+00:00, 2030-01-07 07:07:00+00:00" in caplog.messages[0]


@pytest.mark.parametrize("given", [{"limit": 0}, {"rate": 5}, {"rate": (5, 0)}, {"rate_per_key": (0, 1)}])
def test_a_wrong_limit_is_named(given: dict[str, object]) -> None:
    with pytest.raises(raftstate.InvalidArgumentError, match=next(iter(given))):
        queue_on(None, "q", retries=0, wait=0, timeout=None, keep=1, keep_dead=1, **given)


@pytest.mark.parametrize("change", ["retry_all", "cancel_all"])
@pytest.mark.case(196)
async def test_a_change_in_bulk_spares_a_job_that_has_moved_on_since_it_was_listed(
    store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    queue, listed = store.queue("q"), AsyncQueue.jobs
    job = await queue.add(id="a", delay=600)
    if change == "retry_all":
        await job.cancel()

    async def overtaken(self: AsyncQueue, **filters: Any) -> AsyncIterator[AsyncJob]:
        async for each in listed(self, **filters):
            yield each
        if await job.retry():
            await queue.work(echo, until_empty=True)
        await job.wake()

    monkeypatch.setattr(AsyncQueue, "jobs", overtaken)
    assert await getattr(queue, change)(status="cancelled" if change == "retry_all" else "delayed") == 0


async def test_a_refresh_shows_the_data_that_have_replaced_a_job_s(store: raftstate.AsyncClient) -> None:
    queue = store.queue("q")
    job = await queue.add("old", id="a")
    for data in ("new", "large" * 1_000):
        assert job.data != data
        await queue.add(data, id="a", replace=True)
        await job.refresh()
        assert job.data == data


async def test_a_schedule_is_not_set_aside_because_its_group_is_busy(
    store: raftstate.AsyncClient, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue, prepare, races = store.queue("q"), JobRows.prepare, iter(range(8))
    await queue.add(id="s", cron="@hourly", group="g")
    clock.now_s += 3_600

    async def overtaken(rows: JobRows, old: Any, new: Any, timeout: float | None = None) -> Change:
        change = await prepare(rows, old, new, timeout)
        if old is None and "@" in new.id and next(races, None) is not None:
            await queue.add(group="g", delay=600)
        return change

    monkeypatch.setattr(JobRows, "prepare", overtaken)
    pool = TaskPool(Calls(echo, None, None, None), 1)
    [runner] = Runners([(queue._rows, queue._rules)], pool, 600, queue._chore).each
    runner._finder = JobFinder(queue._rows, 1)
    for _ in range(9):
        await runner._take((await anext(queue.jobs(status="scheduled")))._record)
    assert await queue.job("s@2030-01-07T07:00:00Z") is not None
