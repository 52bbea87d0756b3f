"""What keeps busy workers fast: which jobs they claim, and when."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import pytest

import raftstate
from raftstate.models import AsyncJob
from raftstate.models.base import merging
from raftstate.models.queue.stored.record import JobRecord
from raftstate.models.queue.worker import finder as finder_module
from raftstate.models.queue.worker.finder import OTHERS_S, OWN_FIRST_S, JobFinder
from tests.models.queue import queues
from tests.models.queue.queues import Clock

clock = queues.clock


async def test_a_worker_prefers_its_own_share_but_not_to_urgent_jobs_or_for_long(
    store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue, now_s = store.queue("q"), 0.0
    for id in ("other-1", "other-2", "own-1", "own-2"):
        await queue.add(id=id)
    await queue.add(id="other-urgent", priority=1)
    finder = JobFinder(queue._rows, 1)
    monkeypatch.setattr(finder, "_is_own", lambda key: b"own-" in key)
    monkeypatch.setattr(finder, "_now_s", lambda: now_s)

    async def look() -> list[str]:
        return [job.id for job in await finder.poll(5)]

    assert await look() == ["own-1", "own-2"]
    now_s = OTHERS_S
    found = await look()
    assert (found[:3], sorted(found[3:])) == (["other-urgent", "own-1", "own-2"], ["other-1", "other-2"])
    now_s = OWN_FIRST_S
    assert await look() == ["other-urgent", "other-1", "other-2", "own-1", "own-2"]


async def test_one_look_finds_all_delayed_jobs_that_are_due(
    store: raftstate.AsyncClient, clock: Clock
) -> None:
    queue = store.queue("q")
    for id, delay, priority in (("first", 1, 0), ("urgent", 2, 1), ("not due", 9, 2)):
        await queue.add(id=id, delay=delay, priority=priority)
    clock.now_s += 2
    assert [job.id for job in await JobFinder(queue._rows, 1).poll(4)] == ["urgent", "first"]


@pytest.mark.gate
async def test_the_next_job_begins_while_an_end_is_recorded_but_ends_do_not_pile_up(
    store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue, ran = store.queue("q"), []
    jobs = [await queue.add(id=id) for id in "abc"]
    prepare, may_record = queue._rows.prepare, asyncio.Event()
    held: asyncio.Queue[str] = asyncio.Queue()

    async def hold(old: JobRecord, new: JobRecord) -> object:
        held.put_nowait(old.id)
        await may_record.wait()
        return await prepare(old, new)

    async def note(job: AsyncJob) -> None:
        ran.append(job.id)

    monkeypatch.setattr(queue._rows, "prepare", hold)
    async with queue.worker(note, tasks=1):
        try:
            assert [await held.get(), await held.get()] == ["a", "b"]
            for _ in range(5):  # more round trips than a look and a claim take
                await store.put("k", b"")
            assert ran == ["a", "b"]
        finally:
            may_record.set()
        for job in jobs:
            await job.result()
    assert ran == ["a", "b", "c"]


async def test_ends_share_a_commit_with_the_next_claims_and_an_urgent_job_is_among_these(
    store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(merging, "WAIT_S", 3_600)
    queue, tokens = store.queue("q"), {}
    jobs = [await queue.add(id=id) for id in "abcde"]
    is_added = asyncio.Event()

    async def note(job: AsyncJob) -> None:
        tokens[job.id] = job.token
        await is_added.wait()

    async with queue.worker(note, tasks=2):
        while not tokens:
            await store.get("k")
        jobs.append(await queue.add(id="urgent", priority=1))
        is_added.set()
        for job in jobs:
            await job.result()
    ends = {job.id: job._record.revision for job in jobs}
    assert tokens["a"] == tokens["b"] < ends["a"] == ends["b"] == tokens["urgent"] == tokens["c"]
    assert ends["urgent"] == ends["c"] == tokens["d"] == tokens["e"]


@pytest.fixture
def beside_another_worker(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a worker look ahead, as it does beside others. All jobs are its own, and no look gets too old."""
    monkeypatch.setattr(JobFinder, "workers", property(lambda _: [1, 2], lambda *_: None), raising=False)
    monkeypatch.setattr(JobFinder, "_is_own", lambda *_: True)
    monkeypatch.setattr(finder_module, "TIMED_S", 3_600)


@pytest.mark.gate
@pytest.mark.usefixtures("beside_another_worker")
async def test_a_busy_worker_reads_the_queue_once_for_several_claims(
    store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue, ran = store.queue("q"), []
    await asyncio.gather(*(queue.add(number) for number in range(40)))
    page, reads = Mock(wraps=queue._rows.page), []
    monkeypatch.setattr(queue._rows, "page", page)

    async def note(job: AsyncJob) -> None:
        ran.append(job.data)
        reads.append(page.call_count)

    await queue.work(note, tasks=1, until_empty=True)
    assert ran == [*range(40)]
    assert reads[24] - reads[0] == 3


@pytest.mark.gate
@pytest.mark.case(110)
@pytest.mark.usefixtures("beside_another_worker")
@pytest.mark.parametrize("meanwhile", ["urgent", "cancel", "pause"])
async def test_a_worker_that_has_looked_ahead_misses_nothing_that_happens_meanwhile(
    store: raftstate.AsyncClient, meanwhile: str, caplog: pytest.LogCaptureFixture
) -> None:
    queue, ran = store.queue("q"), []
    jobs = await asyncio.gather(*(queue.add(number) for number in range(20)))

    async def note(job: AsyncJob) -> None:
        ran.append(job.data)
        if job.data == 2 and meanwhile == "urgent":
            await queue.add("urgent", priority=1)
        elif job.data == 2:
            await (jobs[3].cancel() if meanwhile == "cancel" else queue.pause())

    async with queue.worker(note, tasks=1), asyncio.timeout(60):
        await jobs[2].result()
        if meanwhile == "pause":
            for _ in range(10):  # more round trips than a claim takes
                await store.put("k", b"")
            ran.append("resumed")
            await queue.resume()
        await jobs[-1].result()
    between = {"urgent": ["urgent", 3], "cancel": [], "pause": ["resumed", 3]}[meanwhile]
    assert ran == [0, 1, 2, *between, *range(4, 20)]
    assert not [each for each in caplog.records if each.levelname == "ERROR"]


async def test_of_jobs_that_were_claimed_together_a_cancel_stops_only_one(
    store: raftstate.AsyncClient,
) -> None:
    queue, may_end = store.queue("q"), asyncio.Event()
    cancelled, kept = [await queue.add(id=id) for id in "ab"]
    begun: asyncio.Queue[int] = asyncio.Queue()
    stopped: asyncio.Queue[str] = asyncio.Queue()

    async def wait(job: AsyncJob) -> None:
        begun.put_nowait(job.token)
        try:
            await may_end.wait()
        finally:
            stopped.put_nowait(job.id)

    async with queue.worker(wait, tasks=2, grace=0), asyncio.timeout(20):
        assert await begun.get() == await begun.get()
        await cancelled.cancel()
        assert await stopped.get() == "a"
        may_end.set()
        await kept.result()
    assert (kept.tries, begun.qsize()) == (1, 0)
