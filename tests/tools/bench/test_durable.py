"""Tests the benchmark of jobs with steps."""

from __future__ import annotations

import json
from typing import Any

import pytest

from bench import savers
from bench.output import commit
from bench.workflows import STEPS
from tests.tools.bench.running import bench, skip_if

pytestmark = pytest.mark.processes
FIGURES = ["lone_ms", "requests", "many_per_s", "exchange_7_ms", "plain_per_s"]


def measure(engine: str, *options: str) -> dict[str, Any]:
    sizes = ("--runs", "1", "--seconds", "0.01", "--exchanges", "7")
    done = bench("durable", "--engines", engine, *sizes, *options, "--json", "-")
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)["figures"][engine]


@pytest.mark.gate  # the count of requests uses inner methods, so any change may break it
def test_durable_returns_the_figures_of_each_case() -> None:
    ours = measure("sqlite")["systems"]["raftstate"]
    assert list(ours["spread"]) == FIGURES
    assert min(ours[name] for name in FIGURES) > 0
    assert ours["requests"] > STEPS


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["folder", "nodes"])
def test_durable_compares_the_chosen_cases_with_a_commit(engine: str) -> None:
    skip_if("this is no git checkout" if commit() == "unknown" else None)
    figures = measure(engine, "--against", "HEAD", "--cases", "exchange", "--one-by-one")
    ours, theirs = (figures["systems"][name]["exchange_7_ms"] for name in ("raftstate", "HEAD"))
    assert figures["ratio"] == {"HEAD": {"exchange_7_ms": round(ours / theirs, 3)}}


@pytest.mark.slow
def test_durable_compares_with_dbos_and_keeps_it_from_its_cloud(monkeypatch: pytest.MonkeyPatch) -> None:
    skip_if(savers.missing_postgres() or savers.missing_module("dbos"))
    monkeypatch.setenv("DBOS__CLOUD", "true")  # DBOS would not start: the rest of that set-up is missing
    ratio = measure("postgres")["ratio"]["dbos"]
    assert list(ratio) == [name for name in FIGURES if name != "requests"]
    assert min(ratio.values()) > 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("option", "exit_code"), [("--engines", 2), ("--cases", 2), ("--peers", 1), ("--against", 1)]
)
def test_durable_names_what_it_does_not_know(option: str, exit_code: int) -> None:
    done = bench("durable", "--engines", "sqlite", option, "nosuch")
    assert done.returncode == exit_code
    assert "nosuch" in done.stdout + done.stderr
