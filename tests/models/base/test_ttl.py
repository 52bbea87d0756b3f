"""Tests `keep=` of workflows and conversations, also with rows that are newer than their stamp."""

from __future__ import annotations

import asyncio
import contextlib
import copy
import itertools
import math
from collections.abc import Awaitable, Callable
from datetime import timedelta
from functools import partial
from typing import Any

import pytest

import raftstate
from raftstate.client.api.models.models import ModelCalls
from raftstate.errors import InvalidArgumentError, OutOfRangeError
from raftstate.models.base import scan, ttl
from raftstate.models.base.tuples import pack, unpack
from raftstate.models.maintenance import langgraph_expiry
from raftstate.models.maintenance.langgraph_expiry import ThreadExpiry
from raftstate.models.objects.upkeep import upkeep
from raftstate.protocol.operations import Put
from tests.models.memory_store import MemoryStore, StoppedError
from tests.models.older import Clock, OlderConversation, older_workflow


class Store(MemoryStore, ModelCalls):
    """`meanwhile` runs before the request that has the number `at`."""

    at = -1
    meanwhile: Callable[[], Awaitable[object]]

    async def _request(self) -> None:
        self.at -= 1
        if self.at == -1:
            await self.meanwhile()
        await super()._request()


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    return Clock(monkeypatch)


async def cleared(store: Any) -> dict[str, int]:
    return {kind: count for kind, count in (await upkeep(store, None)).items() if count}


async def contents(store: Any, name: str = "c") -> list[str]:
    return [message.content for message in await store.conversation(name).messages()]


@pytest.mark.gate
async def test_no_call_shows_a_workflow_that_has_expired(store: raftstate.AsyncClient, clock: Clock) -> None:
    workflow = store.workflow("w", keep=timedelta(minutes=1))
    async with workflow.claim(ttl=120) as run:
        await run.checkpoint(1, tag="t")
        [first] = await run.list()
        await run.events.append("e")
        clock.tick(50)
        await run.step("s", int)
    clock.tick(59)
    assert len(await workflow.steps()) == 1
    clock.tick(1)
    revision = (await store.range()).revision
    assert await workflow.restore() is None
    assert [await workflow.list(), await workflow.steps(), await workflow.events.list()] == [[]] * 3
    assert [name async for name in store.workflows()] == []
    for call in (
        workflow.restore(first.id),
        workflow.restore(tag="t"),
        workflow.fork("f"),
        workflow.diff("t"),
    ):
        with pytest.raises(OutOfRangeError):
            await call
    assert (await store.range()).revision == revision  # readers need no right to write
    async with store.workflow("w").claim(ttl=120) as run:
        assert await run.step("s", lambda: "anew") == "anew"
    clock.tick(1_000)
    assert await cleared(store) == {}  # the new workflow has no `keep`


async def test_no_call_shows_a_conversation_that_has_expired(clock: Clock) -> None:
    store = Store()
    chat = store.conversation("c", owner="ann", title="Hi", keep=60)
    await chat.append("hi", id="1", pending=True)
    clock.tick(60)
    assert [await chat.messages(), await chat.latest(), await chat.pending(), await chat.context(99)] == [
        []
    ] * 4
    assert (await chat.length(), await chat.owner(), await chat.title()) == (0, None, None)
    for owner, pending in itertools.product(["ann", None], [True, False]):
        assert [name async for name in store.conversations(owner=owner, pending=pending)] == []
    assert await store.recent_conversations("ann") == []
    assert (await store.conversation("c", owner="bob").append("again", id="1", after=0)).new
    assert await contents(store) == ["again"]


async def test_a_checkpoint_after_the_deadline_begins_a_new_workflow(clock: Clock) -> None:
    store = Store()
    kept = store.workflow("w", keep=60)
    for workflow in (kept, kept, store.workflow("w")):
        saved = await workflow.checkpoint(1)
        assert (saved.parent, await workflow.list()) == (None, [saved])
        clock.tick(60)


async def test_a_claimed_workflow_does_not_expire(store: raftstate.AsyncClient, clock: Clock) -> None:
    async with store.workflow("w", keep=60).claim(ttl=120) as run:
        await run.checkpoint(1)
        clock.tick(100)
        assert await cleared(store) == {}
        assert len(await store.workflow("w").list()) == 1
    assert await cleared(store) == {"workflows": 1}
    assert [row.key for row in (await store.range()).kvs] == [b"\x07workflow life\x00\x07w\x00"]


