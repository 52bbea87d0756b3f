"""How often mirrors check their age, and which checks they may share."""

import asyncio
from contextlib import AsyncExitStack
from unittest.mock import AsyncMock

import pytest

import raftstate
from raftstate.client.watch.checks import Checks, now_ns
from raftstate.client.watch.inbox import Inbox
from raftstate.client.watch.stream import Watcher
from tests.support.waiting import until_async

HOUR_MS = 3_600_000


@pytest.fixture
def url(tmp_path):
    return f"embedded:{tmp_path}"


@pytest.fixture
def connect_options():
    return {"timeout": 60}


@pytest.fixture
def asked(async_store, monkeypatch):
    spy = AsyncMock(wraps=async_store._latest_revision)
    monkeypatch.setattr(async_store, "_latest_revision", spy)
    return spy


async def test_ten_mirrors_check_as_often_as_one(store, asked):
    async with AsyncExitStack() as stack:
        mirrors = [await stack.enter_async_context(store.mirror(f"{n}/", check_ms=20)) for n in range(10)]
        await asyncio.gather(*(each.sync() for each in mirrors))
        began_ns, before = now_ns(), asked.call_count
        await until_async(lambda: all(each._current_as_of_ns > began_ns + 100e6 for each in mirrors))
        assert asked.call_count - before <= 2 + (now_ns() - began_ns) / 18e6


async def test_rare_checks_delay_neither_a_change_nor_a_sync_nor_a_bound(store, asked):
    async with store.mirror("m/", check_ms=HOUR_MS) as mirror:
        await mirror.sync()
        asked.reset_mock()
        await asyncio.sleep(0.15)
        assert not asked.called
        await mirror.wait_changed((await store.put("m/a", b"")).revision - 1)
        last = await store.put("other", b"")
        await mirror.sync()
        assert mirror.revision >= last.revision
    async with store.mirror("m/", check_ms=HOUR_MS, max_lag_ms=4):
        await until_async(lambda: asked.call_count > 10)


async def test_a_change_does_not_wait_for_a_rare_check_if_a_progress_note_is_lost(store, asked, monkeypatch):
    advance = Inbox.advance
    async with store.mirror("m/", check_ms=HOUR_MS) as mirror:
        await mirror.sync()
        asked.reset_mock()
        monkeypatch.setattr(Inbox, "advance", lambda *arguments: asked.called and advance(*arguments))
        await store.put("m/a", b"")
        await until_async(lambda: "a" in mirror)


@pytest.mark.parametrize("kind", ["mirror", "watch"])
async def test_a_stream_that_stays_behind_is_asked_ever_more_rarely(store, monkeypatch, kind):
    async with getattr(store, kind)(prefix="m/") as follower:
        asked_ns = []
        monkeypatch.setattr(Inbox, "advance", lambda *_: None)
        monkeypatch.setattr(Watcher, "ask_for_progress", lambda _: asked_ns.append(now_ns()))
        await store.put("other", b"")
        waiting = asyncio.create_task(follower.sync() if kind == "mirror" else follower._catch_up())
        await until_async(lambda: len(asked_ns) > 15)
        assert asked_ns[15] - asked_ns[0] > 150e6
        monkeypatch.undo()
        await waiting


@pytest.mark.parametrize("check_ms", [0, -1, 1.5, "5", True])
def test_a_bad_time_between_checks_is_refused(store, check_ms):
    with pytest.raises(raftstate.InvalidArgumentError, match="check_ms"):
        store.mirror("m/", check_ms=check_ms)


@pytest.mark.parametrize(
    ("end", "revision"), [("answered", 1), ("too early", 2), ("denied", 2), ("cancelled", 2)]
)
async def test_only_the_answer_to_a_later_question_is_shared(end, revision):
    checks, answer = Checks(), asyncio.Future()
    first = asyncio.create_task(checks.after(0, lambda: answer))
    await asyncio.sleep(0)
    second = asyncio.create_task(
        checks.after(now_ns() if end == "too early" else 0, AsyncMock(return_value=2))
    )
    await asyncio.sleep(0)
    before_answer_ns = now_ns()
    if end == "denied":
        answer.set_exception(raftstate.PermissionDeniedError("not this prefix"))
    elif end == "cancelled":
        first.cancel()
    else:
        answer.set_result(1)
    _, check = await asyncio.gather(first, second, return_exceptions=True)
    assert check.revision == revision
    assert end != "answered" or check.asked_ns <= before_answer_ns
