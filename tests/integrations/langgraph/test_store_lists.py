"""The lists of LangGraph's store: what a search costs, and that it finds what was put without them."""

from __future__ import annotations

from datetime import UTC, datetime
from itertools import count, product
from random import Random
from typing import Any

import msgspec
import pytest

pytest.importorskip("langgraph.graph")

from langgraph.store.base import PutOp
from langgraph.store.memory import InMemoryStore

import raftstate
from raftstate.integrations.langgraph import RaftStore, store_lists
from raftstate.models.base import records
from raftstate.models.base.tuples import unpack
from raftstate.models.codec import codec
from raftstate.models.maintenance import langgraph_lists as lists
from raftstate.models.maintenance.langgraph_items import ItemValue, key_of
from tests.support.costs import counting

ANN = ("ann", "notes")
HOUR_S = 3_600


class Clock:
    """Moves on by a millisecond with each look."""

    def __init__(self) -> None:
        self.now_s = records.now_ms() / 1_000

    def __call__(self) -> float:
        self.now_s += 0.001
        return self.now_s


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(records, "now_ms", lambda: round(1_000 * clock()))
    return clock


@pytest.fixture
def memory(store: raftstate.Client, clock: Clock, monkeypatch: pytest.MonkeyPatch) -> RaftStore:
    """Twenty items, which count as many, and whose list is checked."""
    monkeypatch.setattr(store_lists, "SMALL_ITEMS_MAX", 5)
    monkeypatch.setattr(store_lists, "_LISTED_SHARE", 1)
    memory = RaftStore(store, now=clock)
    memory.batch([PutOp(ANN, str(number), {"n": number}) for number in range(20)])
    memory.search(ANN)
    return memory


def newest(memory: RaftStore, limit: int = 3, namespace: tuple[str, ...] = ANN, **options: Any) -> list[str]:
    return [item.key for item in memory.search(namespace, limit=limit, **options)]


def put_unlisted(store: raftstate.Client, key: str, at_s: float) -> None:
    """Put an item as a writer does that knows no lists."""
    at = datetime.fromtimestamp(at_s, UTC)
    value = ItemValue(codec.encode({}), at, at, None, 0, msgspec.Raw(b"\x80"))
    store.put(key_of(ANN, key), msgspec.msgpack.encode(value))


def list_rows(store: raftstate.Client) -> int:
    return sum(len(unpack(pair.key)) == 5 for pair in store.range(prefix=lists.PREFIX))


def test_a_page_costs_the_same_among_more_items(store: raftstate.Client) -> None:
    memory = RaftStore(store)
    numbers = count()
    costs = []
    for added in (210, 400):
        memory.batch([PutOp(ANN, str(next(numbers)), {}) for _ in range(added)])
        memory.search(ANN)
        with counting(store) as search:
            assert len(memory.search(ANN)) == 10
        with counting(store) as namespaces:
            assert memory.list_namespaces() == [ANN]
        costs.append((search, namespaces))
    assert costs[0] == costs[1]
    assert (search.reads, search.rows, search.writes) == (2, 23, 0)
    assert (namespaces.reads, namespaces.rows) == (2, 16)


