"""A step that has returned does not run again, a try ends with its steps, and an outage is no outcome."""

from __future__ import annotations

import asyncio
import os
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import Context, ContextVar
from decimal import Decimal
from itertools import cycle
from typing import Any

import pytest

import raftstate
from raftstate.models import AsyncJob, AsyncQueue, AsyncWorkflowRun, Job
from raftstate.models.base.steps import running
from raftstate.models.queue.run.steps import JobSteps
from tests.models.queue import queues
from tests.models.queue.faults import end_leases
from tests.models.queue.settling import DAY, settle
from tests.support.waiting import until

queue = queues.queue


def around_results(monkeypatch: pytest.MonkeyPatch, kind: type, hook: Callable[[], Any]) -> None:
    """Await `hook` before the result of a step is stored."""
    store_result = kind._store_result

    async def hooked(*arguments: Any) -> None:
        await hook()
        await store_result(*arguments)

    monkeypatch.setattr(kind, "_store_result", hooked)


# ---- a step that has returned


@pytest.mark.case(112)
@pytest.mark.parametrize(("model", "size"), [("job", 0), ("job", 9 << 20), ("workflow", 0)])
async def test_a_result_that_can_t_be_stored_repeats_no_step(
    store: raftstate.AsyncClient, model: str, size: int
) -> None:
    queue, charges = store.queue("q", wait=0), []

    def charge() -> object:
        charges.append(1)
        return bytes(size) or Decimal(1)

    async def run(job: Any) -> None:
        await job.with_options(retries=3, wait=0).step("charge", charge)

    if model == "job":
        job = await queue.add()
        await settle(queue, run)
        await job.refresh()
        assert (job.status, job.tries, len(charges)) == ("dead", 1, 1)
        assert "has done its work" in job.error
        return
    for _ in range(2):
        with pytest.raises(raftstate.InvalidArgumentError, match="has done its work"):
            async with store.workflow("w").claim() as claimed:
                await run(claimed)
    assert len(charges) == 1


@pytest.mark.parametrize("model", ["job", "workflow"])
async def test_a_cancel_after_a_step_has_returned_loses_no_result(
    store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch, model: str
) -> None:
    queue, charges, is_storing = store.queue("q", retries=1, wait=0), [], asyncio.Event()

    async def slowly() -> None:
        is_storing.set()
        await asyncio.sleep(0.05)

    async def run(job: Any) -> None:
        task = asyncio.create_task(job.step("charge", charges.append, 1))
        await is_storing.wait()
        task.cancel()
        if not runs:
            runs.append(1)
            raise OSError
        await job.step("mail", int)

    runs = []
    around_results(monkeypatch, JobSteps if model == "job" else AsyncWorkflowRun, slowly)
    if model == "job":
        await queue.add()
        await settle(queue, lambda job: job.step("charge", charges.append, 1) if runs else run(job))
    else:
        with pytest.raises(OSError, match=r"^$"):
            async with store.workflow("w").claim() as claimed:
                await run(claimed)
        async with store.workflow("w").claim() as claimed:
            await claimed.step("charge", charges.append, 1)
    assert charges == [1]


@pytest.mark.parametrize("stored_by", ["the next call", "the end of the block"])
async def test_a_workflow_keeps_a_result_that_has_met_an_outage(
    store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch, stored_by: str
) -> None:
    charges, errors = [], [raftstate.NoLeaderError("no leader")]

    async def once() -> None:
        if errors:
            raise errors.pop()

    around_results(monkeypatch, AsyncWorkflowRun, once)
    async with store.workflow("w").claim() as run:
        with pytest.raises(raftstate.NoLeaderError):
            await run.step("charge", charges.append, 1)
        if stored_by == "the next call":
            await run.step("charge", charges.append, 1)
    assert (charges, [step.name for step in await store.workflow("w").steps()]) == ([1], ["charge"])


@pytest.mark.gate
def test_a_thread_s_step_counts_if_it_returns_after_the_job_s_timeout(url: str) -> None:
    charges, has_failed = [], threading.Event()

    def charge() -> None:
        charges.append(1)
        has_failed.wait()

    with raftstate.connect(url, timeout=60) as store:
        queue = store.queue("q", timeout=0.5, retries=100, wait=0)
        job = queue.add()
        with queue.worker(lambda job: job.step("charge", charge), ttl=600):
            until(lambda: charges and queue.job(job.id).status == "waiting")
            has_failed.set()
            job.result()
    assert charges == [1]


