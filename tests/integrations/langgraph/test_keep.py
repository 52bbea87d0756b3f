"""Tests `keep=` of LangGraph's threads, and their list."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any
from uuid import uuid4

import pytest

pytest.importorskip("langgraph.graph")

from langgraph.graph import START, StateGraph

import raftstate
from raftstate.integrations.langgraph import AsyncRaftSaver, RaftSaver
from raftstate.models.base.tuples import unpack
from raftstate.models.maintenance.langgraph_expiry import made_at
from tests.integrations.langgraph.lifetimes import State, graph_of, say, thread
from tests.models.older import Clock


@pytest.mark.gate
def test_a_thread_that_has_expired_is_seen_by_nobody_and_begins_anew(
    store: raftstate.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock, saver, plain = Clock(monkeypatch), RaftSaver(store, keep=60), RaftSaver(store)
    graph = graph_of(saver)
    for name in "abc":
        say(graph, name, "1")
    clock.tick(59)
    assert say(graph, "a", "2") == ["1", "2"]
    saver.copy_thread("a", "copy")
    clock.tick(1)
    assert [each.thread_id for each in plain.threads()] == ["a", "copy"]
    assert {each.config["configurable"]["thread_id"] for each in plain.list(None)} == {"a", "copy"}
    assert plain.get_tuple(thread("b")) is None
    graph.update_state(thread("c"), {"said": ["by hand"]}, as_node="ask")
    assert [each.values for each in graph.get_state_history(thread("c"))] == [{"said": ["by hand"]}]
    assert say(graph, "b", "anew") == ["anew"]
    clock.tick(60)
    assert store.upkeep(timeout=60)["threads"] == 4
    assert {unpack(row.key)[0] for row in store.scan(timeout=60)} == {"langgraph-ended"}


@pytest.mark.gate
def test_a_new_thread_clears_old_ones_but_none_that_another_saver_wrote_to(
    store: raftstate.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock, graph = Clock(monkeypatch), graph_of(RaftSaver(store, keep=60))
    for name in "ab":
        say(graph, name, "1")
    say(graph_of(RaftSaver(store)), "a", "2")
    clock.tick(60)
    say(graph, "c", "1")
    assert store.upkeep(timeout=60)["threads"] == 0
    assert {unpack(row.key)[1] for row in store.scan(prefix="\x07graph\x00", timeout=60)} == {"a", "c"}
    assert say(graph, "a", "3") == ["1", "2", "3"]


@pytest.mark.gate
@pytest.mark.parametrize("removal", ["prune", "delete_for_runs"])
def test_removing_checkpoints_does_not_bring_back_a_thread_that_has_expired(
    store: raftstate.Client, monkeypatch: pytest.MonkeyPatch, removal: str
) -> None:
    clock, saver, last = Clock(monkeypatch), RaftSaver(store, keep=60), thread("a")
    graph = graph_of(saver)
    say(graph, "a", "long " * 200)
    graph.invoke({"said": ["2"]}, last)
    clock.tick(60)
    getattr(saver, removal)(["a" if removal == "prune" else last["metadata"]["run_id"]])
    assert list(saver.threads()) == []


async def test_threads_are_listed_with_their_newest_checkpoint(async_store: raftstate.AsyncClient) -> None:
    saver = AsyncRaftSaver(async_store)
    graph = (
        StateGraph(State).add_node("idle", lambda _: {}).add_edge(START, "idle").compile(checkpointer=saver)
    )
    for name in "ba":
        await graph.ainvoke({"said": ["hi"]}, thread(name))
    found = [each async for each in saver.athreads()]
    assert [each.thread_id for each in found] == ["a", "b"]
    for each in found:
        newest = (await saver.aget_tuple(thread(each.thread_id))).checkpoint
        assert each.checkpoint_id == newest["id"]
        assert each.updated_at == made_at(newest["id"]) is not None
    assert made_at("1ec9414c-232a-6b00-b3c8-9f6bdeced846") == datetime(2022, 2, 22, 19, 22, 22, tzinfo=UTC)
    assert made_at("chosen by a tool") is None


@pytest.mark.gate
def test_threads_are_listed_by_time_also_those_without_an_index_entry(store: raftstate.Client) -> None:
    saver, since, own = RaftSaver(store), datetime.now(UTC), uuid4().hex
    a, b, c = (f"{own} {name}" for name in "abc")

    def listed(**filters: Any) -> list[str]:
        found = saver.threads(**{"since": since} | filters)
        return [each.thread_id for each in found if each.thread_id.startswith(own)]

    for name in (b, c, a, c):
        say(graph_of(RaftSaver(store)), name, "hi")
    keys = [row.key for row in store.scan(prefix=b"\x07langgraph-index") if own.encode() in row.key]
    assert len(keys) == 6  # an entry and a row by time for each, though each run had a saver of its own
    assert (listed(), listed(newest_first=True)) == ([a, b, c], [c, a, b])
    at = {each.thread_id: each.updated_at for each in saver.threads(since=since)}
    assert listed(since=at[a], until=at[c]) == [a]
    saver.delete_thread(a)
    saver.copy_thread(b, a)
    for row in list(store.scan(prefix=b"\x07langgraph-index")):
        if b.encode() in row.key:
            store.delete(row.key)
    assert sorted(listed(until=at[c])) == [a, b]
