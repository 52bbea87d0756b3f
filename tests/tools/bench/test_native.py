"""Tests the benchmark of single calls from Go."""

from __future__ import annotations

import io

import pytest
from rich.console import Console

from bench import native
from bench.__main__ import measure, parse_arguments
from bench.native import go_client, record, tables
from bench.systems import UnavailableError, etcd

needs_go = pytest.mark.skipif(
    bool(go_client.missing() or etcd.missing()), reason="needs Go, etcd and its source"
)


def runs(*factors):
    figures = [{"ops_per_s": 100 * factor, "p50_ms": 8 / factor} for factor in factors]
    return [{"lone-put": each, "put": each} for each in figures]


def test_medians_are_compared_by_the_time_of_a_lone_call_and_else_by_the_rate():
    figures = native.figures_of({"raftstate": runs(9, 1, 2), "etcd": runs(4, 4, 4)})
    ratios, rates, _ = (rows for _, rows in tables.sections(figures))
    assert ratios == [["one put alone", "2.00", "1.00"], ["put", "0.50", "1.00"]]
    assert rates[1] == ["put", "200 (100 to 900)", "400 (400 to 400)"]


def test_a_short_run_has_no_ratios_and_is_not_recorded():
    figures = native.figures_of({"raftstate": runs(1)})
    assert next(tables.sections(figures))[0] == "calls a second"
    assert record.lack_of(figures | {"cases": list(tables.CASES)[1:]}) == "lone-put, raftstate_own, etcd"


def test_without_go_the_error_names_the_packages(monkeypatch):
    monkeypatch.setenv("PATH", "")
    with pytest.raises(UnavailableError, match="install golang-go golang-etcd-server-dev"):
        native.run(parse_arguments(["native"]))


def test_an_unknown_case_is_wrong_usage(capsys):
    with pytest.raises(SystemExit, match="2"):
        parse_arguments(["native", "--cases", "put,pot"])
    assert "the cases are lone-put" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(600)
@needs_go
def test_each_system_answers_each_case():
    args = parse_arguments(["native", "--runs=1", "--seconds=0.05", "--callers=4"])
    figures = measure(Console(file=io.StringIO()), args)
    assert record.lack_of(figures) is None
    for name, cases in figures["systems"].items():
        assert ("lag_p99_ms" in cases.pop("lag", {})) == (name != "floor")
        count = 10 if name == "floor" else 16
        assert [each["cpu_us_per_op"] > 0 for each in cases.values()] == [True] * count