async def test_a_writer_without_keep_does_not_put_back_one_that_was_changed(clock: Clock) -> None:
    store = Store()
    await store.workflow("w", keep=60).checkpoint(1)
    await store.conversation("c", keep=60).append("1")
    workflow, chat = store.workflow("w"), store.conversation("c")
    for keep in (None, math.inf, None):
        await (store.workflow("w", keep=keep) if keep else workflow).checkpoint(2)
        await (store.conversation("c", keep=keep) if keep else chat).append("2")
    clock.tick(1_000)
    assert await cleared(store) == {}


async def test_what_fork_returns_does_not_put_back_a_keep_that_was_changed(clock: Clock) -> None:
    store = Store()
    await store.workflow("w", keep=60).checkpoint(1)
    fork = await store.workflow("w").fork("f")
    await store.workflow("f", keep=math.inf).checkpoint(2)
    await fork.checkpoint(3)
    clock.tick(1_000)
    assert [name async for name in store.workflows()] == ["f"]


@pytest.mark.parametrize("owner", [None, "ann"])
async def test_an_edit_takes_keep_back_whenever_a_message_comes(owner: str | None, clock: Clock) -> None:
    for at in range(12):
        store = Store()
        await store.conversation("c", owner=owner, keep=60).append("old", id="1")
        store.at, store.meanwhile = at, partial(store.conversation("c").append, "more")
        await store.conversation("c", keep=math.inf).edit("1", "new")
        store.at = -1
        for _ in range(2):
            clock.tick(60)
            assert await cleared(store) == {}, at


async def test_forks_have_the_same_keep_and_hold_on_to_what_they_share(clock: Clock) -> None:
    store = Store()
    await store.workflow("w", keep=60).checkpoint(1, events=[{"type": "e"}])
    await store.conversation("c", keep=60).append("hi")
    clock.tick(30)
    await store.workflow("w").fork("f")
    await store.conversation("c").fork("f")
    clock.tick(30)
    assert await cleared(store) == {"workflows": 1, "conversations": 1}
    assert (await contents(store, "f"), len(await store.workflow("f").events.list())) == (["hi"], 1)
    clock.tick(30)
    assert await cleared(store) == {"workflows": 1, "conversations": 1}
    assert store.rows == {}


async def expired(clock: Clock, count: int) -> Store:
    """Return a store with a workflow, a conversation and a thread, each with so many parts."""
    store = Store()
    workflow, chat = store.workflow("w", keep=60), store.conversation("c", owner="ann", keep=60)
    for number in range(count):
        await workflow.checkpoint(number, events=[{"type": "old"}])
        await chat.append("old", id=f"{number}")
        await store.put(pack(("graph", "t", "c", "", number)), b"old")
    await store.txn().then(Put(HEAD, b"old"), ThreadExpiry(store, "t").stamp(60_000)).commit()
    clock.tick(60)
    return store


HEAD, OWNER = pack(("graph", "t", "head", "")), pack(("workflow", "w", "owner"))


async def is_saved(store: Store) -> bool:
    restored = await store.workflow("w").restore()
    return restored is not None and restored.state == "new"


async def has_event(store: Store) -> bool:
    return "new" in [event.type for event in await store.workflow("w").events.list()]


async def has_message(store: Store) -> bool:
    return "new" in await contents(store)


async def has_row(store: Store) -> bool:
    return b"new" in [row.value for row in store.rows.values()]


WRITES: dict[str, tuple[Callable[[Store], Awaitable[object]], Callable[[Store], Awaitable[bool]]]] = {
    "checkpoint": (lambda store: older_workflow(store, "w").checkpoint("new"), is_saved),
    "event": (lambda store: older_workflow(store, "w").events.append("new"), has_event),
    "claim": (lambda store: store.put(OWNER, b"new"), has_row),
    "message": (lambda store: OlderConversation(store, "c").append("new"), has_message),
    "edit": (lambda store: OlderConversation(store, "c").edit("0", "new"), has_message),
    "thread": (lambda store: store.put(HEAD, b"new"), has_row),
}


