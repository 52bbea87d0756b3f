"""Tests the lists of conversations, and the filters for workflows, checkpoints and events."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from itertools import count, product
from typing import Any

import pytest

import raftstate
from raftstate.client.api.models.models import ModelCalls
from raftstate.errors import InvalidArgumentError, OutOfRangeError
from raftstate.migrations.models import migrate_models
from raftstate.models import AsyncConversation, AsyncWorkflow
from raftstate.models.objects.upkeep import upkeep
from raftstate.models.workflow import events
from tests.models.memory_store import MemoryStore
from tests.models.older import OlderConversation


class Store(MemoryStore, ModelCalls):
    pass


def day(number: int) -> datetime:
    return datetime(2020, 1, 1, tzinfo=UTC) + timedelta(days=number)


def days(first: int = 0) -> Callable[[], datetime]:
    """Return a clock that is a day later each time it is read."""
    numbers = count(first)
    return lambda: day(next(numbers))


async def newest(store: Store, *limit: int, **period: Any) -> list[str]:
    return [each.name for each in await store.recent_conversations("ann", *limit, **period)]


async def test_the_newest_conversations_come_with_title_time_and_last_message() -> None:
    store, now = Store(page_max=2), days()
    for name, owner in [("a", "ann"), ("b", "ann"), ("x", "bob"), ("c", "ann"), ("a", None)]:
        await AsyncConversation(store, name, owner, title=name.upper(), now=now).append(name, id=f"{owner}")
    await store.conversation("b").edit("ann", "edited")
    await store.conversation("b").set_title("Bee")
    await store.conversation("c").set_title(None)
    found = await store.recent_conversations("ann")
    assert [
        (each.name, each.title, each.updated_at, each.last.position, each.last.content) for each in found
    ] == [
        ("a", "A", day(4), 2, "a"),
        ("c", None, day(3), 1, "c"),
        ("b", "Bee", day(1), 1, "edited"),
    ]
    assert await newest(store, 1, until=found[0].updated_at) == ["c"]
    assert await newest(store, since=day(3)) == ["a", "c"]
    assert await newest(store, since=day(4), until=day(2)) == []


async def test_the_newest_read_nothing_of_other_conversations() -> None:
    store, gets = Store(), []
    for number in range(50):
        await store.conversation(f"{number}", owner="ann").append("hi")
        before = store.gets
        await newest(store, 3)
        gets.append(store.gets - before)
    assert set(gets[2:]) == {2}


async def test_upkeep_enters_what_was_written_and_erased_past_the_index() -> None:
    store = Store()
    for name, number in [("a", 1), ("b", 2), ("gone", 3)]:
        await AsyncConversation(store, name, "ann", title="secret" + name, now=days(number)).append("hi")
    await OlderConversation(store, "a").append("later", day(5))
    await OlderConversation(store, "old").append("hi", day(0))
    await OlderConversation(store, "gone").erase()
    assert not any(b"secretgone" in row.value for row in store.rows.values())
    assert await newest(store, 1) == ["b"]
    await migrate_models(store, None)
    await upkeep(store, None)
    found = await store.recent_conversations("ann")
    assert [(each.name, each.updated_at) for each in found] == [("a", day(5)), ("b", day(2)), ("old", day(0))]
    assert found[0].title == "secreta"
    revision = store.revision
    await migrate_models(store, None)
    await upkeep(store, None)
    assert store.revision == revision
    for each in found:
        await store.conversation(each.name).erase()
    assert store.rows == {}


async def test_a_name_that_went_to_another_owner_past_the_index_is_not_listed() -> None:
    store = Store()
    await store.conversation("c", owner="ann").append("hi")
    await OlderConversation(store, "c").erase()
    await OlderConversation(store, "c", "bob").append("private")
    assert await newest(store) == []


async def test_a_conversation_that_gets_messages_without_a_pause_can_be_edited_and_erased() -> None:
    store = Store()
    chat = store.conversation("c", owner="ann", keep=3_600)
    await chat.append("first", id="first")

    async def edit_and_erase() -> None:
        await store.conversation("c").edit("first", "edited")
        await store.conversation("c").erase()

    other = asyncio.create_task(edit_and_erase())
    for _ in range(1_000):
        if not other.done():
            await chat.append("more")
    assert other.done()
    await other
    await chat.erase()
    assert store.rows == {}


async def test_workflows_are_filtered(url: str) -> None:
    async with raftstate.connect_async(url, timeout=60) as store:

        async def found(**filters: Any) -> str:
            return "".join([name async for name in store.workflows(**filters)])

        await AsyncWorkflow(store, "a", now=days(1)).checkpoint(1, {"status": "done", "of": (1, 2)}, tag="t")
        await AsyncWorkflow(store, "b", now=days(1)).checkpoint(1, {"status": "done"})
        await AsyncWorkflow(store, "b", now=days(2)).checkpoint(2, {"status": "failed"})
        await AsyncWorkflow(store, "c", now=days(1)).checkpoint(1, "no dict")
        await AsyncWorkflow(store, "c", now=days(3)).events.append("e")
        async with store.workflow("d").claim(ttl=120) as run:
            assert await found(since=day(0)) == "abc"
            await run.step("s", int)
            assert (await found(status="running"), await found(status="idle")) == ("d", "abc")
        assert (await found(tag="t"), await found(tag="u")) == ("a", "")
        assert await found(metadata={"status": "done"}) == await found(metadata={"of": (1, 2)}) == "a"
        assert (await found(since=day(3)), await found(since=day(2), until=day(3))) == ("cd", "b")


PERIODS = list(product([None, day(3), day(9), day(30)], [None, day(0), day(20)]))


def within(number: int, since: datetime | None, until: datetime | None) -> bool:
    return (since or day(-1)) <= day(number) < (until or day(99))


async def test_checkpoints_are_filtered() -> None:
    workflow = AsyncWorkflow(Store(page_max=7), "w", now=days())
    for number in range(24):
        await workflow.checkpoint(
            number, {"n": number, "odd": number % 2}, tag="t" if number in (4, 5) else None
        )
    for (since, until), tag, wanted, limit in product(PERIODS, [None, "t", "u"], [{}, {"odd": 1}], [2, 99]):
        found = await workflow.list(limit, tag=tag, metadata=wanted, since=since, until=until)
        numbers = {None: range(23, -1, -1), "t": [5], "u": []}[tag]
        expected = [each for each in numbers if within(each, since, until) and (each % 2 or not wanted)]
        assert [(each.metadata["n"], each.tag) for each in found] == [
            (each, "t" if each == 5 else None) for each in expected[:limit]
        ]


@pytest.mark.gate
async def test_events_are_filtered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(events, "PAGE", 5)
    log = AsyncWorkflow(Store(), "w", now=days(1)).events
    for number in range(1, 25):
        await log.append("ab"[number % 2], correlation_id=f"{number % 3}")
    for (since, until), kind, correlation, after, before in product(
        PERIODS, [None, "a"], [None, "0"], [0, 7], [None, 0, 19]
    ):
        found = await log.list(
            after=after,
            before=before,
            limit=3,
            type=kind,
            correlation_id=correlation,
            since=since,
            until=until,
        )
        expected = [
            each
            for each in range(after + 1, 25 if before is None else before)
            if within(each, since, until) and not (kind and each % 2) and not (correlation and each % 3)
        ]
        assert [event.position for event in found] == (expected[:3] if before is None else expected[-3:])


async def test_bad_filters_and_titles_are_refused() -> None:
    store: Any = Store()
    naive = day(0).replace(tzinfo=None)
    with pytest.raises(InvalidArgumentError, match=r"'running' or 'idle', got 'done'.*metadata"):
        store.workflows(status="done")
    calls = {
        "since must be a datetime with a time zone": store.recent_conversations("ann", since=naive),
        "until must be a datetime with a time zone": store.workflow("w").events.list(until=naive),
        "metadata must be a dict": store.workflow("w").list(metadata="done"),
        "type must be a str": store.workflow("w").events.list(type=1),
        "title must be a str": store.conversation("c").set_title(1),
        "the limit is 1,000": store.conversation("c").set_title("x" * 1_001),
    }
    for message, call in calls.items():
        with pytest.raises(InvalidArgumentError, match=message):
            await call
    with pytest.raises(OutOfRangeError, match="no message yet"):
        await store.conversation("c").set_title("Hi")
