"""Tests `python -m bench features`, and holds each feature's number of requests. Nothing here is timed."""

from __future__ import annotations

import json
from itertools import chain
from pathlib import Path
from typing import Any

import pytest

from bench import features, savers
from bench.__main__ import parse_arguments
from bench.features import record
from bench.features.catalog import FEATURES
from bench.features.tables import SHOWN
from bench.features.timer import Side, Timer
from tests.tools.bench.published import stored
from tests.tools.bench.running import bench, skip_if
from tools.docs.performance_page import measurements

FACTOR = 3
REQUESTS = {
    "keys.put": [(0, 1), (0, 1)],
    "keys.get": [(1, 0), (1, 0)],
    "keys.put_async": [(0, 1), (0, 1)],
    "keys.get_async": [(1, 0), (1, 0)],
    "keys.put_encrypted": [(0, 1), (0, 1)],
    "keys.get_many": [(1, 0), (1, 0)],
    "keys.page": [(1, 0), (1, 0)],
    "jobs.add": [(0, 1)],
    "jobs.add_many": [(0, 1), (0, 1)],
    "queue.page": [(4, 0), (4, 0)],
    "queue.newest": [(2, 0), (2, 0)],
    "queue.since": [(2, 0), (2, 0)],
    "queue.owner": [(2, 0), (2, 0)],
    "queue.label": [(3, 0), (3, 0)],
    "queue.label_newest": [(3, 0), (3, 0)],
    "chats.recent": [(4, 0), (4, 0)],
    "chat.latest": [(3, 0), (3, 0)],
    "chat.append": [(0, 1), (0, 1)],
    "memory.text": [(2, 0), (2, 0)],
    "memory.recent": [(2, 0), (2, 0)],
    "memory.search": [(1, 0), (1, 0)],
    "memory.add_many": [(2, 1), (2, 1)],
    "things.conversations": [(4, 0), (4, 0)],
    "things.workflows": [(11, 0), (11, 0)],
    "things.agents": [(3, 0), (3, 0)],
    "things.files": [(2, 0), (2, 0)],
    "things.sessions": [(3, 0), (3, 0)],
    "things.upkeep": [(37, 0), (37, 0)],
    "things.forget": [(129, 11), (129, 11)],
    "cache.set": [(0, 1), (0, 1)],
    "cache.get": [(1, 0), (1, 0)],
    "cache.incr": [(1, 1)],
    "cache.set_many": [(0, 1), (0, 1)],
    "cache.get_many": [(1, 0), (1, 0)],
    "cache.delete_many": [(1, 1), (1, 1)],
    "cache.clear": [(2, 2), (2, 2)],
    "langgraph.search": [(2, 0), (2, 0)],
    "langgraph.list_namespaces": [(2, 0), (2, 0)],
    "langgraph.get": [(1, 0), (1, 0)],
    "langgraph.put": [(1, 1), (1, 1)],
}
"""The most reads and writes of a call on SQLite: at its smaller size, and at `FACTOR` times that. Lower them
when a call gets cheaper.
"""
NOT_COUNTED = {"job.lone", "jobs.limited"}
"""A worker's requests depend on the timing."""


def is_within(counted: list[tuple[int, int]], allowed: list[tuple[int, int]]) -> bool:
    """A call without any request would mean that the counting is broken."""
    pairs = zip(chain(*counted), chain(*allowed), strict=True)
    return all(map(any, counted)) and all(count <= limit for count, limit in pairs)


@pytest.mark.gate
def test_each_feature_keeps_its_number_of_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    skip_if(savers.missing_module("django", "langgraph"))
    monkeypatch.setattr("random.random", lambda: 0.0)  # chance decides when a cache sweeps
    counted: dict[str, list[tuple[int, int]]] = {}
    with Timer(seed=0) as timer:
        for name, feature in FEATURES.items():
            if feature.interface == "command" or name in NOT_COUNTED:
                continue
            for size in feature.sizes.drawn(0, FACTOR) if feature.sizes else [1]:
                side = Side(name, "sqlite", size)
                timer.prepare(side)
                timer.take_turn(side, 0)  # a first call may read what later ones know
                counted.setdefault(name, []).append(timer.take_turn(side, 0)[1:])
    assert counted.keys() == REQUESTS.keys()
    assert {name: its for name, its in counted.items() if not is_within(its, REQUESTS[name])} == {}


@pytest.mark.gate
def test_a_run_compares_sizes_a_peer_and_a_commit(tmp_path: Path) -> None:
    options = "--only", "keys.get_many,sqlite", "--factor", "2", "--runs", "1", "--against", "9e859e1d"
    done = bench("features", *options, "--json", str(tmp_path / "run.json"))
    assert done.returncode == 0, done.stderr
    small, large = json.loads((tmp_path / "run.json").read_text())["rows"]
    assert (large["size"], small["growth"]) == (2 * small["size"], None)
    assert (large["reads"], large["against"]["reads"]) == (1, large["size"])
    assert min(large["growth"], large["peer"]["ratio"], large["against"]["ratio"]) > 0
    assert "keys.get_many" in done.stdout


def test_the_seed_decides_the_sizes() -> None:
    sizes = FEATURES["keys.put"].sizes
    assert sizes.drawn(1, 100) == sizes.drawn(1, 100) != sizes.drawn(2, 100)


def test_only_takes_features_groups_and_engines(capsys: pytest.CaptureFixture[str]) -> None:
    chosen = features.chosen(["chat", "keys.get", "folder"])
    assert [feature.name for feature, _ in chosen] == ["keys.get", "chat.latest", "chat.append"]
    for wrong, message in ("kyes", "'kyes' is no feature"), ("command,sqlite", "none of these features"):
        with pytest.raises(SystemExit):
            parse_arguments(["features", "--only", wrong])
        assert message in capsys.readouterr().err


def test_the_page_shows_the_larger_size_and_the_worst_gap_first() -> None:
    def row(name: str, engine: str, size: int) -> dict[str, Any]:
        peer = {"name": "peer", "ratio": 7.0 if name == "cache.set" else 0.5}
        names = {"feature": name, "what": name, "engine": engine, "unit": "bytes", "peer": peer}
        return names | {"size": size, "ms": 2.0, "reads": 1, "writes": 2, "growth": 1.25}

    run = {"factor": 100, "rows": [row(*each, size) for each in SHOWN for size in (20, 2_000)]}
    first = "| cache.set | three nodes | 2,000 bytes | 2.00 | 1.25 | 3 | peer | **7.00** |"
    section = measurements(stored() | {"features": run}).partition("## Single features")[2]
    assert [line for line in section.splitlines() if line.startswith("|")][2] == first
    assert record.lack_of(run) is None
    assert record.lack_of({"rows": run["rows"][2:]}) == "{} on {}".format(*SHOWN[0])
    assert {*SHOWN} <= {(feature.name, engine) for feature, engine in features.chosen([])}
