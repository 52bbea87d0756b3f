"""Threads of real graphs, and the items of a store, in `raftstate export` and `import`."""

from __future__ import annotations

import json
import operator
from datetime import date
from pathlib import Path
from typing import Annotated, Any

import pytest

import raftstate

pytest.importorskip("langgraph.graph", reason="pip install '.[langgraph]'")

from langgraph.graph import START, MessagesState, StateGraph
from langgraph.store.base import PutOp
from langgraph.types import Command, interrupt

from raftstate.encryption.keyring import KEYS_VARIABLE, new_master_key
from raftstate.integrations.langgraph import RaftSaver, RaftStore
from tests.admin.export.conftest import Place
from tests.admin.export.objects import ODD, embed
from tests.support.commands import Run

THREAD = {"configurable": {"thread_id": "t", "owner": "ann"}}

pytestmark = pytest.mark.gate


class State(MessagesState):
    done: Annotated[list[Any], operator.add]
    odd: Any


def graph_on(store: raftstate.Client) -> Any:
    inner = StateGraph(State).add_node("approve", lambda _: {"done": [interrupt("Refund?")]})
    odd = {"day": date(2026, 5, 1), "set": {1}, "raw": b"\x00", "none": None, "keys": {1: [2]}}
    nodes = [
        ("agent", lambda _: {"messages": [("ai", "That is 84 euros.")], "odd": odd}),
        ("inner", inner.add_edge(START, "approve").compile()),
    ]
    builder = StateGraph(State).add_sequence(nodes).add_edge(START, "agent")
    return builder.compile(checkpointer=RaftSaver(store))


def test_a_persons_thread_comes_back_with_its_history_and_goes_on_after_an_edit(
    tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(KEYS_VARIABLE, new_master_key("test"))
    urls = [f"embedded:{tmp_path / name}" for name in ("source", "target")]
    with raftstate.connect(urls[0]) as one, raftstate.connect(urls[1]) as other:
        source, target = Place(urls[0], one, run, tmp_path), Place(urls[1], other, run, tmp_path)
        before, after = graph_on(one), graph_on(other)
        before.invoke({"messages": "Hi"}, THREAD)
        before.invoke({"messages": "Not hers"}, {"configurable": {"thread_id": "u", "owner": "bob"}})
        lines = source.export("--owner", "ann")
        assert "Not hers" not in json.dumps(lines)
        assert "$langgraph.bytes" not in json.dumps(lines)
        assert target.take(lines) == {"thread": {"imported": 1}}
        assert [*after.get_state_history(THREAD)] == [*before.get_state_history(THREAD)]

        after.get_state(THREAD)  # the saver now has the old checkpoint in memory
        target.take(json.loads(json.dumps(lines).replace("84 euros", "48 euros")), "--replace")
        state = after.invoke(Command(resume="yes"), THREAD)
        assert ([each.content for each in state["messages"]], state["done"]) == (
            ["Hi", "That is 48 euros."],
            ["yes"],
        )
        assert graph_on(other).get_state(THREAD).values == state
        other.forget("ann")
        assert target.export() == []


@pytest.mark.slow
def test_items_come_back_with_their_times_embeddings_and_owners(
    tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(KEYS_VARIABLE, new_master_key("test"))
    urls, index = [f"embedded:{tmp_path / name}" for name in "ab"], {"embed": embed, "fields": ["text"]}
    with raftstate.connect(urls[0], timeout=60) as first, raftstate.connect(urls[1], timeout=60) as second:
        source, target = Place(urls[0], first, run, tmp_path), Place(urls[1], second, run, tmp_path)
        old, new = RaftStore(first, index=index, owner=lambda names: names[1]), RaftStore(second, index=index)
        old.put(("users", "ann"), "drink", {"text": "green tea", "odd": ODD}, ttl=600)
        old.put(("users", "bob", "old"), "", {"text": "beer"})
        RaftStore(first, now=lambda: 1.0).put(("users", "ann"), "expired", {}, ttl=1)
        RaftStore(second, now=lambda: 1.0).put(("users", "ann"), "drink", {}, ttl=1)

        hers, his = source.export()
        assert hers["keep"] == 36_000
        assert source.export("--owner", "ann") == [hers]
        assert source.export("--model", "items", "--name", "users.bob") == [his]
        assert target.take([hers, his]) == {"store item": {"imported": 2}}
        assert target.export() == [hers, his]
        before, after = (
            [item.dict() for item in each.search(("users",), query="tea")] for each in (old, new)
        )
        assert after == before

        edited = his | {"value": {"text": "wine"}}
        assert target.take([edited]) == {"store item": {"present": 1}}
        target.take([edited], "--replace")
        second.forget("ann", copies_expire=True)
        assert [(each.value, each.score) for each in new.search(("users",), query="x")] == [
            ({"text": "wine"}, None)
        ]


def test_a_search_in_a_checked_list_finds_imported_items_at_once(tmp_path: Path, run: Run) -> None:
    urls = [f"sqlite:///{tmp_path / name}" for name in "ab"]
    with raftstate.connect(urls[0], timeout=60) as first, raftstate.connect(urls[1], timeout=60) as second:
        old, new = RaftStore(first), RaftStore(second)
        new.batch([PutOp(("ann",), str(number), {}) for number in range(201)])
        new.search(("ann",))
        old.put(("ann",), "imported", {})
        Place(urls[1], second, run, tmp_path).take(Place(urls[0], first, run, tmp_path).export())
        assert [item.key for item in new.search(("ann",), limit=1)] == ["imported"]
