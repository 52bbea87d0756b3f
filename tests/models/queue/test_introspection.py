"""A worker tests what it reads of asyncio's insides. If that fails, it runs no job with several tasks."""

import asyncio
import gc

import pytest

import raftstate
from raftstate.models.queue.run import introspection
from tests.models.queue.typed.running import run
from tests.support.waiting import until_async


@pytest.fixture(autouse=True)
def _own_result(monkeypatch):
    monkeypatch.setattr(introspection, "failure", None)


def traced(loop, coroutine, **options):
    """Wrap each task's coroutine, as tracing libraries do."""

    async def wrapper():
        return await coroutine

    return asyncio.Task(wrapper(), loop=loop, **options)


def in_python(loop, coroutine, **options):
    return asyncio.tasks._PyTask(coroutine, loop=loop, **options)


FACTORIES = [None, traced, getattr(asyncio, "eager_task_factory", in_python)]


@pytest.mark.parametrize("factory", FACTORIES)
async def test_it_passes_on_this_python_and_leaves_nothing_behind(factory, caplog):
    before = asyncio.all_tasks()
    asyncio.get_running_loop().set_task_factory(factory)

    assert await introspection.self_test() == ""
    assert asyncio.all_tasks() == before
    assert caplog.text == ""


def rename(monkeypatch, function, old, new):
    """Change a name within one of asyncio's functions, as a new Python may."""
    code = function.__code__
    fields = "co_names", "co_varnames", "co_cellvars"
    names = {each: tuple(new if it == old else it for it in getattr(code, each)) for each in fields}
    monkeypatch.setattr(function, "__code__", code.replace(co_name=code.co_name.replace(old, new), **names))


@pytest.mark.parametrize(
    ("function", "name", "wrong"),
    [
        (asyncio.tasks._wait, "fs", "awaited_tasks in wait"),
        (asyncio.tasks._wait, "_wait", "awaited_tasks in a race"),
        (asyncio.TaskGroup._abort, "_abort", "intercept_cancels"),
        (asyncio.TaskGroup._on_task_done, "self", "intercept_cancels"),
        (asyncio.TaskGroup.__aexit__, "self", "tasks_in_groups"),
    ],
)
async def test_it_notices_a_renamed_part_of_asyncio(monkeypatch, function, name, wrong):
    rename(monkeypatch, function, name, "renamed")

    assert wrong in await introspection.self_test()


@pytest.mark.parametrize(("referents", "wrong"), [(lambda *_: [], "errors_held_by"), (None, "TypeError")])
async def test_a_worker_that_fails_it_leaves_jobs_with_tasks_to_others(store, caplog, referents, wrong):
    begun = []

    @raftstate.job(retries=0)
    async def order(job: raftstate.AsyncJobContext, parts: str) -> None:
        steps = [job.step(each, begun.append, each) for each in parts]
        await (asyncio.gather(*steps) if len(steps) > 1 else steps[0])

    wide, straight = [await store.queue(order).add(each) for each in ("ab", "c")]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(gc, "get_referents", referents)
        async with store.worker(order):
            await straight.result()
            await until_async(lambda: "waits for another worker" in caplog.text)

    assert begun == ["c"]
    assert "this worker runs no job with several tasks" in caplog.text
    assert wrong in caplog.text

    await run(store, order)
    await wide.refresh()
    assert (wide.status, sorted(begun)) == ("done", ["a", "b", "c"])


@pytest.mark.parametrize("tasks", ["within", "before", "beside"])
async def test_a_worker_that_fails_it_cuts_no_step_short(store, tasks):
    effects, may_call = [], asyncio.Event()

    @raftstate.job(retries=0)
    async def order(job: raftstate.AsyncJobContext) -> None:
        async def charge() -> None:
            effects.append("charge")
            may_call.set()
            inner = job.step("receipt", asyncio.sleep, 0.01)
            await (asyncio.gather(inner) if tasks == "within" else inner)

        async def mail() -> None:
            if tasks != "before":
                await may_call.wait()
            await job.step("mail", effects.append, "mail")

        await job.step("look", int)
        async with asyncio.TaskGroup() as group:
            group.create_task(mail())
            await job.step("charge", charge)
            await job.step("ship", effects.append, "ship")

    added = await store.queue(order).add()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(gc, "get_referents", lambda *_: [])
        await run(store, order, skip=0)
    assert set(effects) <= {"charge"}

    await run(store, order)
    await added.refresh()
    assert (added.status, sorted(effects)) == ("done", ["charge", "mail", "ship"])
