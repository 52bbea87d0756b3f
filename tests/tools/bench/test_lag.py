"""Tests the benchmark of how soon followers show a write."""

from __future__ import annotations

import asyncio
import gc
import json
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from bench.against import pairs, versions
from bench.lag import spread
from bench.lag_run import time_writes
from bench.load import without_garbage_collection
from bench.processes import cpu_wait_seconds, on_cores
from bench.systems import etcd
from chaos.errors import UnavailableError
from raftstate import connect_async
from tests.tools.bench.running import bench, skip_if


def test_the_median_of_pairs_is_that_of_their_ratios() -> None:
    ours = [{"ms": 1, "none": 1}, {"ms": 6, "none": 0}, {"ms": 9, "none": 0}]
    theirs = [{"ms": 2, "none": 0}, {"ms": 2, "none": 0}, {"ms": 10, "none": 0}]
    assert pairs(ours, theirs) == {
        "ms": {"values": [[1, 2], [6, 2], [9, 10]], "ratios": [0.5, 3, 0.9], "median": 0.9},
        "none": {"values": [[1, 0], [0, 0], [0, 0]], "ratios": [None] * 3, "median": None},
    }


@pytest.mark.parametrize(
    ("commit", "says"), [("release", "also the name"), ("no-such", "can't get the code")]
)
def test_against_refuses_a_commit_that_is_unknown_or_named_like_a_system(commit: str, says: str) -> None:
    with pytest.raises(UnavailableError, match=says), versions(commit, ["release"]):
        pass


def test_the_range_is_that_of_single_runs() -> None:
    def run(lag_ms: float, acknowledged: int) -> dict:
        times = {"propagation_ms": [1.0], "after_acknowledgement_ms": [lag_ms]}
        totals = {"load_s": 2, "seconds": 2, "unwritten": 0, "disk_bytes": 0, "stolen_s": 0, "cpu_wait_s": 0}
        return {"times_ms": times, "acknowledged": acknowledged, **totals}

    assert spread([run(7, 40), run(3, 20), run(5, 60)]) == {"p99_ms": [3, 7], "load_per_s": [10, 30]}


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux keeps a process on chosen cores")
def test_children_get_only_the_chosen_number_of_cores() -> None:
    before = os.sched_getaffinity(0)
    with on_cores(1):
        assert subprocess.check_output(["nproc"]) == b"1\n"
    assert os.sched_getaffinity(0) == before
    with pytest.raises(UnavailableError, match=f"may use only {len(before)}"), on_cores(len(before) + 1):
        pass


@pytest.mark.skipif(not Path("/proc/self/schedstat").exists(), reason="needs Linux's scheduler statistics")
def test_processes_that_share_a_core_wait_for_it() -> None:
    with on_cores(1), subprocess.Popen([sys.executable, "-c", "while True: pass"]) as other:
        try:
            before_s, until_s = cpu_wait_seconds([other.pid]), time.thread_time() + 0.2
            while time.thread_time() < until_s:
                pass
            assert cpu_wait_seconds([other.pid]) - before_s > 0.1
        finally:
            other.kill()


async def test_a_refused_write_is_sent_again_and_measured() -> None:
    class Refusing:
        errors = OSError
        calls = 0

        async def put_for_revision(self, key: bytes) -> int:
            self.calls += 1
            if self.calls < 3:
                raise OSError
            return 1

        async def read_at_follower(self, key: bytes) -> tuple[int, None]:
            return int(self.calls == 3), None

        async def watch_at_follower(self, key):
            yield 0
            await asyncio.sleep(0.05)  # later than the read
            yield 1

    with without_garbage_collection():
        assert not gc.isenabled()
        times = await time_writes(Refusing(), 0.001)
    assert gc.isenabled()
    assert len(times["propagation_ms"]) == len(times["watch_ms"]) == 1


@pytest.mark.slow
@pytest.mark.processes
async def test_concurrent_puts_share_transactions_that_etcd_accepts(tmp_path: Path) -> None:
    skip_if(etcd.missing())
    keys = [b"%03d" % number for number in (*range(200), 199)]
    async with etcd.start(tmp_path) as store, etcd.writer(store.address, batched=True) as put:
        await asyncio.gather(*(put(key, b"") for key in keys))
        async with connect_async(f"etcd://{store.address}") as client:
            rows = await client.range(b"0", b"2")
    assert (len(rows.kvs), len({row.mod_revision for row in rows.kvs[:-1]}), rows.kvs[-1].version) == (
        200,
        2,
        2,
    )


@pytest.mark.slow
@pytest.mark.processes
def test_lag_returns_the_delays_of_each_system_under_each_load() -> None:
    skip_if(etcd.missing())
    done = bench("lag", "--seconds", "0.3", "--peers", "etcd-batched", "--json", "-")
    assert done.returncode == 0, done.stderr
    figures = json.loads(done.stdout)
    assert figures["highest_per_s"]["raftstate"] > 0
    ours, batched = figures["systems"].values()
    assert (list(ours), list(batched)) == (
        ["idle", "load50", "load80", "overload", "highest"],
        ["load50", "load80", "highest"],
    )
    for row in (*ours.values(), *batched.values()):
        lag = row["propagation_ms"]
        assert 0 < lag["p50"] <= lag["p99"] <= lag["max"]
        assert 0 <= row["after_acknowledgement_ms"]["max"] < lag["max"]
        assert 0 <= row["watch_ms"]["p50"] <= row["watch_ms"]["max"]
        assert 0 <= row["stolen_percent"] < 100
        assert 0 <= row["shown_first_percent"] <= 100
    assert ours["highest"]["cpu_wait_ms_per_s"] > 0
    assert ours["idle"]["bound_ms"]["p50"] > 0
    assert ours["idle"]["load_per_s"] == 0 < ours["load50"]["load_per_s"]


@pytest.mark.slow
@pytest.mark.processes
def test_lag_at_fixed_rates_compares_each_run_with_another_commit() -> None:
    done = bench("lag", "--seconds", "0.2", "--rates", "100,300", "--against", "9e859e1d", "--json", "-")
    assert done.returncode == 0, done.stderr
    figures = json.loads(done.stdout)
    assert (figures["highest_per_s"], list(figures["pairs"])) == ({}, ["rate100", "rate300"])
    for load, compared in figures["pairs"].items():
        rows = [figures["systems"][name][load] for name in ("raftstate", "9e859e1d")]
        assert compared["propagation_p99_ms"]["values"] == [[row["propagation_ms"]["p99"] for row in rows]]
        assert all(0 < row["load_per_s"] <= int(load.removeprefix("rate")) for row in rows)


@pytest.mark.slow
@pytest.mark.processes
def test_compare_reports_each_pair_of_runs() -> None:
    sizes = "--seconds", "0.1", "--runs", "2", "--concurrency", "1", "--keys", "uniform:10"
    done = bench("compare", *sizes, "--against", "9e859e1d", "--json", "-")
    assert done.returncode == 0, done.stderr
    figures = json.loads(done.stdout)
    of_each = zip(*figures["pairs"]["p50_ms"]["values"], strict=True)
    for name, values in zip(("raftstate", "9e859e1d"), of_each, strict=True):
        assert figures["systems"][name]["spread"]["p50_ms"] == sorted(values)
