"""How many commits and reads a turn takes, and that sharing them loses nothing."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Sequence
from itertools import chain
from typing import Annotated, Any

import pytest

import raftstate

pytest.importorskip("langgraph.graph", reason="pip install '.[langgraph]'")

from langgraph.channels.delta import DeltaChannel
from langgraph.checkpoint.base import empty_checkpoint
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import Command, interrupt
from typing_extensions import TypedDict

from raftstate.integrations._shared.retry import RetryingStore
from raftstate.integrations.langgraph import AsyncRaftSaver, RaftSaver, task_writes
from tests.integrations.langgraph.graphs import State, graph_of

RUN = {"callbacks": None, "metadata": {}, "recursion_limit": 9, "tags": []}


class Calls:
    """Counts the commits of savers, and their rounds of reads: reads that overlap are one round."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.commits = self.rounds = self._open = 0
        commit, read = RetryingStore._commit, RetryingStore.read

        async def counted_commit(*arguments: Any) -> Any:
            self.commits += 1
            return await commit(*arguments)

        async def counted_read(store: RetryingStore, call: Any, *arguments: Any, **named: Any) -> Any:
            if not arguments:  # the phase of the keys, which is in memory
                return await read(store, call, **named)
            self.rounds += not self._open
            self._open += 1
            try:
                for _ in range(5):  # an embedded node may answer before the next read has begun
                    await asyncio.sleep(0)
                return await read(store, call, *arguments, **named)
            finally:
                self._open -= 1

        monkeypatch.setattr(RetryingStore, "_commit", counted_commit)
        monkeypatch.setattr(RetryingStore, "read", counted_read)

    def take(self) -> tuple[int, int]:
        counts, self.commits, self.rounds = (self.commits, self.rounds), 0, 0
        return counts


