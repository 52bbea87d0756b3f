"""LangGraph's checkpoints. Its own suite is run by `make test-all PART=integrations`."""

from __future__ import annotations

import asyncio
from base64 import b85decode
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any

import pytest

import raftstate

pytest.importorskip("langgraph.graph", reason="pip install '.[langgraph]'")

from langchain_core.messages import AIMessage, HumanMessage
from langgraph.checkpoint.base import empty_checkpoint
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import Command, interrupt

from raftstate.integrations.langgraph import AsyncRaftSaver, RaftSaver, copy_threads
from raftstate.models.base.tuples import unpack
from tests.integrations.langgraph.graphs import Masked, State, graph_of, thread


@pytest.fixture
def saver(store: raftstate.Client) -> RaftSaver:
    return RaftSaver(store)


def test_a_thread_goes_on_in_another_process(url: str) -> None:
    with RaftSaver(url) as saver:
        graph_of(saver).invoke({"said": ["hi"]}, thread())
    with RaftSaver.from_conn_string(url) as saver:
        saver.setup()
        graph_of(saver).invoke({"said": ["more"]}, thread())
        assert graph_of(saver).get_state(thread()).values["said"] == ["hi", "1 heard", "more", "3 heard"]


@pytest.mark.gate
async def test_one_saver_serves_sync_and_async_runs_and_the_async_one_has_the_same_threads(
    url: str,
) -> None:
    with RaftSaver(url) as saver:
        await asyncio.to_thread(graph_of(saver).invoke, {"said": ["a"]}, thread("both"))
        await graph_of(saver).ainvoke({"said": ["b"]}, thread("both"))
    async with AsyncRaftSaver(url) as saver:
        assert await graph_of(saver).ainvoke({"said": ["c"]}, thread("both")) == {
            "said": ["a", "1 heard", "b", "3 heard", "c", "5 heard"]
        }


async def test_the_async_saver_is_set_up_like_others_and_says_which_one_serves_sync_calls(url: str) -> None:
    async with AsyncRaftSaver.from_conn_string(url) as saver:
        await saver.setup()
        with pytest.raises(NotImplementedError, match="for invoke and get_state, take RaftSaver"):
            graph_of(saver).invoke({"said": ["hi"]}, thread())


@pytest.mark.gate
@pytest.mark.parametrize("durability", ["sync", "exit"])
@pytest.mark.parametrize("before", [["hi", "1 heard"], []], ids=["a thread", "a new thread"])
def test_of_two_workers_on_a_thread_one_is_refused_and_the_other_ones_work_stays(
    saver: RaftSaver, durability: str, before: list[str]
) -> None:
    if before:
        graph_of(saver).invoke({"said": ["hi"]}, thread())

    def is_overtaken(state: State) -> dict[str, list[str]]:
        graph_of(saver).invoke({"said": ["fast"]}, thread(), durability=durability)
        return {"said": ["to slow"]}

    with ThreadPoolExecutor() as pool:  # a run within a node would be one of a subgraph
        slow = graph_of(saver, lambda state: pool.submit(is_overtaken, state).result())
        with pytest.raises(raftstate.ConflictError, match="another worker has gone on with thread 't'"):
            slow.invoke({"said": ["slow"]}, thread(), durability=durability)
    said = graph_of(saver).get_state(thread()).values["said"]
    assert said[-2:] == ["fast", f"{len(said) - 1} heard"]
    assert said[: len(before)] == before


def test_a_thread_that_is_deleted_while_a_run_works_on_it_stays_deleted(saver: RaftSaver) -> None:
    def is_deleted(state: State) -> dict[str, list[str]]:
        saver.delete_thread("t")
        return {"said": ["too late"]}

    with pytest.raises(raftstate.ConflictError, match="thread 't' was deleted"):
        graph_of(saver, is_deleted).invoke({"said": ["hi"]}, thread(), durability="sync")
    assert list(saver.list(thread())) == []
    assert rows_of(saver, "t") == []
    assert graph_of(saver).invoke({"said": ["anew"]}, thread()) == {"said": ["anew", "1 heard"]}


