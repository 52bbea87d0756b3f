"""Tests the benchmark of a shared folder."""

from __future__ import annotations

import argparse

import pytest
from rich.console import Console

from bench import folder


@pytest.mark.slow
@pytest.mark.processes
def test_all_calls_are_measured_and_a_guest_takes_over_without_an_error() -> None:
    # HEAD, because a shallow clone lacks the release.
    args = argparse.Namespace(seconds=0.01, turns=1, keys=100, times=1, release="HEAD")
    figures = folder.run(args)
    assert figures["ratio"].keys() == folder.RATIOS.keys()
    assert all(time_ms > 0 for time_ms in figures["p50_ms"].values())
    assert {how: each["errors"] for how, each in figures["host_ends"].items()} == {"killed": 0, "closes": 0}
    folder.print_figures(Console(), args, figures)
