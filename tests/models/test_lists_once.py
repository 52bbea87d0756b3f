"""A list shows each thing once, although things move while it is read."""

from __future__ import annotations

import asyncio

import pytest
from msgspec.structs import replace

from raftstate.client.api.models.models import ModelCalls
from raftstate.models.base.middleware import send
from raftstate.models.base.records import now_ms
from raftstate.models.web_session.rows import SessionRecord, SessionRows
from tests.models.memory_store import MemoryStore
from tests.models.paging import after_first_page, three_jobs
from tests.models.queue.settling import DAY, ids


class Store(MemoryStore, ModelCalls):
    pass


@pytest.mark.parametrize("newest_first", [False, True])
async def test_jobs_that_pass_the_reader_come_once(store, newest_first, monkeypatch):
    queue, ready, _, cancelled = await three_jobs(store)
    after_first_page(monkeypatch, lambda: asyncio.gather(ready.cancel(), cancelled.retry()))
    found = [(job.id, job.status) async for job in queue.jobs(newest_first=newest_first)]
    ready_status = "cancelled" if newest_first else "waiting"  # only the list of ready jobs holds copies
    assert sorted(found) == [("cancelled", "waiting"), ("delayed", "waiting"), ("ready", ready_status)]


async def test_a_slow_caller_gets_no_job_that_was_deleted_or_no_longer_fits(store):
    queue, _, delayed, _ = await three_jobs(store)
    other = await queue.add(id="other", delay=DAY)
    listed = queue.jobs(status="waiting")
    assert (await anext(listed)).id == "ready"
    await delayed.delete()
    await other.cancel()
    assert [job.id async for job in listed] == []


async def test_a_slow_caller_gets_a_waiting_job_as_it_is_now(store):
    queue, _, delayed, _ = await three_jobs(store)
    listed = queue.jobs()
    await anext(listed)
    old = await queue._rows.get(delayed.id)
    await queue._rows.commit(queue._rows.change(old, replace(old, priority=7)))
    assert (await anext(listed)).priority == 7


async def test_a_list_goes_on_after_a_compaction(store):
    queue, ready, _, _ = await three_jobs(store)
    listed = queue.jobs()
    assert (await anext(listed)).id == "ready"
    await ready.cancel()
    await store.compact((await store.put("k", b"")).revision)
    assert sorted([job.id async for job in listed]) == ["cancelled", "delayed"]


async def test_a_function_of_together_gets_each_job_once_while_it_cancels_them(store):
    async def cancel(together):
        return [(job.id, await job.cancel()) async for job in together.queue("q").jobs()]

    queue, *_ = await three_jobs(store)
    assert await store.together(cancel) == [("ready", True), ("delayed", True), ("cancelled", False)]
    assert len(await ids(queue, status="cancelled")) == 3


async def test_the_counts_of_a_queue_are_those_of_one_moment(store, monkeypatch):
    queue, ready, *_ = await three_jobs(store)
    after_first_page(monkeypatch, ready.cancel, rows=0)
    stats = await queue.stats()
    assert (stats.waiting, stats.delayed, stats.cancelled) == (1, 1, 1)


async def test_a_workflow_that_is_saved_meanwhile_is_listed(monkeypatch):
    store = Store(page_max=2)
    for name in "abc":
        await store.workflow(name).checkpoint({})
    after_first_page(monkeypatch, lambda: store.workflow("a").checkpoint({"n": 1}))
    assert [name async for name in store.workflows(newest_first=True)] == ["c", "b", "a"]


async def test_a_conversation_that_gets_a_message_meanwhile_is_listed(monkeypatch):
    store = Store(page_max=2)
    for name in "abc":
        await store.conversation(name, owner="ann").append("hi")
    after_first_page(monkeypatch, lambda: store.conversation("a").append("again"))
    assert [each.name for each in await store.recent_conversations("ann")] == ["c", "b", "a"]


async def test_a_memory_on_a_later_page_that_is_written_meanwhile_is_listed(monkeypatch):
    memory = Store(page_max=2).memory("ann")
    added = [await memory.add(text) for text in ("tea", "rain", "chess")]
    after_first_page(monkeypatch, lambda: added[0].update("coffee"))
    assert [each.text for each in await memory.recent()] == ["coffee", "chess", "rain"]


async def test_a_session_that_is_used_meanwhile_is_listed(store, monkeypatch):
    rows, old = SessionRows(store, None), SessionRecord("a", until_ms=now_ms() + 3_600_000)
    await send(store, rows.change(None, old), None)
    old = await rows.get("a")
    used = rows.change(old, replace(old, until_ms=old.until_ms + 1))
    after_first_page(monkeypatch, lambda: send(store, used, None))
    assert [each.id async for each in rows.living(None)] == ["a"]
