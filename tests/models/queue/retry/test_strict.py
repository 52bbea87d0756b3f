"""`strict=True` refuses a renamed step, and never code that has not changed."""

from __future__ import annotations

import asyncio
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from time import sleep

import pytest

import raftstate
from raftstate.models import AsyncJob, AsyncQueue, Job
from raftstate.models.queue.run import journal
from tests.models.queue.settling import DAY, fail, settle


@pytest.fixture
def queue(store: raftstate.AsyncClient) -> AsyncQueue:
    return store.queue("q", retries=0, wait=0, strict=True)


@pytest.mark.gate
@pytest.mark.parametrize("kind", ["step", "child", "gather"])
async def test_a_renamed_call_does_not_run_again(
    queue: AsyncQueue, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    monkeypatch.setattr(journal, "CALL_TIMEOUT_S", 0.1 if kind == "gather" else 600)
    names, effects = ["charge"], list[str]()

    async def run(job: AsyncJob) -> None:
        if job.parent:
            effects.append(job.parent.name)
            return
        if kind == "child":
            await job.start(names[0], queue)
        elif kind == "step":
            await job.step(names[0], effects.append, names[0])
        else:
            await asyncio.gather(job.step(names[0], effects.append, names[0]), job.step(f"{names[0]} 2", str))
        await job.sleep("nap", DAY)

    job = await queue.add()
    await settle(queue, run)
    names[0] = "pay"
    await settle(queue, run, 2 * DAY)
    with pytest.raises(raftstate.FailedPreconditionError, match=r"is new, but .* under 'charge'"):
        await job.result(0)
    assert effects == ["charge"]
    await job.retry(from_step="charge")
    await settle(queue, run, 2 * DAY)
    assert (await job.result(0), effects) == (None, ["charge", "pay"])


@pytest.mark.gate
@pytest.mark.parametrize("pause_s", [0, 0.2])
async def test_a_branch_may_go_on_before_another_has_replayed(queue: AsyncQueue, pause_s: float) -> None:
    async def run(job: AsyncJob) -> None:
        async def waiting() -> None:
            await job.sleep("nap", DAY)
            await job.step("new", str)

        async def working() -> None:
            await job.step("outer", job.step, "inner", str)
            await asyncio.sleep(pause_s if await job.last_progress() else 0)
            await job.step("second", str)
            await job.progress(1)

        async with asyncio.TaskGroup() as group:
            group.create_task(waiting())
            group.create_task(working())
        await job.step("last", str)
        if job.data is None:
            await job.again(1)

    job = await queue.add()
    await settle(queue, run, 3 * DAY)
    assert await job.result(0) is None


@pytest.mark.gate
@pytest.mark.parametrize("trouble", ["error", "timeout"])
async def test_a_retry_from_a_failed_step_drops_its_handler(
    queue: AsyncQueue, monkeypatch: pytest.MonkeyPatch, trouble: str
) -> None:
    monkeypatch.setattr(journal, "GAP_TIMEOUT_S", 0.01)  # it counts against the function's own timeout
    tries = Counter[str]()

    async def flaky() -> None:
        if tries["job"] == 1:
            await (asyncio.sleep(60) if trouble == "timeout" else fail(TimeoutError()))

    async def run(job: AsyncJob) -> None:
        tries["job"] += 1
        must_time_out = trouble == "timeout" and tries["job"] == 1  # a slow machine must not end the others
        try:
            await asyncio.wait_for(job.step("flaky", flaky), 0.3 if must_time_out else 60)
        except TimeoutError:
            await job.step("fallback", str)
            raise
        await job.step("new", str)
        await job.sleep("nap", DAY)
        await job.step("last", str)

    job = await queue.add()
    await settle(queue, run)
    for _ in range(2):
        await job.retry(from_step="flaky")
        await settle(queue, run, 2 * DAY)
        assert await job.result(0) is None


def test_threads_may_replay_in_any_order(url: str) -> None:
    def run(job: Job) -> None:
        def branch(name: str) -> None:
            sleep(0.2 * (name == "a" and job.tries > 1))
            if name == "a" or job.tries > 1:
                job.step(name, str)

        if job.data:
            with ThreadPoolExecutor() as pool:
                list(pool.map(branch, "ab"))
        else:
            job.step(f"try {job.tries}", str)
        if job.tries == 1:
            raise ValueError

    with raftstate.connect(url, timeout=60) as store:
        queue = store.queue("q", retries=1, wait=0, strict=True)
        threaded, renamed = queue.add(True), queue.add(False)
        queue.work(run, until_empty=True)
        assert threaded.result(0) is None
        with pytest.raises(raftstate.FailedPreconditionError, match="under 'try 1'"):
            renamed.result(0)
