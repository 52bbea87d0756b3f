"""A bad job or a bad row harms only itself."""

from __future__ import annotations

import asyncio
import signal
import sys
import threading

import pytest
from msgspec.structs import replace

import raftstate
from raftstate.models import AsyncJob, Job
from raftstate.models.base.change import Change
from raftstate.models.base.merging import Merger
from raftstate.models.queue.stored.record import JobRecord
from raftstate.models.queue.stored.rows import JobRows
from raftstate.models.queue.worker import outcomes
from raftstate.models.queue.worker.recorder import Recorder
from tests.models.queue import queues
from tests.models.queue.faults import end_leases
from tests.models.queue.queues import Clock, Held, echo, order_of

clock = queues.clock


@pytest.mark.gate
async def test_only_a_death_that_is_a_job_s_own_uses_up_its_tries(store: raftstate.AsyncClient) -> None:
    queue = store.queue("q", retries=1)
    poison, healthy = await queue.add(id="poison"), await queue.add(id="healthy")

    both = asyncio.Barrier(2)

    async def run(job: AsyncJob) -> None:
        if job._record.is_shared:
            await both.wait()
        if job.id == "poison":
            await end_leases(store)
        if job.id == "poison" or job._record.is_shared:
            await asyncio.Event().wait()

    await queue.work(run, until_empty=True)
    assert [each.outcome for each in await poison.attempts()] == ["lost"] * 4
    assert (poison.status, await healthy.result()) == ("dead", None)


@pytest.mark.case(94)
async def test_a_job_is_claimed_once(store: raftstate.AsyncClient) -> None:
    queue = store.queue("q")
    await queue.add(id="a")
    rows, job = queue._rows, await queue._rows.stored("a")
    claims = [rows.change(job, replace(job, status="running", worker=worker)) for worker in (1, 2)]
    assert [bool(await rows.commit(claim)) for claim in claims] == [True, False]


@pytest.mark.case(95)
async def test_a_try_that_was_taken_over_writes_no_step(store: raftstate.AsyncClient) -> None:
    queue, held = store.queue("q"), Held()
    job = await queue.add()
    async with queue.worker(held, grace=0):
        first = await held.began.get()
        await end_leases(store)
        await held.began.get()
        first.is_stopped = False  # as if its worker stood still
        [refusal] = await asyncio.gather(first.progress(1), return_exceptions=True)
        assert (type(refusal), await job.last_progress()) == (raftstate.ConflictError, None)


@pytest.mark.parametrize("since", ["nothing", "group", "cancel", "retry by hand", "failure"])
async def test_a_late_result_counts_unless_the_job_has_moved_on(
    store: raftstate.AsyncClient, since: str
) -> None:
    queue, held = store.queue("q", wait=3_600), Held()
    job = await queue.add(group="g" if since == "group" else None)
    async with queue.worker(held, grace=0):
        mine = (await held.began.get())._record
        await end_leases(store)
        second = (await held.began.get())._record
        if since in ("cancel", "retry by hand"):
            await job.cancel(tidy=False)
        if since == "retry by hand":
            await job.retry()
        if since == "failure":
            await queue._rows.move(
                second, outcomes.after_try(store, queue._rules, second, outcomes.Failure("no"))
            )
        recorder = Recorder(queue._rows, queue._rules, queue.worker(echo)._pool, Merger(queue._rows.commit))
        await recorder.record_late(mine, b"\x01", b"")
        await job.refresh()
    assert (job.status == "done") == (since == "nothing")


async def test_sys_exit_fails_its_job_unless_a_signal_s_handler_has_called_it(
    store: raftstate.AsyncClient,
) -> None:
    queue = store.queue("q", retries=0)
    job = await queue.add()
    await queue.work(lambda _: sys.exit(2), until_empty=True)
    await job.refresh()
    assert job.error == "JobFailedError: the function raised SystemExit(2)"
    before = signal.signal(signal.SIGUSR1, lambda *_: sys.exit(0))
    try:
        with pytest.raises(SystemExit):
            await queue.worker(lambda _: signal.raise_signal(signal.SIGUSR1))._pool.call(job, None, False)
    finally:
        signal.signal(signal.SIGUSR1, before)


