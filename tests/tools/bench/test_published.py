"""Tests that the README, the page about performance and its image show the figures of `make bench`."""

from __future__ import annotations

import json
import runpy
from pathlib import Path
from typing import Any

import pytest

from bench import overload, plots
from bench.compare import Case, figures_of
from bench.load import OVER_GRPC, Keys, Measurement
from bench.output import ROOT
from bench.suite import CASES
from chaos.live.overload import Overload

with pytest.MonkeyPatch.context() as patch:
    patch.syspath_prepend(ROOT / "docs")  # the scripts import their neighbours
    readme = runpy.run_path(str(ROOT / "docs" / "readme_figures.py"))["readme"]
    measurements = runpy.run_path(str(ROOT / "docs" / "performance_page.py"))["measurements"]
README = (ROOT / "README.md").read_text("utf-8")


def without_grpc() -> dict[str, Any]:
    stored = json.loads(plots.RESULTS.read_text())
    return {part: figures for part, figures in stored.items() if part not in ("grpc", "overload")}


def with_grpc() -> dict[str, Any]:
    """Return results in which raftstate beats etcd only with the pipeline."""

    def row(case: Case) -> dict[str, Any]:
        ours = Measurement(9_000 if case.workload == "put-pipeline" else 1_500, 4.0, 5.0, 6.0, 300)
        runs = {"raftstate": [ours], "etcd": [Measurement(3_000, 2.0, 3.0, 4.0, 200)]}
        return figures_of(case, Keys("sequential"), {"raftstate": "so", "etcd": "thus"}, runs)

    run = overload.Run([7.0, None], 2.0, Overload(written=5_000, status_calls=4, status_answered=3))
    sizes = {"writers": 3, "reads_per_s": 300, "read_timeout_s": 3, "ttl_s": 2, "seconds": 2}
    return {
        **without_grpc(),
        "grpc": [row(case) for case in CASES if case.workload in OVER_GRPC],
        "overload": {**sizes, "bulk": {"rows": overload.pooled([run])}},
    }


def test_the_readme_shows_plain_calls_and_marks_the_faster_peer() -> None:
    before, after = readme(README, without_grpc()).splitlines(), readme(README, with_grpc()).splitlines()
    changed = [(old, new) for old, new in zip(before, after, strict=True) if old != new]
    assert all("| not measured |" in old for old, _ in changed)
    assert [new for _, new in changed] == [
        "| puts a second by plain gRPC calls, 64 at a time | 1,500 | **faster:** etcd 3,000 |",
        "| gets a second by plain gRPC calls, 64 at a time | 1,500 | **faster:** etcd 3,000 |",
        "| puts a second by the gRPC pipeline, 64 at a time | 9,000 | etcd with batched puts 3,000 |",
        "| one put alone, by a plain gRPC call | 4 ms | **faster:** etcd 2 ms |",
    ]


def test_the_page_shows_plain_calls_and_reads_beside_bulk_writers_if_they_were_measured() -> None:
    assert "This was not measured at that commit." in measurements(without_grpc())
    lines = measurements(with_grpc()).splitlines()
    assert "| `put-unary` | 1 | 1,500/s, 4 ms | 3,000/s, 2 ms | 2.00 x the time | 1.50 x |" in lines
    assert "| `get-unary` | 64 | 1,500/s, 4 ms | 3,000/s, 2 ms | 0.50 x the rate | 1.50 x |" in lines
    assert "| `rows` | 2,500 | 50.0 % of 2 | 7.0 | 7.0 | 1 of 1 | 3 of 4 |" in lines


def test_the_image_is_stale_if_the_plain_calls_have_changed(tmp_path: Path) -> None:
    image = tmp_path / "performance.png"
    image.write_text(plots.digest(without_grpc()))
    assert plots.is_drawn_from(image, without_grpc())
    assert not plots.is_drawn_from(image, with_grpc())
