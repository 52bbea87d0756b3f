"""Background work sleeps only while it raises the lag."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

import pytest

from chaos.sim.world.cluster import SimCluster
from raftstate import connect_async
from raftstate.server.app.node import Node
from raftstate.server.node import pacer as pacer_module
from raftstate.server.node.pacer import SLEEP_RATIO_MAX, SLEEP_S_MAX, USUAL_TICKS, Pacer
from tests.server.node.snapshots.rig import cluster_with_one_behind, healthy, tamper_with_snapshots
from tests.support.waiting import until_async

STEP_S = 0.004


class Rig:
    """A pacer on a clock of the test's."""

    def __init__(self) -> None:
        self.now_s, self.slept_s = 100.0, 0.0
        self.is_lag_limited = False
        self.pacer = Pacer(lambda: round(self.now_s * 1e9))

    def sleep(self, seconds: float) -> None:
        self.now_s += seconds
        self.slept_s = seconds

    def idle(self, lag_ms: int) -> None:
        self.now_s += 60
        for _ in range(USUAL_TICKS):
            self.pacer.note_lag(lag_ms * 1_000_000, lambda: self.is_lag_limited)

    def sleeps(self, lags_ms: list[int], step_s: float = STEP_S) -> list[float]:
        """Do a step of work at each lag, and return the sleep after each."""
        work, sleeps = self.pacer.work(lambda: None, lambda *_: None), []
        work.pause()
        for lag_ms in lags_ms:
            self.pacer.note_lag(lag_ms * 1_000_000, lambda: self.is_lag_limited)
            self.now_s, self.slept_s = self.now_s + step_s, 0.0
            work.pause()
            sleeps.append(round(self.slept_s, 6))
        return sleeps


@pytest.fixture
def rig(monkeypatch: pytest.MonkeyPatch) -> Rig:
    rig = Rig()
    monkeypatch.setattr(pacer_module, "time", rig)
    return rig


@pytest.mark.parametrize(("usual_ms", "lag_ms"), [(0, 20), (5, 20), (80, 150)])
def test_work_never_sleeps_while_the_lag_is_small_or_as_usual(rig: Rig, usual_ms: int, lag_ms: int) -> None:
    rig.idle(usual_ms)
    assert rig.sleeps([lag_ms] * 100) == [0] * 100


def test_work_slows_down_while_the_lag_is_high_but_goes_on_and_then_speeds_up(rig: Rig) -> None:
    rig.idle(5)
    sleeps = rig.sleeps([60] * 20 + [5] * 30)
    assert 0 < sleeps[0] < sleeps[1]
    assert max(sleeps) == sleeps[19] == SLEEP_RATIO_MAX * STEP_S
    assert sleeps[20:] == sorted(sleeps[20:], reverse=True)
    assert sleeps[-1] == 0


def test_a_lag_that_sleeping_does_not_lower_becomes_the_usual_one(rig: Rig) -> None:
    rig.idle(5)
    assert rig.sleeps([60] * USUAL_TICKS * 2)[-1] == 0
    assert rig.sleeps([130])[-1] > 0


def test_where_writers_wait_for_the_lag_the_work_slows_down_at_their_threshold(rig: Rig) -> None:
    rig.is_lag_limited = True
    rig.idle(25)
    assert rig.sleeps([20] * 10) == [0] * 10
    assert rig.sleeps([21] * USUAL_TICKS * 2)[-1] == SLEEP_RATIO_MAX * STEP_S


def test_a_step_that_has_waited_for_the_disk_earns_no_long_sleep(rig: Rig) -> None:
    rig.idle(5)
    assert max(rig.sleeps([60] * 10, step_s=0.4)) == SLEEP_S_MAX


def test_the_next_work_begins_at_full_speed(rig: Rig) -> None:
    rig.idle(5)
    rig.sleeps([60] * 10)
    rig.idle(5)
    assert rig.sleeps([5]) == [0]


def test_a_late_follower_raises_the_lag_unless_it_waits_for_a_snapshot() -> None:
    cluster, behind = cluster_with_one_behind(1)
    leader = cluster.elect()
    other = next(node for node in cluster.nodes.values() if node not in (leader, behind))

    def peak_ms() -> int:
        peaks = []
        leader.driver.lag.on_peak = peaks.append
        for _ in range(20):
            cluster.put(leader.id, "k", "v")
            cluster.run_for(leader.driver.timing.heartbeat_ms / 1e3)
        return max(peaks) // 1_000_000

    tamper_with_snapshots(cluster, lambda *_: [])  # no snapshot arrives
    behind.start()
    peak_ms()
    assert peak_ms() < 25
    assert leader.driver.lag.highest_ns(behind.id) > 500_000_000
    tamper_with_snapshots(cluster, lambda *_: None)
    healthy(cluster)
    peak_ms()
    assert peak_ms() < 25
    cluster.tamper = lambda _sender, to, _body: [0.06 if to == other.id else 0.001]
    assert peak_ms() > 25


def snapshot_s(delay_s: float) -> float:
    """Return how long a leader takes for a snapshot, if messages to a follower then take `delay_s`."""
    cluster = SimCluster(3, 19)
    leader = cluster.elect()
    cluster.run_for(5)
    other = next(node for node in cluster.nodes.values() if node is not leader)
    leader.snapshot_steps, made, began_ns = 40, [], cluster.time.now_ns
    leader.driver.world.snapshot_disk.make(made.append)
    cluster.run_for(0.01)
    cluster.tamper = lambda _sender, to, _body: [delay_s if to == other.id else 0.001]
    while not made:
        cluster.put(leader.id, "k", "v")
        cluster.run_for(0.02)
    return (cluster.time.now_ns - began_ns) / 1e9


def test_a_simulated_snapshot_slows_down_for_a_late_follower_and_ends() -> None:
    assert 1.1 < snapshot_s(0.06) / snapshot_s(0.001) <= 1 + SLEEP_RATIO_MAX


@pytest.mark.gate
async def test_all_long_work_of_a_real_node_asks_the_pacer_that_gets_the_lag(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    nodes, told, asked = [], set(), []
    make_driver = Node._make_driver

    def remember(node, rng):
        nodes.append((node, asyncio.get_running_loop()))
        make_driver(node, rng)

    def sleep_s(pacer, _step_s):
        asked.append((pacer, Path(sys._getframe(1).f_code.co_filename).stem))
        return 0.0

    async def until_asked_by(module):
        await until_async(lambda: any(name == module for _, name in asked))
        assert {pacer for pacer, _ in asked} == told

    monkeypatch.setattr(Node, "_make_driver", remember)
    monkeypatch.setattr(Pacer, "note_lag", lambda pacer, *_: told.add(pacer))
    monkeypatch.setattr(Pacer, "sleep_s", sleep_s)
    async with connect_async(f"embedded:{tmp_path / 'store'}", timeout=60) as store:
        for _ in range(2):
            puts = await asyncio.gather(*(store.put(f"k{number}", b"v") for number in range(2_000)))
        [(node, loop)] = nodes
        await until_async(lambda: told)

        await store.range(prefix="k", limit=2_000, skip_count=True)
        await until_asked_by("reader")

        await store.compact(puts[-1].revision)
        await until_asked_by("applier")  # for the sweep

        # These two run on threads, and ask through `Pacer.work`.
        made = []
        loop.call_soon_threadsafe(node.driver.world.snapshot_disk.make, made.append)
        await until_async(lambda: made)
        await until_asked_by("pacer")

        asked.clear()
        await store.defragment(node.driver.raw.raft.id)
        await until_asked_by("pacer")