@pytest.mark.gate
@pytest.mark.parametrize("limit", [None, 2])
async def test_jobs_run_in_order_after_their_rows_were_written_again(
    store: raftstate.AsyncClient, clock: Clock, limit: int | None
) -> None:
    queue = store.queue("q", limit=limit)
    for number in range(8):
        await queue.add(number, delay=number // 4, group="g" if number < 2 else None)
    for row in (await store.range(*queue._rows.span())).kvs:
        await store.put(row.key, row.value)
    clock.now_s += 1
    ran = await order_of(queue)
    assert (ran[:4], sorted(ran)) == ([0, 1, 2, 3], list(range(8)))


async def test_no_row_ends_a_worker(
    store: raftstate.AsyncClient, clock: Clock, caplog: pytest.LogCaptureFixture
) -> None:
    queue = store.queue("q")
    rows = queue._rows
    await queue.add(id="zone", cron="* * * * *")
    schedule = await rows.stored("zone")
    await rows.move(schedule, replace(schedule, zone="Mars/Olympus"))
    for id in ("copy", "record", "data", "stale", "fine"):
        await queue.add(id * 1_000 if id == "data" else id, id=id)
    for row in (await store.range(*rows.span("waiting", "now"))).kvs[:2]:
        await store.put(row.key, b"\xc1")
    await store.put(rows.key_of("record"), b"\xc1")
    await store.delete(rows.key_in("data", "data"))
    await store.delete(rows.key_of("stale"))
    clock.now_s += 60
    assert sorted(await order_of(queue)) == ["copy", "fine"]
    for says in ("Mars/Olympus", "job 'record' can't run", "the job's data is missing"):
        assert sum(says in message for message in caplog.messages) == 1
    with pytest.raises(raftstate.InvalidArgumentError, match="the job's id has 50,001 characters"):
        await queue.add(id="x" * 50_001)


async def test_a_worker_that_can_t_claim_a_job_says_so_and_goes_on(
    store: raftstate.AsyncClient, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue, refused = store.queue("q"), []
    await queue.add(id="refused")
    job, commit = await queue.add(), queue._rows.commit

    async def refuse(change: Change, timeout: float | None = None) -> int:
        if any(b"refused" in each.key for each in change.operations):
            refused.append(change)
            return 0
        return await commit(change, timeout)

    monkeypatch.setattr(queue._rows, "commit", refuse)
    async with queue.worker(echo, tasks=1):
        await job.result()
    assert (len(refused), "can't take job 'refused'" in caplog.text) == (5, True)


@pytest.mark.case(202)
async def test_a_claim_that_a_restore_has_brought_back_is_taken_over(
    store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue, clear, cleaned_up = store.queue("q"), JobRows.clear, asyncio.Event()

    async def clear_and_tell(rows: JobRows) -> None:
        await clear(rows)
        cleaned_up.set()

    monkeypatch.setattr(JobRows, "clear", clear_and_tell)
    async with queue.worker(echo, ttl=0.05):  # the fixture's leases last longer
        await (await queue.add()).result()
        restored = JobRecord("a", status="running", data=b"\x01", worker=77, tries=1)
        await queue._rows.commit(queue._rows.change(None, restored))
        for _ in range(2):  # the first round may have begun before the restore
            cleaned_up.clear()
            await cleaned_up.wait()
        job = await queue.job("a")
        assert job._record.worker != restored.worker
        assert await job.result() == 1


def test_threads_have_a_bound_and_hooks(url: str) -> None:
    release, began, told = threading.Event(), threading.Semaphore(0), []

    def run(job: Job) -> None:
        told.append(job.id)
        began.release()
        release.wait()

    with raftstate.connect(url, timeout=60) as client:
        queue = client.queue("q")
        jobs = [queue.add(id=id) for id in "abcd"]
        hooks = {"on_start": lambda: told.append("start"), "on_stop": lambda: told.append("stop")}
        with queue.worker(run, ttl=600, **hooks) as worker:
            pool = worker._async._pool
            for job in jobs[:3]:
                began.acquire()
                assert [job.cancel(tidy=False), job.retry()] == [True, True]
            while len(pool.abandoned_calls) < 3:
                queue.stats()
            assert (pool.idle, told) == (0, ["start", "a", "start", "b", "start", "c"])
            release.set()
            assert [job.result() for job in jobs] == [None] * 4
        assert (told.count("start"), "stop" in told) == (3, True)


def test_a_thread_s_result_counts_after_its_lease_was_lost(url: str) -> None:
    def run(job: Job) -> int:
        if job.tries > 1:  # it has begun before the first result was recorded
            return -job.result()
        client.lease(id=client.leases()[0].id).revoke()
        while job.status == "running":
            job.refresh()
        return job.tries

    with raftstate.connect(url, timeout=60) as client:
        job = client.queue("q").add()
        with client.queue("q").worker(run, ttl=600):
            assert job.result() == 1
