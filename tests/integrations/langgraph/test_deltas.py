"""LangGraph's DeltaChannel, whose value is made of what tasks wrote.

Nodes say the same to an ordinary channel, too. So whatever a thread goes through, both must have the same
value at each checkpoint.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from random import Random
from threading import Barrier, Event
from time import sleep
from typing import Any

import pytest

import raftstate
from tests.support.waiting import until

pytest.importorskip("langgraph.channels.delta", reason="this LangGraph has no DeltaChannel")

from langgraph.checkpoint.base import BaseCheckpointSaver, empty_checkpoint
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.errors import EmptyInputError

from raftstate.integrations.langgraph import RaftSaver
from raftstate.integrations.langgraph.rows import namespace_of
from tests.integrations.langgraph.delta_graphs import State, graph_of, says
from tests.integrations.langgraph.graphs import Masked


def thread(name: str = "t") -> dict[str, Any]:
    return {"configurable": {"thread_id": name}}


def what_was_said(saver: RaftSaver) -> list[str]:
    """What the newest checkpoint has, after a look at all."""
    values = [state.values for state in graph_of(saver).get_state_history(thread())]
    assert [each.get("said", []) for each in values] == [each.get("plain", []) for each in values]
    return values[0]["said"]


@pytest.fixture
def saver(store: raftstate.Client) -> RaftSaver:
    return RaftSaver(store)


@pytest.mark.gate
@pytest.mark.parametrize("durability", ["sync", "exit"])
@pytest.mark.parametrize("before", [["hi", "1 heard"], []], ids=["a thread", "a new thread"])
def test_what_a_refused_worker_says_late_is_not_heard(
    saver: RaftSaver, durability: str, before: list[str]
) -> None:
    if before:
        graph_of(saver).invoke(says("hi"), thread())

    def is_overtaken(state: State) -> dict[str, list[str]]:
        graph_of(saver).invoke(says("fast"), thread(), durability=durability)
        return says("too slow")

    with ThreadPoolExecutor() as pool:  # a run within a node would be one of a subgraph
        slow = graph_of(saver, answer=lambda state: pool.submit(is_overtaken, state).result())
        with pytest.raises(raftstate.ConflictError, match="another worker has gone on with thread 't'"):
            slow.invoke(says("slow"), thread(), durability=durability)
    said = what_was_said(saver)
    assert said[-2:] == ["fast", f"{len(said) - 1} heard"]
    assert said[: len(before)] == before


@pytest.mark.gate
@pytest.mark.parametrize("durability", ["sync", "exit"])
def test_an_update_during_a_run_stays_and_the_run_is_refused(saver: RaftSaver, durability: str) -> None:
    graph_of(saver).invoke(says("hi"), thread())

    def edits(state: State) -> dict[str, list[str]]:
        graph_of(saver).update_state(thread(), says("edit"), as_node="answer")
        return says("too slow")

    with pytest.raises(raftstate.ConflictError, match="another worker has gone on with thread 't'"):
        graph_of(saver, answer=edits).invoke(says("slow"), thread(), durability=durability)
    assert what_was_said(saver)[-1] == "edit"


@pytest.mark.parametrize(
    "metadata",
    [{"counters_since_delta_snapshot": {"said": [1, 1]}}, {"source": "update", "step": 0}, {"step": -2}],
    ids=["without a row of its worker", "made by update_state", "made for what follows"],
)
def test_what_two_runs_write_after_one_checkpoint_is_not_mixed(
    saver: RaftSaver, metadata: dict[str, Any]
) -> None:
    saver.put(thread(), empty_checkpoint(), metadata, {})
    saver.client.delete(namespace_of("t", "").worker_key())  # a stored thread may lack this row
    # LangGraph completes the config of a run.
    run = {"callbacks": None, "metadata": {}, "recursion_limit": 9, "tags": []}
    first, second = (saver.get_tuple(thread() | run).config | run for _ in range(2))
    saver.put_writes(first, [("said", ["first"])], "task 1")
    with pytest.raises(raftstate.ConflictError, match="it has stored something since this run began"):
        saver.put_writes(second, [("said", ["second"])], "task 2")
    saver.put_writes(first, [("said", ["first again"])], "task 3")
    written = [value for _, _, value in saver.get_tuple(thread()).pending_writes]
    assert written == [["first"], ["first again"]]


def test_checkpoints_that_name_themselves_as_their_parents_are_refused(saver: RaftSaver) -> None:
    source = InMemorySaver()
    graph_of(source).invoke(says("hi"), thread())
    for each in reversed(list(source.list(thread()))):  # a copy should give the config of the parent
        saver.put(each.config, each.checkpoint, each.metadata, each.checkpoint["channel_versions"])
    with pytest.raises(raftstate.DataLossError, match="copy it again with copy_threads"):
        graph_of(saver).get_state(thread())


def put_a_history(saver: RaftSaver, draw: Random, count: int) -> list[dict[str, Any]]:
    """Store checkpoints, some of which are forks, and return their configs."""
    configs: list[dict[str, Any]] = []
    for _ in range(count):
        parent = draw.choice(configs) if configs and draw.random() < 0.1 else (configs or [thread()])[-1]
        checkpoint = {**empty_checkpoint(), "channel_versions": {"a": 1, "b": 1}}
        checkpoint["channel_values"] = {name: [name * 90] for name in "abc" if draw.random() < 0.05}
        configs.append(saver.put(parent, checkpoint, {}, {}))
        for task in range(draw.randrange(3)):
            writes = [(draw.choice("abc"), [f"{draw.random()}" * draw.choice([1, 9])]) for _ in range(2)]
            saver.put_writes(configs[-1], writes, f"task {draw.random()}", str(draw.choice([task, ""])))
    return configs


@pytest.mark.gate
@pytest.mark.parametrize("serde", [None, EncryptedSerializer(Masked())], ids=["plain", "encrypted"])
def test_a_history_is_the_one_that_langgraph_finds_step_by_step(store: raftstate.Client, serde: Any) -> None:
    saver, draw = RaftSaver(store, serde=serde), Random(1)
    for config in [thread(), *put_a_history(saver, draw, 40)[::5], thread("unknown")]:
        asked = {"config": config, "channels": ["a", "b"]}
        expected = BaseCheckpointSaver.get_delta_channel_history(saver, **asked)
        assert saver.get_delta_channel_history(**asked) == expected


@pytest.mark.gate
def test_a_long_history_takes_few_requests(saver: RaftSaver, monkeypatch: pytest.MonkeyPatch) -> None:
    put_a_history(saver, Random(1), 40)
    store, requests = saver.client._async, []
    for name in ("get", "range"):
        call = getattr(store, name)
        monkeypatch.setattr(store, name, lambda *a, call=call, **b: requests.append(a) or call(*a, **b))
    assert saver.get_delta_channel_history(config=thread(), channels=["never whole"])
    assert len(requests) < 9


def test_the_history_of_a_thread_that_is_deleted_meanwhile_is_empty(
    saver: RaftSaver, monkeypatch: pytest.MonkeyPatch
) -> None:
    put_a_history(saver, Random(1), 9)
    saver = RaftSaver(saver.client)  # one that remembers nothing
    writes = saver._threads.writes

    async def are_read_before(*arguments: Any) -> Any:
        found = await writes(*arguments)
        await saver.client._async.delete("", prefix=True)
        return found

    monkeypatch.setattr(saver._threads, "writes", are_read_before)
    assert saver.get_delta_channel_history(config=thread(), channels=["a"]) == {"a": {"writes": []}}


def outcome(call: Callable[..., Any], *arguments: Any, **named: Any) -> str:
    try:
        call(*arguments, **named)
    except (raftstate.ConflictError, EmptyInputError, ConnectionError) as error:
        return type(error).__name__
    return "done"


@pytest.mark.gate
def test_of_two_workers_that_resume_a_step_one_is_refused_and_the_other_ones_words_stay(
    saver: RaftSaver,
) -> None:
    def is_killed(state: State) -> None:
        raise ConnectionError

    assert outcome(graph_of(saver, a=is_killed, b=is_killed).invoke, says("hi"), thread()) != "done"
    have_begun, is_over = Barrier(3), Event()

    def is_first(state: State) -> dict[str, list[str]]:
        have_begun.wait()
        return says("first a")

    def is_last(state: State) -> dict[str, list[str]]:
        is_over.wait()
        return says("first b")

    def is_second(state: State) -> dict[str, list[str]]:
        have_begun.wait()
        until(lambda: any(channel == "said" for _, channel, _ in saver.get_tuple(thread()).pending_writes))
        return says("second")

    with ThreadPoolExecutor() as pool:
        first = pool.submit(outcome, graph_of(saver, a=is_first, b=is_last).invoke, None, thread())
        second = outcome(graph_of(saver, a=is_second, b=is_second).invoke, None, thread())
        is_over.set()
    assert what_was_said(saver) == ["hi", "first a", "first b"]
    assert (first.result(), second) == ("done", "ConflictError")


def work(saver: RaftSaver, worker: int, seed: int) -> Counter[str]:
    """Do random things with a thread, and return what came of them."""
    draw = Random(f"{seed} {worker}")

    def answers(state: State) -> dict[str, list[str]]:
        sleep(draw.random() / 20)
        if draw.random() < 0.1:
            raise ConnectionError("killed")
        return says(f"answer {draw.random()}")

    graph, outcomes = graph_of(saver, a=answers, b=answers), Counter[str]()
    for turn in range(8):
        new = says(f"{worker}.{turn}")
        if draw.random() < 0.2:
            outcomes[outcome(graph.update_state, thread(), new, as_node="a")] += 1
            continue
        history = list(graph.get_state_history(thread())) if draw.random() < 0.1 else []
        config = draw.choice(history).config if history else thread()
        durability = draw.choice(["sync", "async", "exit"])
        outcomes[outcome(graph.invoke, draw.choice([new, None]), config, durability=durability)] += 1
    return outcomes


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_whatever_some_workers_do_at_once_both_channels_have_the_same(saver: RaftSaver, seed: int) -> None:
    with ThreadPoolExecutor() as pool:
        outcomes = sum(pool.map(lambda worker: work(saver, worker, seed), range(3)), Counter[str]())
    assert {"done", "ConflictError"} <= outcomes.keys()
    what_was_said(saver)


@pytest.mark.gate
@pytest.mark.parametrize("turns", [1, 2, 3, 4])
def test_a_prune_keeps_what_delta_channels_are_made_of(saver: RaftSaver, turns: int) -> None:
    graph = graph_of(saver)
    for turn in range(turns):
        graph.invoke(says(str(turn)), thread())
    said = [text for turn in range(turns) for text in (str(turn), f"{2 * turn + 1} heard")]
    saver.prune(["t"])
    assert what_was_said(saver) == said
    assert graph.invoke(says("on"), thread())["said"] == [*said, "on", f"{2 * turns + 1} heard"]


@pytest.mark.gate
def test_a_copy_goes_on_by_itself(saver: RaftSaver) -> None:
    graph = graph_of(saver)
    for text in ("a", "b"):
        graph.invoke(says(text), thread("original"))
    saver.copy_thread("original", "t")
    graph.invoke(says("other"), thread("original"))
    saver.delete_thread("original")
    graph.invoke(says("c"), thread(), durability="exit")
    assert what_was_said(saver) == ["a", "1 heard", "b", "3 heard", "c", "5 heard"]


@pytest.mark.gate
def test_a_run_that_delta_channels_need_is_not_deleted(saver: RaftSaver) -> None:
    graph = graph_of(saver)
    for run in ("one", "two"):
        graph.invoke(says(run), thread() | {"metadata": {"run_id": run}})
    with pytest.raises(raftstate.FailedPreconditionError, match="later checkpoints have delta channels"):
        saver.delete_for_runs(["one"])
    assert what_was_said(saver) == ["one", "1 heard", "two", "3 heard"]
    saver.delete_for_runs(["two"])
    assert what_was_said(saver) == ["one", "1 heard"]
