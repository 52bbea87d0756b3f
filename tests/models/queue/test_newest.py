"""The lists of the newest jobs give what a sort of all jobs gives, also where their rows are missing."""

import asyncio
import random

import pytest

from raftstate.migrations.jobs import mend_lists
from raftstate.models.base.filters import time_of
from raftstate.models.base.middleware import MiddlewareStore, send
from raftstate.models.base.records import now_ms
from raftstate.models.queue.stored.rows import JobRows
from tests.migrations.stopping import stopping_after
from tests.models.memory_store import StoppedError
from tests.models.queue import queues
from tests.models.queue.queues import Held
from tests.models.queue.settling import ids, pages_of

clock, queue = queues.clock, queues.queue
EU = {"shop": "eu"}


async def newest_keys(queue):
    return [row.key for row in await queue._rows.store.range(*queue._rows.span("newest"))]


async def unlist(store, queue):
    """Make all jobs as a program without these lists stores them. Return the keys that were there."""
    keys = await newest_keys(queue)
    start, end = queue._rows.span("newest")
    await store.delete(start, range_end=end)
    return keys


@pytest.fixture
def short_pages(monkeypatch):
    monkeypatch.setattr("raftstate.models.queue.listing.PAGE_ROWS", 3)
    monkeypatch.setattr("raftstate.models.base.scan.PAGE_ROWS", 3)
    monkeypatch.setattr("raftstate.models.base.scan.ListReader.pages.__defaults__", (3,))


@pytest.mark.usefixtures("short_pages")
@pytest.mark.parametrize("has_lists", [True, pytest.param(False, marks=pytest.mark.gate)])
@pytest.mark.parametrize("filters", [{}, {"status": "cancelled"}, {"owner": "ann"}, {"labels": EU}], ids=str)
async def test_a_period_keeps_the_order_and_pages_add_up(store, queue, clock, has_lists, filters):
    dice, times = random.Random(1), []
    for number in range(16):
        clock.now_s += dice.randrange(2)
        times.append(time_of(now_ms()))
        options = {"owner": dice.choice(["ann", None]), "labels": dice.choice([EU, None])}
        job = await queue.add(id=f"{number * 7 % 16}", priority=number % 2, delay=number % 5, **options)
        if number % 3 == 0:
            await job.cancel()
    if not has_lists:
        await unlist(store, queue)
    jobs = [job async for job in queue.jobs(**filters)]
    by_age = sorted(jobs, key=lambda job: (-job.created_at.timestamp(), job.id))
    for since, until in (times[0], None), (times[13], None), (times[4], times[11]), (None, times[5]):
        for newest_first, ordered in (False, jobs), (True, by_age):
            wanted = [job for job in ordered if (since or times[0]) <= job.created_at]
            wanted = [job.id for job in wanted if until is None or job.created_at < until]
            pages = pages_of(queue, 4, since=since, until=until, newest_first=newest_first, **filters)
            assert [id async for page in pages for id in page] == wanted


async def test_a_client_notices_missing_rows_when_its_trust_ends(store, queue, monkeypatch):
    monkeypatch.setattr("raftstate.models.base.index.trust.TRUST_S", 0)
    await queue.add(id="a")
    assert await ids(queue, newest_first=True) == ["a"]
    await unlist(store, queue)
    assert await ids(queue, newest_first=True) == ["a"]


async def test_within_together_a_list_has_the_function_s_own_jobs(store, queue, clock):
    async def add_and_list(tx):
        await tx.queue("q").add(id="new")
        return await ids(tx.queue("q"), newest_first=True, limit=2)

    await queue.add(id="old")
    clock.now_s += 1
    assert await store.together(add_and_list) == ["new", "old"]


async def test_a_migration_that_is_killed_hides_no_job_and_can_be_repeated(store, queue):
    await queue.add_many(range(50), owner="ann", labels=EU)
    keys = await unlist(store, queue)
    with pytest.raises(StoppedError):
        await mend_lists(JobRows(stopping_after(1, store), "q"))
    assert len(await ids(queue, newest_first=True)) == 50
    await store.upkeep()
    assert await newest_keys(queue) == keys


async def test_upkeep_finds_a_missing_row_that_a_stale_one_hides_from_the_count(store, queue, clock):
    await queue.add_many(range(110))
    clock.now_s += 1
    await queue.add(id="unlisted")
    keys = await newest_keys(queue)
    await store.delete(keys[0])
    await store.put(queue._rows.key("newest", "record", 0, "deleted"), b"")
    await store.upkeep()
    assert await newest_keys(queue) == keys


async def test_a_job_that_is_deleted_during_the_migration_gets_no_rows(store, queue):
    deleted, kept = await queue.add_many(range(2))
    keys = await unlist(store, queue)

    async def commit(change, otherwise, timeout):
        await deleted.delete()
        return await send(store, change, timeout, otherwise)

    await mend_lists(JobRows(MiddlewareStore(store, commit), "q"))
    assert await newest_keys(queue) == [key for key in keys if kept.id.encode() in key]


async def test_a_damaged_job_does_not_keep_the_others_from_their_lists(store, queue, caplog):
    await queue.add_many(range(2), ids=["damaged", "whole"])
    await unlist(store, queue)
    await store.put(queue._rows.key_of("damaged"), b"\xc1")
    await mend_lists(queue._rows)
    assert [queue._rows.elements(key)[-1] for key in await newest_keys(queue)] == ["whole"]
    assert "job 'damaged' may be missing from lists" in caplog.text


@pytest.mark.gate
async def test_a_worker_mends_the_lists_and_its_job_runs_on(store, queue):
    job, held = await queue.add(), Held()
    await unlist(store, queue)
    async with queue.worker(held, ttl=1, grace=0):
        running = await held.began.get()
        while not await newest_keys(queue):  # noqa: ASYNC110 - the migration has no event
            await asyncio.sleep(0.05)
        assert (await queue._rows.stored(job.id)).revision == running.token
    assert await ids(queue, newest_first=True) == [job.id]
