"""Tests how `watch`, `lock` and `lease keep-alive` react to signals when they run as processes."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from raftstate import Client, connect
from raftstate.supervisor import LocalCluster
from tests.cli.terminal import AT_TERMINAL

pytestmark = [pytest.mark.gate, pytest.mark.processes]

COMMAND = [sys.executable, "-m", "raftstate"]
END_S = 30
ENDS_WHEN_TOLD = 'trap "echo told; exit 9" TERM; echo begun; while :; do sleep 0.05; done'


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path_factory.mktemp("signals"), nodes=1, port=0) as cluster:
        cluster.wait_for_leader()
        yield cluster


@pytest.fixture
def url(cluster: LocalCluster) -> str:
    return cluster.url


@contextmanager
def started(cluster: LocalCluster, *arguments: str) -> Iterator[subprocess.Popen[str]]:
    # `nohup make test` ignores SIGHUP, and a process inherits that. It doesn't inherit a handler.
    before = signal.signal(signal.SIGHUP, lambda *_: None)
    process = subprocess.Popen(
        [*COMMAND, *arguments],
        env={**os.environ, "RAFTSTATE_URL": cluster.url},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    signal.signal(signal.SIGHUP, before)
    with process:
        try:
            yield process
        finally:
            process.kill()


def line(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline()


def told(process: subprocess.Popen[str]) -> str:
    assert process.stderr is not None
    return process.stderr.readline()


@pytest.mark.slow  # tests/system/docs runs a watch that continues, too
def test_a_watch_continues_when_the_leader_is_killed(tmp_path: Path) -> None:
    with (
        LocalCluster(tmp_path / "cluster", nodes=3, port=0) as cluster,
        connect(cluster.url, timeout=30) as store,
        started(cluster, "watch", "leader/", "--count", "3") as process,
    ):
        assert told(process) == "raftstate: watching; interrupt to stop\n"
        first = store.put("leader/1", b"before").revision
        assert line(process) == f"{first}\tput\tleader/1\tbefore\n"
        cluster.kill(cluster.wait_for_leader())
        second = store.put("leader/1", b"after").revision
        store.delete("leader/1")
        assert line(process) == f"{second}\tput\tleader/1\tafter\n"
        assert line(process) == f"{second + 1}\tdelete\tleader/1\n"
        assert process.wait(END_S) == 0


@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupted_watch_succeeds_unless_it_has_a_count(cluster: LocalCluster, signum: int) -> None:
    for options, code in ((), 0), (("--count", "1"), 130):
        with started(cluster, "watch", "nothing/", *options) as process:
            told(process)
            process.send_signal(signum)
            assert process.wait(END_S) == code
            assert (line(process), told(process)) == ("", "")


@pytest.mark.slow
def test_a_watch_ends_when_its_output_is_closed_even_without_a_change(cluster: LocalCluster) -> None:
    with started(cluster, "watch", "nothing/") as process:
        told(process)
        assert process.stdout is not None
        process.stdout.close()
        assert process.wait(END_S) == 1
        assert told(process) == ""


@pytest.mark.slow
@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_ends_keep_alive_and_does_not_revoke_the_lease(
    cluster: LocalCluster, store: Client, signum: int
) -> None:
    lease = store.lease(60).grant()
    with started(cluster, "lease", "keep-alive", str(lease.id), "--json") as process:
        assert json.loads(line(process)) == {"id": str(lease.id), "ttl_s": 60.0}
        process.send_signal(signum)
        assert process.wait(END_S) == 0
    assert lease.revoke() == 0


@pytest.mark.slow
def test_a_signal_ends_the_command_and_then_releases_the_lock(cluster: LocalCluster, store: Client) -> None:
    with started(cluster, "lock", "told", "--", "sh", "-c", ENDS_WHEN_TOLD) as process:
        assert line(process) == "begun\n"
        assert store.range(prefix="told/").count == 1
        process.send_signal(signal.SIGTERM)
        assert line(process) == "told\n"
        assert process.wait(END_S) == 9
    assert store.range(prefix="told/").count == 0


def test_a_lock_that_is_lost_ends_its_command(cluster: LocalCluster, store: Client) -> None:
    with started(cluster, "lock", "lost", "--", "sh", "-c", ENDS_WHEN_TOLD) as process:
        assert line(process) == "begun\n"
        store.delete("lost/", prefix=True)
        assert line(process) == "told\n"
        assert process.wait(END_S) == 1
        assert told(process) == (
            "raftstate: lock 'lost' is lost: its key was deleted; telling the command to end\n"
        )


@pytest.mark.slow
@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGHUP])
def test_an_interrupted_wait_for_a_lock_leaves_no_key(
    cluster: LocalCluster, store: Client, signum: int
) -> None:
    with store.watch(prefix="line/") as places, store.lock("line"):
        places.next()
        with started(cluster, "lock", "line", "--ttl", "60", "--", "echo", "ran") as process:
            places.next()
            process.send_signal(signum)
            assert process.wait(END_S) == 130
            assert line(process) == ""
        assert places.next(timeout=END_S).kind == "delete"
        assert store.range(prefix="line/").count == 1


COUNTS_CTRL_C = """
import signal, sys, time
signal.signal(signal.SIGINT, lambda *_: print("interrupted", flush=True))
signal.signal(signal.SIGTERM, lambda *_: sys.exit("told"))
print("begun", sys.stdin.isatty(), flush=True)
while True:
    time.sleep(0.1)  # pause() would miss a signal that comes just before it
"""


@pytest.mark.slow
def test_ctrl_c_at_a_terminal_reaches_the_command_once(cluster: LocalCluster) -> None:
    ours, theirs = os.openpty()
    process = subprocess.Popen(
        [sys.executable, "-c", AT_TERMINAL, "lock", "tty", "--", sys.executable, "-c", COUNTS_CTRL_C],
        env={**os.environ, "RAFTSTATE_URL": cluster.url},
        stdin=theirs,
        stdout=theirs,
        stderr=theirs,
        start_new_session=True,
    )
    os.close(theirs)
    with process, open(ours, "r+b", buffering=0) as terminal:
        try:
            assert terminal.readline() == b"begun True\r\n"
            terminal.write(b"\x03")
            assert terminal.readline() == b"^Cinterrupted\r\n"
            # The signal arrives after the Ctrl-C. A second "interrupted" would therefore come before "told".
            process.send_signal(signal.SIGTERM)
            assert terminal.readline() == b"told\r\n"
            assert process.wait(END_S) == 1
        finally:
            process.kill()
