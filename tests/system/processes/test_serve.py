"""Tests how `raftstate serve` starts and ends: its exit codes and its output."""

from __future__ import annotations

import json
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

import raftstate
from raftstate.supervisor import LocalCluster

pytestmark = [pytest.mark.gate, pytest.mark.processes]

SERVE = [sys.executable, "-m", "raftstate", "serve", "--data"]
WAIT_S = 60


def addresses(folder: Path) -> list[str]:
    """Return options that make a node serve on free ports."""
    [member] = LocalCluster(folder, nodes=1, port=0).config.members
    return ["--listen", member.client_address, "--peer", member.peer_address]


@contextmanager
def serving(*arguments: str) -> Iterator[tuple[subprocess.Popen[str], str]]:
    """Start a node; yield its process and the line that it prints once it serves."""
    with subprocess.Popen([*SERVE, *arguments], stdout=-1, stderr=-1, text=True) as process:
        assert process.stdout is not None
        try:
            yield process, process.stdout.readline()
        finally:
            process.kill()


def refused(*arguments: str) -> subprocess.CompletedProcess[str]:
    """Run a node that ends by itself; return its exit code and output."""
    return subprocess.run([*SERVE, *arguments], capture_output=True, text=True, timeout=WAIT_S, check=False)


def objects(output: str) -> list[dict[str, Any]]:
    """Parse lines of JSON. Any other line is an error."""
    return [json.loads(line) for line in output.splitlines()]


def test_with_the_log_format_json_every_line_is_json(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTSTATE_LOG_FORMAT", "json")
    with serving(str(tmp_path / "a"), *addresses(tmp_path / "ports")) as (node, said):
        assert json.loads(said)["pid"] == node.pid
        # Copy the settings of a node that has run: a new node would check its ports earlier, before it loads
        # gRPC.
        shutil.copytree(tmp_path / "a", tmp_path / "b", ignore=shutil.ignore_patterns("data"))
        (tmp_path / "b" / "new").touch()
        second = refused(str(tmp_path / "b"))
        assert (second.returncode, second.stdout) == (1, "")
        assert "can't listen" in objects(second.stderr)[-1]["reason"]
        node.send_signal(signal.SIGTERM)
        output, log = node.communicate(timeout=WAIT_S)
    assert (node.returncode, output) == (0, "")
    events = [line["event"] for line in objects(log)]
    assert events[0].endswith("did not exist: a new cluster of one node begins there")
    assert events[-2:] == ["stopping", "stopped"]


@pytest.mark.slow
def test_a_removed_node_ends_with_exit_code_0_also_when_it_is_started_again(tmp_path: Path) -> None:
    first, second = addresses(tmp_path / "1"), addresses(tmp_path / "2")
    with serving(str(tmp_path / "a"), *first), raftstate.connect(first[1], timeout=WAIT_S) as client:
        add = [sys.executable, "-m", "raftstate", "member", "add", "n2", "--learner", "--url", first[1]]
        add += ["--address", second[1], "--peer-address", second[3], "--out", str(tmp_path / "b")]
        subprocess.run(add, check=True, capture_output=True, timeout=WAIT_S)
        with serving(str(tmp_path / "b")) as (removed, _):
            client.remove_members(["n2"])
            _, log = removed.communicate(timeout=WAIT_S)
        assert (removed.returncode, "was removed from the cluster" in log) == (0, True)
        assert "[error" not in log
        again = refused(str(tmp_path / "b"))
        assert (again.returncode, "was removed from the cluster" in again.stderr) == (0, True)
        assert "remove its container" in again.stderr  # Docker restarts it whatever its exit code is


def test_a_start_on_a_used_port_fails_and_creates_no_cluster(tmp_path: Path) -> None:
    ports = addresses(tmp_path / "ports")
    host, _, port = ports[1].rpartition(":")
    with socket.create_server((host, int(port))):
        ended = refused(str(tmp_path / "a"), *ports)
    assert (ended.returncode, "another process uses the port" in ended.stderr) == (1, True)
    assert not (tmp_path / "a").exists()
