"""Jobs that start children and wait for them, and cancels that go down the tree."""

from __future__ import annotations

import asyncio

import pytest

import raftstate
from raftstate.models import AsyncJob, AsyncQueue, JobLink
from raftstate.models.queue import cancelling
from tests.models.queue import queues
from tests.models.queue.faults import end_leases
from tests.models.queue.settling import DAY, ids, settle

queue = queues.queue


@pytest.mark.gate
async def test_the_first_child_stays_the_first(queue: AsyncQueue) -> None:
    winners = []

    async def run(job: AsyncJob) -> object:
        if job.parent:
            return await job.receive("go")
        winners.append(await job.join("first", [await job.start(n, queue) for n in "ab"], first=True))
        return await job.receive("end")

    job = await queue.add()
    await settle(queue, run)
    for link in reversed(await job.children()):
        child = await queue.job(link.id)
        assert child.parent == JobLink("q", job.id, link.name)
        await child.send("go", link.name)
        await settle(queue, run)
    await job.send("end")
    await settle(queue, run)
    assert winners == ["b", "b"]


@pytest.mark.gate
@pytest.mark.parametrize("door", ["cancelled", "deleted", "replaced", "lost", "expired"])
async def test_every_end_of_a_child_reaches_its_parent(store: raftstate.AsyncClient, door: str) -> None:
    queue, below = store.queue("q"), store.queue("below", retries=0, keep=0)

    async def run(job: AsyncJob) -> object:
        try:
            return await job.join("end", [await job.start("a", below)])
        except raftstate.JobFailedError as error:
            return str(error)

    job = await queue.add()
    await settle(queue, run)
    [child] = [each async for each in below.jobs()]
    if door == "lost":
        began = asyncio.Event()
        async with below.worker(lambda _: began.set() or asyncio.Event().wait(), grace=0):
            await began.wait()
            await end_leases(store)
            with pytest.raises(raftstate.JobFailedError):
                await child.result()
    elif door == "expired":
        await below.work(lambda _: "expired", until_empty=True)
        await store.upkeep()
        assert await ids(below) == []
    else:
        doors = {"cancelled": child.cancel, "deleted": child.delete}
        await doors.get(door, lambda: below.add(id=child.id, replace=True))()
    await settle(queue, run)
    assert door in str(await job.result(0))


@pytest.mark.gate
async def test_a_forget_takes_a_parent_with_its_children(
    store: raftstate.AsyncClient, queue: AsyncQueue
) -> None:
    async def run(job: AsyncJob) -> object:
        return await job.join("end", [await job.start("a", "below")])

    job = await queue.add(owner="ann")
    await job.send("unread", "secret", id="m")
    await settle(queue, run)
    assert [child.owner async for child in store.queue("below").jobs()] == ["ann"]
    await store.forget("ann", plain=store.encryption is None)
    for each in (queue, store.queue("below")):
        rows = await store.range(*each._rows.span())
        assert {each._rows.elements(row.key)[0] for row in rows.kvs} <= {"workers"}


@pytest.mark.gate
async def test_parents_hold_no_worker_but_their_group(queue: AsyncQueue) -> None:
    async def run(job: AsyncJob) -> object:
        if job.parent:
            with pytest.raises(raftstate.InvalidArgumentError, match="holds the group 'g'"):
                await job.start("refused", queue, group="g")
        elif job.data:
            with pytest.raises(raftstate.InvalidArgumentError, match="holds the group 'g'"):
                await job.start("refused", queue, group="g")
            await job.join("end", [await job.start(name, queue) for name in "ab"])
        return ended.append(job.parent.name if job.parent else job.id)

    ended = []
    await queue.set_limits(limit=1)
    await queue.add(True, id="parent", group="g")
    await queue.add(id="next", group="g")
    await queue.work(run, tasks=1, until_empty=True)
    assert ended == ["a", "b", "parent", "next"]


@pytest.mark.gate
@pytest.mark.parametrize("finisher", ["the canceller", "upkeep"])
async def test_a_cancel_goes_down_the_tree(
    store: raftstate.AsyncClient, queue: AsyncQueue, monkeypatch: pytest.MonkeyPatch, finisher: str
) -> None:
    async def run(job: AsyncJob) -> None:
        children = [await job.start(name, queue, job.data - 1) for name in "ab" if job.data]
        if job.data != 1 or job.parent.name == "a":  # the other ends before its children
            await (job.join("end", children) if children else job.sleep("long", DAY))

    job = await queue.add(2)
    await settle(queue, run)
    if finisher == "upkeep":
        with monkeypatch.context() as patch:
            patch.setattr(cancelling, "_finish_pending", lambda *_: asyncio.sleep(0))
            await job.cancel(tidy=False)
        assert len(await ids(queue, status="waiting")) == 5
        await store.upkeep()
    else:
        await job.cancel(tidy=False)
    assert sorted([each.status async for each in queue.jobs()]) == ["cancelled"] * 6 + ["done"]
    assert not (await store.range(*queue._rows.span("cancelling"))).kvs


@pytest.mark.gate
async def test_a_repeated_tidy_cancel_reaches_the_jobs_that_an_interrupted_one_has_left(
    queue: AsyncQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run(job: AsyncJob) -> None:
        children = [await job.start("a", queue, job.data - 1)] if job.data else []
        await (job.join("end", children) if children else job.sleep("long", DAY))

    job = await queue.add(2)
    await settle(queue, run)
    with monkeypatch.context() as patch:
        patch.setattr(cancelling, "_finish_pending", lambda *_: asyncio.sleep(0))
        await job.cancel(tidy=True)
    assert len(await ids(queue, status="delayed")) == 2
    assert await job.cancel(tidy=True)
    assert await ids(queue, status="delayed") == []


@pytest.mark.gate
async def test_a_tidy_cancel_raises_once_and_lets_steps_undo_the_work(queue: AsyncQueue) -> None:
    done = []

    async def run(job: AsyncJob) -> None:
        if job.data == "undoes":
            return await job.step("undo", done.append, "undone by a child")
        try:
            await job.step("book", done.append, f"{job.data} booked")
            await (
                job.join("end", [await job.start("a", queue, "child")])
                if job.data == "parent"
                else job.receive("never")
            )
        except raftstate.JobCancelledError:
            await job.sleep("notice", DAY)
            await job.step("undo", done.append, f"{job.data} undone")
            if job.data == "parent":
                await job.join("undone", [await job.start("b", queue, "undoes", delay=DAY)])
            raise

    job, never_begun = await queue.add("parent"), await queue.add(delay=9 * DAY)
    await settle(queue, run)
    assert [await job.cancel(tidy=True), await never_begun.cancel(tidy=True)] == [True, True]
    await settle(queue, run, 1.5 * DAY)
    assert (await job.cancel(tidy=True), never_begun.status) == (True, "cancelled")
    await settle(queue, run, 2 * DAY)
    assert sorted(done) == [
        "child booked",
        "child undone",
        "parent booked",
        "parent undone",
        "undone by a child",
    ]
    assert sorted([each.status async for each in queue.jobs()]) == ["cancelled"] * 3 + ["done"]
