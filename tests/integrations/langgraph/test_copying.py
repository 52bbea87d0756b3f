"""Threads of SqliteSaver and PostgresSaver, copied to raftstate."""

from __future__ import annotations

import itertools
import operator
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Annotated, Any
from uuid import UUID

import pytest

import raftstate

pytest.importorskip("langgraph.graph", reason="pip install '.[langgraph]'")

from langgraph.checkpoint.memory import InMemorySaver
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.checkpoint.serde.types import RESUME
from langgraph.graph import START, StateGraph
from langgraph.types import Command, interrupt
from typing_extensions import TypedDict

from raftstate.integrations.langgraph import RaftSaver, copy_threads, copying
from tests.integrations.langgraph.graphs import Masked
from tests.support.postgres_server import MISSING, PostgresServer

THREADS = 6


class State(TypedDict):
    said: Annotated[list[str], operator.add]


def graph_of(saver: Any) -> Any:
    """A graph that asks a question, and has a subgraph with a memory of its own."""
    inner = StateGraph(State).add_node("count", lambda state: {"said": [f"inner {len(state['said'])}"]})
    builder = StateGraph(State)
    builder.add_node("inner", inner.add_edge(START, "count").compile(True))
    builder.add_node("ask", lambda state: {"said": [interrupt("how many?")]})
    builder.add_node("beside", lambda state: {"said": ["beside"]})
    builder.add_edge(START, "inner").add_edge("inner", "ask").add_edge("inner", "beside")
    return builder.compile(saver)


def thread(number: int) -> dict[str, Any]:
    return {"configurable": {"thread_id": f"thread {number}"}}


@pytest.fixture(scope="module")
def saver_database() -> Iterator[str]:
    """The address of a server of PostgreSQL that runs for these tests alone."""
    if MISSING:
        pytest.skip(MISSING)
    with PostgresServer(fsync="off") as server:
        yield server.database_url


@pytest.fixture(params=["memory", "sqlite", "postgres"])
def source(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Any]:
    with ExitStack() as stack:
        if request.param == "memory":
            saver: Any = InMemorySaver()
        elif request.param == "sqlite":
            savers = pytest.importorskip("langgraph.checkpoint.sqlite", reason="no SqliteSaver is installed")
            saver = stack.enter_context(savers.SqliteSaver.from_conn_string(str(tmp_path / "state.db")))
        else:
            savers = pytest.importorskip(
                "langgraph.checkpoint.postgres", reason="no PostgresSaver is installed"
            )
            url = request.getfixturevalue("saver_database")
            saver = stack.enter_context(savers.PostgresSaver.from_conn_string(url))
            saver.setup()
        yield saver
        for name in {each.config["configurable"]["thread_id"] for each in saver.list(None)}:
            saver.delete_thread(name)  # the tests share one database


class _StopsEarly(RaftSaver):
    """A target that fails after so many calls that store something."""

    def __init__(self, store: raftstate.Client, count: int) -> None:
        super().__init__(store)
        self._left = count

    def _count(self) -> None:
        self._left -= 1
        if self._left < 0:
            raise ConnectionError("stopped")

    def put(self, *arguments: Any) -> Any:
        self._count()
        return super().put(*arguments)

    def put_writes(self, *arguments: Any) -> None:
        self._count()
        super().put_writes(*arguments)


@pytest.mark.gate
def test_threads_are_copied_with_history_subgraphs_and_open_questions(
    source: Any, store: raftstate.Client
) -> None:
    graph = graph_of(source)
    for number in range(THREADS):
        graph.invoke({"said": [f"hi {number}"]}, thread(number))
        if number % 2:
            graph.invoke(Command(resume="two"), thread(number))
    saver = RaftSaver(store)
    with pytest.raises(ConnectionError):
        copy_threads(source, _StopsEarly(store, THREADS))
    assert copy_threads(source, saver) == THREADS
    rows = {row.key: row.value for row in store.scan(prefix=b"")}
    assert copy_threads(source, saver) == THREADS
    assert {row.key: row.value for row in store.scan(prefix=b"")} == rows
    copied = graph_of(saver)
    for number in range(THREADS):
        histories = [list(each.get_state_history(thread(number))) for each in (copied, graph)]
        assert histories[0] == histories[1]
        states = [each.get_state(thread(number), subgraphs=True) for each in (copied, graph)]
        assert states[0] == states[1]
        go_on = {"said": ["more"]} if number % 2 else Command(resume="three")
        results = [each.invoke(go_on, thread(number)) for each in (copied, graph)]
        assert results[0]["said"] == results[1]["said"]


