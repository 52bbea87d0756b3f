"""Begins and deletes threads, for the tests of how long they and their markers stay."""

from __future__ import annotations

import operator
from typing import Annotated, Any, TypedDict
from uuid import uuid4

import pytest
from langgraph.checkpoint.base import empty_checkpoint
from langgraph.graph import START, StateGraph

import raftstate
from raftstate.integrations.langgraph import RaftSaver


class State(TypedDict):
    said: Annotated[list[str], operator.add]


def graph_of(saver: Any) -> Any:
    inner = StateGraph(State).add_node("idle", lambda _: {}).add_edge(START, "idle").compile()
    outer = StateGraph(State).add_node("ask", lambda _: inner.invoke({"said": []}))
    return outer.add_edge(START, "ask").compile(checkpointer=saver)


def thread(name: str) -> Any:
    return {"configurable": {"thread_id": name}, "metadata": {"run_id": uuid4().hex}}


def say(graph: Any, name: str, text: str) -> Any:
    return graph.invoke({"said": [text]}, thread(name))["said"]


def begin(saver: RaftSaver, name: str) -> Any:
    return saver.put({"configurable": {"thread_id": name, "checkpoint_ns": ""}}, empty_checkpoint(), {}, {})


def begin_and_delete(saver: RaftSaver, name: str) -> Any:
    config = begin(saver, name)
    saver.delete_thread(name)
    return config


def assert_refused(saver: RaftSaver, config: Any) -> None:
    with pytest.raises(raftstate.ConflictError, match="was deleted"):
        saver.put_writes(config, [("said", "too late")], "task")
