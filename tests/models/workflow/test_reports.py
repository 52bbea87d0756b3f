"""Tests the reports that a workflow gives to its `on_checkpoint` listener."""

from __future__ import annotations

import logging
import threading
from queue import SimpleQueue

import pytest

import raftstate
from raftstate.errors import ConflictError, IndefiniteError, InvalidArgumentError, OutOfRangeError
from raftstate.models import AsyncWorkflow, Report
from tests.models.memory_store import MemoryStore


async def test_each_save_and_restore_is_reported_with_its_outcome() -> None:
    store = MemoryStore()
    heard: list[Report] = []
    workflow = AsyncWorkflow(store, "w", on_checkpoint=heard.append)
    assert await workflow.restore() is None
    made = await workflow.checkpoint(1)
    await workflow.restore()
    with pytest.raises(InvalidArgumentError) as unsaved:
        await workflow.checkpoint({1})
    with pytest.raises(OutOfRangeError) as unknown:
        await workflow.restore(tag="none")
    store.lose_answer = True
    with pytest.raises(IndefiniteError) as lost:
        async with workflow.autosave() as autosave:
            autosave.set(2)
    fork = await workflow.fork("f", made.id)
    assert [(each.workflow, each.operation, each.outcome, each.checkpoint, each.error) for each in heard] == [
        ("w", "save", "done", made, None),
        ("w", "restore", "done", made, None),
        ("w", "save", "failed", None, unsaved.value),
        ("w", "restore", "failed", None, unknown.value),
        ("w", "save", "failed", None, lost.value),
        ("f", "save", "done", (await fork.list())[0], None),
    ]
    assert [each.error for each in heard if each.autosave] == [lost.value]
    async with workflow.autosave() as autosave:
        autosave.set(3)
    assert (heard[-1].outcome, heard[-1].autosave) == ("done", True)
    assert all(each.duration_s > 0 for each in heard)


def test_a_save_after_the_end_of_the_claim_is_reported_as_a_conflict(url: str) -> None:
    heard: SimpleQueue[tuple[Report, threading.Thread]] = SimpleQueue()
    with raftstate.connect(url) as store:
        workflow = store.workflow(
            "w", on_checkpoint=lambda report: heard.put((report, threading.current_thread()))
        )
        with workflow.claim() as run:
            made = run.checkpoint(1)
            store.workflow("w").delete()
            with pytest.raises(ConflictError):
                run.checkpoint(2)
    (saved, thread), (conflict, _) = heard.get(timeout=20), heard.get(timeout=20)
    assert (saved.outcome, saved.checkpoint) == ("done", made)
    assert (conflict.operation, conflict.outcome) == ("save", "conflict")
    assert thread.name == "raftstate-reports"


async def test_an_exception_in_the_listener_is_logged_and_does_not_stop_the_save(
    caplog: pytest.LogCaptureFixture,
) -> None:
    def fail(report: Report) -> None:
        raise KeyError(report.workflow)

    workflow = AsyncWorkflow(MemoryStore(), "w", on_checkpoint=fail)
    made = await workflow.checkpoint(1)
    assert await workflow.list() == [made]
    [line] = caplog.records
    assert line.levelno == logging.ERROR
    assert line.getMessage() == "on_checkpoint failed for a save of workflow 'w'; the workflow goes on"
    assert line.exc_info is not None
    assert isinstance(line.exc_info[1], KeyError)
