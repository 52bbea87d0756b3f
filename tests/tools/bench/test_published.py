"""Tests that the README, the page about performance and its image show the figures of `make bench`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from bench import agents, compare, durable, jobs, lag, overload, plots, savers, suite
from bench.__main__ import parse_arguments
from bench.fleet import tables as fleet_tables
from bench.output import ROOT
from chaos.errors import UnavailableError
from chaos.live.overload import Overload
from tests.tools.bench.published import stored
from tools.docs.performance_page import measurements
from tools.docs.readme_figures import readme

README = (ROOT / "README.md").read_text("utf-8")


def with_durable() -> dict[str, Any]:
    """Return results in which raftstate beats DBOS only in its rates."""

    def system(ms: float, per_s: float) -> dict[str, Any]:
        times = {"lone_ms": ms, "exchange_10_ms": ms + 1, "exchange_300_ms": ms + 2}
        run = times | {"many_per_s": per_s, "plain_per_s": 10 * per_s}
        return compare.summary([{name: share * its for name, its in run.items()} for share in (2, 0.5, 1)])

    figures = {
        engine: {"systems": {"raftstate": system(10 * number, 100 * number)}}
        for number, engine in enumerate(durable.ENGINES, 1)
    }
    figures["postgres"]["systems"]["dbos"] = system(5, 50)
    return stored() | {"durable": {"figures": figures}}


@pytest.mark.parametrize(
    ("case", "figure", "etcds", "cells"),
    [
        ("put", "ops_per_s", 3, "| 2.00 (2.00 to 2.00) | **etcd: 3.00 (3.00 to 3.00)** |"),
        ("put", "ops_per_s", 1, "| 2.00 (2.00 to 2.00) | etcd: 1.00 (1.00 to 1.00) |"),
        ("lone-put", "p50_ms", 3, "| 2.00 ms (2.00 to 2.00) | etcd: 3.00 ms (3.00 to 3.00) |"),
        ("lone-put", "p50_ms", 1, "| 2.00 ms (2.00 to 2.00) | **etcd: 1.00 ms (1.00 to 1.00)** |"),
    ],
)
def test_the_readme_marks_a_faster_peer(case, figure, etcds, cells) -> None:
    results = stored()
    for name, value in (("raftstate", 2), ("etcd", etcds)):
        results["native"]["systems"][name][case] = compare.summary([{figure: value}])
    assert cells in readme(README, results)


@pytest.mark.parametrize(
    ("ours", "etcds", "cells"),
    [
        (0, 0, "| 2.00 s (2.00 to 2.00) | etcd: 2.00 s (2.00 to 2.00) |"),
        (9, 0, "| 2.00 s (2.00 to 2.00), and up to 9 had not started | etcd: 2.00 s (2.00 to 2.00) |"),
        (0, 9, "| 2.00 s (2.00 to 2.00) | etcd: 2.00 s (2.00 to 2.00), and up to 9 had not started |"),
    ],
)
def test_the_readme_counts_programs_that_did_not_start(ours, etcds, cells) -> None:
    results = stored()
    for name, missing in (("raftstate", ours), ("etcd", etcds)):
        runs = [{"start.s": 2, "start.missing": each} for each in (0, missing, 0)]
        results["fleet"]["systems"][name]["fleet"] = compare.summary(runs)
    assert cells in readme(README, results)


def test_the_readme_shows_dbos() -> None:
    assert "| 100 (50.0 to 200) | DBOS: 50.0 (25.0 to 100) |" in readme(README, with_durable())


def test_the_page_shows_each_engine_beside_dbos() -> None:
    lines = measurements(with_durable()).splitlines()
    assert "|  | PostgreSQL | over DBOS | SQLite | a folder | three nodes |" in lines
    assert "| a lone job of ten steps, ms | 10.0 | **≈2.00** | 20.0 | 30.0 | 40.0 |" in lines


@pytest.mark.parametrize(
    ("case", "figure", "etcds", "cells"),
    [
        ("put", "ops_per_s", [4], "| put | 2.00/s | **0.50** |"),
        ("put", "ops_per_s", [1], "| put | 2.00/s | 2.00 |"),
        ("put", "ops_per_s", [1, 1, 3], "| put | 2.00/s | ≈2.00 |"),
        ("lone-put", "p50_ms", [4], "| one put alone | 2.00 ms | 0.50 |"),
        ("lone-put", "p50_ms", [1], "| one put alone | 2.00 ms | **2.00** |"),
    ],
)
def test_the_page_marks_losses_and_overlapping_runs(case, figure, etcds, cells) -> None:
    results = stored()
    for name, values in (("raftstate", [2]), ("etcd", etcds)):
        results["native"]["systems"][name][case] = compare.summary([{figure: value} for value in values])
    assert cells in measurements(results)


def test_the_page_shows_the_worst_ratio_of_a_fleets_case() -> None:
    results = stored()
    small = results["fleet"]["systems"]["raftstate"]["small"]
    small["change.ms"] = 500 * results["fleet"]["systems"]["etcd"]["small"]["change.ms"]
    small["spread"]["change.ms"] = [small["change.ms"]] * 2
    results["fleet"]["ratios"] = fleet_tables.ratios(results["fleet"]["systems"])
    assert "| **500.00** (until all see a change, ms) |" in measurements(results)


def test_the_python_figures_of_the_readme_come_from_one_run() -> None:
    """A part that was measured apart, and so could be the best of several, would have its own commit."""
    results = stored()
    assert "dirty" not in results["commit"]
    apart = [part for part, figures in results.items() if isinstance(figures, dict) and "commit" in figures]
    assert set(apart) <= {"large", "fleet", "native", "features", "counter"}


def test_the_page_shows_reads_beside_bulk_writers() -> None:
    run = overload.Run([7.0, None], 2.0, Overload(written=5_000, status_calls=4, status_answered=3))
    results = stored()
    results["overload"]["bulk"] = {"rows": overload.pooled([run])}
    assert "| `rows` | 2,500 | 50.0 % of 2 | 7.0 | 7.0 | 1 of 1 | 3 of 4 |" in measurements(results)


def test_the_page_shows_many_chats_on_the_disks_that_were_measured() -> None:
    results = stored()
    rates = {"raftstate": 120.0, savers.POSTGRES: 240.0, savers.STANDBY: 60.0}
    plain = {name: compare.summary([{"turns_per_s": rate}]) for name, rate in rates.items()}
    results["agents"] |= {"chats": 40, "many_chats": {"plain": plain}}
    assert "| as it is | 120 | **0.50** | 2.00 |\n\n" in measurements(results)
    results["agents"]["many_chats"] = dict.fromkeys(agents.DISKS, plain)
    assert "| with 1 ms added to each sync | 120 | **0.50** | 2.00 |" in measurements(results)


def test_the_image_is_stale_if_the_plain_calls_have_changed(tmp_path: Path) -> None:
    image, results = tmp_path / "performance.png", stored()
    image.write_text(plots.digest(results))
    assert plots.is_drawn_from(image, results)
    results["grpc"][0]["systems"]["etcd"]["ops_per_s"] += 1
    assert not plots.is_drawn_from(image, results)


def test_a_missing_peer_ends_the_whole_run_before_it_measures(monkeypatch: pytest.MonkeyPatch) -> None:
    for part in (lag, jobs, agents):
        monkeypatch.setattr(part, "systems", lambda _peers: [])
    monkeypatch.setattr(suite, "parse_peers", lambda _peers: [])
    monkeypatch.setattr(savers, "missing_module", lambda name: f"{name} is not installed")
    monkeypatch.setattr(compare, "measure", lambda *_, **__: pytest.fail("it began to measure"))
    with pytest.raises(UnavailableError, match="dbos is not installed"):
        suite.run(parse_arguments(["all"]))
