"""The marker of a deleted thread refuses late runs for 30 days, and is deleted after that."""

from __future__ import annotations

from typing import Any

import pytest

pytest.importorskip("langgraph.graph")

from langgraph.checkpoint.base import empty_checkpoint

import raftstate
from raftstate.integrations.langgraph import RaftSaver
from raftstate.models.maintenance import langgraph_markers
from raftstate.models.maintenance.langgraph_markers import ended_key
from tests.integrations.langgraph.lifetimes import assert_refused, begin, begin_and_delete
from tests.models.older import Clock
from tests.support.clocks import DAY_S

pytestmark = pytest.mark.gate


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    return Clock(monkeypatch)


def marker_of(config: Any) -> bytes:
    return ended_key(config["configurable"]["thread_id"], "", config["configurable"]["checkpoint_id"])


def markers(store: raftstate.Client) -> set[bytes]:
    return {row.key for row in store.scan(prefix=b"\x07langgraph-ended")}


def test_a_late_run_is_refused_on_day_29_and_nothing_is_left_on_day_30(store, clock):
    saver = RaftSaver(store)
    late = begin_and_delete(saver, "t")
    clock.tick(29 * DAY_S)
    store.upkeep()
    other = begin_and_delete(saver, "other")
    assert_refused(saver, late)
    clock.tick(DAY_S)
    store.upkeep()
    assert [row.key for row in store.scan()] == [marker_of(other)]


def test_a_marker_without_a_time_stays_for_30_days_after_it_is_found(store, clock):
    saver = RaftSaver(store)
    late = begin_and_delete(saver, "t")
    store.put(marker_of(late), b"")
    for days in (365, 29):
        clock.tick(days * DAY_S)
        store.upkeep()
        assert_refused(saver, late)
    clock.tick(DAY_S)
    store.upkeep()
    assert markers(store) == set()


def refuse_a_run(saver: RaftSaver, name: str) -> None:
    gone = {
        "configurable": {"thread_id": name, "checkpoint_ns": "", "checkpoint_id": empty_checkpoint()["id"]}
    }
    run = {"callbacks": None, "metadata": {}, "recursion_limit": 9, "tags": []}
    with pytest.raises(raftstate.ConflictError):
        saver.put(gone | run, empty_checkpoint(), {}, {})


def begin_after_expiry(saver: RaftSaver, name: str) -> None:
    begin(saver, "the same")


@pytest.mark.parametrize("leave_marker", [begin_and_delete, refuse_a_run, begin_after_expiry])
def test_markers_level_off_without_upkeep(store, clock, leave_marker):
    saver = RaftSaver(store, keep=60)
    for number in range(20):
        clock.tick(10 * DAY_S)
        leave_marker(saver, f"thread {number}")
    assert len(markers(store)) == 3


def test_upkeep_reads_one_page_of_young_markers_and_all_pages_of_old_ones(store, clock, monkeypatch):
    monkeypatch.setattr(langgraph_markers, "_PAGE_ROWS", 5)
    store.txn().then(*(raftstate.Put(ended_key(str(n), "", "id"), b"") for n in range(60))).commit()
    store.upkeep()
    checked, time_in = [], langgraph_markers.time_in
    monkeypatch.setattr(langgraph_markers, "time_in", lambda row: checked.append(row) or time_in(row))
    store.upkeep()
    assert 5 <= len(checked) < 10
    assert len(markers(store)) == 60
    clock.tick(30 * DAY_S)
    store.upkeep()
    assert markers(store) == set()
