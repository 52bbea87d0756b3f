"""Tests the benchmark of what agents wait for."""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import count
from pathlib import Path

import pytest
from rich.console import Console

from bench import agents, savers, slow_sync
from bench.systems import parse_peers
from chaos.errors import UnavailableError
from tests.tools.bench.running import bench, skip_if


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
    done = bench("agents", "--seconds", "0.01", "--runs", "1", "--chats", "2", "--json", "-")
    assert done.returncode == 0, done.stderr
    systems = json.loads(done.stdout)["systems"]
    assert list(systems) == ["raftstate", "raftstate-embedded", "raftstate-sqlite", *agents.PEERS]
    for its in systems.values():
        assert list(its) == ["checkpoint", "step", "turn", "checkpoint_1mb", "checkpoint_10mb", "settings"]
        for operation in agents.OPERATIONS:
            assert 0 < its[operation]["p50_ms"] <= its[operation]["p90_ms"]
    disks = json.loads(done.stdout)["many_chats"]
    assert list(disks) == (["plain"] if "skipping" in done.stderr else ["plain", "slow_sync"])
    for its in disks.values():
        assert list(its) == list(agents.SERVERS)
        assert all(each["turns_per_s"] > 0 for each in its.values())


def test_without_a_compiler_the_slow_syncs_are_skipped_visibly(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("PATH", "")
    monkeypatch.setattr(agents, "_run_chats", lambda *_: {"turns_per_s": 9, "p50_ms": 1, "p90_ms": 2})
    args = argparse.Namespace(chats=2, runs=1)
    disks = agents.measure_chats(["raftstate"], args)
    agents.print_figures(Console(), args, {"systems": {}, "many_chats": disks})
    printed = capsys.readouterr()
    assert "skipping many chats with 1 ms more for each sync: slow syncs need" in printed.err
    assert "skipped" in printed.out


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("call", ["os.fsync(file)", "os.fdatasync(file)", "os.pwrite(file, b'x', 0)"])
def test_each_kind_of_sync_takes_a_millisecond_more(call: str) -> None:
    # /dev/null has no disk, so all the time is the library's. It refuses a sync, but only after the delay.
    setup = "import os; file = os.open(os.devnull, os.O_WRONLY | os.O_DSYNC)"
    timed = f"try: {call}\nexcept OSError: pass"
    program = f"import timeit; print(min(timeit.repeat({timed!r}, {setup!r}, number=1)))"
    with ExitStack() as stack:
        try:
            environment = stack.enter_context(slow_sync.environment())
        except UnavailableError as error:
            pytest.skip(str(error))
        assert float(subprocess.check_output([sys.executable, "-c", program], env=environment)) >= 0.001