class _OldSaver(RaftSaver):
    """A saver that has numbers as versions."""

    def get_next_version(self, current: Any, channel: None) -> Any:
        return (current or 0) + 1


@pytest.mark.slow
@pytest.mark.parametrize("kind", [RaftSaver, _OldSaver])
def test_threads_can_move_to_another_saver_and_go_on_there(
    source: Any, store: raftstate.Client, kind: type[RaftSaver]
) -> None:
    saver, target = kind(store), source
    graph, moved = graph_of(saver), graph_of(target)
    for number in range(2):
        graph.invoke({"said": [f"hi {number}"]}, thread(number))
        first = graph.get_state(thread(number)).config
        graph.invoke(Command(resume="one"), thread(number))
        graph.invoke(Command(resume="a fork"), first)
    graph.invoke({"said": ["a question"]}, thread(1))
    assert copy_threads(saver, target) == 2
    graph.invoke(Command(resume="answered"), thread(1))
    assert copy_threads(saver, target) == 2
    for number in range(2):
        histories = [list(each.get_state_history(thread(number))) for each in (moved, graph)]
        assert histories[0] == histories[1]
        results = [each.invoke({"said": ["more"]}, thread(number)) for each in (moved, graph)]
        assert results[0]["said"] == results[1]["said"]
        assert moved.invoke(Command(resume="on"), thread(number))["said"][-2:] == ["on", "beside"]
    with pytest.raises(raftstate.ConflictError, match="2 of 2 threads were not copied"):
        copy_threads(saver, target)


def history(saver: Any, number: int = 0) -> list[Any]:
    """All that a saver has of a thread, also of its subgraphs."""
    found = saver.list({"configurable": {"thread_id": f"thread {number}"}})
    key = operator.itemgetter("checkpoint_ns", "checkpoint_id")
    return sorted(
        ((*key(each.config["configurable"]), each.checkpoint, each.pending_writes) for each in found),
        key=lambda each: each[:2],
    )


@pytest.mark.gate
def test_a_copy_that_was_stopped_at_any_call_can_be_completed(store: raftstate.Client) -> None:
    source, saver = InMemorySaver(), RaftSaver(store)
    graph_of(source).invoke({"said": ["hi"]}, thread(0))
    for count in itertools.count():
        is_stopped = True
        with suppress(ConnectionError):
            copy_threads(source, _StopsEarly(store, count))
            is_stopped = False
        copy_threads(source, saver)
        assert history(saver) == history(source)
        if not is_stopped:
            break
        saver.delete_thread("thread 0")
    assert count > len(history(source))


@pytest.mark.gate
def test_a_thread_that_went_on_in_both_savers_is_left_alone_and_named(store: raftstate.Client) -> None:
    source, saver = InMemorySaver(), RaftSaver(store)
    old, new = graph_of(source), graph_of(saver)
    for number in range(4):
        old.invoke({"said": ["hi"]}, thread(number))
    copy_threads(source, saver)
    new.invoke(Command(resume="new"), thread(0))
    old.invoke(Command(resume="old"), thread(0))
    new.invoke(Command(resume="new"), thread(1))
    old.invoke(Command(resume="old"), thread(2))
    old.invoke({"said": ["a name that is too long"]}, {"configurable": {"thread_id": "t" * 400}})
    before = [history(saver, number) for number in range(2)]
    with pytest.raises(raftstate.ConflictError) as caught:
        copy_threads(source, saver)
    first, *lines = str(caught.value).splitlines()
    assert first == "2 of 5 threads were not copied, or not completely:"
    assert sorted(line.partition(":")[0] for line in lines) == ["'thread 0'", repr("t" * 400)]
    assert [history(saver, number) for number in range(2)] == before
    assert [history(saver, number) for number in (2, 3)] == [history(source, number) for number in (2, 3)]
    saver.delete_thread("thread 0")
    source.delete_thread("t" * 400)
    assert copy_threads(source, saver) == 4
    assert history(saver) == history(source)


