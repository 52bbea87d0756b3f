"""Only a queue whose keys take turns has a list by key, and workers complete it."""

import asyncio

import pytest

from raftstate.models.base.tuples import unpack
from raftstate.models.queue.stored import rows
from raftstate.models.queue.stored.by_key import complete_list_by_key
from raftstate.models.queue.stored.rows import JobRows
from raftstate.models.queue.worker import turns
from tests.models.queue.counting import Counting
from tests.models.queue.queues import Held, order_of
from tests.models.queue.settling import settle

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


@pytest.mark.parametrize(("backlog", "ttl"), [(False, 600), pytest.param(True, 1, marks=pytest.mark.gate)])
async def test_a_job_that_has_waited_since_before_the_limits_runs_beside_a_full_key(store, backlog, ttl):
    await store.queue("q").add(id="parked")
    await settle(store.queue("q"), lambda job: job.receive("go"))
    queue, function = store.queue("q", limit_per_key=1), Held()
    await (add_backlog(queue) if backlog else queue.add(key="ann"))
    async with queue.worker(function, tasks=2, ttl=ttl, grace=0):
        await function.began.get()
        await (await store.queue("q").job("parked")).send("go")
        assert (await asyncio.wait_for(function.began.get(), 60)).id == "parked"


async def test_a_damaged_row_of_the_list_is_written_again(store):
    queue = store.queue("q", fair=True)
    await queue.add("data", key="ann")
    [row] = await store.range(*queue._rows.span("by key"))
    await store.put(row.key, b"\xc1")
    assert await order_of(queue) == ["data"]


async def test_a_complete_list_costs_two_reads(store):
    await add_backlog(store.queue("q", fair=True))
    counting = Counting(store)
    await complete_list_by_key(JobRows(counting, "q"))
    assert counting.requests == 2