@pytest.fixture(params=[1, 5])
def count(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Any:
    """The number of parts. Five take several steps to delete."""
    for module in (scan, langgraph_expiry):
        monkeypatch.setattr(module, "DELETED_KEYS_MAX", 4)
    return request.param


@pytest.mark.gate
@pytest.mark.parametrize("what", WRITES)
async def test_what_is_written_without_a_stamp_at_any_moment_of_upkeep_stays(
    what: str, count: int, clock: Clock
) -> None:
    full, (write, is_there) = await expired(clock, count), WRITES[what]
    for at in itertools.count():
        store, results = copy.deepcopy(full), []

        async def meanwhile(store: Store = store, results: list[object] = results) -> None:
            results.append(await write(store))

        store.at, store.meanwhile = at, meanwhile
        await upkeep(store, None)
        if not results:
            break
        await upkeep(store, None)
        assert results == [False] or await is_there(store), at
    assert at > 20


@pytest.mark.parametrize("what", ["checkpoint", "event", "message", "edit"])
async def test_a_write_without_a_stamp_is_kept_from_when_upkeep_finds_it(what: str, clock: Clock) -> None:
    store, (write, is_there) = await expired(clock, 1), WRITES[what]
    await write(store)
    for seconds in (500, 59):
        clock.tick(seconds)
        assert await is_there(store)
        await upkeep(store, None)
    clock.tick(1)
    assert not await is_there(store)


@pytest.mark.slow
async def test_upkeep_that_dies_at_any_request_shows_nothing_and_is_finished_by_the_next(
    count: int, clock: Clock
) -> None:
    full = await expired(clock, count)
    for requests in itertools.count():
        store, is_done = copy.deepcopy(full), False
        store.requests_left = requests
        with contextlib.suppress(StoppedError):
            is_done = await cleared(store) == {"workflows": 1, "conversations": 1, "threads": 1}
        store.requests_left = None
        assert ([name async for name in store.workflows()], await contents(store)) == ([], [])
        await upkeep(store, None)
        assert [unpack(key)[0] for key in store.rows] == ["langgraph-ended"]
        if is_done:
            break


async def test_many_that_find_a_thing_expired_at_once_all_go_on(count: int, clock: Clock) -> None:
    store = await expired(clock, count)
    writes = [store.workflow("w").events.append("new") for _ in range(5)]
    await asyncio.gather(
        *writes, *(store.conversation("c").append("new") for _ in range(5)), upkeep(store, None)
    )
    assert [event.type for event in await store.workflow("w").events.list()] == ["new"] * 5
    assert await contents(store) == ["new"] * 5


async def test_only_the_first_keys_of_a_large_thing_are_compared(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ttl, "GUARDED_KEYS_MAX", 2)
    store = Store()
    for key in (b"a", b"b", b"c", b"d"):
        await store.put(key, b"")
    assert await ttl.unchanged_ranges(store, [(b"a", b"z")], store.revision, None) == [(b"a", b"c")]
    assert await ttl.unchanged_ranges(store, [(b"a", b"z")], store.revision - 1, None) is None


@pytest.mark.gate
async def test_new_things_clear_old_ones_without_any_upkeep(clock: Clock) -> None:
    store = Store()
    for number in range(60):
        await store.workflow(f"{number:02}", keep=5).checkpoint(1)
        await store.conversation(f"{number:02}", keep=5).append("hi")
        clock.tick(1)
    assert all(count < 5 for count in (await cleared(store)).values())


async def test_a_write_to_something_kept_is_one_commit(clock: Clock) -> None:
    store = Store()
    for _ in range(2):
        workflow, chat = store.workflow("w", keep=60), store.conversation("c", owner="ann", keep=60)
        for _ in range(2):
            before, gets = store.revision, store.gets
            await workflow.checkpoint(1)
            await chat.append("hi")
            assert store.revision == before + 2
        assert store.gets == gets


@pytest.mark.gate
async def test_keep_works_in_together_which_leaves_other_things_alone(
    store: raftstate.AsyncClient, clock: Clock
) -> None:
    for name in ("c", "other"):
        await store.conversation(name, owner="ann", keep=60).append("old")
        await store.workflow(name, keep=60).checkpoint("old")
    clock.tick(60)

    async def save(t: Any) -> list[str]:
        for text in ("a", "b"):
            await t.conversation("c", owner="ann", keep=10).append(text)
        await t.workflow("c", keep=10).checkpoint("new")
        return [each.last.content for each in await t.recent_conversations("ann")]

    before = (await store.range()).revision
    assert await store.together(save) == ["b"]
    assert (await store.range()).revision == before + 1
    assert (await contents(store), len(await store.workflow("c").list())) == (["a", "b"], 1)
    clock.tick(10)
    assert await cleared(store) == {"workflows": 2, "conversations": 2}


@pytest.mark.parametrize("keep", [0, -1, math.nan, "7d", True, timedelta(0)])
def test_a_bad_keep_is_refused(keep: Any) -> None:
    for open_model in (Store().workflow, Store().conversation):
        with pytest.raises(InvalidArgumentError, match="keep must be a number of seconds above 0"):
            open_model("a", keep=keep)
