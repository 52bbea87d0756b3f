"""LangGraph's TranscriptChannel: whatever a thread goes through, it reads as it does from InMemorySaver."""

from __future__ import annotations

from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from random import Random
from typing import Annotated, Any, NamedTuple

import pytest

import raftstate

pytest.importorskip("langgraph.channels.transcript", reason="this LangGraph has no transcripts")

from langchain_core.messages import AIMessage, HumanMessage, RemoveMessage
from langgraph.channels.transcript import TranscriptChannel
from langgraph.checkpoint.base import TranscriptConflictError, empty_checkpoint
from langgraph.checkpoint.base.id import uuid6
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.checkpoint.serde.types import _TranscriptEntry, _TranscriptRef, _TranscriptWrite
from langgraph.graph import START, StateGraph
from langgraph.graph.message import REMOVE_ALL_MESSAGES
from langgraph.types import Overwrite
from typing_extensions import TypedDict

from raftstate.integrations.langgraph import AsyncRaftSaver, RaftSaver, copy_threads
from raftstate.models.base.tuples import unpack
from tests.integrations.langgraph.graphs import Masked


class State(TypedDict):
    said: Annotated[list[Any], TranscriptChannel]


def graph_of(saver: Any, answer: Any = None) -> Any:
    def says(state: State) -> dict[str, Any]:
        count = len(state["said"])
        asked = state["said"][-1].id if count else "nothing"
        return {"said": [AIMessage(f"{count} heard", id=f"{count} to {asked:.30}")]}

    return StateGraph(State).add_node("answer", answer or says).add_edge(START, "answer").compile(saver)


def thread(name: str = "t") -> dict[str, Any]:
    return {"configurable": {"thread_id": name}}


@pytest.fixture
def saver(store: raftstate.Client) -> RaftSaver:
    return RaftSaver(store)


def rows_of(saver: RaftSaver, name: str) -> Counter[Any]:
    """How many rows of each kind a thread has."""
    prefix = b"\x07graph\x00\x07" + name.encode() + b"\x00"
    return Counter(unpack(row.key)[2] for row in saver.client.scan(prefix=prefix))


def something_new(draw: Random, said: list[Any], turn: int) -> Any:
    """What a user could write to a thread: mostly a new message, and now and then a change to old ones."""
    new = HumanMessage(f"question {turn} " + "word " * draw.randint(0, 30), id=f"question {turn}")
    if not said:
        return [new]
    old = draw.choice(said)
    changed = HumanMessage(f"changed in {turn}", id=old.id)
    choices = [[changed], [RemoveMessage(old.id)], [changed, new], [RemoveMessage(REMOVE_ALL_MESSAGES), new]]
    return draw.choice([[new]] * 6 + [[old]] + choices + [Overwrite([*said[:2], new]), Overwrite([])])


async def random_turn(draw: Random, graphs: list[Any], turn: int) -> None:
    """Do one thing with the same thread of each graph, which has a checkpointer of its own."""
    histories = [[state async for state in graph.aget_state_history(thread())] for graph in graphs]
    assert [state.values for state in histories[0]] == [state.values for state in histories[1]]
    begins = draw.randrange(len(histories[0])) if histories[0] and draw.random() < 0.3 else 0
    said = histories[0][begins].values.get("said", []) if histories[0] else []
    new = {"said": something_new(draw, said, turn)}
    is_update = draw.random() < 0.3
    durability = draw.choice(["sync", "async", "exit"])
    results = []
    for graph, history in zip(graphs, histories, strict=True):
        config = history[begins].config if begins else thread()
        if is_update:
            await graph.aupdate_state(config, new, as_node="answer")
        else:
            results.append(await graph.ainvoke(new, config, durability=durability))
    assert results[:1] == results[1:]


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "seed"), [(AsyncRaftSaver, 0), (AsyncRaftSaver, 1), (RaftSaver, 2)])
async def test_random_turns_give_what_they_give_in_memory(
    async_store: raftstate.AsyncClient, url: str, kind: Any, seed: int
) -> None:
    draw = Random(seed)
    async with kind(url) as saver:
        graphs = [graph_of(saver), graph_of(InMemorySaver())]
        for turn in range(15):
            await random_turn(draw, graphs, turn)