def test_what_tasks_wrote_since_the_first_copy_is_copied_in_order(store: raftstate.Client) -> None:
    source, saver = InMemorySaver(), RaftSaver(store)
    graph_of(source).invoke({"said": ["hi"]}, thread(0))
    newest = source.get_tuple(thread(0)).config
    first, second = str(UUID(int=2)), str(UUID(int=1))
    source.put_writes(newest, [("said", ["later"]), (RESUME, ["one"])], second, "path 2")
    copy_threads(source, saver)
    source.put_writes(newest, [("said", ["earlier"])], first, "path 1")
    source.put_writes(newest, [(RESUME, ["one", "two"])], second, "path 2")
    copy_threads(source, saver)
    assert history(saver) == history(source)


@pytest.mark.gate
def test_what_was_pruned_after_the_copy_stays_so(store: raftstate.Client) -> None:
    source, saver = InMemorySaver(), RaftSaver(store)
    graph_of(source).invoke({"said": ["hi"]}, thread(0))
    copy_threads(source, saver)
    saver.prune(["thread 0"])
    before = history(saver)
    copy_threads(source, saver)
    assert history(saver) == before
    assert graph_of(saver).get_state(thread(0)) == graph_of(source).get_state(thread(0))


@pytest.mark.gate
@pytest.mark.parametrize("serde", [None, EncryptedSerializer(Masked())], ids=["plain", "encrypted"])
def test_answers_are_copied_and_kept_while_the_next_question_is_open(
    store: raftstate.Client, serde: Any
) -> None:
    def ask(state: State) -> dict[str, Any]:
        return {"said": [interrupt("first?"), interrupt("second?"), interrupt("third?")]}

    builder = StateGraph(State).add_node("ask", ask).add_edge(START, "ask")
    builder.add_node("beside", lambda state: {"said": ["beside"]}).add_edge(START, "beside")
    source, saver = InMemorySaver(), RaftSaver(store, serde=serde)
    old, new = builder.compile(source), builder.compile(saver)
    for number in range(3):
        old.invoke({"said": ["hi"]}, thread(number))
    copy_threads(source, saver)
    for graph, number in ((new, 0), (old, 1), (old, 2), (new, 2)):
        graph.invoke(Command(resume="new" if graph is new else "old"), thread(number))
    with pytest.raises(raftstate.ConflictError, match=r"1 of 3 threads .*\n'thread 2': graphs have gone on"):
        copy_threads(source, saver)
    for number, said in enumerate(("new", "old", "new")):
        assert [each.value for each in new.get_state(thread(number)).interrupts] == ["second?"]
        new.invoke(Command(resume="two"), thread(number))
        heard = new.invoke(Command(resume="three"), thread(number))["said"]
        assert heard == ["hi", said, "two", "three", "beside"]


@pytest.mark.gate
def test_a_long_copy_tells_how_far_it_is(
    store: raftstate.Client, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    source, saver = InMemorySaver(), RaftSaver(store)
    graph_of(source).invoke({"said": ["hi"]}, thread(0))
    count = len(history(source))
    copy_threads(source, saver)
    assert capsys.readouterr().err == ""
    monkeypatch.setattr(copying, "_PROGRESS_S", 0)
    saver.delete_thread("thread 0")
    told: list[tuple[int, int]] = []
    copy_threads(source, saver, progress=lambda done, found: told.append((done, found)))
    assert told == [(0, each + 1) for each in range(count)] + [(each, count) for each in range(count + 1)]
    copy_threads(source, saver, progress=None)
    assert capsys.readouterr().err == ""
    copy_threads(source, saver)
    assert capsys.readouterr().err.endswith(f"\n{count} of {count} checkpoints copied\n")


class _Forgets(InMemorySaver):
    """A source whose threads are deleted when they have been listed."""

    def list(self, *arguments: Any, **options: Any) -> Iterator[Any]:
        found = [*super().list(*arguments, **options)]
        for each in found:
            self.delete_thread(each.config["configurable"]["thread_id"])
        yield from found


@pytest.mark.gate
def test_threads_that_are_deleted_during_the_copy_do_not_stop_it(store: raftstate.Client) -> None:
    source, saver = InMemorySaver(), RaftSaver(store)
    graph_of(source).invoke({"said": ["hi"]}, thread(0))
    copy_threads(source, saver)
    before = history(saver)
    graph_of(source).invoke({"said": ["hi"]}, thread(1))
    source.__class__ = _Forgets
    assert copy_threads(source, saver) == 2
    assert history(saver) == before
    assert not history(saver, 1)
