"""Tests the events of a workflow: their order, their forks, and their storage together with checkpoints."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime

import pytest

import raftstate
from raftstate.errors import InvalidArgumentError
from raftstate.models import AsyncWorkflow, Event, names
from raftstate.models.base.tuples import pack
from tests.models.memory_store import MemoryStore, StoppedError

NOON = datetime(2024, 5, 1, 12, tzinfo=UTC)


def add(total: int, event: Event) -> int:
    return total + int(event.data)


async def test_events_are_stored_once_and_replayed_in_order() -> None:
    store = MemoryStore()
    workflow = AsyncWorkflow(store, "w" * 300, now=lambda: NOON)
    first = await workflow.events.append("paid", 1, id="e1", causation_id="order-7", correlation_id="ann")
    assert first == Event("e1", 1, "paid", 1, NOON, "order-7", "ann")
    assert await workflow.events.append("paid", 2, id="e1") == first
    for number in range(2, 151):
        await workflow.events.append("paid", number)
    assert await workflow.events.replay(add, 0) == sum(range(151))
    assert await workflow.events.replay(add, 0, upto=120) == sum(range(121))
    assert [event.position for event in await workflow.events.list(before=10, limit=2)] == [8, 9]
    assert [name async for name in names(store, "workflow")] == ["w" * 300]
    with pytest.raises(InvalidArgumentError, match="causation_id must be a str, got 7"):
        await workflow.events.append("paid", causation_id=7)  # type: ignore[arg-type]


@pytest.mark.gate
async def test_each_name_is_listed_once_however_many_keys_it_has() -> None:
    store = MemoryStore()
    for name, count in (("a", 1), ("b", 250), ("b" * 300, 130), ("c", 1), ("d", 1)):
        for _ in range(count):
            await AsyncWorkflow(store, name, now=lambda: NOON).events.append("paid")
    assert sorted([name async for name in names(store, "workflow")]) == ["a", "b", "b" * 300, "c", "d"]


async def test_concurrent_appends_are_stored_in_order() -> None:
    store = MemoryStore()
    events = AsyncWorkflow(store, "w").events
    added = await asyncio.gather(*(events.append("step", number) for number in range(50)))
    assert await events.list() == added
    assert store.gets <= 6  # only the first append and the list read; no append conflicted with another


async def test_a_fork_shares_the_events_before_its_checkpoint() -> None:
    store = MemoryStore()
    workflow = AsyncWorkflow(store, "w")
    for number in range(3):
        await workflow.events.append("step", number)
    await workflow.checkpoint("half", tag="half")
    await workflow.events.append("step", 3)
    fork = await workflow.fork("f", tag="half")
    await fork.events.append("step", 4)
    assert [event.data for event in await fork.events.list()] == [0, 1, 2, 4]
    await workflow.delete()
    assert await workflow.events.list() == []
    assert [event.data for event in await fork.events.list()] == [0, 1, 2, 4]
    await fork.delete()
    assert store.rows == {}


async def test_a_workflow_stays_listed_until_an_interrupted_delete_is_finished() -> None:
    async def cut_off(requests: int) -> bool:
        store = MemoryStore()
        workflow = AsyncWorkflow(store, "w")
        await workflow.checkpoint(1, events=[{"type": "a"}, {"type": "b"}])
        store.requests_left = requests
        try:
            await workflow.delete()
        except StoppedError:
            store.requests_left = None
            assert [name async for name in names(store, "workflow")] == (["w"] if store.rows else [])
            await AsyncWorkflow(store, "w").delete()
            return True
        finally:
            assert store.rows == {}
        return False

    requests = 0
    while await cut_off(requests):
        requests += 1
    assert requests > 5


def test_a_run_can_not_append_events_after_it_lost_its_claim(url: str) -> None:
    with raftstate.connect(url) as store:
        with store.workflow("w").claim() as run:
            run.events.append("begun", 1)
            [lease] = store.leases()
            store.lease(id=lease.id).revoke()
            with pytest.raises(raftstate.ConflictError):
                run.events.append("late", 2)
        with store.workflow("w").claim() as run:
            assert run.events.replay(add, 0) == 1
            run.delete()
        assert list(store.workflows()) == []
        assert store.workflow("w").events.list() == []


def test_appending_an_event_fails_if_the_workflow_was_deleted(url: str) -> None:
    with raftstate.connect(url) as store, store.workflow("w").claim() as run:
        store.workflow("w").delete()
        with pytest.raises(raftstate.ConflictError, match="the claim of this worker has ended"):
            run.events.append("late")
        assert [row.key for row in store.range(prefix="").kvs] == [pack(("workflow life", "w"))]


async def test_a_checkpoint_and_its_events_are_stored_atomically() -> None:
    store = MemoryStore()
    workflow = AsyncWorkflow(store, "w", now=lambda: NOON)
    for number in range(3):
        before = store.revision
        made = await workflow.checkpoint(
            number,
            events=[{"type": "begun", "id": "b"}, {"type": "saved", "data": number, "causation_id": "b"}],
        )
        assert store.revision == made.revision == before + 1
    assert [(event.type, event.data) for event in await workflow.events.list()] == [
        ("begun", None),
        ("saved", 0),
        ("saved", 1),
        ("saved", 2),
    ]
    rows = dict(store.rows)
    for wrong, told in {
        "kind": "an event has no 'kind'; it has type, data",
        "id": "type must be a str",
    }.items():
        with pytest.raises(InvalidArgumentError, match=told):
            await workflow.checkpoint(3, events=[{wrong: "x"}])  # type: ignore[misc]
    with pytest.raises(InvalidArgumentError, match="can store 50 entries, got 51"):
        await workflow.checkpoint(3, events=[{"type": "many"}] * 51)
    assert store.rows == rows
    await workflow.events.append("mine")
    await AsyncWorkflow(store, "w").events.append("theirs")
    await workflow.checkpoint(
        3, events=[{"type": "saved"}]
    )  # it conflicts first, because "theirs" is new to it
    assert [event.type for event in await workflow.events.list(after=4)] == ["mine", "theirs", "saved"]
    assert len(await workflow.list()) == 4