def test_a_subgraph_of_a_run_whose_thread_was_deleted_leaves_nothing(saver: RaftSaver) -> None:
    run = {"callbacks": None, "metadata": {"run_id": "run"}, "recursion_limit": 9, "tags": []}
    before = saver.put(thread(), empty_checkpoint(), {}, {})
    outer = empty_checkpoint()
    names = {"thread_id": "t", "checkpoint_ns": "inner", "checkpoint_map": {"": outer["id"]}}
    saver.delete_thread("t")
    # LangGraph stores a checkpoint while the subgraphs after it run already.
    after = saver.put({"configurable": names} | run, empty_checkpoint(), {}, {})
    saver.put_writes({"configurable": names | after["configurable"]}, [("c", "x" * 99)], "task", "path")
    with pytest.raises(raftstate.ConflictError, match="thread 't' was deleted"):
        saver.put(before | run, outer, {}, {})
    with pytest.raises(raftstate.ConflictError, match="thread 't' was deleted"):
        saver.put({"configurable": names} | run, empty_checkpoint(), {}, {})
    assert {unpack(row.key)[0] for row in saver.client.scan(prefix="")} == {"langgraph-ended"}


def test_a_run_can_begin_at_an_earlier_checkpoint(saver: RaftSaver) -> None:
    graph = graph_of(saver)
    graph.invoke({"said": ["a"]}, thread())
    first = graph.get_state(thread()).config
    graph.invoke({"said": ["b"]}, thread())
    assert graph.invoke({"said": ["c"]}, first) == {"said": ["a", "1 heard", "c", "3 heard"]}
    assert graph.get_state(thread()).values == {"said": ["a", "1 heard", "c", "3 heard"]}
    graph.update_state(first, {"said": ["d"]})
    assert graph.get_state(thread()).values == {"said": ["a", "1 heard", "d"]}


def test_a_state_names_only_its_checkpoint_also_if_the_graph_is_bound_to_a_config(saver: RaftSaver) -> None:
    graph = graph_of(saver).with_config(recursion_limit=50, metadata={"a": "b"})
    graph.invoke({"said": ["a"]}, thread())
    state = graph.get_state(thread())
    assert state.config["configurable"].keys() == {"thread_id", "checkpoint_ns", "checkpoint_id"}
    assert graph.get_state(thread()) == state


def test_a_copy_of_a_waiting_thread_goes_on_after_the_first_one_was_deleted(saver: RaftSaver) -> None:
    graph = graph_of(saver, lambda state: {"said": [interrupt("Shall I?")]})
    graph.invoke({"said": ["hi"]}, thread("a"))
    saver.copy_thread("a", "b")
    saver.delete_thread("a")
    assert graph.invoke(Command(resume="yes"), thread("b"))["said"] == ["hi", "yes"]


def test_pending_writes_come_in_the_order_in_which_a_graph_applies_them(saver: RaftSaver) -> None:
    config = saver.put(thread(), empty_checkpoint(), {}, {})
    saver.put_writes(config, [("c", number) for number in range(12)], "task b", "path 1")
    saver.put_writes(config, [("c", "last")], "task a", "path 2")
    saver.put_writes(config, [("c", "not stored: it is there")], "task b", "path 1")
    found = saver.get_tuple(thread())
    assert found.pending_writes == [("task b", "c", number) for number in range(12)] + [
        ("task a", "c", "last")
    ]


def test_the_results_of_two_workers_for_one_task_are_not_mixed(saver: RaftSaver) -> None:
    config = saver.put(thread(), empty_checkpoint(), {}, {})
    saver.put_writes(config, [("said", "first")], "task")
    saver.put_writes(config, [("said", "second"), ("branch:to:tools", None)], "task")
    assert saver.get_tuple(thread()).pending_writes == [("task", "said", "first")]


def test_a_copy_with_another_allowlist_has_the_same_threads(store: raftstate.Client) -> None:
    saver = RaftSaver(store, serde=JsonPlusSerializer(allowed_msgpack_modules=[("its", "Own")]))
    copy = saver.with_allowlist([("somewhere", "Something")])
    assert copy is not saver
    graph_of(copy).invoke({"said": ["a"]}, thread())
    assert graph_of(saver).get_state(thread()).values == {"said": ["a", "1 heard"]}


def test_a_run_goes_on_when_the_nodes_were_silent(saver: RaftSaver, silence: Callable[[], None]) -> None:
    silence()
    assert graph_of(saver).invoke({"said": ["hi"]}, thread()) == {"said": ["hi", "1 heard"]}
    assert graph_of(saver).get_state(thread()).values == {"said": ["hi", "1 heard"]}


def rows_of(saver: RaftSaver, name: str) -> list[raftstate.KeyValue]:
    return list(saver.client.scan(prefix=b"\x07graph\x00\x07" + name.encode() + b"\x00"))


