"""Tests the benchmark of clients beside bulk writers."""

from __future__ import annotations

import json

import pytest

from bench.overload import Run, pooled
from chaos.live.overload import Overload
from tests.tools.bench.running import bench


def test_runs_are_pooled_and_a_single_failed_read_shows() -> None:
    good = Run([2.0] * 9_999, 3.0, Overload(written=700, status_calls=5, status_answered=5))
    bad = Run([None], 1.0, Overload(written=100, lock_kept=False, status_calls=2, status_answered=1))
    assert pooled([good, bad]) == {
        "runs": 2,
        "written_per_s": 200,
        "reads": 10_000,
        "reads_served": 9_999,
        "served_percent": 99.9,
        "p50_ms": 2,
        "p99_ms": 2,
        "locks_kept": 1,
        "status_calls": 7,
        "status_answered": 6,
    }
    assert pooled([bad])["p50_ms"] is None


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(300)
def test_overload_counts_the_reads_beside_each_kind_of_bulk() -> None:
    done = bench("overload", "--seconds", "1", "--runs", "1", "--json", "-")
    assert done.returncode == 0, done.stderr
    bulk = json.loads(done.stdout)["bulk"]
    assert set(bulk) == {"rows", "uploads"}
    for row in bulk.values():
        assert 0 < row["reads"] <= 300
        assert row["status_calls"] > 0
