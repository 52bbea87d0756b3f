"""A graph whose nodes write to a DeltaChannel and to an ordinary channel."""

from __future__ import annotations

import operator
from collections.abc import Callable
from itertools import chain
from typing import Annotated, Any

from langgraph.channels.delta import DeltaChannel
from langgraph.graph import START, StateGraph
from typing_extensions import TypedDict


class State(TypedDict):
    said: Annotated[list[str], DeltaChannel(lambda old, new: [*old, *chain(*new)], snapshot_frequency=5)]
    plain: Annotated[list[str], operator.add]


def says(text: str) -> dict[str, list[str]]:
    return {"said": [text], "plain": [text]}


def graph_of(saver: Any, **nodes: Callable[[State], Any]) -> Any:
    """A graph whose nodes run at once. Without any, one says how much it has heard."""
    builder = StateGraph(State)
    for name, node in (nodes or {"answer": lambda state: says(f"{len(state['said'])} heard")}).items():
        builder.add_node(name, node).add_edge(START, name)
    return builder.compile(saver)
