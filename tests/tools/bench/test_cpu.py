"""Tests how the benchmarks count CPU time."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterable
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from bench import load
from bench.processes import cpu_seconds
from tests.tools.bench.running import bench

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells another process's CPU time")

WORKS_IN_A_THREAD = """
import threading, time
thread = threading.Thread(target=lambda: sum(range(1_000_000)))
thread.start()
thread.join()
for _ in range(2):
    print(time.process_time(), flush=True)
    input()
"""


def test_the_cpu_time_of_a_process_is_what_it_counts_itself_with_its_ended_threads() -> None:
    command = [sys.executable, "-c", WORKS_IN_A_THREAD]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        before = float(process.stdout.readline())
        counted = cpu_seconds([process.pid])
        after = float(process.communicate("\n\n")[0])
    assert before <= counted <= after
    with pytest.raises(ProcessLookupError, match=f"there is no process {process.pid}"):
        cpu_seconds([process.pid])


async def test_cpu_per_operation_counts_client_and_servers_without_the_warm_up(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    now = 0.0
    used = dict.fromkeys((os.getpid(), -1, -2, -3), 0.0)

    async def operation(_key: bytes, _value: bytes) -> None:
        nonlocal now
        for pid in used:
            used[pid] += 100 if now < load.WARM_UP_S else 0.25
        now += 0.125

    def used_by(pids: Iterable[int]) -> float:
        return sum(used[pid] for pid in pids)

    monkeypatch.setattr(load, "time", SimpleNamespace(perf_counter=lambda: now))
    monkeypatch.setattr(load, "cpu_seconds", used_by)
    store = SimpleNamespace(pids=[-1, -2, -3], workload=lambda _: nullcontext(operation))
    measured = await load.run_closed(store, "put", load.Keys("sequential"), concurrency=1, seconds=2, seed=1)
    assert measured == load.Measurement(ops_per_s=8, p50_ms=125, p99_ms=125, max_ms=125, cpu_us_per_op=1e6)


@pytest.mark.slow
@pytest.mark.processes
def test_idle_returns_the_share_of_a_core() -> None:
    done = bench("idle", "--seconds", "0.5", "--json", "-")
    assert done.returncode == 0, done.stderr
    [(name, figures)] = json.loads(done.stdout)["systems"].items()
    assert name == "raftstate"
    assert figures["cpu_percent"] > 0
