"""Threads of real graphs, as the web UI and `raftstate thread` show them."""

from __future__ import annotations

import operator
import pickle
import sys
from datetime import UTC, date, datetime
from typing import Annotated, Any

import msgspec
import pytest

import raftstate

pytest.importorskip("langgraph.graph", reason="pip install '.[langgraph]'")

from langchain_core.messages import AIMessage, HumanMessage, RemoveMessage
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.graph import START, MessagesState, StateGraph, add_messages
from langgraph.types import Command, Send, interrupt
from pydantic import SecretStr
from typing_extensions import TypedDict

from raftstate.integrations.langgraph import RaftSaver
from raftstate.integrations.langgraph.inspection import NodeRun, checkpoints_of, state_of
from raftstate.integrations.langgraph.plain import PlainSerializer

THREAD = {"configurable": {"thread_id": "t"}}


class State(MessagesState):
    done: Annotated[list[Any], operator.add]


def shown(store: raftstate.Client, **which: str) -> Any:
    return store._run(state_of(store._async, "t", **which))


def runs(store: raftstate.Client) -> list[tuple[int, list[NodeRun]]]:
    return [(each.step, each.nodes) for each in reversed(store._run(checkpoints_of(store._async, "t")))]


def chain(state: Any, saver: Any, **nodes: Any) -> Any:
    builder = StateGraph(state).add_sequence(list(nodes.items()))
    return builder.add_edge(START, next(iter(nodes))).compile(checkpointer=saver)


@pytest.mark.gate
def test_an_interrupt_is_open_until_it_is_answered(store: raftstate.Client) -> None:
    call = {"name": "refund", "args": {"sum": 36}, "id": "c1", "type": "tool_call"}
    graph = chain(
        State,
        RaftSaver(store),
        agent=lambda _: {"messages": [AIMessage([{"type": "text", "text": "Wait."}], tool_calls=[call])]},
        approve=lambda _: {"done": [interrupt({"question": "Refund?"})]},
    )
    graph.invoke({"messages": "Hi"}, THREAD)
    state = shown(store)
    assert [(each.role, each.text, each.rest) for each in state.messages] == [
        ("user", "Hi", None),
        ("assistant", "Wait.", {"tool_calls": [call]}),
    ]
    asked = [{"question": "Refund?"}]
    assert (state.status, state.open, state.next) == (
        "interrupted",
        [NodeRun("approve", None, asked, None)],
        ["approve"],
    )
    graph.invoke(Command(resume="yes"), THREAD)
    after = shown(store)
    assert (after.status, after.open, after.next, after.values) == ("done", [], [], {"done": ["yes"]})
    assert shown(store, checkpoint=state.checkpoint.id).values == {}
    assert [(step, [each.node for each in nodes]) for step, nodes in runs(store)] == [
        (-1, ["__start__"]),
        (0, ["agent"]),
        (1, ["(caller)", "approve"]),
        (2, []),
    ]
    assert runs(store)[2][1] == [
        NodeRun("(caller)", {"resume": "yes"}, [], None),
        NodeRun("approve", {"done": ["yes"]}, asked, None),
    ]


def test_a_failed_node_is_named_also_if_a_send_has_started_it(store: raftstate.Client) -> None:
    builder = StateGraph(State).add_node("divide", lambda number: {"done": [1 / number]})
    builder.add_conditional_edges(START, lambda _: [Send("divide", 0)])
    with pytest.raises(ZeroDivisionError):
        builder.compile(checkpointer=RaftSaver(store)).invoke({"done": []}, THREAD)
    state = shown(store)
    assert (state.status, state.next) == ("failed", ["divide"])
    assert [(each.node, "division by zero" in each.error) for each in state.open] == [("divide", True)]


def test_a_subgraph_has_its_own_namespace(store: raftstate.Client) -> None:
    inner = chain(State, None, ask=lambda _: {"done": [interrupt("Sure?")]})
    chain(State, RaftSaver(store), inner=inner).invoke({"done": [1]}, THREAD)
    [namespace] = shown(store).namespaces
    assert shown(store, namespace=namespace).open == [NodeRun("ask", None, ["Sure?"], None)]


@pytest.mark.gate
@pytest.mark.parametrize("kind", ["delta", "transcript"])
def test_messages_are_found_where_a_checkpoint_does_not_hold_them(store: raftstate.Client, kind: str) -> None:
    module = pytest.importorskip(f"langgraph.channels.{kind}", reason=f"this LangGraph has no {kind}s")

    def merge(old: list[Any], writes: list[Any]) -> Any:
        for each in writes:
            old = add_messages(old, each)
        return old

    channel = module.DeltaChannel(merge) if kind == "delta" else module.TranscriptChannel
    state = TypedDict("state", {"messages": Annotated[list, channel]})  # noqa: UP013 (it names a local)
    graph = chain(state, RaftSaver(store), agent=lambda _: {"messages": [AIMessage("ok", id="answer")]})
    graph.invoke({"messages": [HumanMessage("one", id="1")]}, THREAD)
    graph.invoke({"messages": [RemoveMessage("1"), HumanMessage("two", id="2")]}, THREAD)
    expected = [each.content for each in graph.get_state(THREAD).values["messages"]]
    assert [each.text for each in shown(store).messages] == expected == ["ok", "two"]


def test_a_thread_that_its_program_encrypts_says_so(store: raftstate.Client) -> None:
    class Cipher:
        def encrypt(self, plain: bytes) -> tuple[str, bytes]:
            return "reversed", plain[::-1]

        def decrypt(self, _name: str, sealed: bytes) -> bytes:
            return sealed[::-1]

    saver = RaftSaver(store, serde=EncryptedSerializer(Cipher()))
    chain(State, saver, agent=lambda _: {"done": [1]}).invoke({"messages": "Hi"}, THREAD)
    assert shown(store).values["all"].startswith("<encrypted by the program, ")
    assert [[each.node for each in nodes] for _, nodes in runs(store)] == [["__start__"], ["agent"], []]


def test_nothing_is_imported_or_unpickled_and_secrets_are_hidden(monkeypatch: pytest.MonkeyPatch) -> None:
    class Loud:
        def __reduce__(self) -> Any:
            return pytest.fail, ("it was unpickled",)

    monkeypatch.delitem(sys.modules, "colorsys", raising=False)
    named = msgspec.msgpack.Ext(1, msgspec.msgpack.encode(["colorsys", "rgb_to_hls", [1, 2, 3]]))
    values = [SecretStr("key"), date(2030, 1, 2), datetime(2030, 1, 2, tzinfo=UTC), {1: {2}}]
    stored = [
        ("pickle", pickled := pickle.dumps(Loud())),
        ("msgpack", msgspec.msgpack.encode(named)),
        ("msgpack", b"\xc1"),
        ("msgpack", msgspec.msgpack.encode(msgspec.msgpack.Ext(5, b"\x01"))),
        JsonPlusSerializer().dumps_typed(values),
    ]
    assert [*map(PlainSerializer().loads_typed, stored)] == [
        f"<pickle, {len(pickled)} bytes>",
        [1, 2, 3],
        "<not readable, 1 bytes>",
        "<not readable, 3 bytes>",
        ["<secret>", "2030-01-02", "2030-01-02T00:00:00+00:00", {"1": [2]}],
    ]
    assert "colorsys" not in sys.modules
