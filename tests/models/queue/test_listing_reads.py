"""A page by owner, label or wait reads the records of its own jobs, also beside children and runs."""

import random
from collections import Counter

import pytest

import raftstate
from raftstate.models.base.tuples import unpack
from raftstate.models.queue import by_age
from raftstate.models.queue.stored.rows import JobRows
from raftstate.models.queue.stored.schedules import fire
from tests.models.queue import queues
from tests.models.queue.settling import pages_of
from tests.models.queue.typed.running import A, run

clock = queues.clock
NEW_LISTS = "added", "newest"
FILTERS = {"owner": "ann"}, {"labels": {"book": "7"}}, {"waiting_for": "message"}, {"topic": "a"}


@raftstate.job
async def page(job: raftstate.AsyncJobContext, number: int) -> None:
    await job.set_labels({"book": "7"})
    await job.receive(A)
    await job.again(number)


async def add_book(store, clock, pages, gaps=(1,)):
    """Run a job that starts children. The clock moves by one of `gaps` before each."""

    @raftstate.job
    async def book(job: raftstate.AsyncJobContext) -> None:
        for number in range(pages):
            clock.now_s += gaps[number % len(gaps)]
            await job.start(f"page {number}", page, number)

    await store.queue(book).add(owner="ann")
    await run(store, book)


@pytest.fixture
def reads(store, monkeypatch):
    """Counts the rows of queues that the client has asked for or got, by their kind."""
    counts, get, get_many, get_range = Counter(), store.get, store.get_many, store.range

    def count(keys):
        counts.update(unpack(key)[2] for key in keys if key.startswith(b"\x07queue"))

    async def counting_get(key, **options):
        count([key])
        return await get(key, **options)

    async def counting_get_many(keys, **options):
        count(keys)
        return await get_many(keys, **options)

    async def counting_range(*span, **options):
        found = await get_range(*span, **options)
        count(row.key for row in found.kvs)
        return found

    monkeypatch.setattr(store, "get", counting_get)
    monkeypatch.setattr(store, "get_many", counting_get_many)
    monkeypatch.setattr(store, "range", counting_range)
    return counts


@pytest.fixture
def large_trees(monkeypatch):
    monkeypatch.setattr(by_age, "_LARGE_TREE", 3)
    monkeypatch.setattr(by_age, "KEYS_PER_PAGE", 4)
    monkeypatch.setattr("raftstate.models.queue.listing.KEYS_PER_PAGE", 4)
    monkeypatch.setattr("raftstate.models.queue.listing.PAGE_ROWS", 4)


async def by_records(queue, newest_first=False):
    """Return all ids in the right order, without an index."""
    sign = -1 if newest_first else 1
    times = [(sign * job.created_at.timestamp(), job.id) async for job in queue.jobs()]
    return [id for _, id in sorted(times)]


async def check_pages(queue, reads, all_filters=FILTERS):
    for newest_first in False, True:
        expected = await by_records(queue, newest_first)
        for filters in all_filters:
            found = []
            await anext(queue.jobs(newest_first=True, **filters))  # the first one checks its list
            reads.clear()
            async for ids in pages_of(queue, 3, newest_first=newest_first, **filters):
                assert reads.pop("record") == len(ids), filters
                found += ids
            assert found == expected != [], filters


async def time_rows(queue):
    return (await queue._rows.store.range(*queue._rows.span("added"), limit=1_000)).kvs


async def test_a_page_of_children_reads_only_their_records(store, clock, reads):
    queue = store.queue(page)
    await add_book(store, clock, 7, gaps=(0, 1))
    await run(store, page)
    await check_pages(queue, reads)

    retried, looping = [job async for job in queue.jobs(limit=2)]
    await retried.cancel()
    await retried.retry()
    await looping.send(A, 1)
    await run(store, page)
    await check_pages(queue, reads)

    async for job in queue.jobs():
        await job.delete()
    assert await time_rows(queue) == ()


@pytest.mark.parametrize("id", ["hourly", "a long id " * 9], ids=["short id", "hashed id"])
async def test_a_page_of_scheduled_runs_reads_only_their_records(store, clock, reads, id):
    queue = store.queue(page)
    await queue.add(1, id=id, cron="@hourly", owner="ann", labels={"book": "7"})
    for _ in range(6):
        clock.now_s += 3_601
        assert await fire(queue._rows, await queue._rows.get(id))
    await check_pages(queue, reads, FILTERS[:2])