@pytest.mark.slow
def test_two_hundred_turns_of_short_messages_take_about_twice_what_the_last_state_takes(
    saver: RaftSaver,
) -> None:
    words = Path(raftstate.__file__).with_name("errors.py").read_text().split()
    draw = Random(1)

    def text(kind: Any) -> dict[str, Any]:
        return {"messages": [kind(" ".join(draw.choices(words, k=9))[: draw.randint(20, 60)])]}

    builder = StateGraph(MessagesState).add_node("answer", lambda state: text(AIMessage))
    graph = builder.add_edge(START, "answer").compile(saver)
    for _ in range(200):
        graph.invoke(text(HumanMessage), thread())
    values = graph.get_state(thread()).values
    assert len(values["messages"]) == 400
    stored_bytes = sum(len(row.key) + len(row.value) for row in rows_of(saver, "t"))
    assert stored_bytes <= 2.25 * len(saver.serde.dumps_typed(values)[1])


def test_what_a_task_wrote_before_its_checkpoint_was_stored_is_stored_with_it_or_not_at_all(
    saver: RaftSaver,
) -> None:
    checkpoint = empty_checkpoint()
    config = {"configurable": {**thread()["configurable"], "checkpoint_id": checkpoint["id"]}}
    saver.put_writes(config, [("c", 1)], "task", "path")
    assert rows_of(saver, "t") == []
    saver.put(thread(), checkpoint, {}, {})
    assert saver.get_tuple(thread()).pending_writes == [("task", "c", 1)]


@pytest.mark.gate
def test_nothing_tells_the_runs_of_a_deleted_thread(saver: RaftSaver) -> None:
    for name in ("a", "b"):
        for run in ("one", "two"):
            graph_of(saver).invoke({"said": ["hi"]}, thread(name) | {"metadata": {"run_id": run}})
    saver.copy_thread("a", "c")
    saver.delete_thread("b")
    saver.delete_for_runs(["two", "unknown"])
    for name in ("a", "c"):
        assert graph_of(saver).get_state(thread(name)).values == {"said": ["hi", "1 heard"]}
    saver.delete_thread("a")
    saver.delete_for_runs(["one"])
    left = [unpack(row.key)[0] for row in saver.client.scan(prefix=b"")]
    assert set(left) <= {"langgraph-ended"}


STORED = {
    "07677261706800077400076300070006e0f21d0fffff9fff7fffffffffffffff00": "mjS@Q0CvO>aY2&*nj<4Ps@6K+S@*No#BU&"
    "WRRaLj1(X5AP5_0Wb_AkybJPF-|NBgzKmf2~Xkl({Wo%z|WpZ<AZ*FsesBL9)b75y?a{;Yib7f_2fUtFNWMOn=WM6Z@#0UU^q;qs-"
    "Z~&3V3;_%L`JY!}7(C`rdq)ERS?$ECT;+(l2L",
    "076772617068000774000768656164000700": "F=jAiWin<kEif=JFfBGPFfc7RFfcGJFfcGMFfcGMFfcGM",
    "076772617068000774000770000700060bfcf99f5762183ce64f7b4700": "AgiST0AvCH$EP4yXkm09X>%ZJWpH#LZFO^WAaitKc"
    "_4CSVPs)qY-KK?F#`ZDqj6rg=OfX%h5",
    "0767726170680007740007700007000668253ac845736ff92de5bc7e00": "AeRLJ0GI&BldV&4AZ>MXbRcwSX>%^2G6Mh_qp?Trs"
    "YZ0JAp",
    "07677261706800077400077700070006e0f21d0fffff9fff7fffffffffffffff00077461736b00": "AS2xX0HBirq;O$$Xpv|oI"
    "><$HZ}~0dynX=yO*+8^",
}
"""The rows of a checkpoint and of what a task wrote. Stores have such rows, so they must stay readable."""


def test_new_threads_have_versions_as_text_and_old_ones_keep_their_numbers(saver: RaftSaver) -> None:
    class Old(RaftSaver):
        def get_next_version(self, current: Any, channel: None) -> Any:
            return (current or 0) + 1

    graph_of(Old(saver.client)).invoke({"said": ["a"]}, thread("old"))
    for name, kind in (("old", int), ("new", str)):
        graph_of(saver).invoke({"said": ["b"]}, thread(name))
        for found in saver.list(thread(name)):
            versions = [found.checkpoint["channel_versions"], *found.checkpoint["versions_seen"].values()]
            assert {type(version) for each in versions for version in each.values()} <= {kind}


