"""Workers: failures, steps, ends, lost leases and lost answers."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
import threading
from pathlib import Path

import pytest

import raftstate
from raftstate.client.txn import TxnCommand
from raftstate.models import AsyncJob, Job
from tests.models.queue import queues
from tests.models.queue.queues import Clock, Held, echo

clock = queues.clock


class CardError(Exception):
    def __init__(self, card: str, *, code: int) -> None:
        super().__init__(f"{card}: {code}")


async def test_a_job_that_fails_runs_again_keeps_its_steps_and_dies(store: raftstate.AsyncClient) -> None:
    queue, calls, tokens = store.queue("q", retries=2, wait=0), [], []

    async def run(job: AsyncJob) -> None:
        tokens.append(job.token)
        await job.step("charge", calls.append, "charged")
        await job.log("charged", level="debug", type="card")
        await job.progress({"tries": job.tries})
        raise KeyError("address")

    job = await queue.add()
    await queue.work(run, until_empty=True)
    with pytest.raises(KeyError, match="address") as caught:
        await job.result()
    assert 'raise KeyError("address")' in caught.value.__notes__[0]
    assert (job.status, job.tries, job.error, calls) == ("dead", 3, "KeyError: 'address'", ["charged"])
    assert tokens == sorted(set(tokens))
    lines = [(line.message, line.level, line.type, line.attempt) for line in await job.logs()]
    assert lines == [("charged", "debug", "card", attempt) for attempt in (1, 2, 3)]
    assert await job.last_progress() == {"tries": 3}
    assert [await job.retry(), await job.retry()] == [True, False]
    await queue.work(echo, until_empty=True)
    assert (await job.result(), job.tries, job.error) == (None, 1, None)


@pytest.mark.gate
async def test_a_retry_waits_twice_as_long_each_time(store: raftstate.AsyncClient, clock: Clock) -> None:
    queue = store.queue("q", wait=100)
    job = await queue.add()
    for tries, wait_s in enumerate((100, 200, 400), 1):
        async with queue.worker(lambda _: 1 / 0):
            while (job.status, job.tries) != ("waiting", tries):
                await job.refresh()
        assert wait_s <= job.due_at.timestamp() - clock.now_s <= 1.25 * wait_s
        clock.now_s += 2 * wait_s


@pytest.mark.parametrize(
    ("error", "says"),
    [
        (CardError("visa", code=51), "CardError: visa: 51"),
        (ValueError({1}), r"ValueError: \{1\}"),
        (asyncio.CancelledError(), "CancelledError"),
    ],
)
async def test_an_exception_that_can_t_be_made_again_is_told(
    store: raftstate.AsyncClient, error: BaseException, says: str
) -> None:
    async def run(_: AsyncJob) -> None:
        raise error

    queue = store.queue("q", retries=0)
    job = await queue.add(id="a")
    await queue.work(run, until_empty=True)
    with pytest.raises(raftstate.JobFailedError, match=f"job 'a' of queue 'q' has failed for good: {says}"):
        await job.result()


async def test_a_result_that_can_t_be_saved_does_not_repeat_the_work(store: raftstate.AsyncClient) -> None:
    queue = store.queue("q", wait=0)
    job = await queue.add()
    await queue.work(lambda _: object(), until_empty=True)
    with pytest.raises(raftstate.InvalidArgumentError, match="can't save result"):
        await job.result()
    assert job.tries == 1


async def test_a_try_that_takes_too_long_has_failed(store: raftstate.AsyncClient) -> None:
    queue = store.queue("q", retries=1, wait=0, timeout=0.01)
    job = await queue.add()
    await queue.work(Held(), until_empty=True)
    await job.refresh()
    assert (job.status, job.tries, job.error) == ("dead", 2, "it took longer than 0.01 s")


async def test_waiting_for_a_result_asks_whether_a_worker_runs(store: raftstate.AsyncClient) -> None:
    job = await store.queue("q").add()
    with pytest.raises(raftstate.DeadlineError, match=r"it is waiting; does a worker run\?"):
        await job.result(timeout=0)
    with pytest.raises(raftstate.FailedPreconditionError, match="only the worker"):
        await job.log("hello")


async def test_a_cancelled_job_is_stopped_and_can_write_nothing_more(store: raftstate.AsyncClient) -> None:
    queue, held = store.queue("q"), Held()
    async with queue.worker(held, ttl=60, grace=0):
        job = await queue.add(id="a")
        running = await held.began.get()
        await queue.add(id="b")
        await held.began.get()
        waiting = asyncio.create_task(job.result())
        assert [await job.cancel(tidy=False), await job.cancel()] == [True, False]
        assert await held.stopped.get() == "a"
        with pytest.raises(raftstate.JobFailedError, match="was cancelled"):
            await waiting
        running.is_stopped = False  # as if the worker had not heard of it yet
        with pytest.raises(raftstate.ConflictError, match="no longer with this worker"):
            await running.progress(1)
        assert (held.stopped.empty(), await job.last_progress()) == (True, None)


async def test_a_worker_that_ends_finishes_short_jobs_and_puts_long_ones_back(
    store: raftstate.AsyncClient,
) -> None:
    queue, held = store.queue("q"), Held()
    long = await queue.add(id="long")
    async with queue.worker(held, ttl=60, grace=0):
        await held.began.get()
    await long.refresh()
    assert (long.status, long.tries, (await queue.stats()).workers) == ("waiting", 0, 0)
    began = asyncio.Event()

    async def short(_: AsyncJob) -> str:
        began.set()
        await asyncio.sleep(0.05)
        return "finished"

    async with queue.worker(short, ttl=60, grace=60):
        await began.wait()
    assert await long.result(timeout=0) == "finished"


@pytest.mark.parametrize(("retries", "status"), [(1, "running"), (0, "dead")])
async def test_the_jobs_of_a_worker_without_its_lease_go_on_or_die(
    store: raftstate.AsyncClient, retries: int, status: str
) -> None:
    queue, held = store.queue("q", retries=retries, wait=3_600), Held()
    job = await queue.add(id="a")
    async with queue.worker(held, ttl=60, grace=0):
        first = await held.began.get()
        [lease] = await store.leases()
        await store.lease(id=lease.id).revoke()
        assert await held.stopped.get() == "a"
        while (job.status, job.tries) != (status, 1 + retries):
            await job.refresh()
        assert (job.error, first.is_stopped) == ("its worker died, or lost its lease", True)


@pytest.mark.gate
async def test_jobs_are_done_once_although_answers_are_lost_and_the_store_is_out(
    store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftstate.models.base.outages.AGAIN_S", 0)
    queue, ran, execute = store.queue("q", retries=0), [], store._execute
    jobs = [await queue.add(number, group=str(number % 2)) for number in range(8)]
    faults = [None, *["lost", None, "out", None, None, None, "lost"] * 6]

    async def unreliably(operation: object, *args: object, **kwargs: object) -> object:
        fault = faults.pop(0) if faults and isinstance(operation, TxnCommand) else None
        if fault == "out":
            raise raftstate.NoLeaderError("no leader")
        result = await execute(operation, *args, **kwargs)
        if fault == "lost":
            raise raftstate.IndefiniteError("no answer")
        return result

    monkeypatch.setattr(store, "_execute", unreliably)
    await queue.work(lambda job: ran.append(job.data), ttl=60, until_empty=True)
    assert sorted(ran) == list(range(8))
    assert {(await job.result(), job.tries) for job in jobs} == {(None, 1)}


@pytest.mark.gate
async def test_several_workers_share_the_jobs_and_take_over_from_a_busy_one(
    store: raftstate.AsyncClient,
) -> None:
    queue, held, ran = store.queue("q"), Held(), []
    async with queue.worker(held, tasks=1, ttl=60, grace=0):
        await queue.add()
        await held.began.get()
        workers = [queue.worker(lambda job: ran.append(job.data), ttl=60) for _ in range(2)]
        async with workers[0], workers[1]:
            for job in await asyncio.gather(*(queue.add(number) for number in range(40))):
                await job.result()
    assert sorted(ran) == list(range(40))


@pytest.mark.gate
def test_threads_run_jobs_and_one_that_hangs_is_left_behind(url: str) -> None:
    release, both = threading.Event(), threading.Barrier(2)

    def run(job: Job) -> object:
        if job.data == "hangs":
            return release.wait()
        if job.data == "exits":
            sys.exit(3)
        both.wait(60)
        return job.step("double", lambda: job.data * 2)

    with raftstate.connect(url, timeout=60) as client:
        queue = client.queue("q", retries=0)
        with queue.worker(run, threads=2, ttl=60):
            hangs = queue.add("hangs")
            while hangs.status != "running":
                hangs.refresh()
            assert hangs.cancel()
            assert [job.result() for job in [queue.add(1), queue.add(2)]] == [2, 4]
            with pytest.raises(raftstate.JobFailedError, match=r"the function raised SystemExit\(3\)"):
                queue.add("exits").result()
        release.set()
        assert sorted(job.data for job in queue.jobs(status="done")) == [1, 2]
        with pytest.raises(raftstate.InvalidArgumentError, match="must be a plain function"):
            queue.work(echo)


WORKERS = {
    "threads": "def run(job):\n    print('began', flush=True); time.sleep(600)",
    "tasks": "async def run(job):\n    print('began', flush=True); await asyncio.sleep(600)",
}


@pytest.mark.gate
@pytest.mark.processes
@pytest.mark.parametrize("kind", WORKERS)
def test_sigterm_puts_the_job_back(url: str, tmp_path: Path, kind: str) -> None:
    (tmp_path / "jobs.py").write_text(f"import asyncio, time\n{WORKERS[kind]}\n")
    with raftstate.connect(url, timeout=60) as client:
        client.queue("run").add(id="a")
    command = [sys.executable, "-m", "raftstate", "queue", "work", "jobs:run", "--url", url]
    options = ["--grace", "0", "--ttl", "60", "--timeout", "60"]
    with subprocess.Popen([*command, *options], cwd=tmp_path, stdout=subprocess.PIPE) as worker:
        assert worker.stdout.readline() == b"began\n"
        worker.send_signal(signal.SIGTERM)
        assert worker.wait() == 128 + signal.SIGTERM
    with raftstate.connect(url, timeout=60) as client:
        job = client.queue("run").job("a")
        assert (job.status, job.tries, client.leases()) == ("waiting", 0, [])
