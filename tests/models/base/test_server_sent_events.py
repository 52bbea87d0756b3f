"""`sse()`: in the hands of asyncio's web servers, and what it keeps from a browser."""

from __future__ import annotations

import asyncio
import json
import threading
from collections.abc import Iterable
from dataclasses import dataclass

import anyio.to_thread
import pytest
from starlette.responses import StreamingResponse

import raftstate


@pytest.mark.gate
async def test_waiting_readers_take_none_of_starlette_s_threads(sync_store):
    limiter = anyio.to_thread.current_default_thread_limiter()
    chat = sync_store.conversation("chat")
    body = aiter(StreamingResponse(chat.follow().sse(3_600)).body_iterator)
    assert await anext(body) == ": keep-alive\n\n"
    waiting = asyncio.ensure_future(anext(body))
    for _ in range(10):
        await asyncio.sleep(0)
    borrowed = limiter.borrowed_tokens
    chat.append("hi")
    assert (await waiting, borrowed) == (chat.follow().next(60).sse(), 0)


async def test_aiter_gives_the_same_events_and_is_no_plain_iterable(sync_store):
    chat = sync_store.conversation("chat")
    chat.append("hi")
    follower = chat.follow()
    events = aiter(follower.sse(3_600))
    assert not isinstance(events, Iterable)  # under ASGI, Django would collect all events before it sends one
    assert [await anext(events), await anext(events)] == [": keep-alive\n\n", chat.follow().next(60).sse()]
    follower.close()
    assert [each async for each in events] == []


async def test_a_reader_that_has_left_stops_waiting_and_the_others_learn_of_the_close(sync_store):
    left, stayed = (aiter(sync_store.conversation("chat").follow().sse(3_600)) for _ in range(2))
    await anext(left), await anext(stayed)
    leaving, staying = asyncio.ensure_future(anext(left)), asyncio.ensure_future(anext(stayed))
    await asyncio.sleep(0.02)
    leaving.cancel()
    await asyncio.wait([leaving])
    sync_store.close()
    with pytest.raises(raftstate.ClosedError):
        await staying


async def test_a_reader_in_the_middle_of_a_read_learns_of_the_close(sync_store):
    follower, reads = sync_store.conversation("chat").follow(), threading.Event()

    async def slow_read(position, revision):
        reads.set()
        await asyncio.Event().wait()

    follower._async._read_news = slow_read
    events = aiter(follower.sse(3_600))
    await anext(events)
    waiting = asyncio.ensure_future(anext(events))
    await asyncio.to_thread(reads.wait)
    sync_store.close()
    with pytest.raises(raftstate.ClosedError):
        await waiting


@pytest.mark.parametrize("wrong", [0, -1, None])
def test_a_wrong_keep_alive_is_refused_before_the_response_begins(store, wrong):
    follower = store.conversation("chat").follow()
    for each in (follower, follower._async):
        with pytest.raises(raftstate.InvalidArgumentError, match="keep_alive"):
            each.sse(wrong)


def errors_in(updates):
    """Return the errors that Python gets, and those that a browser gets."""
    failed = [each for each in updates if getattr(each.data, "error", None)]
    sent = [json.loads(each.sse().partition("data: ")[2])["data"]["error"] for each in failed]
    assert not any("bob@" in each.sse() for each in updates)
    return {each.data.error for each in failed}, set(sent)


def test_a_browser_learns_only_that_a_job_has_failed(sync_store):
    def report(job):
        raise ValueError("bob@example.com exists")

    dead = sync_store.queue("dead").add()
    sync_store.queue("dead", retries=0).work(report, until_empty=True)
    expected = {"ValueError: bob@example.com exists"}, {"an error has occurred"}
    assert errors_in([*dead.follow()]) == errors_in([*dead.events()]) == expected
    assert "bob@" not in "".join([*dead.follow().sse(), *dead.events().sse()])


def test_a_browser_learns_only_that_an_agent_has_refused_an_event(sync_store):
    @dataclass
    class Account:
        email: str = ""

        def __post_init__(self):
            if self.email:
                raise ValueError("bob@example.com has it")

    agent = sync_store.agent("a", states={"open": {"edit": "open"}}, type=Account)
    with pytest.raises(raftstate.InvalidArgumentError):
        agent.send("edit", {"email": "x"})
    follower = agent.follow()
    [text], sent = errors_in([follower.next(60) for _ in agent.history()])
    assert ("bob@" in text, sent) == (True, {"an error has occurred"})


def test_a_programs_own_field_named_error_is_sent(sync_store):
    sync_store.conversation("chat").append({"error": "sold out"})
    assert "sold out" in sync_store.conversation("chat").follow().next(60).sse()