@pytest.mark.gate
@pytest.mark.usefixtures("large_trees")
@pytest.mark.parametrize("seed", range(3))
async def test_trees_that_overlap_come_in_order_even_without_their_time_rows(store, clock, seed):
    queue, dice, began = store.queue(page), random.Random(seed), clock.now_s
    for _ in range(4):
        clock.now_s = began + dice.randrange(6)
        await add_book(store, clock, dice.randrange(1, 9), gaps=dice.choices(range(3), k=3))
        await queue.add(0, owner="ann")
    for row in dice.sample(await time_rows(queue), 3 * seed):
        await store.delete(row.key)
    for newest_first in False, True:
        pages = pages_of(queue, 2, owner="ann", newest_first=newest_first)
        assert [id async for ids in pages for id in ids] == await by_records(queue, newest_first)


async def test_a_period_goes_by_the_time_of_the_add_although_the_worker_s_clock_was_behind(store, clock):
    queue = store.queue(page)
    await add_book(store, clock, 2, gaps=(-5,))
    newer, older = [job async for job in queue.jobs(newest_first=True)]
    assert [job.id async for job in queue.jobs(owner="ann", until=newer.created_at)] == [older.id]
    assert [job.id async for job in queue.jobs(owner="ann", since=newer.created_at)] == [newer.id]


async def test_upkeep_mends_the_time_rows_of_jobs_that_were_deleted_or_added_anew(store, clock):
    queue = store.queue(page)
    await add_book(store, clock, 3)
    rows = queue._rows
    kept, deleted, anew = [job._record async for job in queue.jobs()]
    later = anew.with_times(anew.created_ms, anew.added_ms + 1)
    for old, new in (deleted, None), (anew, None), (None, later):  # as a program that knows no time rows
        known = (each for each in rows.change(old, new).operations if unpack(each.key)[2] not in NEW_LISTS)
        await store.txn().then(*known).commit()
    await store.upkeep()
    assert sorted(unpack(row.key)[-2:] for row in await time_rows(queue)) == sorted(
        2 * [(kept.listed_ms, kept.id), (later.listed_ms, later.id)]
    )


@pytest.mark.parametrize("at_once", [None, 12])
async def test_children_with_all_their_rows_fill_a_commit_that_etcd_takes(store, monkeypatch, at_once):
    @raftstate.job
    async def refund(job: raftstate.AsyncJobContext, text: str) -> None:
        pass

    @raftstate.job(cancel_scope="job")
    async def order(job: raftstate.AsyncJobContext) -> None:
        try:
            await job.step("ship", int, "no number")
        except ValueError:
            await job.map("refunds", refund, ["large" * 300] * 13, at_once=at_once)

    sizes, commit = [], JobRows.commit

    def measure(rows, change, timeout=None):
        sizes.append(len(change.operations))
        return commit(rows, change, timeout)

    monkeypatch.setattr(JobRows, "commit", measure)
    await store.queue(refund).set_limits(fair=True)
    await store.queue(order).add(owner="ann")
    await run(store, order)
    assert 126 - 13 < max(sizes) <= 126  # a child takes up to 13


@pytest.mark.usefixtures("large_trees")
async def test_a_page_of_an_owner_s_large_tree_reads_only_its_own_keys(store, clock, reads):
    queue, found = store.queue(page), []
    await add_book(store, clock, 12)
    reads.clear()
    async for ids in pages_of(queue, 2, owner="ann"):
        assert max(reads.values()) <= 4  # the page, and the first row of each count
        reads.clear()
        found += ids
    assert found == await by_records(queue)


@pytest.mark.usefixtures("large_trees")
@pytest.mark.parametrize(("deleted", "limit"), [(0, 4), (2, None)])
async def test_a_stale_time_row_hides_no_child_that_has_none(store, clock, deleted, limit):
    queue = store.queue(page)
    await add_book(store, clock, 6)
    jobs = [job._record async for job in queue.jobs(owner="ann")]
    for each in queue._rows.change(jobs[deleted], None).operations:
        if unpack(each.key)[2] != "added":
            await store.delete(each.key)
    for row in await time_rows(queue):
        if unpack(row.key)[-1] == jobs[3].id:
            await store.delete(row.key)
    pages = pages_of(queue, limit, owner="ann")
    assert [id async for ids in pages for id in ids] == await by_records(queue)
