"""Tests the index of workflows: what lists read, and what is written past it."""

from __future__ import annotations

import asyncio
import random
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

import raftstate
from raftstate.client.api.models.models import ModelCalls
from raftstate.errors import PermissionDeniedError, ResourceExhaustedError
from raftstate.models import AsyncWorkflow
from raftstate.models.base.index import lists
from raftstate.models.base.index.rows import IndexRows, entry_in
from raftstate.models.workflow.expiry import INDEX, WorkflowExpiry, clear_workflows
from tests.models.memory_store import MemoryStore
from tests.models.older import Clock, older_workflow

IN_INDEX = b"\x07workflow index\x00"
DAY_S = 86_400


class Store(MemoryStore, ModelCalls):
    """Counts requests and the rows that they return. `denied`: "r" or "w", for the index."""

    requests = returned = 0
    denied = ""

    async def _request(self) -> None:
        self.requests += 1
        await super()._request()

    async def get(self, key: bytes, /, **named: Any) -> Any:
        self._allow("r", key)
        return await super().get(key, **named)

    async def get_many(self, keys: Any, /, **named: Any) -> Any:
        for key in keys:
            self._allow("r", key)
        return await super().get_many(keys, **named)

    async def range(self, start: bytes, end: bytes, /, **named: Any) -> Any:
        self._allow("r", start)
        page = await super().range(start, end, **named)
        self.returned += len(page.kvs)
        return page

    def _write(self, operations: Any) -> Any:
        for each in operations:
            self._allow("w", getattr(each, "key", b""))
        return super()._write(operations)

    def _allow(self, right: str, key: bytes) -> None:
        if right in self.denied and key.startswith(IN_INDEX):
            raise PermissionDeniedError("no right to the index")


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock(monkeypatch)
    clock.now_ms = int(datetime.now(UTC).timestamp() * 1_000) + 60_000
    return clock


