"""A common mistake gets one line in the log, and keeps its result. Correct code gets no line."""

from __future__ import annotations

import asyncio
import inspect
import re
from collections.abc import Callable
from typing import Any, get_type_hints

import pytest

import raftstate
from raftstate import AsyncClient, AsyncTogether, Client, Get, Put, where
from raftstate.models import AsyncJob

Logged = Callable[[str], list[str]]
without_await = pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")


@pytest.fixture
def logged(caplog: pytest.LogCaptureFixture) -> Logged:
    return lambda pattern: re.findall(pattern, "\n".join(caplog.messages))


def test_a_transaction_is_true_if_it_has_succeeded(store: Client) -> None:
    take = store.txn().when(where("a").missing()).then(Put("a", b"")).otherwise(Get("a"))
    assert [bool(take.commit()) for _ in range(2)] == [True, False]
    assert store.txn().when(where("a").exists()).commit()


def set_options(steps: Any) -> None:
    careful = steps.with_options(timeout=9, retries=1, retry_on=OSError)
    careful.with_options()
    careful.with_options(timeout=None, retries=0)
    careful.with_options(timeout=9, retries=2, retry_on=Exception)
    for _ in range(2):
        careful.with_options(retries=2)


@raftstate.job
def typed(job: raftstate.JobContext) -> None:
    set_options(job)


@pytest.mark.parametrize("kind", ["workflow", "job"])
def test_options_that_a_second_call_resets(store: Client, logged: Logged, kind: str) -> None:
    if kind == "workflow":
        set_options(store.workflow("w").claim())
    else:
        store.queue(typed).add()
        store.work(typed, until_empty=True)
    assert logged(r"test_mistakes.py:\d+: with_options\(\) resets (.*) of") == ["timeout=, retry_on="]


@without_await
async def test_calls_that_together_leaves_out(store: AsyncClient, logged: Logged) -> None:
    async def change(t: Any) -> object:
        t.put("a", b"")
        t.txn().then(Put("a", b"")).commit()
        t.workflow("w").events.append("begun")
        job = await t.queue("q").add()
        job.cancel()
        return t.queue("q").add()

    for _ in range(2):
        await store.together(change)
    assert (await store.get("a"), (await store.queue("q").stats()).waiting) == (None, 2)
    names = logged(r"test_mistakes.py:\d+: (\w+)\(\) was not awaited, so together")
    assert names == ["put", "commit", "append", "cancel", "add"]


async def test_together_may_await_its_calls_later_or_cancel_them(store: AsyncClient, logged: Logged) -> None:
    async def change(t: AsyncTogether) -> Any:
        assert (inspect.iscoroutinefunction(t.put), t.put.__name__) == (True, "put")
        later = t.put("a", b"")
        t.get("a").close()
        asyncio.ensure_future(t.queue("q").add()).cancel()
        await asyncio.gather(t.put("b", b""), t.put("c", b""))
        await later
        job = await t.queue("q").add()
        asyncio.create_task(t.get("unneeded")).cancel()
        return job

    job = await store.together(change)
    assert (logged("not awaited"), job.cancel.__func__) == ([], AsyncJob.cancel)


async def test_a_wrong_argument_in_together_is_raised_by_the_call(store: AsyncClient) -> None:
    async def change(t: Any) -> None:
        with pytest.raises(TypeError, match="colour"):
            t.queue("q").add(colour="red").close()

    await store.together(change)


@without_await
async def test_a_plain_job_that_approves_itself(store: AsyncClient, logged: Logged) -> None:
    async def pay(job: AsyncJob) -> None:
        if job.with_options(retries=1).receive("approval"):
            await job.step("pay", paid.append, job.data)
        for wait in [job.receive("first"), job.receive("second")]:  # this is correct
            await wait

    paid, queue = list[int](), store.queue("q")
    await asyncio.gather(queue.add(1), queue.add(1))
    await queue.work(pay, until_empty=True)
    assert (paid, logged(r"test_mistakes.py:\d+: (\w+)\(\) was not awaited")) == ([1, 1], ["receive"])


async def test_a_plain_job_may_leave_tasks_that_have_not_begun(store: AsyncClient, logged: Logged) -> None:
    async def leave(job: AsyncJob) -> None:
        asyncio.create_task(job.receive("stop")).cancel()
        tasks.append(asyncio.create_task(asyncio.wait_for(job.log("bye"), 60)))

    tasks, job = list[asyncio.Task[None]](), await store.queue("q").add()
    await store.queue("q").work(leave, until_empty=True)
    await asyncio.gather(*tasks, return_exceptions=True)
    assert (await job.result(), logged("not awaited")) == (None, [])


async def test_frameworks_can_make_a_tool_of_a_checked_method(store: AsyncClient) -> None:
    async def describe(job: AsyncJob) -> str:
        views = inspect.ismethod, inspect.getdoc, inspect.getmodule, inspect.signature, get_type_hints
        return repr([view(job.log) for view in views])

    queue = store.queue("q", retries=0)
    job = await queue.add()
    await queue.work(describe, until_empty=True)
    assert await job.result() == await describe(job)