def test_what_is_stored_already_stays_readable(saver: RaftSaver) -> None:
    for key, value in STORED.items():
        saver.client.put(bytes.fromhex(key), b85decode(value))
    found = saver.get_tuple(thread())
    assert found.checkpoint == {
        "v": 4,
        "id": "1f0de2f0-0000-6000-8000-000000000000",
        "ts": "2025-12-21T00:00:00+00:00",
        "channel_versions": {"messages": 1},
        "versions_seen": {},
        "updated_channels": None,
        "channel_values": {"messages": [HumanMessage("What is kept must stay readable.", id="1")]},
    }
    assert found.metadata == {"step": 0}
    assert found.pending_writes == [("task", "messages", [HumanMessage("So must this.", id="2")])]


def test_an_encrypted_checkpoint_can_be_put_again(store: raftstate.Client) -> None:
    saver = RaftSaver(store, serde=EncryptedSerializer(Masked()))
    checkpoint = {**empty_checkpoint(), "channel_values": {"c": {"a", "b"}}}
    for _ in range(2):
        saver.put(thread(), checkpoint, {"step": 1}, {})
    with pytest.raises(raftstate.ConflictError, match="is stored already, with another content"):
        saver.put(thread(), {**checkpoint, "channel_values": {"c": {"a"}}}, {"step": 1}, {})


@pytest.mark.gate
def test_a_long_text_counts_as_compressed(saver: RaftSaver) -> None:
    text = "a long text " * 800_000
    assert graph_of(saver, lambda state: {"said": [text]}).invoke({"said": ["hi"]}, thread())
    assert graph_of(saver).get_state(thread()).values == {"said": ["hi", text]}
    noise = Random(1).randbytes(9 << 20)
    with pytest.raises(raftstate.InvalidArgumentError, match="what a task wrote takes 9,4"):
        graph_of(saver, lambda state: {"said": [noise]}).invoke({"said": ["hi"]}, thread("noise"))
    parts = [noise[: 4 << 20], noise[4 << 20 : 31 << 18], *(noise[n << 18 : n + 1 << 18] for n in range(3))]
    with pytest.raises(raftstate.InvalidArgumentError, match="what a task wrote takes 8,9"):
        graph_of(saver, lambda state: {"said": parts}).invoke({"said": ["hi"]}, thread("parts"))


@pytest.mark.gate
def test_a_thread_can_have_more_than_fits_a_row_if_each_message_does(saver: RaftSaver) -> None:
    draw = Random(1)
    images = [draw.randbytes(3 << 20) for _ in range(4)]
    for image in images:
        graph_of(saver).invoke({"said": [image]}, thread())
    saver.prune(["t"])
    said = graph_of(RaftSaver(saver.client)).get_state(thread()).values["said"]
    assert said[::2] == images
    assert Counter(unpack(row.key)[2] for row in rows_of(saver, "t")) == {"c": 1, "head": 1, "p": 4}


@pytest.mark.gate
def test_what_is_kept_can_be_read_after_a_prune_and_nothing_else_is_left(saver: RaftSaver) -> None:
    graph = graph_of(saver)
    configs = []
    for turn in range(20):
        graph.invoke({"said": [f"{turn} " * 50]}, thread())
        configs.append(graph.get_state(thread()).config)
    graph.invoke({"said": ["a fork " * 50]}, configs[9])
    before = graph.get_state(thread())
    saver.prune(["t"])
    after = graph.get_state(thread())
    assert (after.values, after.config) == (before.values, before.config)
    kinds = Counter(unpack(row.key)[2] for row in rows_of(saver, "t"))
    assert kinds == {"c": 1, "head": 1, "p": 11}
    with pytest.raises(raftstate.ConflictError, match=r"has no checkpoint .* run without checkpoint_id"):
        graph.invoke({"said": ["a pruned past"]}, configs[0])
    assert graph.invoke({"said": ["on"]}, thread())["said"] == [*before.values["said"], "on", "23 heard"]