def outcome(call: Any, **arguments: Any) -> Any:
    """What a call returns, or the kind of error that it raises."""
    try:
        return call(**arguments)
    except TranscriptConflictError:
        return "conflict"
    except ValueError:
        return "wrong"


class Put(NamedTuple):
    """A checkpoint whose channel "c" is a transcript."""

    id: str
    parent: str
    write: Any
    version: int
    is_new: bool

    def do(self, saver: Any, **config: Any) -> Any:
        names = {"thread_id": "t", "checkpoint_ns": "", "checkpoint_id": self.parent}
        checkpoint = {
            **empty_checkpoint(),
            "id": self.id,
            "channel_versions": {"c": self.version},
            "ts": "now",
        }
        checkpoint["channel_values"] = {"c": self.write}
        new_versions = {"c": self.version} if self.is_new else {}
        return saver.put({"configurable": names, **config}, checkpoint, {}, new_versions)

    @property
    def pointer(self) -> _TranscriptRef:
        return _TranscriptRef(self.write.transcript_id, self.write.head)


def random_put(draw: Random, number: int, stored: list[Put]) -> Put:
    """A checkpoint that follows LangGraph's rules more often than not."""
    parent = draw.choice([None, *stored[-3:], *stored[-3:], *stored])
    names = ["a", "b", "c", f"new {number}"]
    name, head = parent.pointer if parent else (draw.choice(names), 0)
    new_id = str(uuid6(clock_seq=number))
    if parent and draw.random() < 0.15:
        pointer = draw.choice([parent.pointer, parent.pointer, _TranscriptRef(name, draw.randint(0, 9))])
        return Put(new_id, parent.id, pointer, parent.version, False)
    base = head if draw.random() < 0.9 else draw.randint(0, 4)
    fork: tuple[Any, Any] = (None, None)
    if parent and draw.random() < 0.4:
        base = draw.randint(0, head) if draw.random() < 0.9 else head + 1
        name, fork = draw.choice([*names, names[-1]]), (name, base)
    first = base + (1 if draw.random() < 0.95 else 2)
    positions = range(first, first + draw.randint(0, 3))
    entries = [_TranscriptEntry(each, draw.choice("xy"), f"{number} in {name} " * 20) for each in positions]
    write = _TranscriptWrite(name, base, base + len(entries), entries, *fork)
    return Put(new_id, parent.id if parent else "", write, number, draw.random() < 0.95)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_what_is_put_is_stored_or_refused_as_in_memory(saver: RaftSaver, seed: int) -> None:
    draw, memory = Random(seed), InMemorySaver()
    stored: list[Put] = []
    outcomes: Counter[str] = Counter()
    for number in range(1, 120):
        put = random_put(draw, number, stored)
        if stored and draw.random() < 0.15:
            again = draw.choice(stored)
            put = again if draw.random() < 0.5 else again._replace(write=put.write)
        results = [outcome(put.do, saver=each) for each in (saver, memory)]
        assert results[0] == results[1], put
        outcomes[results[0] if isinstance(results[0], str) else "stored"] += 1
        parent = next((each for each in stored if each.id == put.parent), None)
        carries_on = put.is_new or (parent is not None and parent.pointer == put.pointer)
        if not isinstance(results[0], str) and carries_on and put.id not in {each.id for each in stored}:
            stored.append(put)
        if stored:
            pointer = draw.choice(stored).pointer
            pointer = pointer._replace(head=max(0, pointer.head + draw.choice([0, 0, 1, -1])))
            read = [outcome(each.get_transcript, config=thread(), ref=pointer) for each in (saver, memory)]
            assert read[0] == read[1], pointer
    assert min(outcomes[each] for each in ("stored", "wrong", "conflict")) > 3, outcomes


