"""A job runs again from one of its calls. The tests count effects."""

from __future__ import annotations

import asyncio
from collections import Counter
from itertools import count
from typing import Any

import pytest

import raftstate
from raftstate.models import AsyncJob, AsyncQueue, RetryPlan
from raftstate.models.base.change import Change
from raftstate.models.queue.run import claim
from raftstate.models.queue.stored.rows import JobRows
from raftstate.models.queue.stored.wait_keys import below
from raftstate.models.queue.timeline.call_order import CallOrder
from raftstate.protocol.operations import Delete
from tests.models.queue import encrypted
from tests.models.queue.settling import DAY, fail, settle, waits_of

sealed = encrypted.sealed


@pytest.fixture
def queue(store: raftstate.AsyncClient) -> AsyncQueue:
    return store.queue("q", retries=0, wait=0)


@pytest.fixture(params=["noted", "without notes", "clocks run backwards"])
def order(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Stores the timeline with its notes, without them, or with useless times."""
    if request.param == "without notes":
        monkeypatch.setattr(CallOrder, "with_notes", lambda _, entry: entry)
    elif request.param != "noted":
        monkeypatch.setattr(claim, "now_ms", count(1_700_000_000_000, -1_000).__next__)


class Effects:
    """Runs steps, and records their idempotency keys. `pays`: False if they ask for none."""

    def __init__(self, pays: bool = True) -> None:
        self._pays = pays
        self.keys: dict[str, list[str]] = {}

    @property
    def counts(self) -> dict[str, int]:
        return {name: len(keys) for name, keys in self.keys.items()}

    async def work(self, name: str, seconds: float = 0.01) -> int:
        self.keys.setdefault(name, []).append(raftstate.idempotency_key() if self._pays else "")
        await asyncio.sleep(seconds)
        return len(self.keys[name])

    async def step(self, job: AsyncJob, name: str, seconds: float = 0.01) -> Any:
        return await job.step(name, self.work, name, seconds)


async def events(job: AsyncJob) -> list[tuple[object, ...]]:
    found = await job.timeline(limit=1_000)
    return [(it.kind, it.name, it.result, it.is_dropped) for it in found if it.kind != "try"]


async def test_later_steps_run_again_with_new_keys_and_old_results_stay_visible(queue: AsyncQueue) -> None:
    effects = Effects()

    async def run(job: AsyncJob) -> object:
        return [await effects.step(job, name) for name in ("plan", "price", "charge")]

    job = await queue.add()
    await settle(queue, run)
    assert await job.retry_plan("price") == RetryPlan("price", ("price", "charge"), ("plan",), (), (), 0, ())
    with pytest.raises(raftstate.InvalidArgumentError, match="did you mean 'price'"):
        await job.retry(from_step="prize")
    assert await job.retry(from_step="price")
    with pytest.raises(raftstate.InvalidArgumentError, match="has no step, wait or child 'price'"):
        await job.retry(from_step="price")
    await settle(queue, run)
    assert await job.result(0) == [1, 2, 2]
    assert await events(job) == [
        *[("step", "plan", 1, False), ("step", "price", 1, True), ("step", "charge", 1, True)],
        *[("retry", "price", None, False), ("step", "price", 2, False), ("step", "charge", 2, False)],
    ]
    assert await job.retry(from_step="charge")
    await settle(queue, run)
    assert await job.result(0) == [1, 2, 3]
    assert [len(set(keys)) for keys in effects.keys.values()] == [1, 2, 3]


@pytest.mark.gate
@pytest.mark.usefixtures("order")
@pytest.mark.parametrize(
    ("name", "again"),
    [
        ("quick", "quick next ask last"),
        ("slow", "slow ask last"),
        ("ask", "ask last"),
        ("nap", "nap ask last"),
    ],
)
async def test_siblings_stay(queue: AsyncQueue, name: str, again: str) -> None:
    effects = Effects(pays=False)

    async def run(job: AsyncJob) -> None:
        async def branch() -> None:
            await effects.step(job, "quick", 0.05)
            await effects.step(job, "next")

        await asyncio.gather(job.sleep("nap", DAY), branch(), effects.step(job, "slow", 0.3))
        await asyncio.sleep(0.01)
        await job.receive("ask", timeout=DAY, default=None)
        await effects.step(job, "last")

    job = await queue.add()
    await settle(queue, run, 3 * DAY)
    for _ in range(2):
        assert (await job.retry_plan(name)).again == tuple(again.split())
        assert await job.retry(from_step=name)
        await settle(queue, run, 3 * DAY)
    assert effects.counts == {it: 3 if it in again else 1 for it in ("quick", "next", "slow", "last")}


@pytest.mark.gate
async def test_a_sibling_stays_whose_first_attempt_left_no_entry(queue: AsyncQueue) -> None:
    effects, seconds = Effects(), [0, 60]

    async def run(job: AsyncJob) -> None:
        slow = asyncio.ensure_future(effects.step(job, "slow", seconds.pop() if seconds else 0))
        await effects.step(job, "quick", 0.05)
        if len(seconds) == 1:
            slow.cancel()
            raise ValueError
        await slow

    job = await queue.add()
    await settle(queue, run)
    await job.retry()
    await settle(queue, run)
    assert (await job.retry_plan("quick")).kept == ("slow",)


@pytest.mark.gate
async def test_a_sibling_that_has_run_again_is_still_a_sibling(queue: AsyncQueue) -> None:
    effects = Effects()

    async def run(job: AsyncJob) -> None:
        await asyncio.gather(effects.step(job, "a"), effects.step(job, "b"))
        await effects.step(job, "last")

    job = await queue.add()
    await settle(queue, run)
    for name in "aab":
        await job.retry(from_step=name)
        await settle(queue, run)
    assert effects.counts == {"a": 3, "b": 2, "last": 4}


@pytest.mark.gate
async def test_steps_of_a_release_without_a_timeline(queue: AsyncQueue) -> None:
    effects, names = Effects(), ["z", "m", "a" * 200]

    async def run(job: AsyncJob) -> object:
        return [await effects.step(job, name) for name in names]

    job = await queue.add()
    await settle(queue, run)
    start, end = below(queue._rows.keys_of(job._record).of_run("timeline"))
    await queue._rows.commit(Change((), (Delete(start, range_end=end),)))
    for name, results in [("m", [1, 2, 2]), ("z", [2, 3, 3])]:
        await job.retry(from_step=name)
        await settle(queue, run)
        assert await job.result(0) == results
    assert ("step", "m", 1, True) in await events(job)


@pytest.mark.gate
async def test_old_results_belong_to_the_owner(sealed: raftstate.AsyncClient) -> None:
    async def run(job: AsyncJob) -> None:
        await job.step("draft", str, "secret")
        await job.receive("ok")

    queue = sealed.queue("q")
    job = await queue.add(owner="ann")
    for id in "ab":
        await job.send("ok", id=id)
    await settle(queue, run)
    await job.retry(from_step="draft")
    await sealed.forget("ann")
    left = [queue._rows.elements(row.key) for row in (await sealed.range(*queue._rows.span())).kvs]
    assert [key for key in left if key[0] == "of"] == []


@pytest.mark.gate
async def test_nested_steps(queue: AsyncQueue) -> None:
    effects = Effects()

    async def run(job: AsyncJob) -> None:
        async def outer(*names: str) -> None:
            for name in names:
                await effects.step(job, name, 0.05)

        await asyncio.gather(job.step("outer", outer, "a", "b"), job.step("other", outer, "x", "y", "z"))
        await effects.step(job, "last")

    job = await queue.add()
    await settle(queue, run)
    for name, again in [("outer", "outer a b last"), ("b", "outer b last"), ("a", "outer a b last")]:
        assert set((await job.retry_plan(name)).again) == set(again.split())
        await job.retry(from_step=name)
        await settle(queue, run)
    assert effects.counts == {"a": 3, "b": 4, "x": 1, "y": 1, "z": 1, "last": 4}


@pytest.mark.gate
@pytest.mark.parametrize("options", [{}, {"keep_errors": ValueError}, {"retries": 1, "suspend_after": 0}])
async def test_a_step_that_has_only_failed_loses_its_error_and_its_handler(
    queue: AsyncQueue, options: dict[str, Any]
) -> None:
    effects, errors = Effects(pays=False), [ValueError("declined")]

    async def run(job: AsyncJob) -> object:
        await effects.step(job, "reserve")
        try:
            return await job.with_options(**options).step("charge", lambda: errors and fail(errors[0]))
        except (ValueError, raftstate.StepFailedError):
            await effects.step(job, "release")
            await job.sleep("cool down", DAY)
            raise

    job = await queue.add()
    await settle(queue, run, 2 * DAY)
    await job.refresh()
    assert (await job.failed_step(), len((await job.retry_plan()).obstacles)) == ("charge", 1)
    plan = await job.retry_plan("charge")
    assert (plan.again, plan.obstacles) == (("charge", "release", "cool down"), ())
    errors.clear()
    await job.retry(from_step="charge")
    await settle(queue, run)
    assert (await job.result(0), effects.counts) == ([], {"reserve": 1, "release": 1})


@pytest.mark.gate
async def test_a_dropped_receive_waits_for_a_new_answer(queue: AsyncQueue) -> None:
    async def run(job: AsyncJob) -> object:
        first = await job.receive("first", topic="ok")
        await job.step("draft", str)
        return first, await job.receive("second", topic="ok")

    job = await queue.add()
    for id, topic in [("one", "ok"), ("two", "ok"), ("double click", "ok"), ("other", "note")]:
        await job.send(topic, True, id=id)
    await settle(queue, run)
    assert (await job.retry_plan("draft")).dropped_messages == 1
    await job.retry(from_step="draft")
    await settle(queue, run)
    assert await waits_of(job) == ["second"]
    assert [await job.send("ok", False, id=id) for id in ("one", "other", "two")] == [False, False, True]
    await settle(queue, run)
    assert await job.result(0) == [True, False]
    assert {("message", "ok", True, True), ("message", "note", True, False)} < set(await events(job))


@pytest.mark.gate
async def test_dropped_children_are_cancelled_and_started_anew(queue: AsyncQueue) -> None:
    runs = Counter[str]()

    async def run(job: AsyncJob) -> object:
        if job.parent:
            runs[job.parent.name] += 1
            return runs[job.parent.name]
        a, b = await job.start("a", queue), await job.start("b", queue)
        results = await job.join("of b", [b]), await job.step("between", str), await job.join("of a", [a])
        await job.start("later", queue, delay=DAY)
        return results

    job = await queue.add()
    await settle(queue, run)
    a, _, later = await job.children()
    plan = await job.retry_plan("a")
    assert (plan.again, plan.cancelled_children) == (("a", "of a", "later"), (later,))
    assert "keeps its first result" in (await (await queue.job(a.id)).retry_plan()).obstacles[0]
    await job.retry(from_step="a")
    await settle(queue, run)
    assert (await job.result(0), (await queue.job(later.id)).status) == ([[1], "", [2]], "cancelled")
    assert ("child", "a", 1, True) in await events(job)


@pytest.mark.gate
@pytest.mark.parametrize("next_step", [None, "s10", "s5", "s100"])
@pytest.mark.parametrize("commits", [1, 3, 6])
async def test_the_next_retry_finishes_a_drop_whose_caller_died(
    queue: AsyncQueue, monkeypatch: pytest.MonkeyPatch, commits: int, next_step: str | None
) -> None:
    effects, commit, left = Effects(), JobRows.commit, [commits]

    async def run(job: AsyncJob) -> object:
        return [await effects.step(job, f"s{number}", 0) for number in range(110)]

    async def dying(rows: JobRows, change: Change, timeout: float | None = None) -> int:
        assert len(change.operations) <= 120
        left[0] -= 1
        return await commit(rows, change, timeout) if left[0] >= 0 else fail(ConnectionError())

    job = await queue.add(owner="ann")
    await settle(queue, run)
    with monkeypatch.context() as patched:
        patched.setattr(JobRows, "commit", dying)
        with pytest.raises(ConnectionError):
            await job.retry(from_step="s10")
    first = 5 if next_step == "s5" else 10
    assert (len((await job.retry_plan(next_step)).kept), job.status) == (first, "done")
    assert await job.retry(from_step=next_step)
    await settle(queue, run)
    assert await job.result(0) == [1] * first + [2] * (110 - first)


@pytest.mark.slow
async def test_two_retries_at_once_run_each_step_once_more(queue: AsyncQueue) -> None:
    runs = Counter[int]()

    def work(number: int) -> bytes:
        runs[number] += 1
        return bytes(400_000 * (number < 8))

    async def run(job: AsyncJob) -> None:
        await job.step("first", str)
        await asyncio.gather(*(job.step(f"s{number}", work, number) for number in range(1_000)))

    job = await queue.add()
    await settle(queue, run)
    both = job, await queue.job(job.id)
    assert sorted(await asyncio.gather(*(it.retry(from_step="first") for it in both))) == [False, True]
    await settle(queue, run)
    assert set(runs.values()) == {2}


async def test_a_late_result_does_not_come_back_into_a_drop(
    queue: AsyncQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    tries, commit = list[AsyncJob](), JobRows.commit

    async def run(job: AsyncJob) -> object:
        tries.append(job)
        await job.step("first", str)
        return await job.step("late", lambda: "new" if tries[1:] else fail(TimeoutError()))

    async def with_late_result(rows: JobRows, change: Change, timeout: float | None = None) -> int:
        revision = await commit(rows, change, timeout)
        if rows is queue._rows:
            with pytest.raises(raftstate.ConflictError):
                await tries[0]._steps._store_result("late", b"\xa3old", None, 0)
        return revision

    job = await queue.add()
    await settle(queue, run)
    with monkeypatch.context() as patched:
        patched.setattr(JobRows, "commit", with_late_result)
        await job.retry(from_step="first")
    await settle(queue, run)
    assert await job.result(0) == "new"


@pytest.mark.gate
async def test_jobs_are_retried_by_error_and_by_failed_step(queue: AsyncQueue) -> None:
    async def run(job: AsyncJob) -> None:
        if job.id != "bare":
            await job.step("plan", str)
        await job.step(job.data, fail, KeyError("sku") if job.id == "key" else ValueError("declined"))

    for id, name in [("key", "charge"), ("value", "charge"), ("ship", "ship"), ("bare", "charge")]:
        await queue.add(name, id=id)
    for filters, wanted in [
        ({"error": "builtins.KeyError"}, {"key"}),
        ({"error": "declined", "failed_step": "charge"}, {"value", "bare"}),
        ({"failed_step": "charge", "from_step": "plan"}, {"key", "value"}),
    ]:
        await settle(queue, run)
        assert await queue.retry_all(**filters) == len(wanted)
        assert {job.id async for job in queue.jobs(status="waiting")} == wanted
