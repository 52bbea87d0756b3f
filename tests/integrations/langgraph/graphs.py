"""A graph with one node, and a cipher for its checkpoints."""

from __future__ import annotations

import operator
import os
from typing import Annotated, Any

from langgraph.graph import START, StateGraph
from typing_extensions import TypedDict


class State(TypedDict):
    said: Annotated[list[str], operator.add]


def graph_of(saver: Any, answer: Any = lambda state: {"said": [f"{len(state['said'])} heard"]}) -> Any:
    return StateGraph(State).add_node("answer", answer).add_edge(START, "answer").compile(checkpointer=saver)


def thread(name: str = "t") -> dict[str, Any]:
    return {"configurable": {"thread_id": name}}


class Masked:
    """A cipher for tests, that gives other bytes each time, as real ones do."""

    def encrypt(self, data: bytes) -> tuple[str, bytes]:
        key = bytes([1 + os.urandom(1)[0] % 255])  # 0 would leave the data in clear
        return "masked", key + bytes(byte ^ key[0] for byte in data)

    def decrypt(self, name: str, data: bytes) -> bytes:
        return bytes(byte ^ data[0] for byte in data[1:])