def test_lists_give_the_results_of_a_scan(
    store: raftstate.Client, memory: RaftStore, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    draw = Random(1)
    spaces = [("a",), ("a", "b"), ("a", "b", "c", "d", "e"), ("b",)]
    moment_s = clock() + 0.05
    frozen = RaftStore(store, now=lambda: moment_s)  # items of one time sort by their keys
    for _ in range(12):
        values = [draw.choice([None, {"n": 1}, {"n": 2}, {"n": 2}]) for _ in range(8)]
        ttl = draw.choice([None, None, 1])
        puts = [PutOp(draw.choice(spaces), draw.choice("uvwxyz"), value, ttl=ttl) for value in values]
        draw.choice([memory, frozen]).batch(puts)
    clock.now_s += 100
    prefixes = [(), ("a",), ("a", "b"), spaces[2]]
    searches = [*product(prefixes, [None, {"n": 1}], [(0, 2), (3, 4)])]

    def results() -> list[Any]:
        return [
            [
                (each.namespace, each.key)
                for each in memory.search(prefix, filter=only, offset=at, limit=limit)
            ]
            for prefix, only, (at, limit) in searches
        ]

    listed = results()
    monkeypatch.setattr(lists, "DEPTH_MAX", -1)
    assert listed == results()


def test_overwrites_deletes_and_sweeps_leave_no_rows(
    store: raftstate.Client, memory: RaftStore, clock: Clock
) -> None:
    memory.put(ANN, "3", {})
    assert (newest(memory), list_rows(store)) == (["3", "19", "18"], 3 * 20)
    memory.batch([PutOp(ANN, str(number), None) for number in range(10)])
    memory.batch([PutOp(ANN, str(number), {}, ttl=1) for number in range(10, 20)])
    clock.now_s += 2 * HOUR_S
    assert (memory.sweep_ttl(), list_rows(store)) == (10, 0)
    store.upkeep()
    assert len(store.range(prefix=lists.PREFIX)) == 0


def test_a_use_renews_a_ttl_and_keeps_the_order(memory: RaftStore, clock: Clock) -> None:
    memory.put(ANN, "brief", {}, ttl=1)
    memory.put(ANN, "last", {})
    for _ in range(3):
        clock.now_s += 40
        assert newest(memory) == ["last", "brief", "19"]
    clock.now_s += 61
    assert newest(memory) == ["last", "19", "18"]


@pytest.mark.parametrize("age_s", [0, 100 * HOUR_S])
def test_the_first_search_lists_what_has_no_rows(
    store: raftstate.Client, memory: RaftStore, clock: Clock, age_s: int
) -> None:
    store.delete(lists.PREFIX, prefix=True)
    clock.now_s += age_s
    assert newest(memory) == ["19", "18", "17"]
    assert list_rows(store) == 3 * 20
    with counting(store) as cost:
        assert newest(memory) == ["19", "18", "17"]
    assert (cost.rows < 20) == bool(age_s), "a writer of the last day may still be running"


@pytest.mark.parametrize("finder", ["upkeep", "an hour", "a search that meets its old row"])
def test_a_later_put_without_rows_is_found_and_so_are_the_next(
    store: raftstate.Client, memory: RaftStore, clock: Clock, finder: str
) -> None:
    key = "18" if finder.startswith("a search") else "new"
    put_unlisted(store, key, clock())
    if finder == "upkeep":
        store.upkeep()
    elif finder == "an hour":
        clock.now_s += HOUR_S
    assert newest(memory, 2) == [key, "19"]
    newest(memory)
    put_unlisted(store, "next", clock())
    assert newest(memory, 2) == ["next", key]


def test_a_small_namespace_misses_nothing(store: raftstate.Client, clock: Clock) -> None:
    memory = RaftStore(store, now=clock)
    memory.put(ANN, "listed", {})
    newest(memory)
    put_unlisted(store, "unlisted", clock())
    assert newest(memory) == ["unlisted", "listed"]


def test_left_rows_are_passed_over_and_deleted(store: raftstate.Client, memory: RaftStore) -> None:
    store.delete(key_of(ANN, "19"))
    store.delete(key_of(ANN, "0"))
    stale = lists.list_rows(key_of(ANN, "5"), 1 << 60, None)  # as two concurrent puts leave it
    store.txn().then(*stale).commit()
    assert (newest(memory, 2), list_rows(store)) == (["18", "17"], 3 * 19)
    store.upkeep()
    assert list_rows(store) == 3 * 18
    assert store.get(lists.checked_key(ANN)) is not None


def test_a_damaged_item_does_not_end_upkeep(store: raftstate.Client, memory: RaftStore) -> None:
    store.put(key_of(ANN, "3"), b"no item")
    store.upkeep()
    memory.delete(ANN, "3")
    assert newest(memory) == ["19", "18", "17"]


def test_a_role_without_the_right_to_the_lists_reads_and_writes(
    store: raftstate.Client, memory: RaftStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = store._async
    read, execute = client._read, client._execute
    refusals = []

    def check(*things: Any) -> None:
        if any(each.key.startswith(lists.PREFIX) for each in things):
            refusals.append(things)
            raise raftstate.PermissionDeniedError("no right")

    async def guarded_read(method: Any, request: Any, *others: Any) -> Any:
        check(*getattr(request, "reads", [request]))
        return await read(method, request, *others)

    async def guarded_execute(operation: Any, *others: Any, **named: Any) -> Any:
        check(*getattr(operation, "success", ()))
        return await execute(operation, *others, **named)

    monkeypatch.setattr(client, "_read", guarded_read)
    monkeypatch.setattr(client, "_execute", guarded_execute)
    assert newest(memory, 1) == ["19"]
    for key in "ab":
        memory.put(ANN, key, {})
        assert newest(memory, 1) == [key]
    assert len(refusals) == 2


def test_namespaces_equal_those_of_the_store_in_memory(
    store: raftstate.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store_lists, "_KEYS_PER_NAMESPACE", 1)
    draw = Random(2)
    puts = [PutOp((*draw.choices(["a", "a\0", "b"], k=draw.randint(1, 3)),), key, {}) for key in "xyz" * 10]
    ours, theirs = RaftStore(store), InMemoryStore()
    for each in (ours, theirs):
        each.batch(puts)
    conditions = [{}, {"prefix": ("a",)}, {"prefix": ("*", "b")}, {"suffix": ("b",)}]
    for condition, depth, (offset, limit) in product(conditions, [None, 1, 2], [(0, 1), (2, 3), (0, 99)]):
        wanted = {"max_depth": depth, "offset": offset, "limit": limit, **condition}
        assert ours.list_namespaces(**wanted) == theirs.list_namespaces(**wanted), wanted
