"""A step says which errors to retry, and how long to wait."""

from __future__ import annotations

import asyncio
import threading
from datetime import timedelta
from typing import Any

import pytest

import raftstate
from raftstate.models import AsyncJob, AsyncQueue
from raftstate.models.base.steps.options import Options
from tests.models.queue import queues
from tests.models.queue.settling import DAY, fail, settle, waits_of
from tests.support.waiting import until

queue = queues.queue


@pytest.mark.parametrize(
    "retry_on", [OSError, (OSError, EOFError), lambda error: not isinstance(error, KeyError)]
)
async def test_only_the_chosen_errors_are_retried(store: raftstate.AsyncClient, retry_on: Any) -> None:
    errors, asked = [OSError(), OSError(), KeyError(), OSError()], []
    async with store.workflow("w").claim() as run:
        careful = run.with_options(retries=9, retry_on=retry_on, wait=lambda e, n: asked.append(n) or 0)
        with pytest.raises(KeyError):
            await careful.step("a", lambda: fail(errors.pop(0)))
    assert (len(errors), asked) == (1, [1, 2])


@pytest.mark.parametrize(
    ("wait", "suspend_after", "pauses_s"),
    [
        (40, None, [40, 60, 60]),
        (300, None, [300, 300, 300]),
        (2_000, 30, [2_000, 3_600, 3_600]),
        (lambda error, attempt: [DAY, None, -5][attempt - 1], None, [86_400, 2, 0]),
    ],
)
def test_the_waits_between_attempts(wait: Any, suspend_after: float | None, pauses_s: list[float]) -> None:
    options = Options.of(3, wait, None, (), Exception, suspend_after=suspend_after)
    assert [options.pause_s(attempt, OSError()) for attempt in (1, 2, 3, 4)] == [*pauses_s, None]


@pytest.mark.parametrize("retry_on", [None, "OSError", int, [OSError]])
def test_a_wrong_retry_on_is_refused(retry_on: Any) -> None:
    with pytest.raises(raftstate.InvalidArgumentError, match="retry_on must be"):
        Options.of(1, 1, None, (), retry_on)


@pytest.mark.gate
async def test_a_non_retryable_error_ends_the_step_and_the_job(store: raftstate.AsyncClient) -> None:
    queue, calls = store.queue("q", wait=0), []

    def charge() -> None:
        calls.append(1)
        raise raftstate.NonRetryableError("declined")

    job = await queue.add()
    await settle(queue, lambda job: job.with_options(retries=3, wait=0).step("charge", charge))
    with pytest.raises(raftstate.NonRetryableError, match="declined"):
        await job.result(0)
    assert (calls, job.tries) == ([1], 1)


@pytest.mark.gate
async def test_a_long_wait_frees_the_worker_and_the_attempts_still_end(store: raftstate.AsyncClient) -> None:
    queue, calls = store.queue("q", retries=1, wait=0), []

    async def run(job: AsyncJob) -> None:
        waits = [timedelta(0), timedelta(hours=1), timedelta(hours=1)]
        careful = job.with_options(retries=3, wait=lambda _, attempt: waits[attempt - 1], suspend_after=60)
        await careful.step("charge", lambda: calls.append(1) or fail(OSError()))

    job = await queue.add()
    for made in (0, 5):
        await settle(queue, run)
        assert (len(calls), await waits_of(job)) == (made + 2, ["charge: before attempt 3"])
        await settle(queue, run, DAY)
        await job.refresh()
        assert (len(calls), job.status) == (made + 5, "dead")  # four attempts, and one for the job's retry
        await job.retry()


@pytest.mark.gate
async def test_a_step_s_timeout_has_its_own_class(queue: AsyncQueue) -> None:
    job = await queue.add()
    await settle(queue, lambda job: job.with_options(timeout=0.001).step("slow", asyncio.Event().wait))
    with pytest.raises(raftstate.StepTimeoutError):
        await job.result(0)


