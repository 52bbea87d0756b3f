"""A worker stops between steps, a cancel reaches all jobs below, and the worker's `keep` holds."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path

import pytest

import raftstate
from raftstate.models import AsyncJob, AsyncQueue
from tests.models.queue import queues
from tests.models.queue.settling import DAY, fail, settle

queue, clock = queues.queue, queues.clock


@pytest.mark.gate
async def test_a_stop_cuts_no_step_of_a_task_group_and_parks_none_behind_a_wait(queue: AsyncQueue) -> None:
    effects, has_begun = [], asyncio.Event()

    async def slow(job: AsyncJob) -> None:
        effects.append("slow")
        has_begun.set()
        await asyncio.sleep(0.2)
        await job.step("inner", effects.append, "inner")

    async def later(job: AsyncJob) -> None:
        await job.step("stop", lambda: has_begun.wait())
        worker.stop()
        await job.step("later", effects.append, "later")

    async def run(job: AsyncJob) -> None:
        await job.log("begins")
        async with asyncio.TaskGroup() as group:
            for work in (job.step("slow", slow, job), later(job), job.receive("word")):
                group.create_task(work)

    job = await queue.add()
    async with queue.worker(run, grace=600) as worker:
        await worker.wait()
    await job.refresh()
    assert (effects, job.status, job.tries, job.waiting_for) == (["slow", "inner"], "waiting", 0, ())
    await settle(queue, run)
    assert (effects, len(await job.logs())) == (["slow", "inner", "later"], 1)


@pytest.mark.gate
async def test_a_stop_does_not_change_a_fallback(store: raftstate.AsyncClient) -> None:
    queue, effects = store.queue("q", retries=1, wait=0), []

    def charge() -> None:
        effects.append("charge")
        if effects == ["charge"]:
            worker.stop()
            fail(OSError())

    async def run(job: AsyncJob) -> None:
        try:
            await job.step("charge", charge)
        except OSError:
            await job.step("report", effects.append, "report")
            raise

    job = await queue.add()
    async with queue.worker(run, grace=600) as worker:
        await worker.wait()
    assert effects == ["charge"]
    await settle(queue, run)
    await job.refresh()
    assert (effects, job.status) == (["charge", "report"], "dead"), "the report keeps the error stored"


@pytest.mark.gate
async def test_a_stop_in_the_handler_of_a_timeout_does_not_repeat_the_step(queue: AsyncQueue) -> None:
    effects = []

    async def run(job: AsyncJob) -> None:
        async def ship() -> None:
            effects.append("ship")
            limit.reschedule(0)
            await asyncio.sleep(600 if effects == ["ship"] else 0)

        try:
            async with asyncio.timeout(1 if effects else None) as limit:
                await job.step("ship", ship)
        except TimeoutError:
            await job.step("refund", lambda: effects.append("refund") or worker.stop())
            await job.step("mail", effects.append, "mail")

    await queue.add()
    async with queue.worker(run, grace=600) as worker:
        await worker.wait()
    await settle(queue, run)
    assert effects == ["ship", "refund", "mail"]


async def test_a_result_counts_although_the_worker_ends_before_a_step_that_was_left(
    queue: AsyncQueue,
) -> None:
    tasks, has_begun, has_returned = [], asyncio.Event(), asyncio.Event()

    async def run(job: AsyncJob) -> str:
        tasks.append(asyncio.create_task(job.step("slow", lambda: has_begun.set() or asyncio.sleep(600))))
        await has_begun.wait()
        has_returned.set()
        return "first"

    job = await queue.add()
    async with queue.worker(run, grace=0):
        await has_returned.wait()
    assert await job.result(0) == "first"


TWO_WORKERS = """
import os, sys, time
import raftstate

def pay(name):
    print(name, flush=True)
    while not os.path.exists("go"):
        time.sleep(0.01)

def run(job):
    for number in range(2):
        job.step(f"pay {number}", pay, f"{job.queue} {number}")

