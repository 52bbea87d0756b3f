"""Tests the benchmark of memory."""

from __future__ import annotations

import argparse

import pytest
from rich.console import Console

from bench import memory


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("alone", [True, False])
def test_each_search_by_vectors_finds_what_a_plain_loop_finds(alone: bool) -> None:
    for module in ("numpy",) if alone else ("numpy", "langgraph"):
        pytest.importorskip(module)
    args = argparse.Namespace(memories=600, numbers=8, searches=3, alone=alone)
    figures = memory.run(args)
    same = [name for name, its in figures["systems"].items() if its["same_as_plain_loop"]]
    assert same == (["vectors"] if alone else ["vectors", "RaftStore", "InMemoryStore"])
    memory.print_figures(Console(), args, figures)
