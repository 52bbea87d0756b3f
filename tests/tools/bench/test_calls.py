"""Holds the nodes' work for one operation within a budget, and tests the benchmark that counts it."""

from __future__ import annotations

import io

import pytest
from rich.console import Console

from bench import calls
from bench.__main__ import measure, parse_arguments

BUDGETS = {
    "put": 1_425,
    "get": 375,
    "idle": 7_250,
    "batch": 1_630,
    "watched-put": 1_910,
    "single-put": 555,
    "single-watched-put": 680,
    "secure-put": 1_555,
    "secure-get": 435,
    "secure-watched-put": 2_055,
    "etcd-put": 1_525,
    "etcd-get": 300,
    "etcd-watched-put": 2_140,
    "secure-etcd-put": 1_690,
    "secure-etcd-get": 350,
    "own-put": 1_495,
    "own-get": 320,
    "secure-own-put": 1_690,
    "secure-own-get": 370,
}
"""Python calls of all nodes: about a tenth more than `python -m bench calls` counts with Python 3.11. Later
Pythons count fewer."""
PORT_BUDGETS = {
    "etcd-put": 100,
    "etcd-get": 100,
    "own-put": 100,
    "own-get": 100,
    "secure-etcd-put": 130,
    "secure-etcd-get": 130,
    "secure-own-put": 130,
    "secure-own-get": 130,
}
"""The called node's Python calls in `calls.PORT_MODULES`, for a lone unary call."""
TRIES = 3
"""On a busy machine, an election may add to a count."""


def count(*options):
    printed = io.StringIO()
    figures = measure(Console(file=printed, width=200), parse_arguments(["calls", *options]))
    return figures["systems"]["raftstate"], printed.getvalue()


def assert_within(budgets, figure):
    over = list(budgets)
    for _ in range(TRIES):
        counted, printed = count("--cases", ",".join(over), "--modules")
        over = [case for case in over if counted[case][figure] > budgets[case]]
        if not over:
            return
    pytest.fail(f"over their budgets: { {case: budgets[case] for case in over} }\n{printed}")


def test_each_case_has_a_budget():
    assert list(BUDGETS) == list(calls.CASES)


def test_an_unknown_case_is_wrong_usage(capsys):
    with pytest.raises(SystemExit, match="2"):
        parse_arguments(["calls", "--cases", "put,pot"])
    assert "the cases are put, get" in capsys.readouterr().err


@pytest.mark.gate
@pytest.mark.processes
@pytest.mark.timeout(900)
def test_each_operation_stays_within_its_budget_of_calls():
    """This is one test, because the gate runs only a sample of a test's parameters."""
    assert_within(BUDGETS, "calls")


@pytest.mark.gate
@pytest.mark.processes
@pytest.mark.timeout(900)
def test_a_lone_unary_call_stays_within_its_budget_of_calls_in_the_port():
    assert_within(PORT_BUDGETS, "in_port")


@pytest.mark.gate
@pytest.mark.processes
@pytest.mark.timeout(200)
@pytest.mark.parametrize("case", ["put", "watched-put"])
def test_the_count_has_all_work_of_each_node(case, tmp_path):
    counted, _ = count("--cases", case, "--trace", str(tmp_path))
    assert list(counted[case]["nodes"]) == ["leader", "follower", "other"]
    for role, node in counted[case]["nodes"].items():
        trace = (tmp_path / "raftstate" / f"{case}-{role}.txt").read_text().splitlines()
        assert len(trace) == node["calls"] == sum(node["modules"].values())
        assert any(line.startswith("raftstate-log") for line in trace)
        assert "server/machine/machine.py" in node["modules"]
        assert ("server/rpc/watch.py" in node["modules"]) == (case == "watched-put")


@pytest.mark.processes
@pytest.mark.timeout(200)
@pytest.mark.gate
def test_the_calls_in_the_port_are_the_called_nodes_in_its_port_and_in_libraries():
    counted, printed = count("--cases", "secure-own-get")
    its = counted["secure-own-get"]
    modules = its["nodes"]["follower"]["modules"]
    in_rpc = sum(number for module, number in modules.items() if module.startswith("server/rpc/"))
    assert "server/rpc/required_rights.py" in modules
    assert its["in_port"] == in_rpc + modules.get("server/node/eager.py", 0) + modules["other"]
    assert f" {its['in_port']} " in printed
