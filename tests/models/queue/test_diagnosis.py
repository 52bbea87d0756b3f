"""A job says why it does not move, which steps it runs now, and what a failed attempt was called with."""

from __future__ import annotations

import asyncio
import re
from itertools import chain, repeat
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import raftstate
from raftstate.models import AsyncJob, AsyncQueue, Job
from raftstate.models.base.middleware import MiddlewareStore
from raftstate.models.queue import job as job_module
from raftstate.models.queue.diagnosis.hints import hints_for_job, hints_for_queue
from raftstate.models.queue.run import slow_steps
from raftstate.models.queue.run.claim import JobClaim
from raftstate.models.queue.run.steps import describe_arguments
from raftstate.models.queue.stored.wait_keys import below
from tests.models.queue import queues
from tests.models.queue.settling import settle, waits_of
from tests.support.waiting import until, until_async

queue = queues.queue


async def found_for(job: AsyncJob) -> list[str]:
    await job.refresh()
    return [each.found for each in await hints_for_job(job._rows, job._record, 60)]


async def found_in(queue: AsyncQueue) -> list[str]:
    return [each.found for each in await hints_for_queue(queue._rows, 10, 60)]


async def approved(job: AsyncJob) -> object:
    return await job.receive("approval")


class Reads(MiddlewareStore):
    """Counts the reads of a store. Those of keys with `refused` in them raise `error`, or else hang."""

    def __init__(self, store: Any, refused: bytes = b"nothing", error: Exception | None = None) -> None:
        super().__init__(store, lambda *_: pytest.fail("a search has written"))
        self.rows, self._refused, self._error = 0, refused, error

    async def _check(self, key: bytes) -> None:
        if self._refused in key:
            if self._error is not None:
                raise self._error
            await asyncio.Future()

    async def get(self, key: bytes, /, **named: Any) -> Any:
        await self._check(key)
        self.rows += 1
        return await self.inner.get(key, **named)

    async def get_many(self, keys: Any, /, **named: Any) -> Any:
        for key in keys:
            await self._check(key)
        self.rows += len(keys)
        return await self.inner.get_many(keys, **named)

    async def range(self, start: bytes, end: bytes, /, **named: Any) -> Any:
        await self._check(start)
        page = await self.inner.range(start, end, **named)
        self.rows += max(1, len(page.kvs))
        return page


# ---- why a job does not move


