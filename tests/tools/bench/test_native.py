"""Tests the benchmark of single calls from Go."""

from __future__ import annotations

import asyncio
import io

import pytest
from rich.console import Console

from bench import native
from bench.__main__ import measure, parse_arguments
from bench.native import go_client, record, tables
from bench.systems import etcd, secure
from chaos.errors import UnavailableError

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
    assert rates[1] == ["put", "200 ±350%", "400 ±0%"]


def test_against_a_commit_adds_the_ratios_over_that_commit():
    figures = native.figures_of({"raftstate": runs(9, 1, 2), "abc": runs(1, 1, 1)}, "abc")
    assert figures["ratio_against"]["raftstate"] == {"lone-put": 0.5, "put": 2.0}
    assert next(tables.sections(figures)) == (
        "ratio to abc (alone: time; others: rate)",
        [["one put alone", "0.50", "1.00"], ["put", "2.00", "1.00"]],
    )


def test_each_row_of_a_full_table_is_one_line_of_120_columns():
    its = [
        {case: dict.fromkeys(tables.FIGURES, value) for case in tables.CASES} for value in (10e3, 20e3, 22e3)
    ]
    names = ("raftstate", "9e859e1d", "raftstate_own", "etcd", "floor")
    figures = native.figures_of(dict.fromkeys(names, its), "9e859e1d")
    printed = io.StringIO()
    native.print_figures(Console(file=printed, width=120), parse_arguments(["native"]), figures)
    lines = [" ".join(line.split()) for line in printed.getvalue().splitlines()]
    assert "compare and put, TLS and user" + " 20,000 ±50%" * 5 in lines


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


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(300)
@needs_go
@pytest.mark.parametrize("start", [secure.start_raftstate, secure.start_etcd])
def test_a_secure_cluster_refuses_its_user_the_keys_outside_the_prefix(start, tmp_path, monkeypatch, capfd):
    monkeypatch.setattr(secure, "PREFIX", "elsewhere/")
    program = go_client.build(tmp_path)

    async def put():
        async with start(tmp_path) as store, go_client.running(program, store, []) as client:
            await client.measure("put", 1, 0)

    with pytest.raises(UnavailableError, match="has failed"):
        asyncio.run(put())
    assert "permission denied" in capfd.readouterr().err
