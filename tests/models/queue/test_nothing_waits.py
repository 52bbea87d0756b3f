"""Nothing waits behind unrelated work, and no message is lost in silence."""

from __future__ import annotations

import asyncio
import threading
from contextlib import suppress
from functools import partial

import pytest

import raftstate
from raftstate.models import AsyncJob, AsyncQueue
from raftstate.models.queue.run import tasks
from tests.models.queue import queues
from tests.models.queue.settling import DAY, fail, settle, waits_of
from tests.support.waiting import until_async

queue, clock = queues.queue, queues.clock


@pytest.mark.case(116)
@pytest.mark.parametrize("kind", ["sleep", "message", "child"])
async def test_a_wait_ends_beside_a_step_that_runs(queue: AsyncQueue, kind: str) -> None:
    has_ended = asyncio.Event()

    async def render(job: AsyncJob) -> bool:
        while not job._run.calls.open_waits and not has_ended.is_set():  # noqa: ASYNC110 - it has no event
            await asyncio.sleep(0.01)
        await added.send("word")
        with suppress(TimeoutError):
            await asyncio.wait_for(has_ended.wait(), 30)
        return has_ended.is_set()

    async def wait(job: AsyncJob) -> None:
        if kind == "child":
            await job.join("end", [await job.start("a", queue, delay=0.2)])
        else:
            await (job.sleep("a while", 1.2) if kind == "sleep" else job.receive("word"))
        has_ended.set()

    async def run(job: AsyncJob) -> object:
        return job.parent is None and (await asyncio.gather(job.step("render", render, job), wait(job)))[0]

    added = await queue.add()
    async with queue.worker(run):
        assert await added.result()


@pytest.mark.gate
async def test_a_handler_goes_on_beside_its_sibling_s_wait(queue: AsyncQueue) -> None:
    async def run(job: AsyncJob) -> object:
        try:
            return await asyncio.gather(job.step("charge", fail, KeyError()), job.receive("approval"))
        except KeyError:
            await asyncio.sleep(1.2)
            return await job.step("release", str, "released")

    job = await queue.add()
    await settle(queue, run)
    assert await job.result(0) == "released"


@pytest.mark.gate
@pytest.mark.parametrize("how", ["gather", "task", "group", "wait", "event"])
async def test_a_job_parks_once_the_error_of_a_sibling_is_handled(
    queue: AsyncQueue, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    monkeypatch.setattr(tasks, "HANDLER_S", 3_600)

    async def run(job: AsyncJob) -> None:
        both = [asyncio.create_task(each) for each in (job.step("a", fail, KeyError()), job.receive("word"))]

        async def gathered() -> None:
            await asyncio.gather(*both, return_exceptions=True)

        if how == "event":
            has_ended = asyncio.Event()
            both[1].add_done_callback(lambda _: has_ended.set())
            await has_ended.wait()
        if how == "group":
            async with asyncio.TaskGroup() as group:
                group.create_task(gathered())
        await {"gather": gathered, "wait": lambda: asyncio.wait(both)}.get(how, lambda: both[1])()

    job = await queue.add()
    await settle(queue, run)
    assert await waits_of(job) == ["word"]


async def test_a_worker_without_room_adds_the_jobs_of_a_schedule(
    queue: AsyncQueue, clock: queues.Clock
) -> None:
    has_begun = asyncio.Event()
    await queue.add(id="tick", cron="* * * * *")
    await queue.add()
    async with queue.worker(lambda _: has_begun.set() or asyncio.Event().wait(), tasks=1, grace=0):
        await has_begun.wait()
        for minute in (1, 2):
            clock.now_s += 60
            await until_async(partial(queue.job, f"tick@2030-01-07T06:0{minute}:00Z"))
    assert (await queue.stats()).waiting == 3


@pytest.mark.gate
def test_a_thread_that_hangs_kills_its_job_and_frees_the_group(url: str) -> None:
    calls, is_over = [], threading.Event()
    with raftstate.connect(url, timeout=60) as store:
        queue = store.queue("q", timeout=2, retries=1, wait=0)
        hangs, behind = queue.add(True, group="g"), queue.add(False, group="g")
        with queue.worker(lambda job: job.data and (calls.append(1), is_over.wait()), threads=2, ttl=3):
            try:
                behind.result()
            finally:
                is_over.set()
        hangs.refresh()
    assert (calls, hangs.status, "still runs" in hangs.error) == ([1], "dead", True)


# ---- messages


@pytest.mark.case(117)
@pytest.mark.parametrize("end", ["done", "done after a wait", "dead", "cancelled"])
async def test_an_unread_message_is_told(
    queue: AsyncQueue, caplog: pytest.LogCaptureFixture, end: str
) -> None:
    async def run(job: AsyncJob) -> None:
        if end == "done after a wait":
            await job.sleep("a", DAY)
        if end == "dead":
            raise OSError

    job = await queue.add()
    for number, topic in enumerate("baa"):
        await job.send(topic, number)
    await (job.cancel() if end == "cancelled" else settle(queue, run, 2 * DAY))
    paged = []
    while page := await job.timeline(after=paged[-1].id if paged else None, limit=2):
        paged += page
    unread = [(each.name, each.status, each.result) for each in paged if each.kind == "message"]
    assert unread == [("b", "unread", 0), ("a", "unread", 1), ("a", "unread", 2)]
    assert caplog.text.count("with messages that it has not read: 3") == 1


@pytest.mark.gate
async def test_a_message_is_told_if_a_cancel_comes_before_the_job_has_run(queue: AsyncQueue) -> None:
    job = await queue.add()
    await settle(queue, lambda job: job.receive("word"))
    await job.send("word", "hello")
    await job.cancel()
    assert [(each.status, each.result) for each in await job.timeline()] == [
        ("cancelled", None),
        ("unread", "hello"),
    ]
    await job.retry()
    await settle(queue, lambda job: job.receive("word"))
    assert await job.result(0) == "hello"


@pytest.mark.gate
async def test_a_message_on_a_renamed_topic_reaches_the_new_code(queue: AsyncQueue) -> None:
    job = await queue.add()
    await settle(queue, lambda job: job.receive("approval", topic="ok", question="Ship it?"))
    await job.send("approved", "yes")
    assert [each.id async for each in queue.jobs(waiting_for="question")] == [job.id]
    await settle(queue, lambda job: job.receive("approval", topic="approved"))
    assert await job.result(0) == "yes"


@pytest.mark.gate
@pytest.mark.parametrize("moment", ["before", "during", "after"])
async def test_wake_works_around_the_replay_for_another_topic(queue: AsyncQueue, moment: str) -> None:
    woken, runs = [], []

    async def run(job: AsyncJob) -> object:
        runs.append(await job.step("reads ahead", int))
        if moment == "during" and len(runs) == 2:
            woken.append(await added.wake())
        return await job.receive("approval", timeout=DAY, default="timed out")

    added = await queue.add()
    await settle(queue, run)
    await added.send("another")
    if moment == "after":
        await settle(queue, run)
        assert await waits_of(added) == ["approval"]
    if moment != "during":
        woken.append(await added.wake())
    await settle(queue, run)
    assert (woken, await added.result(0)) == ([True], "timed out")