@pytest.mark.gate
async def test_a_step_has_one_idempotency_key_and_shares_it_with_no_other(
    store: raftstate.AsyncClient,
) -> None:
    queue, keys = store.queue("q", retries=1, wait=0), {}

    def note(what: object, fails: bool = False) -> None:
        keys.setdefault(what, []).append(raftstate.idempotency_key())
        if fails:
            raise OSError

    async def run(job: AsyncJob) -> None:
        await job.step("a", asyncio.to_thread, note, (job.data, "a"))
        if job.data == "first":
            await job.again("anew")
        await job.with_options(retries=1, wait=0).step("b", note, (job.data, "b"), True)

    for data in ("first", "replaced"):
        job = await queue.add(data, id="same", replace=True)
        await settle(queue, run)
    await job.retry()
    await settle(queue, run)
    async with store.workflow("w").claim() as claimed:
        await claimed.step("a", note, "workflow")
    assert [len(each) for each in keys.values()] == [1, 1, 4, 1, 8, 1]
    assert len({key for each in keys.values() for key in each}) == len(keys)
    assert keys["workflow"] == ["e5229e5f-2c3c-4097-b941-471dfda9dfad"]  # services remember it
    with pytest.raises(raftstate.FailedPreconditionError, match="only a step"):
        raftstate.idempotency_key()


# ---- a try ends with its steps


@pytest.mark.case(113)
@pytest.mark.parametrize("model", ["job", "workflow"])
async def test_a_step_finishes_although_its_sibling_fails(store: raftstate.AsyncClient, model: str) -> None:
    queue, effects, has_begun = store.queue("q", retries=1, wait=0), [], asyncio.Event()

    async def charge() -> None:
        effects.append("charge")
        has_begun.set()
        await asyncio.sleep(0.2)

    async def mail() -> None:
        await has_begun.wait()
        effects.append("mail")
        if effects.count("mail") == 1:
            raise OSError

    async def branch(job: Any) -> None:
        await job.step("charge", charge)
        await job.step("ship", effects.append, "ship")

    async def run(job: Any) -> None:
        await asyncio.gather(branch(job), job.step("mail", mail))

    if model == "job":
        await queue.add()
        await settle(queue, run)
    for _ in range(2 * (model == "workflow")):
        with suppress(OSError):
            async with store.workflow("w").claim() as claimed:
                await run(claimed)
    assert sorted(effects) == ["charge", "mail", "mail", "ship"]