@pytest.mark.gate
async def test_a_non_retryable_error_counts_although_a_sibling_has_failed_first(
    store: raftstate.AsyncClient,
) -> None:
    queue, calls = store.queue("q", wait=0), []

    async def charge() -> None:
        calls.append(1)
        await asyncio.sleep(0.1)
        raise raftstate.NonRetryableError("declined")

    async def mail() -> None:
        while not calls:  # noqa: ASYNC110 - it has no event
            await asyncio.sleep(0.001)
        raise OSError

    job = await queue.add()
    await settle(queue, lambda job: asyncio.gather(job.step("charge", charge), job.step("mail", mail)))
    await job.refresh()
    assert (calls, job.error) == ([1], "NonRetryableError: declined")


@pytest.mark.gate
async def test_any_number_of_steps_can_pause_at_once(queue: AsyncQueue) -> None:
    calls = []

    def call(name: str) -> None:
        calls.append(name)
        if calls.count(name) == 1:
            raise OSError

    async def run(job: AsyncJob) -> None:
        careful = job.with_options(retries=1, wait=5, suspend_after=1)
        await asyncio.gather(*(careful.step(name, call, name) for name in map(str, range(33))))

    job = await queue.add()
    await settle(queue, run, DAY)
    assert (await job.result(0), len(calls)) == (None, 66)


@pytest.mark.gate
@pytest.mark.parametrize("ended_by", ["a stop", "a sibling"])
async def test_the_next_try_keeps_to_the_wait_that_a_service_has_asked_for(
    store: raftstate.AsyncClient, ended_by: str
) -> None:
    queue, is_asked = store.queue("q", wait=0), asyncio.Event()

    async def sibling() -> None:
        await is_asked.wait()
        worker.stop() if ended_by == "a stop" else fail(KeyError())

    async def run(job: AsyncJob) -> None:
        careful = job.with_options(retries=1, wait=lambda *_: is_asked.set() or DAY)
        await asyncio.gather(careful.step("charge", fail, OSError()), sibling())

    job = await queue.add()
    async with queue.worker(run, grace=600) as worker:
        while job.status != "waiting" or not job.started_at:
            await job.refresh()
    assert job.due_at - job.created_at >= DAY


@pytest.mark.gate
async def test_the_next_attempt_of_a_step_finds_its_inner_steps_done(queue: AsyncQueue) -> None:
    effects = []

    async def outer(job: AsyncJob) -> None:
        await asyncio.gather(job.step("charge", charge), mail())

    async def charge() -> None:
        effects.append("charge")
        await asyncio.sleep(0.1)

    async def mail() -> None:
        while not effects:  # noqa: ASYNC110 - it has no event
            await asyncio.sleep(0.001)
        effects.append("mail")
        if effects.count("mail") == 1:
            raise OSError

    await queue.add()
    await settle(queue, lambda job: job.with_options(retries=1, wait=0).step("outer", outer, job))
    assert effects == ["charge", "mail", "mail"]


def test_a_result_that_comes_after_the_step_s_timeout_is_stored(url: str) -> None:
    is_late = threading.Event()
    with raftstate.connect(url, timeout=60) as store, store.workflow("w").claim() as run:
        with pytest.raises(raftstate.StepTimeoutError):
            run.with_options(timeout=0.01).step("charge", is_late.wait)
        is_late.set()
        until(run.steps)
        assert run.step("charge", fail, AssertionError()) is True


def test_a_thread_s_timeout_can_be_kept_as_its_result(url: str) -> None:
    is_late = threading.Event()
    with raftstate.connect(url, timeout=60) as store, store.workflow("w").claim() as run:
        with pytest.raises(raftstate.StepFailedError, match="StepTimeoutError"):
            run.with_options(timeout=0.01, keep_errors=raftstate.StepTimeoutError).step(
                "charge", is_late.wait
            )
        is_late.set()
        until(lambda: not run._async._running.has_any)
        assert [step.error for step in run.steps()] == ["StepTimeoutError"]
