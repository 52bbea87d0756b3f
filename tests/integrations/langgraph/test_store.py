"""The store for LangGraph's long-term memory, compared with LangGraph's own in memory; and the cache."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from datetime import UTC, datetime
from random import Random
from threading import Event
from typing import Any

import msgspec
import pytest

import raftstate
from raftstate.models.base.tuples import pack
from raftstate.models.codec import codec

pytest.importorskip("langgraph.graph", reason="pip install '.[langgraph]'")

from langgraph.graph import START, StateGraph
from langgraph.store.base import GetOp, ListNamespacesOp, PutOp, SearchOp
from langgraph.store.memory import InMemoryStore
from langgraph.types import CachePolicy

from raftstate.integrations._shared.expiry import Sweeper
from raftstate.integrations.langgraph import RaftCache, RaftStore
from raftstate.integrations.langgraph import store as langgraph_store


def contents(items: list[Any]) -> list[tuple[Any, ...]]:
    """Return the content of items in a fixed order, to compare two stores."""
    return sorted(((item.namespace, item.key, item.value) for item in items), key=repr)


def embed(texts: list[str]) -> list[list[float]]:
    return [[text.count("cat") + 0.1, text.count("dog") + 0.1] for text in texts]


INDEX = {"dims": 2, "embed": embed, "fields": ["text", "more[*]"]}


def test_memories_and_cache_wait_for_silent_nodes(
    store: raftstate.Client, silence: Callable[[], None]
) -> None:
    memory, cache = RaftStore(store), RaftCache(store)
    silence()
    memory.put(("ann",), "food", {"likes": "pizza"})
    assert [item.key for item in memory.search(("ann",))] == ["food"]
    cache.set({(("n",), "x"): (1, None)})
    assert cache.get([(("n",), "x")]) == {(("n",), "x"): 1}


@pytest.mark.gate
def test_many_large_items_can_be_put_at_once(store: raftstate.Client) -> None:
    memory = RaftStore(store)
    memory.batch([PutOp(("ann",), str(number), {"text": "x" * 200_000}) for number in range(50)])
    assert len(memory.search(("ann",), limit=99)) == 50


@pytest.mark.gate
def test_the_nearest_of_many_items_with_several_texts_are_those_of_the_store_in_memory(
    store: raftstate.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(langgraph_store, "_RANKED_TOGETHER", 200)

    def scattered(texts: list[str]) -> list[list[float]]:
        return [[Random(f"{text[:4]} {at}").gauss(0, 1) for at in range(4)] for text in texts]

    index = {**INDEX, "dims": 4, "embed": scattered}
    items = [{"text": f"{number:04}", "more": [f"{number:04}+", f"m{number:03}"]} for number in range(700)]
    pages = []
    for memory in (RaftStore(store, index=index), InMemoryStore(index=index)):
        memory.batch([PutOp(("ann",), item["text"], item) for item in items])
        pages.append([item.key for item in memory.search(("ann",), query="cat", offset=5, limit=30)])
    assert pages[0] == pages[1]


@pytest.mark.parametrize("damaged", "abcde")
def test_a_search_names_a_damaged_item_on_any_page(
    store: raftstate.Client, monkeypatch: pytest.MonkeyPatch, damaged: str
) -> None:
    monkeypatch.setattr(langgraph_store, "_RANKED_TOGETHER", 2)
    memory = RaftStore(store)
    memory.batch([PutOp(("ann",), key, {}) for key in "abcde"])
    store.put(pack(("langgraph-item", "ann", (damaged,))), b"no item")
    with pytest.raises(raftstate.DataLossError, match=f"item '{damaged}'"):
        memory.search(("ann",))


@pytest.mark.gate
def test_results_equal_those_of_the_store_in_memory(store: raftstate.Client) -> None:
    draw = Random(3)
    ours, theirs = RaftStore(store), InMemoryStore()
    found = 0
    for _ in range(100):
        namespace = tuple(draw.choices("ab", k=draw.randint(1, 3)))
        key, number = draw.choice("xyz"), draw.randint(0, 9)
        for each in (ours, theirs):
            if number:
                each.put(namespace, key, {"number": number, "deep": {"text": key}})
            else:
                each.delete(namespace, key)
        prefix = namespace[: draw.randint(0, 2)]
        filter = draw.choice([None, {"number": {"$gte": number}}, {"deep": {"text": key}}])
        items = [contents(each.search(prefix, filter=filter, limit=100)) for each in (ours, theirs)]
        assert items[0] == items[1]
        found += len(items[0])
        items = [contents([each.get(namespace, key)] if number else []) for each in (ours, theirs)]
        assert items[0] == items[1]
    assert found > 100
    for options in ({"prefix": ("a",)}, {"suffix": ("b",), "max_depth": 2}):
        expected = [each for each in theirs.list_namespaces(**options) if theirs.search(each)]
        assert ours.list_namespaces(**options) == expected


async def test_async_methods_work_on_an_event_loop(
    sync_store: raftstate.Client,
) -> None:
    ours = RaftStore(sync_store)
    await ours.aput(("a",), "x", {"number": 1})
    await asyncio.gather(*(ours.aput(("a",), str(each), {"number": each}) for each in range(20)))
    assert len(await ours.asearch(("a",), limit=100)) == 21
    await ours.adelete(("a",), "x")
    assert await ours.aget(("a",), "x") is None


def test_using_an_item_extends_its_life(store: raftstate.Client) -> None:
    clock = [1_000.0]
    ours = RaftStore(store, ttl={"default_ttl": 2}, now=lambda: clock[0])
    ours.put(("a",), "used", {"n": 1})
    ours.put(("a",), "unused", {"n": 2})
    ours.put(("a",), "kept", {"n": 3}, ttl=None)
    clock[0] += 100
    assert ours.get(("a",), "used").value == {"n": 1}
    assert ours.get(("a",), "unused", refresh_ttl=False).value == {"n": 2}
    clock[0] += 100
    assert {item.key for item in ours.search(("a",))} == {"kept", "used"}
    assert (ours.sweep_ttl(), ours.sweep_ttl()) == (1, 0)


def test_reading_a_new_item_does_not_write_it_again(store: raftstate.Client) -> None:
    ours = RaftStore(store, ttl={"default_ttl": 60})
    ours.put(("a",), "x", {})
    before = store.get(pack(("langgraph-item", "a", ("x",)))).version
    assert (ours.get(("a",), "x").value, len(ours.search(("a",)))) == ({}, 1)
    assert store.get(pack(("langgraph-item", "a", ("x",)))).version == before


def test_a_search_returns_the_most_similar_items_first(store: raftstate.Client) -> None:
    ours = RaftStore(store, index=INDEX)
    ours.put(("a",), "1", {"text": "a dog"})
    ours.put(("a",), "2", {"text": "a bird", "more": ["a fish", "a cat"]})
    ours.put(("a",), "3", {"text": "a cat"}, index=False)
    for query, nearest in (("cats", ["2", "1", "3"]), ("dogs", ["1", "2", "3"])):
        items = ours.search(("a",), query=query)
        assert [item.key for item in items] == nearest
        assert items[0].score == pytest.approx(1, abs=0.01)
        assert items[2].score is None


def test_a_search_uses_only_the_newest_text_of_an_item(store: raftstate.Client) -> None:
    ours = RaftStore(store, index=INDEX)
    same = {"text": "a cat", "more": ["a cat"]}
    ours.batch([PutOp(("a",), "1", same), PutOp(("a",), "2", same)])
    ours.put(("a",), "1", {"text": "a dog"})
    ours.put(("a",), "2", {"text": "a dog"}, index=False)
    assert [item.score for item in ours.search(("a",), query="cat")] == [pytest.approx(0.18, abs=0.01), None]


def test_a_query_with_another_embedding_model_is_refused(store: raftstate.Client) -> None:
    RaftStore(store, index=INDEX).put(("a",), "1", {"text": "a dog"})
    ours = RaftStore(store, index={"dims": 3, "embed": lambda texts: [[1.0, 2.0, 3.0] for _ in texts]})
    with pytest.raises(raftstate.InvalidArgumentError, match="Put the items again"):
        ours.search(("a",), query="dog")


def test_items_of_the_first_version_are_readable(store: raftstate.Client) -> None:
    then = datetime(2026, 1, 1, tzinfo=UTC)
    for key, vector in (("1", [0.0, 5.0]), ("2", [5.0, 0.0])):
        row = [1, codec.encode({"n": key}, "value"), then, then, 5.0, 2_000.0, {"text": vector}]
        store.put(pack(("langgraph-item", "a", (key,))), msgspec.msgpack.encode(row))
    for now in (1_900.0, 2_100.0):  # the first search extends their lives
        [item, _] = RaftStore(store, index=INDEX, now=lambda now=now: now).search(("a",), query="cat")
        assert (item.value, item.created_at, item.score > 0.9) == ({"n": "2"}, then, True)


def test_the_first_version_can_read_items_without_embeddings(store: raftstate.Client) -> None:
    RaftStore(store).put(("a",), "1", {"n": 1})
    [row] = store.scan(prefix=pack(("langgraph-item", "a")))
    first_type = tuple[int, bytes, datetime, datetime, float | None, float, dict[str, list[float]]]
    assert msgspec.msgpack.decode(row.value, type=first_type)[-1] == {}


def test_a_search_without_a_query_returns_the_newest_items_first(store: raftstate.Client) -> None:
    clock = [1_000.0]
    ours = RaftStore(store, now=lambda: clock[0])
    for key in "dbeac":
        clock[0] += 1
        ours.put(("a",), key, {}, ttl=5)
    ours.get(("a",), "d")
    pages = [ours.search(("a",), limit=2, offset=offset) for offset in (0, 2, 4, 6)]
    assert [[item.key for item in page] for page in pages] == [["c", "a"], ["e", "b"], ["d"], []]


def test_a_filter_skips_items_without_its_field(store: raftstate.Client) -> None:
    ours = RaftStore(store)
    for key, value in (
        ("1", {"n": 10, "day": "2026-02-01"}),
        ("2", {"n": None, "day": "2025-12-31"}),
        ("3", {}),
    ):
        ours.put(("a",), key, value)
    for wanted in ({"n": {"$gt": 9}}, {"day": {"$gte": "2026-01-01"}}, {"n": {"$lt": "11"}}):
        assert [item.key for item in ours.search(("a",), filter=wanted)] == ["1"]
    with pytest.raises(raftstate.InvalidArgumentError, match=r"'\$in'; there are \$eq"):
        ours.search(("a",), filter={"n": {"$in": [10]}})


def test_a_filter_with_dots_finds_a_key_or_a_path(store: raftstate.Client) -> None:
    ours = RaftStore(store)
    ours.put(("a",), "path", {"user": {"name": "ann", "age": 7}})
    ours.put(("a",), "key", {"user.name": "ann", "user": {"name": "bob"}})
    ours.put(("a",), "other", {"user": {"name": "bob"}, "user.age": None})
    ours.put(("a",), "text", {"user": "ann"})
    found = {item.key for item in ours.search(("a",), filter={"user.name": "ann"})}
    assert found == {"path", "key"}
    assert [item.key for item in ours.search(("a",), filter={"user.age": {"$gt": 5}})] == ["path"]


@pytest.mark.parametrize(
    "setting",
    [{"fields": ["text"]}, {"fields": "text"}, {"text_fields": ["text"]}, {"text_fields": "text"}],
    ids=str,
)
def test_the_fields_to_search_can_be_given_as_to_other_stores(
    store: raftstate.Client, setting: dict[str, Any]
) -> None:
    ours = RaftStore(store, index={"dims": 2, "embed": embed, **setting})
    ours.put(("a",), "right", {"text": "a cat", "noise": "dog dog"})
    ours.put(("a",), "wrong", {"text": "a dog", "noise": "cat cat cat"})
    ours.put(("a",), "named", {"title": "cat cat cat", "text": "a dog"}, index="title")
    assert [item.key for item in ours.search(("a",), query="cat")] == ["right", "named", "wrong"]


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ({"fields": {"text": 1}}, "must be a list of paths"),
        ({"fields": [["text"]]}, "must be a list of paths"),
        ({"fields": ["text"], "text_fields": ["title"]}, "two names for the fields to search"),
    ],
)
def test_fields_to_search_that_mean_nothing_are_refused(setting: dict[str, Any], message: str) -> None:
    with pytest.raises(raftstate.InvalidArgumentError, match=message):
        RaftStore("127.0.0.1:1", index={"dims": 2, "embed": embed, **setting})


def test_a_sweeper_deletes_expired_items_until_it_is_stopped(store: raftstate.Client) -> None:
    swept = Event()

    class Ours(RaftStore):
        def sweep_ttl(self) -> int:
            count = super().sweep_ttl()
            swept.set()
            return count

    ours = Ours(store, ttl={"sweep_interval_minutes": 1e-6}, now=lambda: 1_000.0)
    ours.put(("a",), "x", {}, ttl=-1)
    assert ours.stop_ttl_sweeper()
    future = ours.start_ttl_sweeper()
    assert ours.start_ttl_sweeper() is future
    assert swept.wait(60)
    assert ours.stop_ttl_sweeper()
    assert future.result() is None
    assert list(store.scan(prefix=pack(("langgraph-item",)))) == []
    again = ours.start_ttl_sweeper(60)
    assert again.cancel()
    assert ours.stop_ttl_sweeper()


def test_a_sweeper_goes_on_after_an_error_and_ends_with_its_client(caplog: pytest.LogCaptureFixture) -> None:
    errors = [raftstate.NoLeaderError("no leader"), raftstate.ClosedError("closed")]

    def sweep() -> int:
        raise errors.pop(0)

    assert Sweeper(sweep, 0).future.result(60) is None
    assert errors == []
    assert caplog.messages == ["expired items are not deleted yet: no leader"]


def test_a_batch_reads_the_old_state_and_stores_the_last_put_of_each_key(
    store: raftstate.Client,
) -> None:
    ours = RaftStore(store)
    ours.put(("a",), "old", {"n": 1})
    puts = [PutOp(("a",), key, value) for key in ("old", "new") for value in ({"n": 2}, None)]
    reads = [GetOp(("a",), "old"), GetOp(("b",), "x"), SearchOp(("a",)), ListNamespacesOp()]
    done = ours.batch([*puts, PutOp(("b",), "x", None), PutOp(("b",), "x", {"n": 3}), *reads])
    assert done[:6] == [None] * 6
    assert (done[6].value, done[7], [item.key for item in done[8]], done[9]) == (
        {"n": 1},
        None,
        ["old"],
        [("a",)],
    )
    assert contents(ours.search(())) == [(("b",), "x", {"n": 3})]


def test_an_item_that_is_no_dict_is_refused(store: raftstate.Client) -> None:
    with pytest.raises(raftstate.InvalidArgumentError, match="an item is a dict, and this is a str"):
        RaftStore(store).put(("a",), "x", "text")


def test_namespaces_are_listed_as_in_the_store_in_memory(store: raftstate.Client) -> None:
    ours, theirs = RaftStore(store), InMemoryStore()
    names = [("a",), ("a", "b"), ("a", "b", "c"), ("a", "c"), ("b",), ("b", "c")]
    for each in (ours, theirs):
        each.batch([PutOp(name, str(number), {}) for name in names for number in range(3)])
    for options in (
        {},
        {"prefix": ("a",)},
        {"prefix": ("a", "*", "c")},
        {"prefix": ("*", "c")},
        {"suffix": ("c",)},
    ):
        assert ours.list_namespaces(**options) == theirs.list_namespaces(**options)


async def test_cached_values_are_shared_until_they_expire(sync_store: raftstate.Client) -> None:
    clock = [1_000.0]
    ours = RaftCache(sync_store, now=lambda: clock[0])
    short, long, other = (("n", "a"), "x"), (("n", "a"), "y"), (("n", "b"), "x")
    ours.set({short: ({"a": 1}, 10), long: ("text", None)})
    await ours.aset({other: ([1, 2], 10)})
    again = RaftCache(sync_store, now=lambda: clock[0])
    assert again.get([short, long, other, (("n",), "x")]) == {short: {"a": 1}, long: "text", other: [1, 2]}
    clock[0] += 10
    assert await again.aget([short, long, other]) == {long: "text"}
    assert (ours.sweep_ttl(), ours.sweep_ttl()) == (2, 0)
    ours.set({other: (1, None)})
    ours.clear([("n", "a")])
    assert ours.get([long, other]) == {other: 1}
    await ours.aclear()
    assert ours.get([long, other]) == {}


def test_a_node_whose_result_is_cached_does_not_run_again(store: raftstate.Client) -> None:
    runs = []

    def run(state: dict[str, int]) -> dict[str, int]:
        runs.append(state)
        return {"n": 1}

    builder = StateGraph(dict).add_node("n", run, cache_policy=CachePolicy())
    graph = builder.add_edge(START, "n").compile(cache=RaftCache(store))
    assert [graph.invoke({"x": 1}) for _ in range(3)] == [{"n": 1}] * 3
    assert len(runs) == 1


@pytest.mark.gate
def test_items_and_cached_values_level_off_without_a_sweep(store: raftstate.Client) -> None:
    clock = [1_000.0]
    for number in range(20):
        clock[0] += 60
        RaftStore(store, now=lambda: clock[0]).put((f"user {number}",), "food", {}, ttl=2)
        RaftCache(store, now=lambda: clock[0]).set({(("node",), f"input {number}"): (1, 120)})
    assert len(list(store.scan(prefix=b"\x07langgraph-item"))) == 2
    assert len(list(store.scan(prefix=b"\x07langgraph-cache"))) == 2
