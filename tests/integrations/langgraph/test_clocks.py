"""A wrong clock costs no thread and no item of LangGraph."""

from __future__ import annotations

import time

import pytest

pytest.importorskip("langgraph.graph")

import raftstate
from raftstate.integrations.langgraph import RaftCache, RaftSaver, RaftStore
from raftstate.protocol.clocks import OFFSET_VARIABLE
from tests.integrations.langgraph.lifetimes import assert_refused, begin_and_delete, graph_of, say, thread
from tests.models.engines import engines  # noqa: F401 - a fixture
from tests.support.clocks import DAY_S, YEAR_S
from tests.support.stores import emptied

pytestmark = [pytest.mark.processes, pytest.mark.gate, pytest.mark.in_clear]


@pytest.fixture
def url(engines, monkeypatch):  # noqa: F811
    monkeypatch.setenv(OFFSET_VARIABLE, "inf")  # by default, these writes are refused
    return emptied(engines.url("process"))


@pytest.mark.parametrize("ahead_s", [YEAR_S, -YEAR_S])
def test_a_thread_outlasts_a_wrong_clock(store, url, wrong_clock, ahead_s):
    saver = RaftSaver(store, keep=DAY_S)
    say(graph_of(saver), "a", "1")
    with wrong_clock.shifted(ahead_s):
        with raftstate.connect(url, timeout=60) as other:
            assert other.upkeep()["threads"] == 0
        with raftstate.connect(url, timeout=60) as other:  # its first request is a write
            config = saver.get_tuple(thread("a")).config
            RaftSaver(other, keep=DAY_S).put_writes(config, [("unused", 1)], "task")
    assert store.upkeep()["threads"] == 0
    assert say(graph_of(saver), "a", "2") == ["1", "2"]


@pytest.mark.parametrize("ahead_s", [YEAR_S, -YEAR_S])
def test_the_marker_of_a_deleted_thread_outlasts_a_wrong_clock(store, url, wrong_clock, ahead_s):
    saver = RaftSaver(store)
    right = begin_and_delete(saver, "right")
    with wrong_clock.shifted(ahead_s), raftstate.connect(url, timeout=60) as other:
        wrong = begin_and_delete(RaftSaver(other), "wrong")
        other.upkeep()
    store.upkeep()
    assert_refused(saver, right)
    assert_refused(saver, wrong)


def test_items_are_kept_by_both_clocks_and_cached_values_end_by_one(store, url, wrong_clock):
    def now():  # the default is bound before the clock is changed
        return time.time()

    RaftStore(store, now=now).put(("ann",), "right", {}, ttl=60)
    RaftCache(store, now=now).set({(("n",), "k"): ("value", 3_600)})
    with wrong_clock.shifted(-YEAR_S), raftstate.connect(url, timeout=60) as other:
        RaftStore(other, now=now).put(("ann",), "slow", {}, ttl=60)
    with wrong_clock.shifted(YEAR_S), raftstate.connect(url, timeout=60) as other:
        items, cache = RaftStore(other, now=now), RaftCache(other, now=now)
        assert (items.sweep_ttl(), cache.sweep_ttl()) == (0, 0)
        assert cache.get([(("n",), "k")]) == {}
        assert len(items.search(("ann",), refresh_ttl=False)) == 2
    assert len(RaftStore(store).search(("ann",))) == 2
