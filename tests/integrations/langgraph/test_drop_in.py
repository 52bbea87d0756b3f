"""What works with LangGraph's own savers, stores and caches works with ours."""

from __future__ import annotations

import asyncio
from enum import StrEnum
from threading import Event
from types import SimpleNamespace
from typing import Any

import pytest

import raftstate

pytest.importorskip("langgraph.channels.delta", reason="this LangGraph has no DeltaChannel")

from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.graph import START, StateGraph
from langgraph.types import Command, Send, interrupt

from raftstate.integrations.langgraph import AsyncRaftSaver, RaftCache, RaftSaver, RaftStore
from tests.integrations.langgraph import delta_graphs
from tests.integrations.langgraph.graphs import Masked, State, graph_of, thread


def with_a_join(last: Any) -> Any:
    """Return a graph whose node "last" waits for "a", and for "b", which runs a step later."""
    builder = StateGraph(State).add_node("last", last)
    for name in "ab":
        builder.add_node(name, lambda state, name=name: {"said": [name]})
    return builder.add_edge(START, "a").add_edge(["a", "b"], "last")


@pytest.mark.gate
@pytest.mark.parametrize("serde", [None, EncryptedSerializer(Masked())], ids=["plain", "encrypted"])
def test_a_checkpoint_that_is_stored_late_has_nothing_of_later_steps(
    store: raftstate.Client, serde: Any
) -> None:
    has_ended = Event()

    class Late(RaftSaver):
        def put(self, *arguments: Any) -> Any:
            assert has_ended.wait(60)
            super().put(*arguments)
            return super().put(*arguments)  # as after a lost answer

    graph = with_a_join(lambda state: has_ended.set()).add_edge("a", "b").compile(Late(store, serde=serde))
    for _ in range(2):
        has_ended.clear()
        graph.invoke({"said": []}, thread() | {"max_concurrency": 20})
    steps = [each.next for each in graph.get_state_history(thread())]
    assert steps == [(), ("last",), ("b",), ("a",), (START,)] * 2


@pytest.mark.gate
def test_a_thread_that_goes_on_with_a_cipher_takes_no_value_along_in_clear(store: raftstate.Client) -> None:
    graph_of(RaftSaver(store), lambda state: {}).invoke({"said": ["secret"]}, thread())
    saver = RaftSaver(store, serde=EncryptedSerializer(Masked()))
    graph_of(saver, lambda state: {}).invoke({}, thread())
    saver.prune(["t"])
    assert graph_of(saver).get_state(thread()).values == {"said": ["secret"]}
    assert not [row.key for row in store.scan() if b"secret" in row.value]


def test_a_thread_that_has_gone_on_with_a_new_key_needs_no_old_one(store: raftstate.Client) -> None:
    def saver(*keys: bytes) -> RaftSaver:
        cipher = SimpleNamespace(
            encrypt=lambda data: ("keyed", keys[0] + data),
            decrypt=lambda _, data: dict.fromkeys(keys, data[1:])[data[:1]],
        )
        return RaftSaver(store, serde=EncryptedSerializer(cipher))

    graph_of(saver(b"1"), lambda state: {}).invoke({"said": ["secret"]}, thread())
    graph_of(saver(b"2", b"1"), lambda state: {}).invoke({}, thread())
    assert graph_of(saver(b"2")).get_state(thread()).values == {"said": ["secret"]}


@pytest.mark.gate
def test_a_node_that_the_input_sends_to_arrives_at_its_join(store: raftstate.Client) -> None:
    graph = with_a_join(lambda state: {}).compile(RaftSaver(store), interrupt_before=["last"])
    for _ in range(2):
        graph.invoke({"said": []}, thread())
        graph.invoke(Command(goto=Send("b", {})), thread())
        assert graph.get_state(thread()).next == ("last",)


@pytest.mark.gate
def test_a_node_that_runs_again_keeps_its_write_to_a_delta_channel(store: raftstate.Client) -> None:
    results = iter([{"plain": ["a"]}, {"plain": ["a"], "said": ["again"]}])
    nodes = {"a": lambda state: next(results), "b": lambda state: {"plain": [interrupt("ok?")]}}
    graph = delta_graphs.graph_of(RaftSaver(store), **nodes)
    graph.invoke({"plain": []}, thread())
    waiting = graph.get_state(thread()).config
    graph.update_state(thread(), None)
    returned = graph.invoke(Command(resume="yes"), waiting)
    assert returned == graph.get_state(thread()).values == {"plain": ["a", "yes"], "said": ["again"]}


def test_an_update_as_a_finished_node_keeps_its_write_to_a_delta_channel(store: raftstate.Client) -> None:
    nodes = {"a": lambda state: {"plain": ["a"]}, "b": lambda state: interrupt("ok?")}
    graph = delta_graphs.graph_of(RaftSaver(store), **nodes)
    graph.invoke({"plain": []}, thread())
    graph.update_state(thread(), {"plain": ["edit"], "said": ["edit"]}, as_node="a")
    assert graph.get_state(thread()).values["said"] == ["edit"]


async def test_the_async_saver_serves_other_threads(async_store: raftstate.AsyncClient) -> None:
    saver = await asyncio.to_thread(AsyncRaftSaver, async_store)  # where no loop runs
    graph = graph_of(saver, lambda state: graph_of(None).invoke({"said": []}))
    assert await graph.ainvoke({"said": ["hi"]}, thread()) == {"said": ["hi", "0 heard"]}
    assert len(await asyncio.to_thread(lambda: list(graph.get_state_history(thread())))) == 3
    with pytest.raises(asyncio.InvalidStateError, match="only from other threads"):
        saver.delete_thread("t")
    await asyncio.to_thread(saver.delete_thread, "t")
    assert await saver.aget_tuple(thread()) is None


class Text(str):
    pass


class Name(StrEnum):
    SAID = "said"


@pytest.mark.parametrize("text", [Text("said"), Name.SAID], ids=["subclass", "enum"])
def test_a_subclass_of_str_serves_as_a_name_and_as_a_value(store: raftstate.Client, text: str) -> None:
    graph = graph_of(RaftSaver(store), lambda state: {text: [text]})
    graph.invoke({text: [text]}, thread(text) | {"metadata": {"user": text}})
    assert graph.get_state(thread("said")).values == {"said": ["said", "said"]}
    RaftCache(store).set({((text,), text): (text, None)})
    assert RaftCache(store).get([(("said",), "said")]) == {(("said",), "said"): "said"}
    RaftStore(store).put((text,), text, {"a": 1})
    assert RaftStore(store).get(("said",), "said").value == {"a": 1}
