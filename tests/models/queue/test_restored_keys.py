"""Children and scheduled runs get the same idempotency keys in a store that was restored."""

from datetime import timedelta

import pytest

import raftstate
from raftstate.models.queue.stored.schedules import fire
from tests.models.queue.faults import back_up, restore
from tests.models.queue.queues import clock  # noqa: F401
from tests.models.queue.typed.running import A, run

pytestmark = pytest.mark.gate
HOUR = 3_600


def shop(keys):
    @raftstate.job
    async def payment(job: raftstate.AsyncJobContext, depth: int) -> None:
        await job.step("charge", lambda: keys.append(raftstate.idempotency_key()))
        if depth:
            await job.call("fee", payment, depth - 1)

    @raftstate.job
    async def order(job: raftstate.AsyncJobContext) -> None:
        await job.receive(A)
        await job.call("call", payment, 2)
        await job.join("join", [await job.start("start", payment, 0)])
        await job.map("map", payment, [0, 0])

    return order, payment


@pytest.mark.parametrize("lost", [(), ("order",)], ids=["all queues", "only the parent's queue"])
async def test_children_at_any_depth_keep_their_keys_after_a_restore(store, clock, lost):  # noqa: F811
    keys = []
    order, payment = shop(keys)
    job = await store.queue(order).add()
    await run(store, order)
    backup = await back_up(store)
    for _ in range(2):
        clock.now_s += HOUR
        await job.send(A, 1)
        await run(store, order, payment)
        await job.refresh()
        assert job.status == "done"
        await restore(store, backup, lost)
    assert (len(keys), len(set(keys))) == (12, 6)


async def test_the_children_of_a_job_that_is_added_anew_get_new_keys(store, clock):  # noqa: F811
    keys = []
    order, payment = shop(keys)
    for _ in range(2):
        clock.now_s += 1
        await (await store.queue(order).add(id="7", replace=True)).send(A, 1)
        await run(store, order, payment)
    assert len(set(keys)) == 12


async def test_each_drop_gives_a_child_new_keys_which_a_restore_keeps(store):
    keys = []
    order, payment = shop(keys)
    job = await store.queue(order).add()
    await job.send(A, 1)
    await run(store, order, payment)
    await job.retry(from_step="call")
    await run(store, order, payment)
    backup = await back_up(store)
    for _ in range(2):
        await restore(store, backup)
        await job.retry(from_step="map")
        await run(store, order, payment)
    assert (len(keys), len(set(keys))) == (16, 14)


async def test_a_scheduled_run_keeps_its_keys_after_a_restore(store, clock):  # noqa: F811
    keys = []
    _, payment = shop(keys)
    queue = store.queue(payment)
    await queue.add(1, id="hourly", cron="@hourly")
    backup = await back_up(store)
    for _ in range(2):
        await restore(store, backup)
        clock.now_s += HOUR + 1
        schedule = await queue.add(1, id="hourly", cron="@hourly")  # as each worker does when it starts
        await queue.limits()
        assert await fire(queue._rows, await queue._rows.get("hourly"))
        await run(store, payment)
        added = await queue.job((await schedule.runs())[0].id)
        assert added.created_at.timestamp() == clock.now_s
    assert (len(keys), len(set(keys))) == (4, 2)


@pytest.mark.parametrize("filters", [{}, {"owner": "ann"}, {"waiting_for": "message"}])
async def test_lists_show_a_child_at_the_time_at_which_it_was_added(store, clock, filters):  # noqa: F811
    @raftstate.job
    async def chat(job: raftstate.AsyncJobContext, name: str) -> None:
        await job.receive(A)
        await job.start("child", chat, "child")
        await job.receive(A, name="again")

    async def names(**more):
        found, after = [], None
        while page := [each async for each in queue.jobs(limit=1, after=after, **filters, **more)]:
            found, after = [*found, page[0].data], page[0].cursor
        return found

    queue = store.queue(chat)
    parent = await queue.add("parent", owner="ann")
    clock.now_s += HOUR
    await queue.add("earlier", owner="ann")
    clock.now_s += HOUR
    await parent.send(A, 1)
    await run(store, chat)
    clock.now_s += HOUR
    await queue.add("later", owner="ann")
    await run(store, chat)

    child = await queue.job((await parent.children())[0].id)
    assert (child.created_at, await child.runs()) == (parent.created_at + timedelta(hours=2), [])
    assert await names(newest_first=True) == ["later", "child", "earlier", "parent"]
    assert await names(newest_first=True, since=child.created_at) == ["later", "child"]
    assert sorted(await names(until=child.created_at - timedelta(seconds=1))) == ["earlier", "parent"]
    if filters:
        assert await names() == ["parent", "earlier", "child", "later"]


@pytest.mark.parametrize("newest_first", [False, True])
async def test_pages_show_a_child_once_although_its_worker_s_clock_is_behind(store, clock, newest_first):  # noqa: F811
    @raftstate.job
    async def chat(job: raftstate.AsyncJobContext, name: str) -> None:
        if name == "parent":
            await job.start("child", chat, "child")

    queue = store.queue(chat)
    for name in "first", "second", "parent":
        clock.now_s += 1
        await queue.add(name, owner="ann")
    clock.now_s -= 3
    await run(store, chat)
    found, after, options = [], None, {"owner": "ann", "limit": 1, "newest_first": newest_first}
    while page := [each async for each in queue.jobs(after=after, **options)]:
        found, after = [*found, page[0].data], page[0].cursor
    assert sorted(found) == ["child", "first", "parent", "second"]
