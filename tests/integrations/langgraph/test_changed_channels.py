"""A deploy gives a channel another type. Its threads then read as they do from InMemorySaver."""

from __future__ import annotations

from itertools import permutations
from typing import Annotated, Any

import pytest

import raftstate

pytest.importorskip("langgraph.channels.transcript", reason="this LangGraph has no transcripts")

from langchain_core.messages import AIMessage, HumanMessage
from langgraph.channels.delta import DeltaChannel
from langgraph.channels.transcript import TranscriptChannel
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, StateGraph, add_messages
from typing_extensions import TypedDict

from raftstate.integrations.langgraph import RaftSaver
from raftstate.integrations.langgraph.inspection import state_of

THREAD = {"configurable": {"thread_id": "t"}}
CHANNELS = {
    "plain": add_messages,
    "delta": DeltaChannel(lambda old, writes: add_messages(old, [it for each in writes for it in each])),
    "transcript": TranscriptChannel,
}


def graph_of(saver: Any, channel: str) -> Any:
    def answer(state: Any) -> dict[str, Any]:
        return {"messages": [AIMessage(f"{len(state['messages'])} heard")]}

    state = TypedDict("State", {"messages": Annotated[list[Any], CHANNELS[channel]]})  # noqa: UP013
    return StateGraph(state).add_node(answer).add_edge(START, "answer").compile(saver)


def texts(graph: Any) -> list[str]:
    return [each.text for each in graph.get_state(THREAD).values["messages"]]


@pytest.mark.gate
@pytest.mark.parametrize(("first", "second"), list(permutations(CHANNELS, 2)))
def test_a_thread_keeps_its_messages(store: raftstate.Client, first: str, second: str) -> None:
    saver, memory = RaftSaver(store), InMemorySaver()
    for turn, channel in enumerate([first, first, second, second, first], 1):
        for each in saver, memory:
            graph_of(each, channel).invoke({"messages": [HumanMessage(f"question {turn}")]}, THREAD)
        expected = texts(graph_of(memory, channel))
        assert len(expected) == 2 * turn
        assert texts(graph_of(saver, channel)) == expected
        assert len(store._run(state_of(store._async, "t")).messages) == len(expected)
        saver.prune(["t"])
        assert texts(graph_of(saver, channel)) == expected