async def test_a_step_that_outlasts_its_minute_is_cancelled_and_other_tasks_are_not(
    queue: AsyncQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(running, "FINISH_S", 0.01)
    tasks, has_begun = [], asyncio.Event()

    async def run(job: AsyncJob) -> str:
        hangs = job.step("hangs", lambda: has_begun.set() or asyncio.Event().wait())
        tasks.extend(map(asyncio.create_task, (hangs, asyncio.sleep(600))))
        await has_begun.wait()
        return "done"

    job = await queue.add()
    await settle(queue, run)
    assert (await job.result(0), tasks[0].cancelled(), tasks[1].cancel()) == ("done", True, True)


@pytest.mark.gate
async def test_a_task_group_that_is_left_behind_finishes_its_step_and_goes_no_further(
    queue: AsyncQueue,
) -> None:
    effects, has_begun = [], asyncio.Event()

    async def charge() -> None:
        has_begun.set()
        await asyncio.sleep(0.2)
        effects.append("charge")

    async def later(job: AsyncJob) -> None:
        await has_begun.wait()
        await asyncio.sleep(0.01)
        await job.step("later", effects.append, "later")

    async def left(job: AsyncJob) -> None:
        async with asyncio.TaskGroup() as group:
            for work in (job.step("charge", charge), job.receive("word"), later(job)):
                group.create_task(work)
        effects.append("after the group")

    async def mail() -> None:
        await has_begun.wait()
        raise OSError

    await queue.add()
    await settle(queue, lambda job: asyncio.gather(left(job), mail()))
    assert effects == ["charge"]


def leaves_a_step(job: Job) -> int:
    running.FINISH_S = job.data
    has_begun = threading.Event()
    ThreadPoolExecutor().submit(
        job.step, "slow", lambda: has_begun.set() or time.sleep(60 - 0.995 * job.data)
    )
    has_begun.wait()
    return os.getpid()


@pytest.mark.gate
@pytest.mark.processes
def test_a_child_process_finishes_its_steps_or_is_replaced(url: str) -> None:
    with raftstate.connect(url, timeout=60) as store:
        queue = store.queue("q", retries=0)
        jobs = [queue.add(seconds) for seconds in (60, 0, 60)]
        queue.work(leaves_a_step, processes=1, ttl=600, until_empty=True)
        steps = [[event.name for event in job.timeline() if event.kind == "step"] for job in jobs]
        first, second, third = (job.result() for job in jobs)
    assert (steps, first == second != third) == ([["slow"], [], ["slow"]], True)


# ---- outages

in_job = ContextVar("in_job", default=False)


def fail_in_jobs(
    store: raftstate.AsyncClient,
    monkeypatch: pytest.MonkeyPatch,
    fails: Callable[[], bool],
    loses: bool = False,
) -> None:
    """Let the requests of a function that has set `in_job` fail. `loses`: they are applied nevertheless."""

    def unreliable(request: Any) -> Any:
        async def hooked(*args: Any, **named: Any) -> Any:
            if not in_job.get() or not fails():
                return await request(*args, **named)
            if loses:
                await request(*args, **named)
            raise raftstate.IndefiniteError("no answer") if loses else raftstate.DeadlineError("no answer")

        return hooked

    monkeypatch.setattr("raftstate.models.base.outages.AGAIN_S", 0.001)
    for name in ("_execute", "get", "range"):
        monkeypatch.setattr(store, name, unreliable(getattr(store, name)))


@pytest.mark.gate
@pytest.mark.case(114)
@pytest.mark.parametrize("loses", [False, True])
async def test_no_handler_sees_an_outage_at_any_request(
    store: raftstate.AsyncClient, queue: AsyncQueue, monkeypatch: pytest.MonkeyPatch, loses: bool
) -> None:
    effects = []

    async def run(job: AsyncJob) -> None:
        in_job.set(True)
        try:
            await job.log("begins")
            await job.step("charge", effects.append, "charge")
            await job.start("child", "below")
            effects.append(await job.receive("approval", timeout=DAY))
            await asyncio.create_task(added.cancel(tidy=True), context=Context())
            await job.step("ship", effects.append, "ship")
        except Exception as error:  # noqa: BLE001 - its class is under test
            effects.append(type(error).__name__)
        in_job.set(False)

    added = await queue.add()
    await added.send("approval", "approved")
    fail_in_jobs(store, monkeypatch, cycle([True, False]).__next__, loses)
    await settle(queue, run)
    assert effects == ["charge", "approved", "JobCancelledError"]
    assert (len(await added.children()), len(await added.logs())) == (1, 1)


async def test_a_call_leaves_like_a_wait_if_an_outage_has_cost_its_claim(
    store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue, is_out, left = store.queue("q", retries=0), asyncio.Event(), asyncio.Future()

    async def log(job: AsyncJob) -> None:
        in_job.set(True)
        try:
            await job.log("hello")
        except BaseException as error:  # noqa: BLE001 - its class is under test
            left.set_result(error)

    tasks = []
    await queue.add()
    fail_in_jobs(store, monkeypatch, lambda: is_out.set() or True)
    async with queue.worker(
        lambda job: tasks.append(asyncio.create_task(log(job))) or asyncio.Event().wait()
    ):
        await is_out.wait()
        await end_leases(store)
        assert not isinstance(await left, Exception)


async def charges_twice(job: AsyncJob) -> None:
    await asyncio.gather(job.step("charge a", int), job.step("charge b", int))


@pytest.mark.gate
@pytest.mark.processes
@pytest.mark.case(195)
async def test_a_result_outlasts_a_child_process_that_is_killed_in_an_outage(
    store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue, execute, is_out, is_back = store.queue("q", retries=0), store._execute, asyncio.Event(), []

    stalled = set()

    async def unless_result(operation: Any, *args: Any, **named: Any) -> Any:
        if not is_back and any(b"charge" in each.key for each in getattr(operation, "success", ())):
            stalled.update(
                name for name in (b"charge a", b"charge b") for each in operation.success if name in each.key
            )
            if len(stalled) == 2:
                is_out.set()
            await asyncio.Future()
        return await execute(operation, *args, **named)

    monkeypatch.setattr(store, "_execute", unless_result)
    job = await queue.add()
    async with queue.worker(charges_twice, processes=1, grace=0) as worker:
        await is_out.wait()
        worker._runners.each[0]._tries[job.id].stop()  # as a lost lease does to a job with a group
        is_back.append(True)
    assert {event.name for event in await job.timeline() if event.kind == "step"} == {"charge a", "charge b"}