class Signalled:
    def __enter__(self): ...
    def __exit__(self, *_):
        open("go", "w").close()
        time.sleep(0.5)  # the workers' blocks have not ended yet

if __name__ == "__main__":
    with raftstate.connect(sys.argv[1], timeout=60) as store:
        how = {"ttl": 600, "grace": 600}
        with store.queue("a").worker(run, **how), store.queue("b").worker(run, processes=1, **how) as last:
            with Signalled():
                last.wait()
"""


@pytest.mark.gate
@pytest.mark.processes
def test_sigterm_stops_all_workers_of_a_process_between_their_steps(url: str, tmp_path: Path) -> None:
    (tmp_path / "pay.py").write_text(TWO_WORKERS)
    with raftstate.connect(url, timeout=60) as client:
        jobs = [client.queue(name).add() for name in "abab"]
        with subprocess.Popen(
            [sys.executable, "pay.py", url], cwd=tmp_path, stdout=subprocess.PIPE
        ) as worker:
            begun = [worker.stdout.readline() for _ in range(2)]
            worker.send_signal(signal.SIGTERM)
            assert (worker.stdout.read(), worker.wait()) == (b"", 128 + signal.SIGTERM)
        assert sorted(begun) == [b"a 0\n", b"b 0\n"]
        steps = [[event.name for event in job.timeline() if event.kind == "step"] for job in jobs]
        assert steps == [["pay 0"], ["pay 0"], [], []]
        assert {(job.status, job.tries) for job in jobs} == {("waiting", 0)}


@pytest.mark.gate
@pytest.mark.parametrize("order", [(1, 2), (2, 1), "at once"], ids=str)
async def test_a_cancel_reaches_the_jobs_below_two_that_are_gone(
    store: raftstate.AsyncClient, queue: AsyncQueue, clock: queues.Clock, order: object
) -> None:
    async def run(job: AsyncJob) -> None:
        for name in range({0: 1, 1: 1, 2: 30}.get(job.data, 0)):
            await job.start(str(name), queue, job.data + 1)
        if job.data in (0, 3):
            await job.receive("never")

    top = await queue.add(0)
    await queue.work(run, until_empty=True)
    middle = {job.data: job async for job in queue.jobs(status="done")}
    if order == "at once":
        clock.now_s += 2 * 86_400
        await store.upkeep()
    else:
        for level in order:
            await middle[level].delete()
    assert [await queue._rows.stored(job.id) for job in middle.values()] == [None, None]
    await top.cancel(tidy=False)
    assert [job.status async for job in queue.jobs()] == ["cancelled"] * 31


@pytest.mark.parametrize("worker_has", ["run it", "a lease"])
async def test_a_cancelled_job_is_kept_as_long_as_its_worker_says(
    store: raftstate.AsyncClient, worker_has: str
) -> None:
    at_worker, at_web = store.queue("q", keep=90 * DAY), store.queue("q")
    job = await at_web.add(delay=DAY if worker_has == "a lease" else 0)
    if worker_has == "run it":
        await settle(at_worker, lambda job: job.receive("never"))
        await job.cancel(tidy=False)
    else:
        async with at_worker.worker(queues.echo):
            await job.cancel(tidy=False)
    # The two times are two readings of the clock.
    assert round(timedelta(milliseconds=job._record.until_ms - job._record.ended_ms) / DAY) == 90


def test_a_stop_lets_the_steps_begin_that_a_step_gives_to_a_pool(url: str) -> None:
    def outer(job: raftstate.Job) -> int:
        workers[0].stop()
        with ThreadPoolExecutor() as pool:
            return pool.submit(job.step, "inner", int, "7").result()

    with raftstate.connect(url, timeout=60) as store:
        job = store.queue("q").add()
        workers = [store.queue("q").worker(lambda job: job.step("outer", outer, job), ttl=600, grace=60)]
        with workers[0]:
            workers[0].wait()
        assert job.result(0) == 7
