"""Tests the probe and the load that `raftstate lag` shares with the benchmark."""

from __future__ import annotations

import ast
import asyncio
import sys
from pathlib import Path

import pytest

from raftstate.admin import lag_probe
from raftstate.admin.lag_probe import Reader, probe, summary, write_at


async def refuse() -> tuple[int, None]:
    raise OSError("it is down")


def test_a_write_arrives_with_the_first_read_of_its_revision_or_a_later_one() -> None:
    # The second write overtakes the first, and the node shows the third before its writer hears of it.
    reader = Reader(refuse, OSError, sightings=[(0, 0), (6, 4), (8, 7)])
    assert reader.times_ms([(0, 3, 7), (1, 2, 5), (6, 9, 8)]) == {
        "acknowledged_ms": [3_000, 1_000, 3_000],
        "propagation_ms": [7_000, 3_000, 1_000],
        "after_acknowledgement_ms": [4_000, 2_000, 0],
        "bound_ms": [],
    }


def test_a_summary_has_the_median_the_p99_and_the_highest_time() -> None:
    assert summary(range(999, -1, -1)) == {"p50": 500, "p99": 990, "max": 999}


async def test_a_node_that_fails_has_no_times_and_does_not_stop_the_others() -> None:
    async def put() -> int:
        return 1

    async def read() -> tuple[int, float]:
        return 1, 7.0

    well, down = Reader(read, OSError), Reader(refuse, OSError)
    writes = await probe(put, [well, down], 0.001, 0.01)
    assert (len(well.times_ms(writes)["propagation_ms"]), set(well.bounds_ms)) == (1, {7.0})
    assert (down.times_ms(writes), down.failure) == ({}, "it is down")


async def test_a_load_counts_what_was_refused_or_not_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lag_probe, "UNDER_WAY_MAX", 3)
    monkeypatch.setattr(lag_probe, "perf_counter", iter([0, 0.5, 1, 2]).__next__)
    answers = [OSError(), None, None]

    async def put() -> None:
        await asyncio.sleep(0)
        if error := answers.pop():
            raise error

    assert await write_at(put, 20, 1, OSError) == (2, 8, 2)


def test_the_probe_imports_only_the_standard_library() -> None:
    nodes = list(ast.walk(ast.parse(Path(lag_probe.__file__).read_text())))
    names = {node.module for node in nodes if isinstance(node, ast.ImportFrom)}
    names |= {alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names}
    assert {name.partition(".")[0] for name in names} <= sys.stdlib_module_names
