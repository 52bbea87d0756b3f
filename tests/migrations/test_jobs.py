"""Jobs leave their former lists. `tests/compat` has the rows that real releases have written."""

import asyncio

import pytest
from msgspec.structs import replace

from raftstate.migrations import jobs as migration
from raftstate.models.base.middleware import MiddlewareStore, send
from raftstate.models.base.records import Records
from raftstate.models.queue.stored import rows as job_rows
from raftstate.models.queue.stored.record import JobRecord, lists_of
from raftstate.models.queue.stored.rows import JobRows
from tests.migrations.stopping import stopping_after
from tests.models.memory_store import StoppedError
from tests.models.queue.counting import Counting
from tests.models.queue.queues import Held, echo, order_of
from tests.models.queue.settling import settle
from tests.support.waiting import until_async

FLAGS = {"restricted": {"is_restricted": True}, "guarded": {"is_restricted": True, "is_guarded": True}}


@pytest.fixture
def queue(store):
    return store.queue("q", retries=0, wait=0)


async def put_in_family(queue, id, family="restricted", **fields):
    """Store a job as 0.8.0 does."""
    rows = queue._rows
    job = await rows.stored(id)
    old = replace(job, is_listed_by_key=False, has_mailbox=False, **FLAGS[family], **fields)
    assert await rows.commit(Records.change(rows, job, old).owned_by(job.sealed_for))


async def check_migrated(queue):
    """Check that each job is in today's form, and that the lists have exactly its rows."""
    rows = queue._rows
    stored = (await rows.store.range(*rows.span(), limit=10_000)).kvs
    paths = {rows.elements(row.key): row for row in stored}
    jobs = [rows.decode(row.value, 0) for path, row in paths.items() if path[0] == "record"]
    assert [job.id for job in jobs if job.is_restricted or job.is_guarded] == []
    listed = {path for path in paths if path[0] not in ("record", "of", "workers", "group")}
    assert listed == {(*row, job.id) for job in jobs for row in lists_of(job)}


async def fill(queue):
    """Add a job for each list of each family."""
    for family in FLAGS:
        await queue.add(id=f"{family} parked", owner="ann")
    await settle(queue, lambda job: job.receive("go"))
    for family in FLAGS:
        await queue.add(id=f"{family} ready", key="k")
        await queue.add(id=f"{family} delayed", delay=3_600)
        await queue.add(id=f"{family} schedule", cron="0 0 1 1 *")
        for kind in ("parked", "ready", "delayed", "schedule"):
            await put_in_family(queue, f"{family} {kind}", family)


@pytest.mark.parametrize("commits", range(8))
async def test_a_migration_that_is_killed_loses_no_job_and_can_be_repeated(
    store, queue, commits, monkeypatch
):
    monkeypatch.setattr(job_rows, "_REWRITTEN_AT_ONCE", 1)
    await fill(queue)

    async def seen():
        stats = await queue.stats()
        jobs = {job.id: (job.status, job.due_at, job.waiting_for) async for job in queue.jobs()}
        return stats.waiting, stats.delayed, stats.schedules, jobs

    before = await seen()
    assert before[:3] == (2, 4, 2)
    with pytest.raises(StoppedError):
        await migration.migrate_jobs(stopping_after(commits, store), None)
    assert await seen() == before
    await migration.migrate_jobs(stopping_after(8 - commits, store), None)
    assert await seen() == before
    await check_migrated(queue)


async def test_migrations_at_the_same_time_move_each_job(store, queue):
    await fill(queue)
    await asyncio.gather(*(migration.migrate_jobs(store, None) for _ in range(3)))
    await check_migrated(queue)


async def test_a_job_that_changes_meanwhile_does_not_keep_the_others_of_its_batch_back(store, queue):
    for id in "abc":
        await queue.add(id=id)
        await put_in_family(queue, id)
    cancelled = await queue.job("b")

    async def commit(change, otherwise, timeout):
        await cancelled.cancel()
        return await send(store, change, timeout, otherwise)

    await migration.migrate_urgent_jobs(JobRows(MiddlewareStore(store, commit), "q"))
    await check_migrated(queue)
    assert [job.status async for job in queue.jobs()] == ["waiting", "waiting", "cancelled"]


async def test_a_queue_without_old_rows_costs_three_reads(store, queue):
    await asyncio.gather(*(queue.add(owner="ann") for _ in range(30)))
    counting = Counting(store)
    await migration.migrate_queue(JobRows(counting, "q"), queue._rules)
    assert counting.requests == 3


async def test_a_new_worker_keeps_the_order_among_all_families(queue):
    for number, family in enumerate([None, "guarded", "restricted", None, "guarded", "restricted"]):
        job = await queue.add(number, priority=number // 3)
        if family:
            await put_in_family(queue, job.id, family)
    assert await order_of(queue) == [3, 4, 5, 0, 1, 2]


async def test_a_worker_ends_only_after_the_jobs_beyond_the_urgent_ones(queue, monkeypatch):
    monkeypatch.setattr(job_rows, "_REWRITTEN_AT_ONCE", 1)
    monkeypatch.setattr(migration, "_URGENT_JOBS", 1)
    for number in range(5):
        await put_in_family(queue, (await queue.add(number)).id)
    assert await order_of(queue) == [*range(5)]


async def test_any_write_of_a_job_moves_it(queue):
    await queue.add(id="dead")
    await settle(queue, lambda job: 1 / 0)
    await queue.add(id="parked")
    await settle(queue, lambda job: job.receive("go"))
    await queue.add(id="first", group="g")
    await queue.add(id="second", group="g")
    for id in ("dead", "parked", "first", "second"):
        await put_in_family(queue, id, "guarded")
    await (await queue.job("dead")).retry()
    await (await queue.job("parked")).send("go")
    await (await queue.job("first")).cancel()
    await check_migrated(queue)


async def test_a_running_job_keeps_its_claim_until_its_worker_is_gone(store, queue):
    rows, job = queue._rows, await queue.add("data", id="j")
    await store.put(rows.key("workers", 7), b"a worker of 0.8.0")
    await put_in_family(queue, "j", status="running", worker=7, tries=1)
    claimed = await rows.stored("j")
    async with store.queue("q", retries=1, wait=0).worker(echo) as worker:
        await asyncio.wait(worker._runners.each[0]._first_clean_ups)
        assert await rows.stored("j") == claimed
        await store.delete(rows.key("workers", 7))
        assert await job.result(60) == "data"
    await check_migrated(queue)


async def test_the_rows_of_a_job_that_has_ended_without_its_lists_go(store, queue):
    """0.1.0 cancels a job in this way."""
    rows = queue._rows
    for id, fields in (("ready", {}), ("running", {"status": "running", "worker": 7})):
        await queue.add(id=id)
        job = await rows.stored(id)
        await put_in_family(queue, id, **fields)
        await store.delete(rows.key_of(id))
        assert await rows.commit(rows.change(None, job.ended(store, "cancelled", 3_600)))
    await migration.migrate_queue(rows, None)
    await check_migrated(queue)


async def test_a_job_that_is_restored_in_its_former_lists_runs_on_a_worker_that_is_there(store, queue):
    function = Held()
    async with queue.worker(function, ttl=1, grace=0) as worker:
        await asyncio.wait(worker._runners.each[0]._first_clean_ups)
        old = JobRecord("j", data=b"\xc0", is_restricted=True)
        await queue._rows.commit(Records.change(queue._rows, None, old))
        await until_async(function.began.qsize)
