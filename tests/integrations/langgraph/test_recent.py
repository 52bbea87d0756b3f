"""What a saver keeps in memory: enough for many chats, within its limit, and nothing that was deleted."""

from __future__ import annotations

import gc
import random
import sys
import time
import tracemalloc
import weakref
from pathlib import Path
from typing import Any

import pytest

import raftstate

pytest.importorskip("langgraph.graph", reason="pip install '.[langgraph]'")

from langgraph.checkpoint.base import empty_checkpoint
from langgraph.graph import START, MessagesState, StateGraph

from raftstate.client.runtime import plaintext
from raftstate.encryption import keys
from raftstate.integrations._shared.retry import RetryingStore
from raftstate.integrations.langgraph import AsyncRaftSaver, reading
from tests.encryption.conftest import keyring
from tests.support.waiting import until_async

SECRET = "a secret " * 10


@pytest.fixture
def saver(async_store: raftstate.AsyncClient) -> AsyncRaftSaver:
    return AsyncRaftSaver(async_store)


@pytest.fixture
def reads(monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """The first key of each read that a saver makes."""
    found: list[bytes] = []
    read = RetryingStore.read

    async def noted_read(store: RetryingStore, call: Any, *arguments: Any, **named: Any) -> Any:
        found.extend(arguments[:1])  # the phase of the keys has no argument, and is in memory
        return await read(store, call, *arguments, **named)

    monkeypatch.setattr(RetryingStore, "read", noted_read)
    return found


def chat_of(saver: AsyncRaftSaver, *, nested: bool = False) -> Any:
    """Return a function that does a turn of a thread, and returns all its messages."""

    async def answer(state: MessagesState) -> Any:
        return {"messages": [("ai", "answer " * 30)]}

    builder = StateGraph(MessagesState).add_node(answer).add_edge(START, "answer")
    if nested:
        builder = StateGraph(MessagesState).add_node("inner", builder.compile()).add_edge(START, "inner")
    graph = builder.compile(saver)

    async def turn(thread: str, text: str = "ask " * 30, **names: str) -> list[Any]:
        config = {"configurable": {"thread_id": thread, **names}}
        return (await graph.ainvoke({"messages": [("user", text)]}, config, durability="sync"))["messages"]

    return turn


async def put(saver: AsyncRaftSaver, thread: str, *values: Any) -> None:
    """Begin a thread without a graph, with a checkpoint for each value."""
    config: Any = {"configurable": {"thread_id": thread, "checkpoint_ns": ""}}
    for value in values:
        checkpoint = {**empty_checkpoint(), "channel_values": {"value": value}}
        config = await saver.aput(config, checkpoint, {"step": 0}, {})


def kept_threads(saver: AsyncRaftSaver) -> set[str]:
    return {namespace.thread for namespace in saver._threads.recent._namespaces}


def has_secret(saver: AsyncRaftSaver) -> bool:
    places = saver._threads.recent._namespaces.values()
    return any(
        SECRET.encode() in data for each in places for data in (each.loaded.state, *each.chunks.values())
    )


@pytest.mark.parametrize("chat_count", [40, pytest.param(400, marks=pytest.mark.slow)])
async def test_a_turn_makes_at_most_four_reads_among_many_chats(
    saver: AsyncRaftSaver, reads: list[bytes], chat_count: int
) -> None:
    turn, counts = chat_of(saver), set()
    await turn("the first call sets up the store")
    for number in (1, 2, 3):
        for chat in range(chat_count):
            reads.clear()
            assert len(await turn(f"chat {chat}")) == 2 * number
            counts.add(len(reads))
    assert max(counts) <= 4


async def test_a_cold_thread_reads_its_messages_in_one_page_and_is_then_warm(
    async_store: raftstate.AsyncClient, saver: AsyncRaftSaver, reads: list[bytes]
) -> None:
    for _ in range(10):
        before = await chat_of(saver)("cold")
    turn, counts = chat_of(AsyncRaftSaver(async_store)), []
    for _ in range(2):
        reads.clear()
        assert (await turn("cold"))[:20] == before
        counts.append(len(reads))
    assert counts == [6, 3]


async def test_a_cold_thread_finds_the_messages_that_are_not_in_the_page(
    async_store: raftstate.AsyncClient, saver: AsyncRaftSaver
) -> None:
    messages = [f"{number:100}" for number in range(60)]
    await put(saver, "trimmed", messages, messages[-5:])
    found = await AsyncRaftSaver(async_store).aget_tuple({"configurable": {"thread_id": "trimmed"}})
    assert found.checkpoint["channel_values"] == {"value": messages[-5:]}


SHAPES = {
    "tiny states": lambda text: [1],
    "long chains": lambda text: [{"same": text(500)} | {"step": 0}] * 12,
    "short messages": lambda text: [[text(64) for _ in range(40)]],
    "long messages": lambda text: [[text(4_000) for _ in range(3)]],
    "large states": lambda text: [{"text": text(7_000), "more": "x" * 7_000, "last": 1}],
}
"""For each kind of thread, a function that returns the values of its checkpoints."""


@pytest.mark.slow
@pytest.mark.parametrize("source", ["written", "read"])
@pytest.mark.parametrize("shape", SHAPES)
async def test_the_cache_keeps_its_limit_in_real_bytes(
    async_store: raftstate.AsyncClient, shape: str, source: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reading, "_RECENT_BYTES_MAX", 100_000)
    draw, saver = random.Random(1), AsyncRaftSaver(async_store)
    threads = [f"{shape}, {source}, {number}" for number in range(100 if shape == "tiny states" else 30)]
    interval_s = sys.getswitchinterval()
    tracemalloc.start()
    try:
        for thread in threads:
            await put(saver, thread, *SHAPES[shape](lambda size: draw.randbytes(size // 2).hex()))
        if source == "read":
            saver = AsyncRaftSaver(async_store)
            for thread in threads:
                await saver.aget_tuple({"configurable": {"thread_id": thread}})
        assert threads[-1] in kept_threads(saver)
        # The store's threads allocate and free, too, so they must not run during the measurement.
        sys.setswitchinterval(100)
        time.sleep(0.01)  # noqa: ASYNC251  # a thread that already waits would use the former interval
        gc.collect()
        before_bytes = tracemalloc.get_traced_memory()[0]
        saver._threads.recent = reading.RecentNamespaces()
        gc.collect()
        freed_bytes = before_bytes - tracemalloc.get_traced_memory()[0]
    finally:
        sys.setswitchinterval(interval_s)
        tracemalloc.stop()
    assert reading._RECENT_BYTES_MAX / 3 < freed_bytes <= reading._RECENT_BYTES_MAX


async def test_a_thread_above_the_limit_works_and_pushes_no_other_out(
    saver: AsyncRaftSaver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reading, "_RECENT_BYTES_MAX", 30_000)
    turn = chat_of(saver)
    await turn("small")
    assert [len(await turn("large", "x" * 40_000)) for _ in range(2)] == [2, 4]
    assert "small" in kept_threads(saver)


async def test_a_delete_drops_the_thread_and_its_subgraphs_at_once(saver: AsyncRaftSaver) -> None:
    turn = chat_of(saver, nested=True)
    await turn("deleted", SECRET)
    await turn("stays")
    assert has_secret(saver)
    await saver.adelete_thread("deleted")
    assert kept_threads(saver) == {"stays"}


async def test_a_prune_drops_the_messages_that_it_removes(saver: AsyncRaftSaver) -> None:
    await put(saver, "pruned", [SECRET], [])
    assert has_secret(saver)
    await saver.aprune(["pruned"])
    assert not has_secret(saver)


@pytest.mark.parametrize("begun_by", ["this saver", "the other saver", "a put"])
async def test_a_new_thread_with_the_same_id_keeps_nothing_of_the_deleted_one(
    async_store: raftstate.AsyncClient, saver: AsyncRaftSaver, begun_by: str
) -> None:
    other = AsyncRaftSaver(async_store)
    await chat_of(saver)(begun_by, SECRET)
    await other.adelete_thread(begun_by)
    assert has_secret(saver)
    if begun_by == "the other saver":
        await chat_of(other)(begun_by)
    if begun_by == "a put":
        await put(saver, begun_by, 1)
    await chat_of(saver)(begun_by)
    assert not has_secret(saver)


async def test_a_forget_empties_the_savers_of_its_client_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(keys, "TRUST_S", 0.1)
    async with raftstate.connect_async(f"embedded:{tmp_path / 'keys'}", timeout=30, keys=keyring()) as store:
        saver = AsyncRaftSaver(store)
        await chat_of(saver)("chat", SECRET, owner="ann")
        assert has_secret(saver)
        await store.forget("ann")
        assert not has_secret(saver)


async def test_an_idle_saver_drops_only_the_threads_that_were_idle_for_long(
    saver: AsyncRaftSaver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(plaintext, "SWEEP_S", 0.001)
    await put(saver, "idle", SECRET)
    await put(saver, "live", 1)
    assert has_secret(saver)
    next(iter(saver._threads.recent._namespaces.values())).used_s -= plaintext.IDLE_S
    await until_async(lambda: not has_secret(saver))
    assert kept_threads(saver) == {"live"}


async def test_the_timer_keeps_no_saver_for_a_single_request_alive(
    async_store: raftstate.AsyncClient,
) -> None:
    saver = AsyncRaftSaver(async_store)
    await put(saver, "request", SECRET)
    cache = weakref.ref(saver._threads.recent)
    del saver
    gc.collect()
    assert cache() is None
