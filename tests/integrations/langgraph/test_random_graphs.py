"""Random graphs give the same results and histories with a slow saver of ours as with `InMemorySaver`."""

from __future__ import annotations

import asyncio
import operator
import time
from functools import partial
from itertools import chain
from pathlib import Path
from random import Random
from typing import Annotated, Any

import pytest

import raftstate

pytest.importorskip("langgraph.channels.delta", reason="this LangGraph has no DeltaChannel")

from langgraph.channels.delta import DeltaChannel
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.graph import START, StateGraph
from langgraph.types import Command, Send, interrupt
from typing_extensions import TypedDict

from raftstate.integrations.langgraph import RaftSaver
from tests.integrations.langgraph.graphs import Masked, thread

DELAY_S = 0.004


class State(TypedDict, total=False):
    log: Annotated[list[str], operator.add]
    mode: int


class WithDeltas(State, total=False):
    notes: Annotated[list[str], DeltaChannel(lambda old, new: [*old, *chain(*new)], snapshot_frequency=4)]


class Slow(RaftSaver):
    def put(self, *arguments: Any) -> Any:
        time.sleep(DELAY_S)
        return super().put(*arguments)

    async def aput(self, *arguments: Any) -> Any:
        await asyncio.sleep(DELAY_S)
        return await super().aput(*arguments)


def node(name: str, kind: str, state: Any) -> dict[str, Any]:
    if kind == "asks":
        name += interrupt(name)
    if kind == "nests":
        name += INNER.invoke({"log": state["log"][-1:]})["log"][-1]
    said = {"log": [f"{name} {len(state['log'])}" * (20 if kind == "long" else 1)]}
    return said | ({"notes": [name]} if state.get("mode") else {})


INNER = StateGraph(State).add_node("in", partial(node, "in", "plain")).add_edge(START, "in").compile()


def random_graph(draw: Random) -> Any:
    builder = StateGraph(draw.choice([State, WithDeltas]))
    names = [f"n{number}" for number in range(draw.randint(3, 6))]
    for number, name in enumerate(names):
        kind = draw.choice(["plain", "plain", "plain", "long", "asks", "nests"])
        builder.add_node(name, partial(node, name, kind), defer=number > 0 and draw.random() < 0.1)
        source, edge = draw.choice([START, *names[:number]]), draw.random()
        if number >= 2 and edge < 0.5:
            builder.add_edge(draw.sample(names[:number], 2), name)
        elif edge > 0.85 and not builder.branches[source]:
            builder.add_conditional_edges(source, lambda state, name=name: [Send(name, state)] * 2)
        else:
            builder.add_edge(source, name)
    return builder


def play(seed: int, saver: Any, background: str) -> list[Any]:
    """Return all that a user sees of a random thread. `background`: the durability of most runs."""
    draw, config = Random(seed), thread(str(seed))
    graph = random_graph(draw).compile(saver)
    seen: list[Any] = []
    for turn in range(4):
        given: Any = {"log": [f"turn {turn}"], "mode": draw.randrange(2)}
        action = draw.choice(["input", "input", "resume", "replay", "fork", "update"]) if turn else "input"
        start = config
        if action in ("replay", "fork"):
            # Step -2 only holds writes, and no run can begin there.
            history = graph.get_state_history(config, limit=8)
            start = draw.choice([each for each in history if each.metadata["step"] > -2]).config
        if action in ("resume", "replay"):
            answers = {each.id: "yes" for each in graph.get_state(start).interrupts}
            given = Command(resume=answers, update={"log": ["resumed"]}) if answers else None
        durability = draw.choice([background, background, background, "sync", "exit"])
        if action == "update":
            graph.update_state(start, given, as_node="n0")
        elif draw.random() < 0.5:
            seen.append(without_ids(graph.invoke(given, start, durability=durability)))
        else:
            seen.append(without_ids(asyncio.run(graph.ainvoke(given, start, durability=durability))))
    return seen + [
        (each.metadata["step"], each.values, each.next, [task.result for task in each.tasks])
        for each in graph.get_state_history(config)
    ]


def without_ids(result: Any) -> Any:
    return result and result | {
        "__interrupt__": sorted(each.value for each in result.get("__interrupt__", ()))
    }


def compare(seeds: range, folder: Path) -> None:
    with raftstate.connect(f"embedded:{folder}") as store:
        for seed in seeds:
            saver = Slow(store, serde=EncryptedSerializer(Masked()) if seed % 4 == 3 else None)
            # In the background, InMemorySaver itself may store what later steps have changed.
            assert play(seed, saver, "async") == play(seed, InMemorySaver(), "sync"), f"seed {seed}"


@pytest.mark.gate
def test_some_random_graphs_show_no_difference(tmp_path: Path) -> None:
    compare(range(8), tmp_path)


@pytest.mark.prove
@pytest.mark.parametrize("first", range(0, 500, 10))
def test_five_hundred_random_graphs_show_no_difference(first: int, tmp_path: Path) -> None:
    compare(range(first, first + 10), tmp_path)
