"""A step says which errors to retry, and how long to wait."""

from __future__ import annotations

import asyncio
from datetime import timedelta
from typing import Any

import pytest

import raftstate
from raftstate.models import AsyncJob, AsyncQueue
from raftstate.models.base.steps.options import Options
from tests.models.queue import test_waits
from tests.models.queue.test_waits import DAY, fail, settle, waits_of

pytestmark = pytest.mark.gate
store, queue = test_waits.store, test_waits.queue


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


async def test_a_step_s_timeout_has_its_own_class(queue: AsyncQueue) -> None:
    job = await queue.add()
    await settle(queue, lambda job: job.with_options(timeout=0.001).step("slow", asyncio.Event().wait))
    with pytest.raises(raftstate.StepTimeoutError):
        await job.result(0)
