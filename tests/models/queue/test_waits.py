"""Jobs that sleep or wait for messages. Most tests are about a mistake that another system has made."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime
from typing import Any

import pytest

import raftstate
from raftstate.models import AsyncJob, AsyncQueue
from raftstate.models.queue.worker.recorder import Recorder
from tests.models.queue import orders, queues
from tests.models.queue.settling import DAY, fail, ids, settle, waits_of

queue = queues.queue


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