@pytest.fixture
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Writes wait for their checkpoint however slow the machine is. A test hangs if they wait in vain."""
    monkeypatch.setattr(task_writes, "WAIT_S", 3_600)


@pytest.fixture
def config(request: pytest.FixtureRequest) -> dict[str, Any]:
    return {"configurable": {"thread_id": request.node.name[-100:]}}


@pytest.fixture
def saver(async_store: raftstate.AsyncClient) -> AsyncRaftSaver:
    return AsyncRaftSaver(async_store)


async def history_of(saver: Any, config: dict[str, Any]) -> list[Any]:
    """Return the step of each checkpoint, and the channels that tasks wrote after it."""
    found = [each async for each in saver.alist(config)]
    return sorted(
        (each.metadata["step"], sorted(write[1] for write in each.pending_writes)) for each in found
    )


@pytest.mark.gate
@pytest.mark.usefixtures("patient")
@pytest.mark.parametrize("durability", ["sync", "async"])
async def test_a_turn_takes_three_commits_and_one_round_of_reads(
    async_store: raftstate.AsyncClient, config: Any, durability: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def answer(state: MessagesState) -> Any:
        return {"messages": [("ai", "answer " * 30)]}

    builder = StateGraph(MessagesState).add_node(answer).add_edge(START, "answer")
    calls, ours, theirs = Calls(monkeypatch), AsyncRaftSaver(async_store), InMemorySaver()
    counts = []
    for _ in range(3):
        for each in (ours, theirs):
            await builder.compile(each).ainvoke({"messages": ["ask " * 30]}, config, durability=durability)
        counts.append(calls.take())
    assert counts[1:] == [(3, 1), (3, 1)]
    assert await history_of(AsyncRaftSaver(async_store), config) == await history_of(theirs, config)


@pytest.mark.usefixtures("patient")
@pytest.mark.parametrize("durability", ["sync", "async"])
def test_a_turn_on_threads_takes_the_same(
    store: raftstate.Client, config: Any, durability: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = Calls(monkeypatch)
    graph, counts = graph_of(RaftSaver(store)), []
    # LangGraph's threads race, and now and then a checkpoint comes before the writes that have led to it.
    while (3, 1) not in counts and len(counts) < 30:
        graph.invoke({"said": ["hi"]}, config, durability=durability)
        counts.append(calls.take())
    assert (3, 1) in counts


class Deltas(TypedDict):
    said: Annotated[list[str], DeltaChannel(lambda said, writes: [*said, *chain(*writes)])]


def builder_of(kind: str) -> Any:
    def say(state: Any) -> Any:
        return {"said": [interrupt("?") if kind == "interrupt" else "said"]}

    inner = StateGraph(State).add_node(say).add_edge(START, "say").compile()
    builder = StateGraph(Deltas if kind == "deltas" else State)
    for name in "ab" if kind == "parallel" else "a":
        builder.add_node(name, inner if kind == "subgraph" else say, input_schema=builder.state_schema)
        builder.add_edge(START, name)
    return builder


@pytest.mark.usefixtures("patient")
@pytest.mark.gate
@pytest.mark.parametrize("durability", ["sync", "async", "exit"])
@pytest.mark.parametrize("kind", ["parallel", "subgraph", "deltas", "interrupt", "one at a time"])
async def test_no_writes_wait_in_vain_and_all_are_stored(
    saver: AsyncRaftSaver, config: Any, kind: str, durability: str
) -> None:
    config |= {"max_concurrency": 1} if kind == "one at a time" else {}
    results = []
    for each in (saver, InMemorySaver()):
        graph = builder_of(kind).compile(each)
        for given in ({"said": ["hi"]}, Command(resume="yes") if kind == "interrupt" else {"said": ["more"]}):
            state = await graph.ainvoke(given, config, durability=durability)
        results.append((state, await history_of(each, config)))
    assert results[0] == results[1]


async def begin(saver: AsyncRaftSaver, config: Any) -> dict[str, Any]:
    """Store the first checkpoint of a run, and return the config of its tasks."""
    return RUN | await saver.aput(RUN | config, empty_checkpoint(), {}, {})


async def writes_of(saver: AsyncRaftSaver, config: Any) -> Sequence[Any]:
    return (await saver.aget_tuple({"configurable": config["configurable"]})).pending_writes


async def waiting_writes(saver: AsyncRaftSaver, config: Any) -> asyncio.Task[None]:
    task = asyncio.create_task(saver.aput_writes(config, [("said", "done")], "task"))
    assert await writes_of(saver, config) == []
    assert not task.done()
    return task


async def test_writes_that_no_checkpoint_follows_are_stored_alone(saver: AsyncRaftSaver, config: Any) -> None:
    first = await begin(saver, config)
    await saver.aput_writes(first, [("said", "done")], "task")
    assert await writes_of(saver, first) == [("task", "said", "done")]


@pytest.mark.usefixtures("patient")
@pytest.mark.parametrize("end", ["stored", "cancelled", "refused"])
async def test_waiting_writes_are_stored_when_their_call_returns_however_the_checkpoint_ends(
    saver: AsyncRaftSaver, async_store: raftstate.AsyncClient, config: Any, end: str
) -> None:
    first = await begin(saver, config)
    writing = await waiting_writes(saver, first)
    if end == "refused":
        await AsyncRaftSaver(async_store).aput(first, empty_checkpoint(), {}, {})
    putting = asyncio.create_task(saver.aput(first, empty_checkpoint(), {}, {}))
    if end == "cancelled":
        await asyncio.sleep(0)
        putting.cancel()
    await writing
    assert await writes_of(saver, first) == [("task", "said", "done")]
    [outcome] = await asyncio.gather(putting, return_exceptions=True)
    kinds = {"stored": dict, "cancelled": asyncio.CancelledError, "refused": raftstate.ConflictError}
    assert isinstance(outcome, kinds[end])


@pytest.mark.usefixtures("patient")
async def test_waiting_writes_do_not_replace_the_result_of_another_worker(
    saver: AsyncRaftSaver, async_store: raftstate.AsyncClient, config: Any
) -> None:
    first = await begin(saver, config)
    writing = await waiting_writes(saver, first)
    outside = {"configurable": first["configurable"]}
    await AsyncRaftSaver(async_store).aput_writes(outside, [("said", "earlier")], "task")
    await asyncio.gather(saver.aput(first, empty_checkpoint(), {}, {}), writing)
    assert await writes_of(saver, first) == [("task", "said", "earlier")]


async def test_the_checkpoint_in_memory_is_not_used_for_another_one_with_its_id(
    saver: AsyncRaftSaver, async_store: raftstate.AsyncClient, config: Any
) -> None:
    other, checkpoint = AsyncRaftSaver(async_store), empty_checkpoint()
    await saver.aput(config, checkpoint | {"channel_values": {"said": "old"}}, {}, {})
    await other.adelete_thread(config["configurable"]["thread_id"])
    await other.aput(config, checkpoint | {"channel_values": {"said": "new"}}, {}, {})
    assert (await saver.aget_tuple(config)).checkpoint["channel_values"] == {"said": "new"}


async def test_a_large_state_is_encoded_on_a_thread_as_it_was_at_the_call(
    async_store: raftstate.AsyncClient, config: Any
) -> None:
    threads, may_go_on = set(), threading.Event()

    class Watched(JsonPlusSerializer):
        def dumps_typed(self, obj: Any) -> Any:
            threads.add(threading.current_thread())
            assert may_go_on.wait(30)
            return super().dumps_typed(obj)

    saver, said = AsyncRaftSaver(async_store, serde=Watched()), [{"n": n} for n in range(200)]
    checkpoint = empty_checkpoint() | {"channel_values": {"said": said}}
    putting = asyncio.create_task(saver.aput(config, checkpoint, {}, {}))
    await asyncio.sleep(0)
    said.clear()
    may_go_on.set()
    await putting
    assert threading.current_thread() not in threads
    assert len((await saver.aget_tuple(config)).checkpoint["channel_values"]["said"]) == 200