@pytest.mark.gate
def test_runs_can_be_deleted_and_what_came_later_stays_readable(saver: RaftSaver) -> None:
    graph = graph_of(saver)
    for turn in range(9):
        graph.invoke({"said": [f"{turn} " * 50]}, thread() | {"metadata": {"run_id": f"run {turn}"}})
    before = {
        each.config["configurable"]["checkpoint_id"]: each for each in graph.get_state_history(thread())
    }
    saver.delete_for_runs(["run 3", "run 4", "run 8"])
    after = list(graph.get_state_history(thread()))
    assert len(after) == 6 * 3
    for state in after:
        assert state.values == before[state.config["configurable"]["checkpoint_id"]].values
    assert len(graph.get_state(thread()).values["said"]) == 16


@pytest.mark.gate
def test_threads_of_another_saver_are_copied_with_their_history(saver: RaftSaver) -> None:
    other = InMemorySaver()
    for name in ("a", "b"):
        graph_of(other).invoke({"said": [name]}, thread(name))
        first = graph_of(other).get_state(thread(name)).config
        graph_of(other).invoke({"said": ["more"]}, thread(name))
        graph_of(other).invoke({"said": ["a fork"]}, first)
    assert copy_threads(other, saver) == 2
    for name in ("a", "b"):
        histories = (list(graph_of(each).get_state_history(thread(name))) for each in (saver, other))
        assert next(histories) == next(histories)
        said = graph_of(saver).invoke({"said": ["on"]}, thread(name))["said"]
        assert said == [name, "1 heard", "a fork", "3 heard", "on", "5 heard"]


@pytest.mark.gate
def test_a_subgraph_with_a_memory_of_its_own_can_run_again_from_an_earlier_checkpoint(
    saver: RaftSaver,
) -> None:
    def outer(checkpointer: Any) -> Any:
        inner = graph_of(True, lambda state: {"said": [f"inner {len(state['said'])}"]})
        return StateGraph(State).add_node("inner", inner).add_edge(START, "inner").compile(checkpointer)

    results = []
    for graph in (outer(saver), outer(InMemorySaver())):
        for said in ("a", "b", "c"):
            graph.invoke({"said": [said]}, thread())
        again = [graph.invoke(None, state.config) for state in list(graph.get_state_history(thread()))]
        results.append([*again, graph.get_state(thread()).values])
    assert results[0] == results[1]


def test_what_it_can_not_store_is_refused(saver: RaftSaver) -> None:
    with pytest.raises(raftstate.InvalidArgumentError, match="the config names no thread"):
        saver.get_tuple({"configurable": {}})
    with pytest.raises(raftstate.InvalidArgumentError, match="may have 360 bytes together, got 400"):
        graph_of(saver).invoke({"said": ["hi"]}, thread("t" * 400))
    with pytest.raises(raftstate.InvalidArgumentError, match="may have 360 bytes together, got 400"):
        saver.copy_thread("t", "t" * 400)
    with pytest.raises(raftstate.InvalidArgumentError, match="thread_id must be valid Unicode"):
        saver.delete_thread("\ud800")
    with pytest.raises(raftstate.InvalidArgumentError, match="strategy must be 'keep_latest' or 'delete'"):
        saver.prune(["t"], strategy="keep_all")
    checkpoint = empty_checkpoint()
    saver.put(thread(), checkpoint, {}, {})
    saver.put(thread(), checkpoint, {}, {})
    with pytest.raises(raftstate.ConflictError, match="is stored already, with another content"):
        saver.put(thread(), {**checkpoint, "channel_values": {"x": 1}}, {}, {})


@pytest.mark.gate
def test_what_many_workers_say_on_one_thread_is_all_kept(url: str, store: raftstate.Client) -> None:
    def answer(state: dict[str, Any]) -> dict[str, Any]:
        return {"messages": [AIMessage(f"to {state['messages'][-1].id}")]}

    def work(worker: int) -> None:
        graph = StateGraph(MessagesState).add_node("answer", answer).add_edge(START, "answer")
        with RaftSaver(url) as saver:
            for turn in range(5):
                asked = {"messages": [HumanMessage("hi", id=f"{worker}.{turn}")]}
                while True:
                    with suppress(raftstate.ConflictError):
                        graph.compile(saver).invoke(asked, thread())
                        break

    with ThreadPoolExecutor() as pool:
        list(pool.map(work, range(4)))
    saved = RaftSaver(store).get_tuple(thread()).checkpoint["channel_values"]["messages"]
    asked = sorted(message.id for message in saved if isinstance(message, HumanMessage))
    assert asked == [f"{worker}.{turn}" for worker in range(4) for turn in range(5)]
