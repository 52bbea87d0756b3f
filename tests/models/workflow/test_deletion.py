"""Tests that a workflow whose delete is interrupted is either still whole, or has ended."""

from __future__ import annotations

import contextlib
import copy
import itertools
from datetime import UTC, datetime

import pytest

import raftstate
from raftstate.models import AsyncWorkflow
from raftstate.models.base import scan
from raftstate.models.base.steps.kept import StepResult
from raftstate.models.base.tuples import pack
from raftstate.models.workflow.deletion import finish_delete
from raftstate.models.workflow.rows import CheckpointRows
from raftstate.models.workflow.steps import encode_step, step_key
from tests.models.memory_store import MemoryStore, StoppedError


async def full_store(steps: int) -> MemoryStore:
    store = MemoryStore()
    rows, workflow = CheckpointRows(store, "w"), AsyncWorkflow(store, "w")
    for number in range(steps):
        row = await encode_step("w", datetime.now(UTC), StepResult(f"{number}", number, None))
        await store.put(step_key(rows, f"{number}"), row)
        await workflow.checkpoint({"steps": number, "files": [*range(100)]}, tag=f"{number}")
    return store


@pytest.mark.gate
@pytest.mark.parametrize("events", [0, 2])
@pytest.mark.parametrize("steps", [2, 12])
async def test_a_delete_that_dies_at_any_request_leaves_nothing_half_alive(
    events: int, steps: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scan, "DELETED_KEYS_MAX", 4)
    full = await full_store(steps)
    for number in range(events):
        await AsyncWorkflow(full, "w").events.append("done", number)
    for requests in itertools.count():
        store = copy.deepcopy(full)
        store.requests_left = requests
        with contextlib.suppress(StoppedError):
            await AsyncWorkflow(store, "w").delete()
            break
        store.requests_left = None
        workflow, rows = AsyncWorkflow(store, "w"), CheckpointRows(store, "w")
        await finish_delete(rows, workflow.events)  # as the next claim does
        found = await workflow.restore()
        left = len(await workflow.steps()), len(await workflow.events.list())
        if found is None:
            assert left == (0, 0)
        else:
            assert (found.state["steps"], *left) == (steps - 1, steps, events)
        await workflow.delete()
        assert [*store.rows] == [pack(("workflow life", "w"))]
    assert requests > 2
    assert [*store.rows] == [pack(("workflow life", "w"))]


@pytest.mark.gate
async def test_events_that_came_after_an_interrupted_delete_stay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scan, "DELETED_KEYS_MAX", 4)
    full = await full_store(steps=5)
    await AsyncWorkflow(full, "w").events.append("old")
    ended = 0
    for requests in itertools.count():
        store = copy.deepcopy(full)
        store.requests_left = requests
        with contextlib.suppress(StoppedError):
            await AsyncWorkflow(store, "w").delete()
            break
        store.requests_left = None
        workflow = AsyncWorkflow(store, "w")
        if await workflow.restore() is None:
            ended += 1
            await workflow.events.append("new")
            await finish_delete(CheckpointRows(store, "w"), workflow.events)  # as the next claim does
            assert [event.type for event in await workflow.events.list()] == ["new"]
            assert await workflow.steps() == []
    assert ended > 2


async def test_keys_are_deleted_a_thousand_at_a_time() -> None:
    store = MemoryStore(page_max=10_000)
    for number in range(2_500):
        await store.put(b"%05d" % number, b"")
    await store.put(b"x", b"")
    before = store.revision
    assert await scan.delete_in_batches(store, b"0", b"1", None)
    assert ([*store.rows], store.revision - before) == ([b"x"], 3)


def test_the_next_claim_finishes_an_interrupted_delete(url: str) -> None:
    with raftstate.connect(url) as store:
        with store.workflow("w").claim() as run:
            run.step("a", int)
        store.put(pack(("workflow", "w", "ended")), b"")
        with store.workflow("w").claim() as run:
            assert run.steps() == []
            run.step("a", int)
        assert len(store.workflow("w").steps()) == 1