@pytest.mark.gate
def test_each_message_is_stored_once_and_goes_where_its_thread_goes(saver: RaftSaver) -> None:
    graph = graph_of(saver)
    for turn in range(6):
        said = {"said": [HumanMessage(f"{turn} " * 50, id=str(turn))]}
        graph.invoke(said, thread() | {"metadata": {"run_id": f"run {turn}"}})
    before = graph.get_state(thread()).values
    assert rows_of(saver, "t") == {"c": 18, "head": 1, "p": 12, "run": 6, "t": 12, "w": 12}
    saver.copy_thread("t", "copy")
    graph.update_state(thread(), {"said": [HumanMessage("changed", id="3")]})
    changed = graph.get_state(thread()).values
    saver.prune(["t"])
    assert graph.get_state(thread()).values == changed
    assert rows_of(saver, "t")["t"] == 7
    saver.delete_thread("t")
    assert not rows_of(saver, "t")
    saver.delete_for_runs(["run 4", "run 5"])
    assert rows_of(saver, "copy")["t"] == 8
    assert graph.get_state(thread("copy")).values == {"said": before["said"][:8]}
    assert len(graph.invoke({"said": [HumanMessage("on")]}, thread("copy"))["said"]) == 10


@pytest.mark.gate
def test_threads_are_copied_from_another_saver_with_their_transcripts(saver: RaftSaver) -> None:
    memory = InMemorySaver()
    graph = graph_of(memory)
    for turn in range(4):
        graph.invoke({"said": [HumanMessage(f"{turn}", id=str(turn))]}, thread())
    earlier = [state.config for state in graph.get_state_history(thread())][5]
    graph.invoke({"said": [HumanMessage("a fork", id="fork")]}, earlier)
    graph.update_state(thread(), {"said": [RemoveMessage("0")]})
    graph.invoke({"said": [HumanMessage("on", id="on")]}, thread())
    assert copy_threads(memory, saver) == copy_threads(memory, saver) == 1
    histories = [list(graph_of(each).get_state_history(thread())) for each in (saver, memory)]
    assert [state.values for state in histories[0]] == [state.values for state in histories[1]]
    results = [
        graph_of(each).invoke({"said": [HumanMessage("!", id="!")]}, thread()) for each in (saver, memory)
    ]
    assert results[0] == results[1]


@pytest.mark.gate
def test_of_two_workers_on_a_transcript_one_is_refused_and_nothing_vanishes(saver: RaftSaver) -> None:
    graph_of(saver).invoke({"said": [HumanMessage("hi", id="1")]}, thread())

    def is_overtaken(state: State) -> dict[str, Any]:
        graph_of(saver).invoke({"said": [HumanMessage("fast", id="3")]}, thread())
        return {"said": [AIMessage("too slow", id="4")]}

    with ThreadPoolExecutor() as pool:  # a run within a node would be one of a subgraph
        slow = graph_of(saver, lambda state: pool.submit(is_overtaken, state).result())
        with pytest.raises(raftstate.ConflictError, match="another worker has gone on with thread 't'"):
            slow.invoke({"said": [HumanMessage("slow", id="2")]}, thread(), durability="sync")
    said = [message.content for message in graph_of(saver).get_state(thread()).values["said"]]
    assert said == ["hi", "1 heard", "slow", "fast", "4 heard"]


def test_a_worker_whose_thread_was_deleted_is_told_so(store: raftstate.Client) -> None:
    first = Put(str(uuid6()), "", _TranscriptWrite("a", 0, 1, [_TranscriptEntry(1, "x", "one")]), 1, True)
    then = Put(
        str(uuid6()), first.id, _TranscriptWrite("a", 1, 2, [_TranscriptEntry(2, "y", "two")]), 2, True
    )
    first.do(RaftSaver(store))
    RaftSaver(store).delete_thread("t")
    with pytest.raises(raftstate.ConflictError, match="thread 't' was deleted"):
        # The config of a run has all these.
        then.do(RaftSaver(store), callbacks=None, metadata={}, recursion_limit=9, tags=[])
    with pytest.raises(raftstate.InvalidArgumentError, match="new entries must follow number 0, got base 1"):
        then.do(RaftSaver(store))


@pytest.mark.gate
def test_encrypted_messages_can_be_read(store: raftstate.Client) -> None:
    saver = RaftSaver(store, serde=EncryptedSerializer(Masked()))
    graph = graph_of(saver)
    for turn in range(3):
        graph.invoke({"said": [HumanMessage("a secret " * 20, id=str(turn))]}, thread())
    assert len(graph.get_state(thread()).values["said"]) == 6
    assert not [row for row in store.scan(prefix="") if b"secret" in row.value]
