"""Models are whole, and in their order, after `restore --into` has written their rows again."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

import raftstate
from raftstate.models.base import records
from raftstate.models.base.tuples import pack
from raftstate.testing import JobDriver
from tests.models.queue import orders
from tests.support.commands import Run

NAMES = ["zebra", "apple", "mango"]
"""Their order is not that of their keys."""


@pytest.mark.gate
def test_models_keep_their_order(tmp_path: Path, run: Run) -> None:
    first, second = (f"embedded:{tmp_path / name}" for name in ("first", "second"))
    with raftstate.connect(first, timeout=60) as store, store.session(None) as session:
        session["cart"] = NAMES
        for name in NAMES:
            store.queue("q").add(name, id=name)
            store.conversation("c").append(name, id=name)
            store.memory("ann").add(name)
            with store.workflow("w").claim(ttl=600) as work:
                work.step(name, str, name)
                work.checkpoint({"name": name})
    assert run("backup", tmp_path / "backup", "--url", first).code == 0
    assert run("restore", tmp_path / "backup", "--into", second, "--prefix", "").code == 0
    with raftstate.connect(second, timeout=60) as store, store.session(session.id) as again:
        ran = []
        store.queue("q").work(lambda job: ran.append(job.data), ttl=600, until_empty=True)
        assert (ran, again["cart"]) == (NAMES, NAMES)
        assert [message.content for message in store.conversation("c").messages()] == NAMES
        assert [each.text for each in store.memory("ann").recent()] == NAMES[::-1]
        assert [step.name for step in store.workflow("w").steps()] == NAMES
        assert store.workflow("w").restore().state == {"name": "mango"}


@pytest.mark.slow
@pytest.mark.parametrize("written", ["before the base", "after it", "on both sides"])
def test_all_models_are_whole(tmp_path: Path, run: Run, written: str) -> None:
    def back_up() -> None:
        assert run("backup", tmp_path / "backup", "--url", first).code == 0

    first, second = (f"embedded:{tmp_path / name}" for name in ("first", "second"))
    with raftstate.connect(first, timeout=60) as store:
        store.put("a", b"")
        if written == "after it":
            back_up()
        _write_all(store, "zebra")
        _write_all(store, "apple")
        if written == "on both sides":
            back_up()
        _write_all(store, "mango")
        flow = store.workflow("w")
        for row in store.scan(prefix=pack(("workflow", "w", "step", "zebra"))):
            store.put(row.key, row.value)  # as a prune or `keys rewrite` does
        back_up()
        before, oldest = _seen(store), flow.list()[-1].id
    assert run("restore", tmp_path / "backup", "--into", second, "--prefix", "").code == 0
    with raftstate.connect(second, timeout=60) as store:
        assert _seen(store) == before
        fork = store.workflow("w").fork("fork", oldest)
        assert [each.name for each in fork.steps()] == [each.type for each in fork.events.list()] == ["zebra"]
        _write_all(store, "later")


def _write_all(store: raftstate.Client, name: str) -> None:
    store.conversation("c", owner="ann").append(name, id=name)
    store.memory("ann").add(name)
    store.agent("a", states={"on": {"go": "on"}}, owner="ann").send("go", {"name": name})
    with store.file("f", "a", owner="ann") as file:
        file.write(name)
    with store.session() as session:
        session.log_in("ann")
        session["name"] = name
    with store.workflow("w", owner="ann").claim(ttl=600) as work:
        work.with_options(with_checkpoint=True).step(name, str, name)
        work.checkpoint(name, events=[{"type": name}])


def _seen(store: raftstate.Client) -> list[object]:
    flow = store.workflow("w", owner="ann")
    with store.file("f", owner="ann") as file:
        return [
            file.read(),
            [each.content for each in store.conversation("c").messages()],
            [each.last.content for each in store.recent_conversations("ann")],
            [each.text for each in store.memory("ann").recent()],
            [each.text for each in store.memory("ann").search("apple")],
            [each.sent for each in store.agent("a").history()],
            [each["name"] for each in store.sessions(owner="ann")],
            [each.name for each in flow.steps()],
            [each.id for each in flow.list()],
            [each.type for each in flow.events.list()],
        ]


@pytest.mark.slow
def test_a_workflow_still_expires_in_time(tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    first, second = (f"embedded:{tmp_path / name}" for name in ("first", "second"))
    with raftstate.connect(first, timeout=60) as store:
        for name in NAMES:
            store.workflow("w", keep=3_600).checkpoint(name)
    assert run("backup", tmp_path / "backup", "--url", first).code == 0
    assert run("restore", tmp_path / "backup", "--into", second, "--prefix", "").code == 0
    later_ms = records.now_ms() + 7_200_000
    monkeypatch.setattr(records, "now_ms", lambda: later_ms)
    with raftstate.connect(second, timeout=60) as store:
        assert [*store.workflows()] == []


@pytest.mark.slow
def test_a_thread_of_langgraph_goes_on(tmp_path: Path, run: Run) -> None:
    graphs = pytest.importorskip("langgraph.graph")
    from raftstate.integrations.langgraph import RaftSaver

    def compiled(store: raftstate.Client) -> Any:
        graph = graphs.StateGraph(graphs.MessagesState).add_node("answer", lambda _: {"messages": ["yes"]})
        return graph.set_entry_point("answer").compile(checkpointer=RaftSaver(store))

    config = {"configurable": {"thread_id": "t"}}
    first, second = (f"embedded:{tmp_path / name}" for name in ("first", "second"))
    with raftstate.connect(first, timeout=60) as store:
        for name in NAMES:
            compiled(store).invoke({"messages": [name]}, config)
            assert run("backup", tmp_path / "backup", "--url", first).code == 0
        before = [*compiled(store).get_state_history(config)]
    assert run("restore", tmp_path / "backup", "--into", second, "--prefix", "").code == 0
    with raftstate.connect(second, timeout=60) as store:
        assert [*compiled(store).get_state_history(config)] == before
        messages = compiled(store).invoke({"messages": ["later"]}, config)["messages"]
        assert [each.content for each in messages[::2]] == [*NAMES, "later"]
    with raftstate.connect(first, timeout=60) as store:
        RaftSaver(store).delete_thread("t")
        assert run("restore", tmp_path / "backup", "--into", first, "--only", "thread:t").code == 0
        compiled(store).invoke({"messages": ["again"]}, config)
        messages = compiled(store).get_state(config).values["messages"]
        assert [each.content for each in messages[::2]] == [*NAMES, "again"]


@pytest.mark.slow
def test_jobs_that_wait_go_on(tmp_path: Path, run: Run) -> None:
    first, second = (f"embedded:{tmp_path / name}" for name in ("first", "second"))
    with raftstate.connect(first, timeout=60) as store:
        queue = store.queue("orders")
        for id in ("answered", "times out"):
            queue.add({"items": ["book"]}, id=id)
        JobDriver().run({queue: orders.order, store.queue("packing"): orders.pack}, skip=0)
        queue.add({"items": ["pen"]}, id="joins").send("approval", True)
        JobDriver().run({queue: orders.order}, skip=0)
    assert run("backup", tmp_path / "backup", "--url", first).code == 0
    assert run("restore", tmp_path / "backup", "--into", second, "--prefix", "").code == 0
    with raftstate.connect(second, timeout=60) as store:
        queue = store.queue("orders")
        next(queue.jobs(waiting_for="question")).send("approval", True)
        JobDriver().run({queue: orders.order, store.queue("packing"): orders.pack})
        results = [queue.job(id).result(0) for id in ("answered", "times out", "joins")]
        assert results == ["a box with a book", "refunded", "a box with a pen"]
