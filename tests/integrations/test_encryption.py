"""Owners in the integrations. `pytest --with-keys` runs all their other tests on encrypted stores, too."""

from __future__ import annotations

import asyncio
import operator
from typing import Annotated, TypedDict

import pytest

import raftstate
from raftstate.encryption import keys
from raftstate.models.maintenance.langgraph_markers import ended_key
from tests.encryption.conftest import data_keys, keyring, stored

TEXT = "her secret, which is long enough to be a piece of its own. " * 20


class State(TypedDict):
    said: Annotated[list[str], operator.add]


@pytest.fixture
def url(tmp_path, monkeypatch):
    monkeypatch.setattr(keys, "TRUST_S", 0.1)
    return f"embedded:{tmp_path / 'encrypted'}"


@pytest.fixture
def connect_options():
    return {"timeout": 30, "keys": keyring()}


@pytest.fixture
def raw(url):
    with raftstate.connect(url, timeout=30, keys=False) as store:
        yield store


def _graph(saver, node):
    from langgraph.graph import START, StateGraph

    builder = StateGraph(State)
    builder.add_node("node", node)
    builder.add_edge(START, "node")
    return builder.compile(checkpointer=saver)


def _config(thread, **more):
    return {"configurable": {"thread_id": thread, **more}}


@pytest.mark.gate
def test_a_thread_of_langgraph_keeps_its_owner_and_goes_with_her(store, raw):
    pytest.importorskip("langgraph.graph")
    from raftstate.integrations.langgraph import RaftSaver

    graph, other = (_graph(RaftSaver(store, keep=3600), lambda _: {"said": [TEXT]}) for _ in range(2))
    graph.invoke({"said": []}, _config("his", owner="bob"))
    rows = data_keys(raw)
    graph.invoke({"said": []}, _config("hers", owner="ann"))
    other.invoke({"said": []}, _config("hers"))
    other.checkpointer.copy_thread("hers", "copy")
    other.checkpointer.prune(["hers"])
    with pytest.raises(raftstate.InvalidArgumentError, match="thread 'hers' belongs to 'ann', not to 'bob'"):
        other.invoke({"said": []}, _config("hers", owner="bob"))
    assert b"secret" not in stored(raw)
    his, hers = (
        {row.key[-16:] for row in raw.range(prefix=b"\x07graph\0\x07%s\0\x07p" % it)}
        for it in (b"his", b"hers")
    )
    assert his
    assert not his & hers  # equal pieces have different names

    store.forget("ann")
    assert {key for key in data_keys(raw) if not key.startswith(b"\x07langgraph-ended")} == rows
    assert graph.get_state(_config("his")).values == {"said": [TEXT]}
    assert graph.invoke({"said": ["new"]}, _config("hers", owner="ann")) == {"said": ["new", TEXT]}


@pytest.mark.gate
def test_a_run_whose_owner_is_forgotten_stores_nothing_more(store, raw):
    pytest.importorskip("langgraph.graph")
    from raftstate.integrations.langgraph import RaftSaver

    def forget(_):
        store.forget("ann")
        return {"said": [TEXT]}

    with pytest.raises(raftstate.NeededKeyMissingError, match="'ann' was forgotten"):
        _graph(RaftSaver(store), forget).invoke(
            {"said": [TEXT]}, _config("t", owner="ann"), durability="sync"
        )
    assert not data_keys(raw)


@pytest.mark.gate
def test_a_look_at_a_new_thread_does_not_take_its_owner_away(store, monkeypatch):
    pytest.importorskip("langgraph.graph")
    from raftstate.integrations.langgraph import RaftSaver, threads

    saver, pack_checkpoint = RaftSaver(store), threads.pack_checkpoint

    async def looks_first(*arguments):
        await saver._get(_config("t"))
        return await pack_checkpoint(*arguments)

    monkeypatch.setattr(threads, "pack_checkpoint", looks_first)
    _graph(saver, lambda _: {"said": [TEXT]}).invoke({"said": []}, _config("t", owner="ann"))
    assert {row.owner for row in store.scan()} == {"ann"}


@pytest.mark.gate
def test_a_saver_serves_a_thread_after_a_wrong_owner_and_after_it_has_begun_anew_elsewhere(store):
    pytest.importorskip("langgraph.graph")
    from raftstate.integrations.langgraph import RaftSaver

    graph, other = (_graph(RaftSaver(store), lambda _: {"said": ["x"]}) for _ in range(2))
    graph.invoke({"said": []}, _config("t", owner="ann"))
    with pytest.raises(raftstate.InvalidArgumentError, match="belongs to 'ann'"):
        graph.invoke({"said": []}, _config("t", owner="bob"))
    assert graph.invoke({"said": []}, _config("t")) == {"said": ["x", "x"]}
    store.forget("ann")
    other.invoke({"said": []}, _config("t", owner="ann"))
    graph.update_state(_config("t"), {"said": ["y"]})
    assert graph.invoke({"said": []}, _config("t")) == {"said": ["x", "y", "x"]}
    store.forget("ann")
    graph.update_state(_config("t", owner="ann"), {"said": ["z"]}, as_node="node")
    assert {row.owner for row in store.scan()} == {"ann"}


