"""What a job finds of its earlier steps when it runs again: their results and their errors."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import raftstate
from raftstate.models import AsyncJob, AsyncQueue
from raftstate.models.codec import codec
from tests.models.queue import queues
from tests.models.queue.settling import DAY, fail, settle

queue = queues.queue


@pytest.mark.gate
@pytest.mark.parametrize("model", ["job", "workflow"])
async def test_a_long_run_resumes_with_one_read(
    store: raftstate.AsyncClient, queue: AsyncQueue, monkeypatch: pytest.MonkeyPatch, model: str
) -> None:
    async def steps(run: Any) -> int:
        reads.clear()
        await asyncio.gather(*(run.step(f"step {number}", int) for number in range(200)))
        return len(reads)

    async def function(job: AsyncJob) -> int:
        count = await steps(job)
        await job.sleep("pause", DAY)
        return count

    reads = []
    for name in ("get", "range"):
        read = getattr(store, name)
        monkeypatch.setattr(
            store,
            name,
            lambda key, *a, read=read, **k: (b"step" in key and reads.append(key), read(key, *a, **k))[1],
        )
    if model == "job":
        job = await queue.add()
        await settle(queue, function, 2 * DAY)
        assert await job.result(0) == 1
    else:
        for _ in range(2):
            async with store.workflow("w").claim() as run:
                count = await steps(run)
        assert count == 1


class DeclinedError(Exception):
    def __init__(self, *, code: int) -> None:
        super().__init__(f"declined with {code}")
        self.code = code


@pytest.mark.gate
@pytest.mark.parametrize("error", [KeyError("card"), DeclinedError(code=51), OSError(5, "no line")], ids=repr)
async def test_a_caught_error_comes_back_the_same(queue: AsyncQueue, error: Exception) -> None:
    attempts, caught = [], []

    def charge() -> str:
        attempts.append("charge")
        return fail(error) if len(attempts) < 3 else "charged"

    async def run(job: AsyncJob) -> object:
        for number in range(3):
            try:
                return await job.step("charge", charge)
            except type(error) as got:
                caught.append((type(got), str(got), getattr(got, "code", None)))
                await job.sleep(f"pause {number}", DAY)
        return None

    job = await queue.add()
    await settle(queue, run, 3 * DAY)
    assert (await job.result(0), len(attempts)) == ("charged", 3)
    assert caught == [(type(error), str(error), getattr(error, "code", None))] * 5


@pytest.mark.parametrize(("keep_errors", "charges"), [((), 2), (KeyError, 1)])
async def test_without_a_wait_only_a_kept_error_is_stored(
    store: raftstate.AsyncClient, keep_errors: Any, charges: int
) -> None:
    queue, attempts = store.queue("q", retries=1, wait=0), []

    async def run(job: AsyncJob) -> None:
        with pytest.raises(raftstate.StepFailedError if keep_errors else KeyError):
            await job.with_options(keep_errors=keep_errors).step(
                "charge", lambda: attempts.append(1) or {}[0]
            )
        raise OSError

    job = await queue.add()
    await settle(queue, run)
    await job.refresh()
    assert (len(attempts), job.error) == (charges, "OSError")


async def test_a_step_in_the_bare_form_counts_and_new_ones_keep_its_form(
    store: raftstate.AsyncClient, queue: AsyncQueue
) -> None:
    async def run(job: AsyncJob) -> object:
        return [await job.step(name, str, "new") for name in ("first", "second")]

    job = await queue.add(id="a")
    await store.put(queue._rows.key_in("a", "step", "first"), codec.encode("old"))
    await settle(queue, run)
    assert await job.result(0) == ["old", "new"]
    assert (await store.get(queue._rows.key_in("a", "step", "second"))).value == codec.encode("new")
