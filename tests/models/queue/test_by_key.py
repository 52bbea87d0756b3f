"""Only a queue whose keys take turns has a list by key, and workers complete it."""

import asyncio

import pytest
from msgspec.structs import replace

from raftstate.models.base.tuples import unpack
from raftstate.models.queue.stored import by_key, rows
from raftstate.models.queue.stored.by_key import repair_list_by_key
from raftstate.models.queue.stored.rows import JobRows
from raftstate.models.queue.worker import turns
from tests.models.queue.counting import Counting
from tests.models.queue.queues import Held, order_of, queue_on
from tests.models.queue.settling import settle
from tests.support.waiting import until_async

BACKLOG = 30
"""More jobs than a worker with one task reads at once."""


async def listed_by_key(queue):
    return [unpack(row.key)[-1] for row in await queue._rows.store.range(*queue._rows.span("by key"))]


async def add_backlog(queue):
    await asyncio.gather(*(queue.add("ann", key="ann") for _ in range(BACKLOG)))


@pytest.mark.parametrize(
    ("limits", "listed"),
    [({}, []), ({"limit": 2}, []), ({"fair": True}, ["j"]), ({"rate_per_key": (5, 1)}, ["j"])],
)
@pytest.mark.parametrize("is_together", [False, True])
async def test_a_new_job_is_listed_only_if_keys_take_turns(store, limits, listed, is_together):
    await store.queue("q").set_limits(**limits)

    async def add(store):
        await store.queue("q").add(id="j", owner="ann")

    await (store.together(add) if is_together else add(store))
    assert await listed_by_key(store.queue("q")) == listed


@pytest.mark.parametrize("key", ["bob", None])
async def test_a_job_from_before_the_limits_gets_its_turn_behind_a_backlog(store, key):
    await add_backlog(store.queue("q"))
    await store.queue("q").add("other", key=key)
    assert (await order_of(store.queue("q", fair=True))).index("other") < 2


async def test_a_backlog_that_is_too_long_for_one_poll_is_listed_while_the_worker_works(store, monkeypatch):
    monkeypatch.setattr(rows, "_REWRITTEN_AT_ONCE", 5)
    monkeypatch.setattr(turns, "_LISTED_FIRST", 5)
    await add_backlog(store.queue("q"))
    await store.queue("q").add(key="bob")
    function = Held()
    async with store.queue("q", limit_per_key=1).worker(function, ttl=600, grace=0):
        assert [(await asyncio.wait_for(function.began.get(), 60)).key for _ in range(2)] == ["ann", "bob"]


async def test_a_job_stays_listed_when_a_sender_wakes_it_that_has_not_read_the_limits(store):
    await store.queue("q").add(id="j")
    await settle(store.queue("q", fair=True), lambda job: job.receive("go"))
    await (await store.queue("q").job("j")).send("go")
    assert await listed_by_key(store.queue("q")) == ["j"]


async def leave_stale_rows(queue, jobs):
    """Delete jobs as 0.8.0 does, which doesn't know the list by key."""
    rows = queue._rows
    for job in jobs:
        record = await rows.stored(job.id)
        assert await rows.commit(rows.change(replace(record, is_listed_by_key=False), None))


@pytest.mark.parametrize("how", ["message", "retry"])
async def test_a_job_from_before_the_limits_starts_at_once_behind_the_backlog_of_a_full_key(store, how):
    plain = store.queue("q", retries=0)
    await plain.add(id="old", priority=-1)
    await settle(plain, lambda job: job.receive("go") if how == "message" else 1 / 0)
    queue, function = store.queue("q", limit_per_key=1), Held()
    await add_backlog(queue)
    async with queue.worker(function, tasks=2, ttl=600, grace=0) as worker:
        await function.began.get()
        await until_async(lambda: worker._runners.each[0]._finder._wait_timeout)
        job = await store.queue("q").job("old")
        await (job.send("go") if how == "message" else job.retry())
        assert (await asyncio.wait_for(function.began.get(), 60)).id == "old"


async def test_a_repair_brings_a_lost_row_back(store):
    queue = store.queue("q", fair=True)
    await queue.add(id="j")
    await store.delete(queue._rows.key("by key"), prefix=True)
    await repair_list_by_key(queue._rows)
    assert await listed_by_key(queue) == ["j"]


async def test_a_stale_row_hides_no_missing_one_from_a_repair(store):
    await store.queue("q").add(id="missing")
    queue = store.queue("q", fair=True)
    await queue.add(id="listed")
    await leave_stale_rows(queue, [await queue.add(id="stale")])
    await repair_list_by_key(queue._rows)
    assert await listed_by_key(queue) == ["missing", "listed"]


@pytest.mark.gate
async def test_a_worker_repairs_the_list_in_each_round(store):
    queue, function = store.queue("q", limit_per_key=1), Held()
    await add_backlog(queue)
    async with queue.worker(function, tasks=1, ttl=1, grace=0):
        await function.began.get()
        await leave_stale_rows(queue, [await queue.add(id="stale")])

        async def is_gone():
            return "stale" not in await listed_by_key(queue)

        await until_async(is_gone)


async def test_a_long_list_that_is_complete_costs_two_reads(store, monkeypatch):
    monkeypatch.setattr(by_key, "_COMPARED_MAX", BACKLOG - 1)
    await add_backlog(store.queue("q", fair=True))
    counting = Counting(store)
    await repair_list_by_key(JobRows(counting, "q"))
    assert counting.requests == 2


async def test_a_worker_gets_past_stale_rows_without_claiming_each(store):
    queue = store.queue("q", limit_per_key=4)
    await leave_stale_rows(queue, [await queue.add(key="ann") for _ in range(200)])
    await queue.add(key="ann")
    counting, function = Counting(store), Held()
    async with queue_on(counting, "q").worker(function, ttl=600, grace=0):
        await asyncio.wait_for(function.began.get(), 60)
        assert counting.requests < 400
