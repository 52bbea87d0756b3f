"""The stream of a job."""

import asyncio
import json
import threading
import time
from collections.abc import AsyncIterator
from contextlib import suppress

import pytest

import raftstate
from raftstate import AsyncJobContext
from raftstate.models.queue.stored.rows import JobRows
from raftstate.models.queue.stream import tokens
from tests.models.queue.typed import shop
from tests.models.queue.typed.running import DAY, ORDER_TOLD, finished_order, run, told


@pytest.mark.gate
async def test_one_stream_has_each_event_of_a_job_and_its_children_once(store):
    job = await finished_order(store)
    assert await told(job) == ORDER_TOLD
    [link] = await job.children()
    assert await told(await store.queue(shop.pack).job(link.id)) == [
        ("reset", "talk", None),
        ("token", "talk", "packing a book "),
        ("end", "", "done"),
    ]


@pytest.mark.gate
async def test_a_browser_goes_on_from_any_event(store):
    job = await finished_order(store)
    sent = [text async for text in job.events().sse() if not text.startswith(":")]
    for at, text in enumerate(sent):
        id = text.split("\n")[0].removeprefix("id: ")
        assert json.loads(text.split("\n")[1].removeprefix("data: ")).keys() == {
            "id",
            "kind",
            "data",
            "source",
        }
        assert [each async for each in job.events(after=id).sse()][1:] == sent[at + 1 :]
    with pytest.raises(raftstate.InvalidArgumentError, match="after"):
        job.events(after="nonsense")


@pytest.mark.gate
@pytest.mark.case(119)
async def test_events_come_once_whatever_their_order_their_data_and_the_retries(store):
    names, failures = ["a", "b"], [ValueError()]

    @raftstate.job
    async def chatty(job: AsyncJobContext) -> None:
        names.reverse()
        await asyncio.gather(*(job.emit("found", name) for name in names))
        for _ in range(2):
            await job.emit("tick")
        await job.progress(0.5)
        if failures:
            raise failures.pop()
        await job.emit("time", time.time())
        await job.sleep("a while", DAY)
        await job.emit("tick")

    job = await store.queue(chatty).add()
    await run(store, chatty)
    assert [kind for kind, *_ in await told(job)] == "found found tick tick progress time tick end".split()  # noqa: SIM905
    assert await job.last_progress() == 0.5


async def test_readers_drop_the_text_of_a_failed_attempt_and_see_the_next_one_grow(store):
    seen, attempts = asyncio.Event(), []

    async def model() -> AsyncIterator[object]:
        attempts.append(None)
        seen.clear()
        yield f"try {len(attempts)}"
        await seen.wait()
        if len(attempts) == 1:
            raise ConnectionError
        yield {"choices": [{"index": 0, "delta": {"content": "!"}, "finish_reason": "stop"}]}

    @raftstate.job
    async def ask(job: AsyncJobContext) -> str:
        return await job.with_options(retries=1, wait=0).stream("answer", model)

    job, found = await store.queue(ask).add(), []
    async with store.worker(ask):
        async for event in job.events():
            found.append(event.data if event.kind == "token" else event.kind)
            if event.kind == "token":
                seen.set()
    assert (found, await job.result(0)) == (["reset", "try 1", "reset", "try 2", "!", "end"], "try 2!")


@pytest.mark.gate
async def test_tokens_share_commits(store):
    async def model() -> AsyncIterator[str]:
        for number in range(200):
            await asyncio.sleep(0.005)
            yield f"{number} "

    @raftstate.job
    async def ask(job: AsyncJobContext) -> str:
        return await job.stream("answer", model)

    job, began_s = await store.queue(ask).add(), time.monotonic()
    await run(store, ask)
    pauses = (time.monotonic() - began_s) / tokens.PAUSE_S
    events = [event.data async for event in job.events() if event.kind == "token"]
    assert "".join(events) == await job.result(0) == "".join(f"{number} " for number in range(200))
    assert len(events) <= pauses + 2


@pytest.mark.gate
@pytest.mark.case(120)
async def test_writers_in_several_processes_lose_no_event_and_repeat_none(store, url, monkeypatch):
    commit, lost = JobRows.commit, []

    async def sent_twice(rows, change, timeout=None):
        if any(b"stream" in each.key for each in change.operations) and len(lost) < 10:
            lost.append(await commit(rows, change, timeout))
        return await commit(rows, change, timeout)

    @raftstate.job
    async def child(job: AsyncJobContext, number: int) -> None:
        for each in range(5):
            await job.emit("tick", [number, each])

    @raftstate.job
    async def parent(job: AsyncJobContext) -> None:
        await job.map("children", child, range(12))

    monkeypatch.setattr(JobRows, "commit", sent_twice)
    job = await store.queue(parent).add()
    other = raftstate.connect_async(url)
    async with other, store.worker(parent, child, tasks=3), other.worker(child, tasks=3):
        ticks = [event.data async for event in job.events() if event.kind == "tick"]
    assert sorted(ticks, key=lambda tick: tick[0]) == [[n, each] for n in range(12) for each in range(5)]
    assert any(lost)


async def test_a_child_whose_parent_is_deleted_leaves_no_rows_there(store):
    began, is_deleted = asyncio.Event(), asyncio.Event()

    @raftstate.job
    async def child(job: AsyncJobContext) -> None:
        await job.emit("before")
        began.set()
        await is_deleted.wait()
        await job.emit("after")

    @raftstate.job
    async def parent(job: AsyncJobContext) -> None:
        await job.call("child", child)

    job = await store.queue(parent).add()
    async with store.worker(parent, child):
        await began.wait()
        [link] = await job.children()
        await job.delete()
        is_deleted.set()
        await (orphan := await store.queue(child).job(link.id)).result()
    assert await told(orphan) == [("after", "", None), ("end", "", "done")]
    assert await told(job) == [("deleted", "", None)]
    assert not (await store.range(*job._rows.span("of"))).kvs


@pytest.mark.gate
async def test_forget_reaches_events(url):
    keys = raftstate.Keyring({"k": bytes(32)}.get, "k")
    async with raftstate.connect_async(url, keys=keys) as store:
        job = await finished_order(store, owner="ann")
        span = job._rows.key_in(job.id, "stream"), job._rows.key_in(job.id, "stream") + b"\xff"
        assert {row.owner for row in (await store.range(*span)).kvs} == {"ann"}
        await store.forget("ann")
        assert not (await store.range(*span)).kvs
        assert await told(job) == [("deleted", "", None)]


@pytest.mark.gate
async def test_a_plain_forget_reaches_events(store):
    job = await finished_order(store, owner="ann")
    await store.forget("ann", plain=True)
    assert not (await store.range(*job._rows.span("of"))).kvs


@pytest.mark.gate
async def test_a_stream_that_has_timed_out_adds_nothing_to_the_next_attempt(store):
    has_begun, has_begun_again, has_ended = threading.Event(), threading.Event(), threading.Event()

    def slow():
        try:
            has_begun.set()
            has_begun_again.wait()
            yield "old"
        finally:
            has_ended.set()

    def quick():
        has_begun_again.set()
        has_ended.wait()
        time.sleep(0.2)
        yield "new"

    @raftstate.job
    def ask(job: raftstate.JobContext) -> str:
        with suppress(TimeoutError):
            job.with_options(timeout=0.05).stream("answer", slow)
        has_begun.wait()
        return job.stream("answer", quick)

    job = await store.queue(ask).add()
    await run(store, ask)
    assert [data for kind, _, data in await told(job) if kind == "token"] == [await job.result(0)] == ["new"]