@pytest.mark.gate
@pytest.mark.parametrize("durability", ["sync", "exit"])
def test_a_subgraph_stores_nothing_after_a_forget(store, raw, durability):
    pytest.importorskip("langgraph.graph")
    from raftstate.integrations.langgraph import RaftSaver

    def forget(state):
        store.forget("ann")
        assert graph.get_state(_config("t")).values == {}
        return inner.invoke(state)

    inner = _graph(None, lambda _: {"said": [TEXT]})
    _graph(RaftSaver(store), lambda _: {"said": [TEXT]}).invoke({"said": []}, _config("t", owner="ann"))
    graph = _graph(RaftSaver(store), forget)
    with pytest.raises(raftstate.NeededKeyMissingError, match="'ann' was forgotten"):
        graph.invoke({"said": []}, _config("t"), durability=durability)
    assert not data_keys(raw)


@pytest.mark.gate
def test_a_run_waits_for_silent_nodes_also_when_it_reads_keys(store, silence, monkeypatch):
    pytest.importorskip("langgraph.graph")
    from raftstate.integrations.langgraph import RaftSaver

    def falls_silent(_):
        silence()
        monkeypatch.setattr(keys, "TRUST_S", 60)
        store._async.encryption._renew_ns = store._async.encryption._trusted_ns = 0
        return {"said": [TEXT]}

    graph = _graph(RaftSaver(store), falls_silent)
    assert graph.invoke({"said": []}, _config("t", owner="ann"), durability="sync") == {"said": [TEXT]}


@pytest.mark.gate
def test_items_of_langgraphs_store_get_their_owner_from_their_namespace(store):
    pytest.importorskip("langgraph.graph")
    from raftstate.integrations.langgraph import RaftStore

    items = RaftStore(store, owner=lambda namespace: namespace[1])
    for owner in ("ann", "bob"):
        items.put(("users", owner), "food", {"likes": "tea"})
    RaftStore(store).put(("users", "ann"), "food", {"likes": "green tea"})
    store.forget("ann", sweep=False)
    assert (
        items.list_namespaces() == [item.namespace for item in items.search(("users",))] == [("users", "bob")]
    )


@pytest.mark.gate
def test_a_put_keeps_the_owner_that_another_worker_has_just_given_an_item(store, monkeypatch):
    pytest.importorskip("langgraph.graph")
    from raftstate.integrations.langgraph import RaftStore

    items, hers = RaftStore(store), RaftStore(store, owner=lambda namespace: "ann")
    get_many = items._store.get_many

    async def is_overtaken(keys):
        rows = await get_many(keys)
        if rows == [None]:
            await asyncio.to_thread(hers.put, ("ann",), "food", {"likes": "tea"})
        return rows

    monkeypatch.setattr(items._store, "get_many", is_overtaken)
    items.put(("ann",), "food", {"likes": "green tea"})
    assert hers.get(("ann",), "food").value == {"likes": "green tea"}
    store.forget("ann")
    assert hers.get(("ann",), "food") is None


async def test_a_session_of_openais_sdk_goes_with_its_owner(sync_store, raw):
    pytest.importorskip("agents")
    from raftstate.integrations.openai_agents import RaftSession

    await RaftSession("s", sync_store, owner="ann").add_items([{"role": "user", "content": TEXT}])
    await RaftSession("s", sync_store).add_items([{"role": "user", "content": "more"}])
    sync_store.forget("ann")
    assert not data_keys(raw)


async def test_conversations_of_pydantic_ai_go_with_their_owner(url, raw):
    pytest.importorskip("pydantic_ai")
    from pydantic_ai import Agent
    from pydantic_ai.conversation import Conversation
    from pydantic_ai.models.test import TestModel

    from raftstate.integrations.pydantic_ai import RaftConversationStore

    agent = Agent(TestModel())
    async with raftstate.connect_async(url, timeout=30, keys=keyring()) as store:
        hers, his, anybodys = (RaftConversationStore(store, owner=each) for each in ("ann", "bob", None))
        await hers.save(await agent.run(TEXT, conversation=Conversation(conversation_id="c")))
        await anybodys.save(await agent.run("more", conversation=await anybodys.load("c")))
        with pytest.raises(raftstate.InvalidArgumentError, match="belongs to 'ann', not to 'bob'"):
            await his.save(await agent.run("his", conversation=await his.load("c")))
        await store.forget("ann")
    assert not data_keys(raw)


async def test_a_session_of_claudes_sdk_goes_with_its_owner(url, raw):
    pytest.importorskip("claude_agent_sdk")
    from raftstate.integrations.claude_agent_sdk import RaftSessionStore

    key = {"project_key": "p", "session_id": "s"}
    async with raftstate.connect_async(url, timeout=30, keys=keyring()) as store:
        await RaftSessionStore(store, owner="ann").append(key, [{"type": "user", "text": TEXT * 1_000}])
        writer, reader = RaftSessionStore(store), RaftSessionStore(store)
        await writer.append({**key, "subpath": "helper"}, [{"type": "user", "text": TEXT}])
        assert await reader.load(key)
        await store.forget("ann")
        for each in (writer, reader):
            with pytest.raises(raftstate.NeededKeyMissingError):
                await each.append(key, [{"type": "user", "text": TEXT}])
        assert not data_keys(raw)
        assert await reader.load(key) is None
        await reader.append(key, [{"type": "user", "text": "anew"}])


@pytest.mark.gate
def test_a_marker_keeps_its_owner_when_it_gets_a_time(store, raw):
    marker = ended_key("t", "", "id")
    store.put(marker, b"", owner="ann")
    store.upkeep()
    assert store.get(marker).value
    store.forget("ann")
    assert raw.get(marker) is None
