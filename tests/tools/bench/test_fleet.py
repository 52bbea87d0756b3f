"""Tests the benchmark of a fleet."""

from __future__ import annotations

import json
import resource
import shutil
import sys
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from bench import fleet, record
from bench.__main__ import parse_arguments
from bench.fleet import tables
from bench.fleet.one_run import Result
from bench.fleet.probe import Write, percentiles
from chaos.errors import UnavailableError
from tests.tools.bench.published import stored
from tools.docs.performance_page import measurements


def idle(cpu_pct: float, **others: float) -> Result:
    return Result(rows={"idle": {"cpu_pct": cpu_pct, "late_ms": 1, "starved_pct": 1, **others}}, broke=None)


def beside_etcd(**parts: list[Result]) -> dict[str, Any]:
    systems = {
        "raftstate": {part: tables.combine(runs) for part, runs in parts.items()},
        "etcd": {"fleet": tables.combine([idle(20)])},
    }
    return {"programs": 1_000, "systems": systems, "ratios": tables.ratios(systems)}


def test_medians_are_compared_and_workers_with_the_fleet_of_etcd() -> None:
    figures = beside_etcd(fleet=[idle(90), idle(30), idle(40)], workers=[idle(10)])
    assert figures["ratios"] == {"etcd": {"fleet.idle.cpu_pct": 2, "workers.idle.cpu_pct": 0.5}}
    assert list(tables.caveats(figures)) == []


@pytest.mark.parametrize(
    ("bad", "caveat"),
    [
        (idle(5, missing=400), "fleet.idle, in the worst run: programs that did not start: 400."),
        (Result(rows={}, broke="it took too long"), "fleet: a run broke off: it took too long."),
    ],
)
def test_one_incomplete_run_is_named_and_gives_no_ratio(bad: Result, caveat: str) -> None:
    figures = beside_etcd(fleet=[idle(30, missing=0), bad, idle(30, missing=0)])
    assert figures["ratios"] == {"etcd": {}}
    assert list(tables.caveats(figures)) == [f"raftstate, {caveat}"]


@pytest.mark.parametrize("rows", [{}, idle(5)["rows"]])
def test_a_run_that_broke_off_hides_no_failure_of_another(rows) -> None:
    figures = beside_etcd(fleet=[Result(rows=rows, broke="it took too long"), idle(30, leases_lost=7)])
    assert "raftstate, fleet.idle, in the worst run: registrations lost: 7." in tables.caveats(figures)


def test_a_lag_ends_when_the_follower_shows_that_write_or_a_later_one() -> None:
    writes = [Write(0, 1, revision=1), Write(1, 3, revision=2), Write(2, 6, revision=3)]
    assert percentiles(writes, [(0, 0), (1, 0.5), (3, 9)]) == {
        "writes": 3,
        "put_p50_ms": 2_000,
        "put_p99_ms": 4_000,
        "lag_p50_ms": 3_000,
        "lag_p99_ms": 6_000,
    }


def test_a_low_limit_of_files_is_named_before_anything_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (1_024, 8_192))
    assert fleet.available_peers(parse_arguments(["fleet", "--peers="])) == []
    with pytest.raises(UnavailableError, match=r"3,000 programs need 13,024 open files .* limit is 8,192"):
        fleet.run(parse_arguments(["fleet", "--peers=", "--parts=all"]))


def test_a_recorded_run_gets_on_the_page_and_leaves_other_figures_alone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    results, file = tmp_path / "results.json", tmp_path / "fleet.json"
    run = beside_etcd(fleet=[idle(30), idle(50)]) | {
        "workload": "fleet",
        "runs": 2,
        "commit": "abc",
        "machine": "m",
    }
    results.write_text(json.dumps(stored()))
    file.write_text(json.dumps(run))
    monkeypatch.setattr(record, "RESULTS", results)
    monkeypatch.setattr(sys, "argv", ["record", str(file)])
    record.record("fleet")
    recorded = json.loads(results.read_text())
    assert recorded == stored() | {"fleet": run}
    assert "| idle, % of a core | 40.0 | **2.00** |" in measurements(recorded)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(600)
@pytest.mark.skipif(not (shutil.which("etcd") and shutil.which("etcdctl")), reason="needs etcd and etcdctl")
@pytest.mark.parametrize("part", ["fleet", "silent", "tls", "workers", "lock", "watches", "files", "expiry"])
def test_a_part_gives_all_its_figures(part: str) -> None:
    args = parse_arguments(["fleet", "--programs=10", "--rounds=1", f"--parts={part}"])
    figures = fleet.run(args)
    for system in ["raftstate"] if part == "workers" else ["raftstate", "etcd"]:
        its = figures["systems"][system][part]
        assert its["broke"] == []
        assert its.keys() >= tables.LABELS[part].keys()
        assert [name for name in its if name.endswith((".missing", ".unseen")) and its[name]] == []
    fleet.print_figures(Console(), args, figures)
