"""Runs that are stopped, and what the user says next."""

from __future__ import annotations

import asyncio
import operator
import threading
from contextlib import suppress
from typing import Annotated, Any

import pytest

import raftstate

pytest.importorskip("langgraph.graph", reason="pip install '.[langgraph]'")

from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.graph import START, StateGraph
from typing_extensions import TypedDict

from raftstate.integrations.langgraph import AsyncRaftSaver, RaftSaver
from raftstate.integrations.langgraph.rows import Namespace
from raftstate.integrations.langgraph.unfinished import Unfinished

NAMESPACE = Namespace("t", "")


class State(TypedDict):
    said: Annotated[list[str], operator.add]


def graph_of(saver: Any) -> Any:
    def step(name: str) -> Any:
        async def run(state: State) -> dict[str, list[str]]:
            await asyncio.sleep(0)
            return {"said": [name]}

        return run

    builder = StateGraph(State).add_node("read", step("read")).add_node("answer", step("answer"))
    return builder.add_edge(START, "read").add_edge("read", "answer").compile(saver)


@pytest.mark.gate
@pytest.mark.parametrize("durability", ["async", "exit"])
@pytest.mark.parametrize("is_cancelled", [False, True], ids=["left", "cancelled"])
async def test_the_message_after_a_stop_is_answered(
    async_store: raftstate.AsyncClient, is_cancelled: bool, durability: str
) -> None:
    async def until_the_first_step(config: dict[str, Any]) -> None:
        async for _ in graph_of(AsyncRaftSaver(async_store)).astream(
            {"said": ["first"]}, config, durability=durability
        ):
            if is_cancelled:
                asyncio.current_task().cancel()
                await asyncio.sleep(0)
            break

    for number in range(2):
        config = {"configurable": {"thread_id": str(number)}}
        with suppress(asyncio.CancelledError):
            await asyncio.create_task(until_the_first_step(config))
        # A program may make a saver for each request.
        state = await graph_of(AsyncRaftSaver(async_store)).ainvoke({"said": ["second"]}, config)
        assert state["said"][-3:] == ["second", "read", "answer"]


@pytest.mark.gate
async def test_a_run_waits_for_a_large_checkpoint_that_is_still_being_serialized(
    async_store: raftstate.AsyncClient,
) -> None:
    loop_thread, has_begun, may_end = threading.current_thread(), threading.Event(), threading.Event()

    class Held(JsonPlusSerializer):
        def dumps_typed(self, value: Any) -> tuple[str, bytes]:
            if threading.current_thread() is not loop_thread:
                has_begun.set()
                may_end.wait(60)
            return super().dumps_typed(value)

    graph, config = graph_of(AsyncRaftSaver(async_store, serde=Held())), {"configurable": {"thread_id": "t"}}
    first = asyncio.create_task(graph.ainvoke({"said": [{"first"}] * 200}, config, durability="exit"))
    assert await asyncio.to_thread(has_begun.wait, 60)
    second = asyncio.create_task(graph.ainvoke({"said": ["second"]}, config))
    for _ in range(20):  # more round trips than a run takes to begin
        await async_store.put("k", b"")
    may_end.set()
    _, state = await asyncio.gather(first, second)
    assert state["said"][199:] == [{"first"}, "read", "answer", "second", "read", "answer"]


@pytest.mark.gate
async def test_an_update_after_a_stop_changes_the_last_step(
    sync_store: raftstate.Client,
) -> None:
    graph, config = graph_of(RaftSaver(sync_store)), {"configurable": {"thread_id": "t"}}
    async for _ in graph.astream({"said": ["first"]}, config):
        break
    await graph.aupdate_state(config, {"said": ["changed"]}, as_node="answer")
    assert (await graph.ainvoke({"said": ["second"]}, config))["said"] == [
        *("first", "read", "changed"),
        *("second", "read", "answer"),
    ]


async def test_a_read_is_repeated_if_something_was_stored_meanwhile() -> None:
    unfinished, reads = Unfinished(), 0

    async def read() -> int:
        nonlocal reads
        reads += 1
        if reads < 3:
            with unfinished.storing(NAMESPACE):
                await asyncio.sleep(0)
        with unfinished.storing(Namespace("another", "")):
            return reads

    assert await unfinished.read_when_idle(NAMESPACE, read) == 3


async def test_a_read_begins_when_all_that_was_begun_is_stored() -> None:
    unfinished, events = Unfinished(), []

    async def store(name: str, may_end: asyncio.Event) -> None:
        with suppress(ConnectionError), unfinished.storing(NAMESPACE):
            await may_end.wait()
            events.append(name)
            raise ConnectionError

    async def read() -> None:
        events.append("read")

    first, second = asyncio.Event(), asyncio.Event()
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(store("first", first))
        tasks.create_task(store("second", second))
        await asyncio.sleep(0)
        tasks.create_task(unfinished.read_when_idle(NAMESPACE, read))
        second.set()
        for _ in range(9):
            await asyncio.sleep(0)
        first.set()
    assert events == ["second", "first", "read"]
