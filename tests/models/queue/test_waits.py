"""Jobs that wait. Most tests are about a mistake that another system has made."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

import raftstate
from raftstate.models import AsyncJob, AsyncQueue, JobLink
from raftstate.models.codec import codec
from raftstate.models.queue import cancelling
from raftstate.models.queue.worker.recorder import Recorder
from raftstate.testing import JobDriver
from tests.models.queue import orders
from tests.models.queue.test_bad_jobs import end_leases

DAY = timedelta(days=1)
Function = Callable[[AsyncJob], Awaitable[object]]


@pytest.fixture
def queue(store: raftstate.AsyncClient) -> AsyncQueue:
    return store.queue("q", retries=0, wait=0)


async def settle(queue: AsyncQueue, function: Function, skip: float | timedelta = 0) -> None:
    """Run jobs until all have ended or wait."""
    await JobDriver().run_async({queue: function}, skip=skip)


async def waits_of(job: AsyncJob) -> list[str]:
    await job.refresh()
    return [wait.name for wait in job.waiting_for]


async def ids(queue: AsyncQueue, **filters: Any) -> list[str]:
    return [job.id async for job in queue.jobs(**filters)]


def fail(error: Exception) -> None:
    raise error


@pytest.mark.gate
async def test_calls_are_known_by_name_whatever_their_order(queue: AsyncQueue) -> None:
    names = ["a", "b"]

    async def run(job: AsyncJob) -> object:
        names.reverse()
        steps = dict(
            zip(names, await asyncio.gather(*(job.step(n, str.upper, n) for n in names)), strict=True)
        )
        await asyncio.gather(*(job.sleep(f"sleep {name}", DAY) for name in names))
        with pytest.raises(raftstate.InvalidArgumentError, match="a name of its own"):
            await job.receive("sleep a")
        return steps

    job = await queue.add()
    await settle(queue, run)
    assert sorted(await waits_of(job)) == ["sleep a", "sleep b"]
    await settle(queue, run, 2 * DAY)
    assert await job.result(0) == {"a": "A", "b": "B"}


@pytest.mark.gate
async def test_a_timeout_is_stored_and_a_later_message_goes_to_the_next_wait(queue: AsyncQueue) -> None:
    async def run(job: AsyncJob) -> object:
        with pytest.raises(raftstate.DeadlineError, match="no message 'word' in time"):
            await job.receive("word", timeout=DAY)
        await job.receive("pause")
        return await job.receive("late", topic="word")

    job = await queue.add()
    await settle(queue, run)
    await job.refresh()
    until = job.waiting_for[0].until
    assert await queue._rows.move(job._record, job._record.as_ready())  # a wake-up without a reason
    await settle(queue, run)
    assert (await waits_of(job), job.waiting_for[0].until, job.due_at) == (["word"], until, until)
    assert await job.wake()
    await job.send("word", "late")
    await settle(queue, run)
    assert (await waits_of(job), job.due_at, await job.wake()) == (["pause"], None, False)
    await job.send("pause")
    await settle(queue, run)
    assert await job.result(0) == "late"


@pytest.mark.gate
async def test_the_first_child_stays_the_first(queue: AsyncQueue) -> None:
    winners = []

    async def run(job: AsyncJob) -> object:
        if job.parent:
            return await job.receive("go")
        winners.append(await job.join("first", [await job.start(n, queue) for n in "ab"], first=True))
        return await job.receive("end")

    job = await queue.add()
    await settle(queue, run)
    for link in reversed(await job.children()):
        child = await queue.job(link.id)
        assert child.parent == JobLink("q", job.id, link.name)
        await child.send("go", link.name)
        await settle(queue, run)
    await job.send("end")
    await settle(queue, run)
    assert winners == ["b", "b"]


@pytest.mark.gate
@pytest.mark.parametrize("news", ["message", "child", "first child", "cancel"])
async def test_no_wake_up_falls_between_looking_and_parking(
    queue: AsyncQueue, monkeypatch: pytest.MonkeyPatch, news: str
) -> None:
    record_ending, late = Recorder.record_ending, [news]

    async def after_the_news(*arguments: Any) -> None:
        if late and late.pop() == "message":
            await job.send("word")
        elif news == "cancel":
            await job.cancel(tidy=True)
        for link in await job.children():
            await (await queue.job(link.id)).cancel()
        await record_ending(*arguments)

    async def run(job: AsyncJob) -> object:
        if "child" in news:
            return await job.join("end", [await job.start("a", queue, delay=DAY)], first=news != "child")
        return await job.receive("word")

    monkeypatch.setattr(Recorder, "record_ending", after_the_news)
    job = await queue.add()
    await settle(queue, run)
    await job.refresh()
    assert job.status == {"message": "done", "cancel": "cancelled"}.get(news, "dead")


@pytest.mark.gate
@pytest.mark.parametrize("door", ["cancelled", "deleted", "replaced", "lost", "expired"])
async def test_every_end_of_a_child_reaches_its_parent(store: raftstate.AsyncClient, door: str) -> None:
    queue, below = store.queue("q"), store.queue("below", retries=0, keep=0)

    async def run(job: AsyncJob) -> object:
        try:
            return await job.join("end", [await job.start("a", below)])
        except raftstate.JobFailedError as error:
            return str(error)

    job = await queue.add()
    await settle(queue, run)
    [child] = [each async for each in below.jobs()]
    if door == "lost":
        began = asyncio.Event()
        async with below.worker(lambda _: began.set() or asyncio.Event().wait(), grace=0):
            await began.wait()
            await end_leases(store)
            with pytest.raises(raftstate.JobFailedError):
                await child.result()
    elif door == "expired":
        await below.work(lambda _: "expired", until_empty=True)
        await store.upkeep()
        assert await ids(below) == []
    else:
        doors = {"cancelled": child.cancel, "deleted": child.delete}
        await doors.get(door, lambda: below.add(id=child.id, replace=True))()
    await settle(queue, run)
    assert door in str(await job.result(0))


@pytest.mark.gate
async def test_a_forget_takes_a_parent_with_its_children(
    store: raftstate.AsyncClient, queue: AsyncQueue
) -> None:
    async def run(job: AsyncJob) -> object:
        return await job.join("end", [await job.start("a", "below")])

    job = await queue.add(owner="ann")
    await job.send("unread", "secret", id="m")
    await settle(queue, run)
    assert [child.owner async for child in store.queue("below").jobs()] == ["ann"]
    await store.forget("ann", plain=store.encryption is None)
    for each in (queue, store.queue("below")):
        rows = await store.range(*each._rows.span())
        assert {each._rows.elements(row.key)[0] for row in rows.kvs} <= {"workers"}


@pytest.mark.gate
async def test_parents_hold_no_worker_but_their_group(queue: AsyncQueue) -> None:
    async def run(job: AsyncJob) -> object:
        if job.parent:
            with pytest.raises(raftstate.InvalidArgumentError, match="holds the group 'g'"):
                await job.start("refused", queue, group="g")
        elif job.data:
            with pytest.raises(raftstate.InvalidArgumentError, match="holds the group 'g'"):
                await job.start("refused", queue, group="g")
            await job.join("end", [await job.start(name, queue) for name in "ab"])
        return ended.append(job.parent.name if job.parent else job.id)

    ended = []
    await queue.set_limits(limit=1)
    await queue.add(True, id="parent", group="g")
    await queue.add(id="next", group="g")
    await queue.work(run, tasks=1, until_empty=True)
    assert ended == ["a", "b", "parent", "next"]


@pytest.mark.gate
async def test_a_message_can_come_with_its_job_but_not_after_it(
    store: raftstate.AsyncClient, queue: AsyncQueue
) -> None:
    async def signal(t: raftstate.AsyncTogether) -> AsyncJob:
        job = await t.queue("q").add(id="cart")
        await job.send("item", next(items))
        return job

    async def run(job: AsyncJob) -> object:
        return [await job.receive(f"item {number}", topic="item") for number in range(4)]

    items = iter("abc")
    await store.together(signal)
    await store.together(signal)
    await settle(queue, run)
    job = await store.together(signal)
    assert [await job.send("item", each, id="once") for each in "de"] == [True, False]
    await settle(queue, run)
    assert (await job.result(0), await job.send("item", id="once")) == (list("abcd"), False)
    with pytest.raises(raftstate.FailedPreconditionError, match="is done, so it takes no message"):
        await job.send("item")


@pytest.mark.gate
@pytest.mark.parametrize("parks", [True, False])
async def test_a_completed_wait_gives_the_retries_back(store: raftstate.AsyncClient, parks: bool) -> None:
    queue, tokens = store.queue("q", retries=1, wait=0), []

    async def run(job: AsyncJob) -> None:
        tokens.append(job.token)
        for number in range(4):
            await job.sleep(f"sleep {number}", DAY if parks else 0)
            if number not in failed:
                failed.add(number)
                raise OSError("by chance")
        raise KeyError("for good")

    failed, job = set(), await queue.add()
    await settle(queue, run, 9 * DAY)
    await job.refresh()
    assert (job.status, job.error, tokens) == ("dead", "KeyError: 'for good'", sorted(set(tokens)))


@pytest.mark.gate
@pytest.mark.parametrize("finisher", ["the canceller", "upkeep"])
async def test_a_cancel_goes_down_the_tree(
    store: raftstate.AsyncClient, queue: AsyncQueue, monkeypatch: pytest.MonkeyPatch, finisher: str
) -> None:
    async def run(job: AsyncJob) -> None:
        children = [await job.start(name, queue, job.data - 1) for name in "ab" if job.data]
        if job.data != 1 or job.parent.name == "a":  # the other ends before its children
            await (job.join("end", children) if children else job.sleep("long", DAY))

    job = await queue.add(2)
    await settle(queue, run)
    if finisher == "upkeep":
        with monkeypatch.context() as patch:
            patch.setattr(cancelling, "_finish_pending", lambda *_: asyncio.sleep(0))
            await job.cancel()
        assert len(await ids(queue, status="waiting")) == 5
        await store.upkeep()
    else:
        await job.cancel()
    assert sorted([each.status async for each in queue.jobs()]) == ["cancelled"] * 6 + ["done"]
    assert not (await store.range(*queue._rows.span("cancelling"))).kvs


@pytest.mark.gate
async def test_a_repeated_tidy_cancel_reaches_the_jobs_that_an_interrupted_one_has_left(
    queue: AsyncQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run(job: AsyncJob) -> None:
        children = [await job.start("a", queue, job.data - 1)] if job.data else []
        await (job.join("end", children) if children else job.sleep("long", DAY))

    job = await queue.add(2)
    await settle(queue, run)
    with monkeypatch.context() as patch:
        patch.setattr(cancelling, "_finish_pending", lambda *_: asyncio.sleep(0))
        await job.cancel(tidy=True)
    assert len(await ids(queue, status="delayed")) == 2
    assert await job.cancel(tidy=True)
    assert await ids(queue, status="delayed") == []


@pytest.mark.gate
async def test_a_tidy_cancel_raises_once_and_lets_steps_undo_the_work(queue: AsyncQueue) -> None:
    done = []

    async def run(job: AsyncJob) -> None:
        if job.data == "undoes":
            return await job.step("undo", done.append, "undone by a child")
        try:
            await job.step("book", done.append, f"{job.data} booked")
            await (
                job.join("end", [await job.start("a", queue, "child")])
                if job.data == "parent"
                else job.receive("never")
            )
        except raftstate.JobCancelledError:
            await job.sleep("notice", DAY)
            await job.step("undo", done.append, f"{job.data} undone")
            if job.data == "parent":
                await job.join("undone", [await job.start("b", queue, "undoes", delay=DAY)])
            raise

    job, never_begun = await queue.add("parent"), await queue.add(delay=9 * DAY)
    await settle(queue, run)
    assert [await job.cancel(tidy=True), await never_begun.cancel(tidy=True)] == [True, True]
    await settle(queue, run, 1.5 * DAY)
    assert (await job.cancel(tidy=True), never_begun.status) == (True, "cancelled")
    await settle(queue, run, 2 * DAY)
    assert sorted(done) == [
        "child booked",
        "child undone",
        "parent booked",
        "parent undone",
        "undone by a child",
    ]
    assert sorted([each.status async for each in queue.jobs()]) == ["cancelled"] * 3 + ["done"]


@pytest.mark.gate
async def test_a_suspension_passes_except_and_can_t_be_swallowed(queue: AsyncQueue) -> None:
    seen = []

    async def slow() -> None:
        await asyncio.sleep(0.05)
        seen.append("a running step ended")

    async def beside(job: AsyncJob) -> None:
        await job.step("slow", slow)
        await job.step("next", seen.append, "and its task went on")

    async def run(job: AsyncJob) -> str:
        try:
            await asyncio.gather(job.sleep("long", DAY), beside(job))
        except Exception:  # noqa: BLE001 - the mistake under test
            seen.append("caught")
        except BaseException:  # noqa: BLE001 - and this one
            seen.append("swallowed")
        finally:
            seen.append("finally")
        await asyncio.gather(job.step("after", seen.append, "after"), return_exceptions=True)
        return "returned"

    job = await queue.add()
    await settle(queue, run)
    assert seen == ["a running step ended", "and its task went on", "swallowed", "finally"]
    assert await waits_of(job) == ["long"]
    await settle(queue, run, 2 * DAY)
    assert (await job.result(0), seen[4:]) == ("returned", ["finally", "after"])


@pytest.mark.gate
async def test_again_drops_the_history_and_keeps_unread_messages(
    store: raftstate.AsyncClient,
    queue: AsyncQueue,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr("raftstate.models.queue.run.steps._MANY_STEPS", 2)

    async def run(job: AsyncJob) -> object:
        text = await job.step("add", str.__add__, job.data, await job.receive("word"))
        return text[-2:] if text.endswith("c") else await job.again(text if len(text) < 2_000 else "short ")

    job = await queue.add("")
    for word in ("a" * 1_500, "b" * 1_500, "c"):
        await job.send("word", word)
    await settle(queue, run)
    assert await job.result(0) == " c"
    left = {queue._rows.elements(row.key)[2:4] for row in (await store.range(*queue._rows.span("of"))).kvs}
    assert left == {("message count",), ("run", 2)}
    assert "loop with job.again()" in caplog.text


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


async def test_a_step_of_an_earlier_release_counts_and_new_ones_keep_its_form(
    store: raftstate.AsyncClient, queue: AsyncQueue
) -> None:
    async def run(job: AsyncJob) -> object:
        return [await job.step(name, str, "new") for name in ("first", "second")]

    job = await queue.add(id="a")
    await store.put(queue._rows.key_in("a", "step", "first"), codec.encode("old"))
    await settle(queue, run)
    assert await job.result(0) == ["old", "new"]
    assert (await store.get(queue._rows.key_in("a", "step", "second"))).value == codec.encode("new")


async def test_jobs_are_listed_by_what_they_wait_for(queue: AsyncQueue) -> None:
    until = datetime(2100, 1, 1, tzinfo=UTC)

    async def run(job: AsyncJob) -> None:
        match job.id:
            case "sleeps":
                await job.sleep("night", until)
            case "asks":
                await job.receive("answer", topic="approval", question={"amount": 30})
            case "listens":
                await job.receive("news")
            case _:
                await job.join("end", [await job.start("a", "below")])

    jobs = {id: await queue.add(id=id) for id in ("sleeps", "asks", "listens", "joins")}
    await settle(queue, run)
    found = {
        each: sorted(await ids(queue, waiting_for=each))
        for each in ("sleep", "message", "children", "question")
    }
    assert found == {
        "sleep": ["sleeps"],
        "message": ["asks", "listens"],
        "children": ["joins"],
        "question": ["asks"],
    }
    assert (await ids(queue, topic="news"), await ids(queue, topic="news", waiting_for="question")) == (
        ["listens"],
        [],
    )
    assert sorted(await ids(queue, status="waiting")) == sorted(jobs)
    [asked], [night] = (await queue.job("asks")).waiting_for, (await queue.job("sleeps")).waiting_for
    assert (asked.topic, asked.question, asked.until, night.until) == (
        "approval",
        {"amount": 30},
        None,
        until,
    )
    await jobs["sleeps"].cancel()
    await queue.work(run, until_empty=True)  # the others have no timeout
    await jobs["asks"].send("approval")
    assert await ids(queue, waiting_for="question") == await ids(queue, waiting_for="sleep") == []


async def test_the_timeline_tells_all_and_is_read_by_pages(store: raftstate.AsyncClient) -> None:
    queue, errors = store.queue("q", wait=0), [OSError("first"), OSError("second")]

    async def run(job: AsyncJob) -> object:
        if job.parent:
            return "packed"
        await job.with_options(retries=1, wait=0).step("charge", lambda: fail(errors.pop(0)) if errors else 7)
        await job.join("joined", [await job.start("pack", queue)])
        await job.receive("silence", timeout=DAY, default=None)
        return await job.receive("word")

    job = await queue.add()
    await job.send("word", "hello")
    await settle(queue, run, 2 * DAY)
    whole, paged = await job.timeline(), []
    while page := await job.timeline(after=paged[-1].id if paged else None, limit=2):
        paged += page
    assert paged == whole
    assert [(e.kind, e.name, e.status, e.result, e.error) for e in whole if e.kind != "try"] == [
        ("attempt", "charge", "failed", None, "OSError: first"),
        ("attempt", "charge", "failed", None, "OSError: second"),
        ("step", "charge", "done", 7, None),
        ("child", "pack", "done", "packed", None),
        ("wait", "joined", "done", None, None),
        ("wait", "silence", "timed out", None, None),
        ("wait", "word", "done", "hello", None),
    ]
    assert [each.status for each in whole if each.kind == "try"] == ["failed", "done"]
    assert "raise error" in whole[0].traceback


async def test_bad_calls_say_what_is_wrong(store: raftstate.AsyncClient) -> None:
    zeros = "\0" * 70
    queue = store.queue(zeros, retries=0)

    async def run(job: AsyncJob) -> str:
        if job.data is None:
            await job.again("with the longest keys")
        for says, call in {
            "time zone": lambda: job.sleep("a", datetime(2100, 1, 1)),
            "number of seconds": lambda: job.sleep("a", None),
            "limit is 10,000": lambda: job.receive("a", question="x" * 10_001),
            "limit is 1,000": lambda: job.receive("a" * 1_001),
            "no child of": lambda: job.join("a", [job]),
            "must be a list": lambda: job.join("a", job),
            "at least one child": lambda: job.join("a", [], first=True),
            "within a step": lambda: job.step(zeros, job.sleep, "a", 1),
        }.items():
            with pytest.raises(raftstate.RaftstateError, match=says):
                await call()
        return await job.receive(zeros[1:], topic=zeros)

    job = await queue.add(id=zeros)
    with pytest.raises(raftstate.FailedPreconditionError, match="only the worker"):
        await job.sleep("a", 1)
    await settle(queue, run)
    await job.send(zeros, "fine", id=zeros)
    await settle(queue, run)
    assert await job.result(0) == "fine"


@pytest.mark.gate
@pytest.mark.parametrize(
    ("function", "how"),
    [
        (orders.everything, {}),
        (orders.everything, {"processes": 1}),
        (orders.everything_async, {"processes": 1}),
    ],
    ids=["threads", "processes", "asyncio in processes"],
)
def test_every_call_works_in_every_worker(url: str, function: Any, how: dict[str, int]) -> None:
    with raftstate.connect(url, timeout=60) as store:
        queue = store.queue("q", retries=0)
        job = queue.add(owner="ann")
        queue.work(function, ttl=60, until_empty=True, **how)
        job.refresh()
        assert [wait.name for wait in job.waiting_for] == ["word"]
        job.send("word", "hello")
        with queue.worker(function, ttl=60, **how):
            for _ in job.follow():
                job.refresh()
                if job.data == "anew" and job.waiting_for:
                    job.cancel(tidy=True)
        assert (job.refresh(), job.status, job.logs()[-1].message) == (None, "cancelled", "hello")
        assert {line.message for line in job.logs()} == {"['of the child']", "hello"}
        assert [each.name for each in job.timeline() if each.kind == "step"] == ["undo"]
