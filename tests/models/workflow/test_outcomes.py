"""Tests that workflows know how their runs have ended."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from typing import Any

import pytest

import raftstate
from raftstate.admin.export.lines import Wanted
from raftstate.admin.export.workflows import WorkflowLine
from raftstate.errors import InvalidArgumentError
from raftstate.models.base.tuples import pack
from raftstate.models.workflow import recording
from tests.encryption.conftest import keyring
from tests.models.older import Clock


def send_mail() -> None:
    raise ConnectionError("the mail server said no")


async def fail(workflow: Any) -> None:
    with pytest.raises(ConnectionError):
        async with workflow.claim(ttl=120) as run:
            await run.step("send", send_mail)
    ended_ms = time.time_ns() // 1_000_000
    while time.time_ns() // 1_000_000 == ended_ms:
        pass  # an attempt's time has no smaller unit, and the next run must begin after it


async def outcomes(store: Any, name: str = "w") -> list[str | None]:
    return [run.outcome for run in await store.workflow(name).runs()]


async def listed(store: Any, **filters: Any) -> list[str]:
    return [name async for name in store.workflows(**filters)]


async def test_a_failed_run_keeps_its_error_until_another_succeeds(store: raftstate.AsyncClient) -> None:
    await fail(store.workflow("w", owner="ann"))
    [run], [found] = await store.workflow("w").runs(), await store.recent_workflows(outcome="failed")
    assert (run.number, run.outcome, run.error) == (1, "failed", "ConnectionError: the mail server said no")
    assert "in send_mail" in (run.traceback or "")
    assert found == raftstate.models.WorkflowSummary(
        "w", run.ended_at, "ann", "idle", None, "failed", run.error
    )
    assert await listed(store, status="idle") == await listed(store, outcome="failed", owner="ann") == ["w"]
    async with store.workflow("w").claim(ttl=120):
        assert await outcomes(store) == [None, "failed"]
        assert (await listed(store, status="running"), await listed(store, outcome="failed")) == (["w"], [])
    assert await outcomes(store) == ["done", "failed"]
    assert await listed(store, outcome="done") == await listed(store, owner="ann") == ["w"]
    await store.workflow("w").delete()
    assert [row.key async for row in store.scan(prefix=b"\x07workflow")] == [
        b"\x07workflow life\x00\x07w\x00"
    ]


async def test_a_run_that_lost_its_claim_or_was_cancelled_is_abandoned(store: raftstate.AsyncClient) -> None:
    async def wait(begun: asyncio.Event) -> None:
        async with store.workflow("cancelled").claim(ttl=120):
            begun.set()
            await asyncio.Event().wait()

    task = asyncio.create_task(wait(begun := asyncio.Event()))
    await begun.wait()
    task.cancel()
    await asyncio.wait([task])
    async with store.workflow("w").claim(ttl=120):
        assert await listed(store, outcome="abandoned") == ["cancelled"]
        await store.delete(pack(("workflow", "w", "owner")))  # as the end of its lease does
        assert await listed(store, outcome="abandoned", newest_first=True) == ["w", "cancelled"]
    assert (await outcomes(store), await listed(store, status="running")) == (["abandoned"], [])
    async with store.workflow("w").claim(ttl=120):
        assert await outcomes(store) == [None, "abandoned"]


async def test_a_claim_that_only_reads_leaves_nothing(
    store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = Clock(monkeypatch)
    async with store.workflow("none", keep=60, owner="ann").claim(ttl=120):
        pass
    assert [row.key async for row in store.scan(prefix=b"\x07workflow")] == []
    async with store.workflow("w", keep=60).claim(ttl=120) as run:
        await run.step("count", int)
    clock.tick(59)
    async with store.workflow("w", keep=60).claim(ttl=120) as run:
        await run.step("count", int)
    assert await outcomes(store) == ["done"]
    clock.tick(1)
    assert await listed(store) == await listed(store, outcome="done") == []


async def test_a_repair_leaves_a_failed_workflow_failed(store: raftstate.AsyncClient) -> None:
    await fail(store.workflow("w"))
    async with store.workflow("w").claim(ttl=120, record=False) as run:
        await run.checkpoint(1)
        assert await listed(store, status="running") == ["w"]
    assert (await outcomes(store), await listed(store, outcome="failed")) == (["failed"], ["w"])


@pytest.mark.gate
async def test_only_the_last_runs_are_kept(store: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recording, "RUNS_KEPT", 2)
    for _ in range(4):
        await fail(store.workflow("w"))
    assert [run.number for run in await store.workflow("w").runs()] == [4, 3]
    oldest = (await store.workflow("w").runs())[-1]
    assert [each.revision < oldest.revision for each in await store.workflow("w").failed_attempts()] == [
        True,
        False,
    ]
    with pytest.raises(InvalidArgumentError, match="'done', 'failed' or 'abandoned', got 'dead'"):
        store.workflows(outcome="dead")


@pytest.mark.gate
async def test_an_import_keeps_the_failed_attempts_of_the_last_runs(
    store: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recording, "RUNS_KEPT", 2)
    workflow = store.workflow("w")
    for _ in range(2):
        await fail(workflow)
    thing, *parts = [line async for line in WorkflowLine.export(store, Wanted(name="w", owner=None))]
    await thing.write(parts, store, replaces=True)
    await fail(workflow)
    assert len(await workflow.failed_attempts()) == len(await workflow.runs()) == 2


@pytest.mark.gate
async def test_a_damaged_old_run_does_not_stop_new_ones(tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setattr(recording, "RUNS_KEPT", 3)
    url = f"sqlite:///{tmp_path}/store.db"
    async with (
        raftstate.connect_async(url, timeout=60, keys=keyring()) as store,
        raftstate.connect_async(url, timeout=60, keys=False) as raw,
    ):
        workflow = store.workflow("w")
        for _ in range(3):
            await fail(workflow)
        row = await raw.get(pack(("workflow", "w", "run", -2)))
        assert row is not None
        await raw.put(row.key, row.value[:-1] + bytes([row.value[-1] ^ 1]), needs=b"\x07keys\x00root")
        for _ in range(2):
            await fail(workflow)
        assert len(await workflow.failed_attempts()) == 3


def test_threads_store_outcomes_too(url: str) -> None:
    with raftstate.connect(url) as store:
        with pytest.raises(ConnectionError), store.workflow("w").claim() as run:
            run.step("send", send_mail)
        assert [(each.name, each.outcome) for each in store.recent_workflows()] == [("w", "failed")]
        assert "in send_mail" in (store.workflow("w").runs()[0].traceback or "")
