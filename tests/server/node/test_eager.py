"""A coroutine behaves without a task as it does with one."""

import asyncio
from contextvars import ContextVar

import pytest

from raftstate.server.node.eager import Eager, EagerGroup, Waiter, current, need_task


def start(coroutine):
    """Return the running coroutine, and a future for its result or its exception."""
    outcome = asyncio.get_running_loop().create_future()
    eager = Eager(coroutine, lambda _, result, error: outcome.set_result(error or result))
    eager.step()
    return eager, outcome


async def wait(awaitable):
    return await awaitable


async def test_a_waiter_resumes_its_coroutine_without_a_task_now_or_in_the_next_turn():
    tasks, waiters = asyncio.all_tasks(), [Waiter(), Waiter()]
    (_, now), (_, later) = map(start, map(wait, waiters))
    waiters[0].resolve(1, at_once=True)
    waiters[1].resolve(error := KeyError())
    waiters[1].resolve(2)
    assert (now.result(), later.done(), asyncio.all_tasks()) == (1, False, tasks)
    assert await later is error


async def test_a_task_runs_the_rest_after_any_other_wait_and_keeps_the_context():
    name, waiter = ContextVar("name", default="outer"), Waiter()

    async def work():
        name.set("inner")
        runners = [current()]
        await asyncio.sleep(0.001)
        return [*runners, current()], await waiter, name.get()

    eager, outcome = start(work())
    asyncio.get_running_loop().call_later(0.01, waiter.resolve, 7)
    (first, second), *rest = await outcome
    assert (first, type(second), rest, name.get()) == (eager, asyncio.Task, [7, "inner"], "outer")


async def test_a_timeout_cancels_only_its_own_coroutine():
    async def work():
        await need_task()
        async with asyncio.timeout(0):
            await Waiter()

    assert type(await start(work())[1]) is TimeoutError


@pytest.mark.parametrize("turns", range(4))
@pytest.mark.parametrize("before", [None, need_task, lambda: asyncio.sleep(0), lambda: asyncio.sleep(60)])
async def test_a_cancel_arrives_once_at_any_moment(before, turns):
    async def work():
        try:
            if before:
                await before()
            await Waiter()
        except asyncio.CancelledError:
            await asyncio.sleep(0.001)
            return eager.uncancel()

    eager, outcome = start(work())
    for _ in range(turns):
        await asyncio.sleep(0)
    eager.cancel()
    assert await outcome == 0


@pytest.mark.parametrize("run", [lambda coroutine: start(coroutine)[0], asyncio.create_task])
async def test_a_cancelled_waiter_is_done_at_once_and_says_so(run):
    cancelled = []
    waiter = Waiter(cancelled.append)
    running = run(wait(waiter))
    await asyncio.sleep(0)
    running.cancel()
    assert waiter.done()
    waiter.resolve(1, at_once=True)
    await asyncio.sleep(0)
    assert cancelled == [waiter]


@pytest.mark.parametrize("failure", [KeyError, asyncio.CancelledError])
async def test_a_group_ends_after_all_its_members_and_raises_the_first_error(failure):
    group, fails, ended = EagerGroup(), Waiter(), []

    async def member():
        try:
            await Waiter()
        finally:
            await asyncio.sleep(0.001)
            ended.append(group.start(wait(None)))  # it would fail, but it is too late to start

    eager, outcome = start(group.run(member(), member(), wait(fails)))
    eager.cancel() if failure is asyncio.CancelledError else fails.resolve(failure())
    assert (type(await outcome), len(ended)) == (failure, 2)