@pytest.mark.gate
async def test_a_timeout_names_the_grandchild_whose_queue_has_no_worker(
    queue: AsyncQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run(job: AsyncJob) -> object:
        name, where = ("search", "elsewhere") if job.parent else ("plan", "q")
        return await job.join("joined", [await job.start(name, where)])

    monkeypatch.setattr(job_module, "CONFIRM_S", 60)
    job = await queue.add(id="j")
    await settle(queue, run)
    with pytest.raises(raftstate.WaitTimeoutError) as late:
        await job.result(0.01)
    assert late.value.message == (
        "job 'j' of queue 'q' has not ended in time: it is waiting for 'joined'. Child 'search' of its child"
        " 'plan' is due in queue 'elsewhere', which has no worker; start a worker for it"
        " (raftstate queue work)"
    )
    with pytest.raises(raftstate.WaitTimeoutError, match=r"it is waiting for 'joined'$"):
        await job.result(0)
    assert [(it.kind, it.queue) for it in await hints_for_queue(queue._rows, 10, 60)] == [
        ("no worker", "elsewhere")
    ]


async def test_only_a_job_that_is_due_needs_a_worker(queue: AsyncQueue) -> None:
    later = await queue.add(delay=3_600)
    assert (await found_for(later), await found_in(queue)) == ([], [])
    job = await queue.add()
    assert await found_in(queue) == ["1 job is due in queue 'q', which has no worker"]
    await queue.pause()
    async with queue.worker(approved):
        assert await found_for(job) == ["it is due in queue 'q', which is paused"]
        await queue.resume()
        assert (await found_for(job), await found_in(queue)) == ([], [])


@pytest.mark.gate
async def test_messages_on_another_topic_are_counted_also_after_the_end(queue: AsyncQueue) -> None:
    job = await queue.add(id="j")
    for topic in ("aproval", "aproval", "stop"):
        await job.send(topic)
    await settle(queue, approved)
    unread = "unread messages: 2 on 'aproval', 1 on 'stop'"
    assert await found_for(job) == [f"it waits for 'approval', and has {unread}"]
    assert await found_in(queue) == [f"job 'j' of queue 'q' waits for 'approval', and has {unread}"]
    await job.send("approval")
    await settle(queue, approved)
    assert await found_for(job) == [f"it has ended with {unread}"]
    assert await found_in(queue) == [f"job 'j' of queue 'q' has ended with {unread}"]


@pytest.mark.gate
async def test_a_search_reads_a_sample_and_keeps_what_it_has_found_before_an_error(
    store: raftstate.AsyncClient, queue: AsyncQueue
) -> None:
    async def run(job: AsyncJob) -> object:
        children = [await job.start("first", "open")]
        children += [await job.start(f"item[{number}]", "closed") for number in range(400)]
        return await job.join("joined", children)

    job = await queue.add()
    await settle(queue, run)
    await job.refresh()
    counted = Reads(store)
    assert [it.queue for it in await hints_for_job(job._rows.on(counted), job._record, 60)] == [
        "closed",
        "open",
    ]
    assert counted.rows < 150
    for error, limit_s in (
        (raftstate.PermissionDeniedError("no"), 60),
        (raftstate.NoLeaderError("no"), 60),
        (None, 3),
    ):
        rows = job._rows.on(Reads(store, b"closed", error))
        assert [it.queue for it in await hints_for_job(rows, job._record, limit_s)] == ["open"]


# ---- the step that runs now


async def running(job: AsyncJob) -> list[str]:
    return [step.name for event in await job.timeline() for step in event.running]


async def until_running(job: AsyncJob, names: list[str]) -> None:
    async def are_running() -> bool:
        return await running(job) == names

    await until_async(are_running)


async def rows_of_running(job: AsyncJob) -> int:
    return (await job._rows.store.range(*below(job._rows.keys_of(job._record).running()))).count


def until_there(path: str) -> None:
    until(Path(path).exists)


def two_steps(job: Job) -> None:
    for name in ("first", "second"):
        job.step(name, until_there, f"{job.data}/{name}")


async def two_steps_as_task(job: AsyncJob) -> None:
    for name in ("first", "second"):
        await job.step(name, asyncio.to_thread, until_there, f"{job.data}/{name}")


@pytest.mark.gate
@pytest.mark.processes
@pytest.mark.parametrize(
    ("function", "processes"), [(two_steps, None), (two_steps, 1), (two_steps_as_task, 1)]
)
def test_threads_and_processes_show_their_slow_step(
    url: str, tmp_path: Path, function: Any, processes: int | None
) -> None:
    with raftstate.connect(url, timeout=60) as store:
        job = store.queue("q").add(str(tmp_path))
        with store.queue("q").worker(function, processes=processes, ttl=600):
            for name in ("first", "second"):
                try:
                    store._run(until_running(job._async, [name]))
                finally:
                    (tmp_path / name).touch()
            job.result(60)
        assert store._run(rows_of_running(job._async)) == 0


@pytest.mark.gate
async def test_a_step_is_shown_no_longer_once_it_has_ended_in_any_way(queue: AsyncQueue) -> None:
    go, seen = asyncio.Event(), []

    async def refused() -> None:
        await go.wait()
        raise KeyError

    async def run(job: AsyncJob) -> None:
        cut = asyncio.create_task(job.step("cut", asyncio.Event().wait))
        await until_running(job, ["cut"])
        cut.cancel()
        await until_running(job, [])
        for name, function in (("done", go.wait), ("failed", refused)):
            go.clear()
            step = asyncio.create_task(job.step(name, function))
            await until_running(job, [name])
            go.set()
            await asyncio.gather(step, return_exceptions=True)
            seen.append(await running(job))

    job = await queue.add()
    await queue.work(run, until_empty=True)
    await job.result(0)
    assert seen == [[], []]


@pytest.mark.gate
async def test_a_try_does_not_show_the_steps_of_an_earlier_one(store: raftstate.AsyncClient) -> None:
    queue, seen, begun = store.queue("q"), [], []

    async def hang(name: str) -> None:
        begun.append(name)
        await asyncio.Event().wait()

    async def first(job: AsyncJob) -> None:
        await asyncio.gather(*(job.step(name, hang, name) for name in map(str, range(40))))

    async def second(job: AsyncJob) -> None:
        seen.extend([await running(job), await rows_of_running(job)])
        await job.step("0", until_running, job, ["0"])

    job = await queue.add()
    async with queue.worker(first, grace=0):
        await until_async(lambda: len(begun) == 40)
        await until_running(job, begun[:25])
    await queue.work(second, until_empty=True)
    assert (seen, await rows_of_running(job)) == ([[], 25], 24)  # the others stay for a warning


async def test_a_pause_of_the_process_does_not_show_a_younger_step_first(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    times_s = chain([0, 0.001, slow_steps.SLOW_S - 0.001], repeat(1))
    monkeypatch.setattr(slow_steps, "time", SimpleNamespace(monotonic=lambda: next(times_s)))
    keys = SimpleNamespace(running=lambda *_: b"key")
    steps = slow_steps.SlowSteps(SimpleNamespace(is_stopped=False, token=1, keys=keys))
    steps.begin("older", ())
    steps.begin("younger", ())
    for _ in range(2):
        steps.close()
        steps._tick()
    steps.close()
    assert [each.name for each in steps._shown] == ["older", "younger"]


@pytest.mark.parametrize("is_slow", [False, True])
async def test_a_short_step_writes_no_row_and_a_job_never_waits_for_one(
    queue: AsyncQueue, monkeypatch: pytest.MonkeyPatch, is_slow: bool
) -> None:
    writes, hangs = [], asyncio.Event()

    async def commit_once(*arguments: object) -> bool:
        writes.append(arguments)
        if len(writes) == 1:
            raise raftstate.NoLeaderError("no leader")
        hangs.set()
        return await asyncio.Future()

    async def run(job: AsyncJob) -> object:
        await job.step("one", hangs.wait if is_slow else int)
        return await job.receive("approval")

    monkeypatch.setattr(slow_steps, "SLOW_S", 0.01 if is_slow else 600)
    monkeypatch.setattr(JobClaim, "commit_once", commit_once)
    job = await queue.add()
    await queue.work(run, until_empty=True)
    assert (await waits_of(job), len(writes)) == (["approval"], 2 * is_slow)


# ---- the arguments of a failed attempt


@pytest.mark.parametrize("is_shown", [False, True])
async def test_a_failed_attempt_has_its_arguments_only_if_the_rules_say_so(
    queue: AsyncQueue, is_shown: bool
) -> None:
    async def run(job: AsyncJob) -> None:
        await job.step("fine", int, "7")
        await job.with_options(retries=1, wait=0).step("parse", int, "seven", base=10)

    queue._rules = queue._rules._replace(shows_arguments=is_shown)
    job = await queue.add()
    await settle(queue, run)
    shown = "'seven', base=10" if is_shown else None
    assert [(it.kind, it.arguments) for it in await job.timeline()] == [
        ("step", None),
        *[("attempt", shown)] * 2,
        ("try", None),
    ]


@pytest.mark.gate
def test_any_arguments_make_a_short_text() -> None:
    class Odd:
        def __repr__(self) -> str:
            return "\ud800"

    broken = type("list", (), {"__repr__": lambda _: 1 / 0})()
    # Newer Pythons describe a broken object themselves.
    assert re.fullmatch(
        r"\\ud800, <list( instance at \w+)?>, n=1", describe_arguments([Odd(), broken], {"n": 1})
    )
    assert len(describe_arguments(["x" * 10_000] * 50, {})) == 1_000
    signed = f"https://host/{'a' * 200}?signature={'sesame' * 50}"
    assert describe_arguments([[signed]], {}) == f"['https://host/{'a' * 200}?signature=***']"
