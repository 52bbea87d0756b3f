"""Where waits and steps meet retries by hand, groups, task groups and unusual values."""

from __future__ import annotations

import asyncio
import concurrent.futures
from dataclasses import dataclass
from enum import Enum
from typing import Any

import pytest

import raftstate
from raftstate.models import AsyncJob, AsyncQueue, Job
from raftstate.testing import JobDriver
from tests.models.queue import queues
from tests.models.queue.settling import DAY, fail, settle, waits_of

queue = queues.queue


@pytest.mark.gate
@pytest.mark.parametrize("first", [False, True])
async def test_a_retried_parent_waits_for_its_retried_child(queue: AsyncQueue, first: bool) -> None:
    errors = [OSError("by chance")]

    async def run(job: AsyncJob) -> object:
        if job.parent:
            return fail(errors.pop()) if errors else await job.receive("go")
        return await job.join("end", [await job.start("a", queue)], first=first)

    job = await queue.add()
    await settle(queue, run)
    child = await queue.job((await job.children())[0].id)
    assert [await child.retry(), await job.retry()] == [True, True]
    await settle(queue, run)
    assert await waits_of(job) == ["end"]
    await child.send("go", 7)
    await settle(queue, run)
    assert await job.result(0) == (7 if first else [7])
    assert [each.name for each in await job.timeline() if each.kind == "wait"] == ["end"]


async def test_until_empty_ignores_the_group_of_a_job_that_waits_for_ever(queue: AsyncQueue) -> None:
    holder, behind = await queue.add(group="g"), await queue.add(group="g")
    async with asyncio.timeout(30):
        await queue.work(lambda job: job.receive("word"), until_empty=True)
    assert (await waits_of(holder), await waits_of(behind), behind.status) == (["word"], [], "waiting")


@pytest.mark.gate
async def test_a_tidy_cancel_passes_a_task_group(queue: AsyncQueue) -> None:
    async def run(job: AsyncJob) -> None:
        async with asyncio.TaskGroup() as tasks:
            for name in "ab":
                tasks.create_task(job.receive(name))

    job = await queue.add()
    await settle(queue, run)
    await job.cancel(tidy=True)
    await settle(queue, run)
    await job.refresh()
    assert (job.status, job.error) == ("cancelled", None)


@pytest.mark.gate
async def test_cancel_all_wakes_no_parent(queue: AsyncQueue, monkeypatch: pytest.MonkeyPatch) -> None:
    async def run(job: AsyncJob) -> None:
        await (job.receive("never") if job.parent else job.join("end", [await job.start("a", queue)]))

    async def and_work(*arguments: Any) -> bool:
        is_cancelled = await cancel(*arguments)
        await settle(queue, run)
        return is_cancelled

    await queue.add(group="g")
    await settle(queue, run)
    cancel = AsyncJob._cancel
    monkeypatch.setattr(AsyncJob, "_cancel", and_work)
    assert await queue.cancel_all() == 2
    assert [each.status async for each in queue.jobs()] == ["cancelled"] * 2


@pytest.mark.gate
async def test_a_cancel_in_a_together_reaches_the_children(
    store: raftstate.AsyncClient, queue: AsyncQueue
) -> None:
    async def run(job: AsyncJob) -> None:
        children = [await job.start(name, queue, job.data - 1) for name in "ab" if job.data]
        await (job.join("end", children) if children else job.receive("never"))

    async def cancel(t: raftstate.AsyncTogether) -> None:
        await (await t.queue("q").job("top")).cancel(tidy=False)

    await queue.add(2, id="top")
    await settle(queue, run)
    await store.together(cancel)
    assert [each.status async for each in queue.jobs()] == ["cancelled"] * 7


class Name(str):
    """Like the strings of NumPy and Django."""


@pytest.mark.gate
async def test_names_may_be_of_a_subclass_of_str(queue: AsyncQueue) -> None:
    async def run(job: AsyncJob) -> object:
        if job.parent:
            return "child"
        with pytest.raises(KeyError):
            await job.step(Name("fails"), fail, KeyError())
        await job.sleep(Name("sleep"), DAY)
        return [
            await job.step(Name("step"), str, "step"),
            await job.join(Name("join"), [await job.start(Name("start"), Name("q"))], first=True),
            await job.receive(Name("receive"), topic=Name("topic")),
        ]

    job = await queue.add()
    await settle(queue, run, 2 * DAY)
    await job.refresh()
    assert job.error is None
    await job.send(Name("topic"), "message", id=Name("id"))
    await settle(queue, run)
    assert await job.result(0) == ["step", "child", "message"]


class Queues(str, Enum):  # noqa: UP042 - its `str` and its `name` differ from its value
    ORDERS = "orders"


@pytest.mark.gate
async def test_an_enum_names_the_queues_of_a_parent_and_its_child(store: raftstate.AsyncClient) -> None:
    async def run(job: AsyncJob) -> object:
        return "child" if job.parent else await job.join("end", [await job.start("a", Queues.ORDERS)])

    queue = store.queue(Queues.ORDERS)
    job = await queue.add()
    await settle(queue, run)
    assert await job.result(0) == ["child"]


async def test_a_workflow_s_step_takes_unusual_names_and_errors(store: raftstate.AsyncClient) -> None:
    async with store.workflow("w").claim() as run:
        with pytest.raises(KeyError):
            await run.step(Name("a"), fail, KeyError())
        with pytest.raises(FrozenError):
            await run.step(Name("a"), fail, FrozenError(1))
        assert await run.step(Name("a"), int) == 0


@dataclass(frozen=True)
class FrozenError(Exception):
    code: int


class ProxyError(Exception):
    def __getattr__(self, name: str) -> object:
        raise KeyError(name)


@pytest.mark.parametrize("is_cause", [False, True])
def test_an_error_that_python_cant_format_fails_only_its_job(url: str, is_cause: bool) -> None:
    def run(job: Job) -> None:
        if job.data and is_cause:
            raise RuntimeError("declined") from ProxyError()
        if job.data:
            raise ProxyError("declined")

    with raftstate.connect(url, timeout=60) as store:
        queue = store.queue("q", retries=0)
        bad, good = queue.add(True), queue.add(False)
        with queue.worker(run, threads=1):
            good.result(30)
        bad.refresh()
    assert (bad.status, bad.error) == ("dead", f"{'Runtime' if is_cause else 'Proxy'}Error: declined")
    assert "in run" in bad.traceback


class ProblemsError(Exception):
    def __len__(self) -> int:
        return len(self.args)


@pytest.mark.gate
@pytest.mark.parametrize(
    "error",
    [
        StopIteration(),
        concurrent.futures.CancelledError(),
        TimeoutError("t"),
        ProblemsError(),
        FrozenError(1),
        FrozenError(code=2),
    ],
    ids=repr,
)
def test_a_step_on_a_thread_raises_its_own_error(url: str, error: Exception) -> None:
    caught = []

    def run(job: Job) -> None:
        try:
            job.step("fails", fail, error)
        except Exception as got:  # noqa: BLE001 - its class is under test
            caught.append(got)
        job.sleep("pause", DAY)

    with raftstate.connect(url, timeout=60) as store:
        queue = store.queue("q", retries=0)
        queue.add()
        JobDriver().run({queue: run})
    assert caught[0] is error
    assert [type(each) for each in caught] == [type(error)] * 2