@pytest.fixture
def large(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let any store with a workflow count as large."""
    monkeypatch.setattr(lists, "SMALL_KEYS_MAX", 0)


async def listed(store: Any, **filters: Any) -> list[str]:
    return [name async for name in store.workflows(**filters)]


def assert_rows_fit_entries(store: Store) -> None:
    index = IndexRows(store, INDEX)
    rows = {key: row for key, row in store.rows.items() if key.startswith(IN_INDEX)}
    entries = [rows.pop(key) for key in [*rows] if key.startswith(index.key("entry"))]
    rows.pop(index.key("checked"), None)
    assert {*rows} == {key for row in entries for key in index.list_keys(entry_in(row))}


@pytest.mark.gate
@pytest.mark.usefixtures("large")
async def test_lists_and_upkeep_read_the_same_however_many_workflows_there_are(clock: Clock) -> None:
    costs = []
    for count in (5, 150):
        store = Store()
        for number in range(count):
            await store.workflow(f"{number}", keep=DAY_S, owner=f"{number}").checkpoint(1)
        await clear_workflows(store, None)
        since = datetime.now(UTC)
        await store.workflow("new", keep=5).checkpoint(1)
        store.requests = store.returned = 0
        assert await listed(store, status="running") == await listed(store, outcome="failed") == []
        assert (store.requests, store.returned) == (4, 0)
        assert (await listed(store, owner="3"), await listed(store, since=since)) == (["3"], ["new"])
        assert [each.name for each in await store.recent_workflows(2)] == ["new", f"{count - 1}"]
        clock.tick(5)
        assert await clear_workflows(store, None) == 1
        costs.append((store.requests, store.returned))
    assert costs[0] == costs[1]


@pytest.mark.gate
async def test_what_is_written_past_the_index_is_listed(store: raftstate.AsyncClient) -> None:
    long = "b" * 300
    await store.workflow("a").checkpoint(1)
    await older_workflow(store, long).checkpoint(1)
    await store.workflow("c", owner="ann").checkpoint(1)
    assert await listed(store, newest_first=True) == ["c", long, "a"]
    await older_workflow(store, "a").events.append("e")
    assert await listed(store, newest_first=True) == ["a", "c", long]
    async with older_workflow(store, long).claim(ttl=120, record=False):
        assert await listed(store, status="running") == [long]
    await older_workflow(store, "c").delete()
    await older_workflow(store, "c").checkpoint(1)
    assert await listed(store, status="running") == await listed(store, owner="ann") == []


@pytest.mark.usefixtures("large")
async def test_a_large_store_is_checked_until_nobody_has_written_past_the_index_for_a_day(
    clock: Clock,
) -> None:
    store = Store()
    for name in "ab":
        await older_workflow(store, name).checkpoint(1)
        assert (await listed(store, newest_first=True))[0] == name
    clock.tick(DAY_S)
    await listed(store, newest_first=True)
    await older_workflow(store, "late").checkpoint(1)
    await older_workflow(store, "a").delete()
    assert await listed(store, newest_first=True) == ["b"]
    assert await listed(store) == ["b", "late"]
    await clear_workflows(store, None)
    assert await listed(store, newest_first=True) == ["late", "b"]
    assert_rows_fit_entries(store)


async def test_entering_a_workflow_does_not_move_its_deadline(clock: Clock) -> None:
    store = Store()
    await store.workflow("w", keep=60).checkpoint(1)
    store.rows = {key: row for key, row in store.rows.items() if not key.startswith(IN_INDEX)}
    clock.tick(59)
    assert (await listed(store, newest_first=True), await clear_workflows(store, None)) == (["w"], 0)
    clock.tick(1)
    assert (await clear_workflows(store, None), store.rows) == (1, {})


@pytest.mark.parametrize("denied", ["w", "rw"])
async def test_a_role_without_the_right_to_the_index_writes_and_lists(denied: str) -> None:
    store = Store()
    store.denied = denied
    for name in "aba":
        await store.workflow(name).checkpoint(1)
    assert await listed(store, newest_first=True) == ["a", "b"]
    await store.workflow("b").delete()
    store.denied = ""
    assert await listed(store, newest_first=True) == ["a"]


@pytest.mark.usefixtures("large")
@pytest.mark.parametrize("seed", range(8))
async def test_writers_that_race_leave_each_workflow_listed_once(seed: int, clock: Clock) -> None:
    store, dice = Store(), random.Random(seed)
    store.turns = lambda: dice.randrange(1, 4)

    async def write(keep: int | None) -> None:
        workflows = [store.workflow(name, keep=keep) for name in "ab"]
        for _ in range(12):
            workflow, roll = dice.choice(workflows), dice.random()
            await (workflow.delete() if roll < 0.1 else workflow.checkpoint(1))
            clock.tick(0.01)

    await asyncio.gather(*map(write, [None, None, 60]))
    assert_rows_fit_entries(store)
    for name in "ab":
        entry = entry_in(store.rows.get(IndexRows(store, INDEX).entry_key(name)))
        assert (entry is not None) == bool(await store.workflow(name).list())
        assert entry is None or bool(entry.due_ms) == bool(
            (await WorkflowExpiry(store, name).describe(None)).due_ms
        )


async def test_a_period_has_its_beginning_and_not_its_end() -> None:
    store, noon = Store(page_max=2), datetime(2024, 5, 1, 12, tzinfo=UTC)
    moments = [noon + timedelta(microseconds=number) for number in range(5)]
    for number, moment in enumerate(moments):
        await AsyncWorkflow(store, f"{number}", now=lambda moment=moment: moment).checkpoint(1)
    assert await listed(store, since=moments[1], until=moments[4]) == ["1", "2", "3"]
    assert [each.name for each in await store.recent_workflows(2, until=moments[3])] == ["2", "1"]


@pytest.mark.usefixtures("large")
async def test_lists_work_on_a_full_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(_: object) -> None:
        raise ResourceExhaustedError("the disk is full")

    store = Store()
    await store.workflow("a").checkpoint(1)
    monkeypatch.setattr(store, "_write", refuse)
    assert await listed(store, newest_first=True) == ["a"]  # only the record of the check is refused
    for key in [key for key in store.rows if key.startswith(IN_INDEX)]:
        del store.rows[key]
    monkeypatch.setattr(lists, "_read_only_checks", type(lists._read_only_checks)())
    assert await listed(store, newest_first=True) == ["a"]  # the repair is refused
