"""Tests the benchmark of what agents wait for."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Iterator
from itertools import count
from pathlib import Path

import pytest

from bench import agents, savers
from bench.systems import UnavailableError, parse_peers
from tests.tools.bench.test_bench import bench


def skip_if(fault: str | None) -> None:
    if fault:
        pytest.skip(fault)


def test_only_whole_threads_are_timed_and_the_first_is_warm_up() -> None:
    now = 0

    def turns() -> Iterator[None]:
        nonlocal now
        for number in count():
            now += 1000 if number < 10 else 1 + number % 10
            yield

    # A thread takes 55 s, so the time is over during the second one.
    assert agents.time_calls(turns(), 60, lambda: now) == {"calls": 20, "p50_ms": 5_500, "p90_ms": 10_000}


def test_the_error_about_a_missing_postgresql_says_what_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(savers, "find_programs", lambda: None)
    with pytest.raises(UnavailableError, match=r"not installed \(Debian: apt-get install postgresql\)"):
        parse_peers(savers.POSTGRES, savers.PEERS, savers.missing)


@pytest.mark.parametrize("module", ["json.nosuch", "nosuch.graph"])
def test_the_error_about_a_missing_module_says_what_to_install(module: str) -> None:
    said = f"the Python module {module} is not installed (pip install -e '.[peers]')"
    assert savers.missing_module("json", module) == said


@pytest.mark.slow
def test_sqlite_syncs_every_commit(tmp_path: Path) -> None:
    skip_if(savers.missing(savers.SQLITE))
    with savers.sqlite_saver(tmp_path) as saver:
        assert saver.conn.execute("PRAGMA synchronous").fetchone() == (2,)  # FULL


@pytest.mark.slow
@pytest.mark.processes
def test_postgresql_syncs_every_commit_and_listens_only_on_loopback() -> None:
    skip_if(savers.missing(savers.POSTGRES))
    expected = {"fsync": "on", "synchronous_commit": "on", "listen_addresses": "127.0.0.1"}
    # Not in `tmp_path`: if root runs the tests, the server's user can't enter that.
    with tempfile.TemporaryDirectory() as scratch, savers.postgres_saver(Path(scratch)) as saver:
        assert {name: saver.conn.execute(f"SHOW {name}").fetchone()[name] for name in expected} == expected


@pytest.mark.slow
@pytest.mark.processes
def test_a_commit_returns_only_when_the_standby_has_it_on_disk() -> None:
    skip_if(savers.missing(savers.STANDBY))
    with (
        tempfile.TemporaryDirectory() as scratch,
        savers.postgres_saver(Path(scratch), standby=True) as saver,
    ):
        before = saver.conn.execute("SELECT pg_current_wal_insert_lsn() AS at").fetchone()["at"]
        list(savers.put_states(saver, "thread", "state", [{}]))
        query = "SELECT sync_state, flush_lsn > %s AS has_it FROM pg_stat_replication"
        assert saver.conn.execute(query, [before]).fetchall() == [{"sync_state": "sync", "has_it": True}]


@pytest.mark.slow
@pytest.mark.processes
def test_agents_returns_the_time_of_each_operation_on_each_system() -> None:
    skip_if(savers.missing_module("langgraph.graph"))
    for peer in savers.PEERS:
        skip_if(savers.missing(peer))
    done = bench("agents", "--seconds", "0.01", "--runs", "1", "--json", "-")
    assert done.returncode == 0, done.stderr
    systems = json.loads(done.stdout)["systems"]
    assert list(systems) == ["raftstate", "raftstate-embedded", "raftstate-sqlite", *agents.PEERS]
    for its in systems.values():
        assert list(its) == ["checkpoint", "step", "turn", "checkpoint_1mb", "checkpoint_10mb", "settings"]
        for operation in agents.OPERATIONS:
            assert 0 < its[operation]["p50_ms"] <= its[operation]["p90_ms"]
