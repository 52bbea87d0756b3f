"""Tests `raftstate dev`, `serve` and `demo` with real nodes."""

from __future__ import annotations

import json
import os
import select
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import takewhile
from pathlib import Path
from typing import Any

import pytest

import raftstate
from raftstate.config.folder import write_node_file
from raftstate.supervisor import LocalCluster
from tests.support.commands import Run
from tests.support.waiting import until

pytestmark = [pytest.mark.gate, pytest.mark.processes]

COMMAND = [sys.executable, "-m", "raftstate"]
PORTS_LOCK = f"raftstate-ports-{os.getuid()}.lock"
"""This empty file stays, because other processes may have locks in it."""


@contextmanager
def dev(*options: str) -> Iterator[tuple[subprocess.Popen[str], dict[str, Any]]]:
    """Run `raftstate dev --json`; yield its process and its first line."""
    process = subprocess.Popen([*COMMAND, "dev", "--json", *options], stdout=subprocess.PIPE, text=True)
    assert process.stdout is not None
    with process.stdout:
        try:
            yield process, json.loads(process.stdout.readline())
        finally:
            process.kill()
            process.wait()


def next_event(process: subprocess.Popen[str]) -> dict[str, Any]:
    assert process.stdout is not None
    event: dict[str, Any] = json.loads(process.stdout.readline())
    return event


def assert_ends(pids: list[int]) -> None:
    """Fail unless these processes, which are not our children, end soon."""
    for pid in pids:
        try:
            fd = os.pidfd_open(pid)
        except ProcessLookupError:
            continue
        with open(fd, "rb", buffering=0) as file:
            assert select.select([file], [], [], 15)[0], f"process {pid} still runs"


def command(*arguments: str, **options: Any) -> subprocess.CompletedProcess[bytes]:
    return subprocess.run([*COMMAND, *arguments], capture_output=True, timeout=60, check=False, **options)


@pytest.mark.slow
def test_a_dev_cluster_survives_the_death_of_its_leader_and_a_restart(tmp_path: Path) -> None:
    data = str(tmp_path / "d")
    with dev("--port", "0", "--data", data) as (process, first):
        assert sorted(first) == ["endpoints", "leader", "nodes"]
        assert [node["name"] for node in first["nodes"]] == ["n1", "n2", "n3"]
        assert [node["endpoint"] for node in first["nodes"]] == first["endpoints"]
        for number, endpoint in enumerate(first["endpoints"]):
            with raftstate.connect(endpoint) as store:
                store.put(f"k{number}", b"v")
        url = ",".join(first["endpoints"])
        assert command("put", "--url", url, "cli", "-", input=b"\x00\xff").returncode == 0

        leader = next(node for node in first["nodes"] if node["name"] == first["leader"])
        os.kill(leader["pid"], signal.SIGKILL)
        assert next_event(process) == {
            "event": "died",
            "name": leader["name"],
            "pid": leader["pid"],
            "cause": "killed by SIGKILL",
        }
        with raftstate.connect(url) as store:
            store.put("after", b"v")
        shown = command("status", "--url", url)
        assert (shown.returncode, shown.stdout.count(b"unreachable")) == (0, 1)

        process.send_signal(signal.SIGTERM)
        assert process.wait(30) == 0
    with dev("--data", data) as (process, again):
        assert again["endpoints"] == first["endpoints"]
        with raftstate.connect(url) as store:
            assert [pair.key for pair in store.range()] == [b"after", b"cli", b"k0", b"k1", b"k2"]
        assert command("get", "--url", url, "cli").stdout == b"\x00\xff"
        assert command("get", "--url", url, "absent").returncode == 1
        process.send_signal(signal.SIGINT)
        assert process.wait(30) == 0
    assert command("get", "--url", url, "cli", "--timeout", "0.5").returncode == 4


@pytest.mark.skipif(not hasattr(os, "pidfd_open"), reason="waits for processes that are not its children")
def test_all_nodes_end_if_dev_is_killed(tmp_path: Path) -> None:
    with dev("--port", "0", "--nodes", "2", "--data", str(tmp_path / "d")) as (process, first):
        process.kill()
        process.wait()
        assert_ends([node["pid"] for node in first["nodes"]])


@pytest.mark.slow
def test_dev_prints_code_and_commands_that_can_be_pasted(tmp_path: Path) -> None:
    process = subprocess.Popen(
        [*COMMAND, "dev", "--nodes", "1", "--port", "0", "--data", str(tmp_path / "d")],
        stdout=subprocess.PIPE,
        text=True,
    )
    assert process.stdout is not None
    with process.stdout:
        lines = []
        for line in process.stdout:
            lines.append(line.strip())
            if line.startswith("Ctrl-C"):
                break
        process.send_signal(signal.SIGINT)
        assert process.stdout.read() == "stopped\n"
    assert process.wait(30) == 0
    row = next(line for line in lines if line.startswith("n1")).split()
    assert row[1] == "leader"
    assert not any("kill -9" in line for line in lines)  # killing the only node would end the store
    assert f'with raftstate.connect("raftstate://{row[3]}") as store:' in lines
    # The command is printed as it was started here, because `raftstate` may not be on PATH.
    assert any(line.startswith(f"{sys.executable} -m raftstate put --url raftst") for line in lines)


def test_the_commands_that_dev_prints_bring_back_a_dead_majority(run: Run, tmp_path: Path) -> None:
    temporary = tmp_path / "a b"
    temporary.mkdir()
    with ExitStack() as stack:

        def start(words: list[str]) -> Iterator[str]:
            environment = {**os.environ, "TMPDIR": str(temporary)}
            process = subprocess.Popen(words, stdout=subprocess.PIPE, text=True, env=environment)
            stack.enter_context(process)
            stack.callback(process.terminate)
            assert process.stdout is not None
            return process.stdout

        def kill(name: str) -> list[str]:
            os.kill(int(rows[name][2]), signal.SIGKILL)
            return shlex.split(next(line for line in output if " serve --data " in line))

        def wait_for_status(sentence: bytes) -> None:
            until(lambda: sentence in run("status", "--url", rows["n3"][3]).out.splitlines()[0])

        output = start([*COMMAND, "dev", "--port", "0"])
        lines = takewhile(lambda line: not line.startswith("Ctrl-C"), output)
        rows = {words[0]: words for words in map(str.split, lines) if words}
        assert run("put", "k", "v", "--url", rows["n1"][3]).code == 0
        restarts = [kill("n1"), kill("n2")]
        wait_for_status(b"no leader and no majority, only 1 of 3 voters answers.")
        for restart in restarts:
            assert "serves clients" in next(start(restart))
        # The last of dev's own nodes dies, but the restarted ones still need its temporary folder.
        assert "serves clients" in next(start(kill("n3")))
        wait_for_status(b"leads, with 3 of 3 voters")
        assert run("get", "k", "--url", rows["n3"][3]).out == b"v"


def test_dev_ends_with_its_last_node() -> None:
    with dev("--port", "0", "--nodes", "1") as (process, first):
        os.kill(first["nodes"][0]["pid"], signal.SIGKILL)
        assert (next_event(process)["event"], process.wait(30)) == ("died", 1)


@pytest.mark.slow
@pytest.mark.case(19)
def test_dev_refuses_to_start_a_node_that_lost_its_data(tmp_path: Path) -> None:
    with dev("--port", "0", "--nodes", "1", "--data", str(tmp_path / "d")) as (process, _):
        process.terminate()
        process.wait(30)
    (tmp_path / "d" / "n1" / "data").rename(tmp_path / "lost")
    again = command("dev", "--data", str(tmp_path / "d"))
    assert again.returncode == 1
    assert b"holds no data of node n1" in again.stderr
    assert b"Traceback" not in again.stderr


@pytest.mark.slow
def test_serve_resumes_the_node_of_its_directory(tmp_path: Path) -> None:
    folder = tmp_path / "node"
    # Avoid the default ports, which another process may use.
    write_node_file(folder, "n1", LocalCluster(tmp_path / "ports", nodes=1, port=0).config)
    for options, before in ((["--bootstrap"], None), ([], b"v")):
        process = subprocess.Popen(
            [*COMMAND, "serve", "--json", "--data", str(folder), *options], stdout=subprocess.PIPE, text=True
        )
        assert process.stdout is not None
        with process.stdout:
            said = json.loads(process.stdout.readline())
            assert (said["name"], said["pid"], said["data"]) == ("n1", process.pid, str(folder / "data"))
            with raftstate.connect(said["endpoint"]) as store:
                found = store.get("k")
                assert (found and found.value) == before
                store.put("k", b"v")
            process.terminate()
            assert process.stdout.read() == ""
        assert process.wait(30) == 0


@pytest.mark.slow
def test_serve_reports_a_wrong_setting_without_a_traceback(tmp_path: Path) -> None:
    (tmp_path / "node.toml").write_text("speed = 1\n")
    refused = command("serve", "--config", str(tmp_path / "node.toml"))
    assert (refused.returncode, refused.stdout) == (2, b"")
    assert b"speed: got 1; allowed: there is no such setting" in refused.stderr
    assert b"Traceback" not in refused.stderr
    assert b"--config FILE or --data DIR" in command("serve").stderr


def job(root: Path) -> Path:
    for number in range(60):
        (root / f"f{number:02}").parent.mkdir(parents=True, exist_ok=True)
        (root / f"f{number:02}").write_text(str(number))
    os.mkfifo(root / "fifo")
    return root


@pytest.mark.slow
def test_the_demo_loses_no_checkpoint(tmp_path: Path) -> None:
    temporary = tmp_path / "tmp"
    temporary.mkdir()
    ended = command(
        "demo", str(job(tmp_path / "job")), "--json", "-", env={**os.environ, "TMPDIR": str(temporary)}
    )
    assert ended.returncode == 0, ended.stderr.decode()
    outcome = json.loads(ended.stdout)
    assert (outcome["files"], outcome["skipped"]) == (60, {"special file": 1})
    assert (outcome["checkpoints_lost"], outcome["manifests_agree"], outcome["faults"]) == (0, True, [])
    # Each file has a checkpoint. The killed worker may have failed to record the last one.
    assert outcome["checkpoints"] >= 60
    assert outcome["failover_ms"] > 0
    assert 0 < outcome["replication"]["staleness_ms"] <= 50
    assert b"lag p50 / p99" in ended.stderr
    assert [path.name for path in temporary.iterdir()] == [PORTS_LOCK]


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(os, "pidfd_open"), reason="waits for processes that are not its children")
def test_an_interrupted_demo_leaves_no_processes_or_files(tmp_path: Path) -> None:
    temporary = tmp_path / "tmp"
    temporary.mkdir()
    process = subprocess.Popen(
        [*COMMAND, "demo", str(job(tmp_path / "job"))],
        stdout=subprocess.PIPE,
        text=True,
        env={**os.environ, "TMPDIR": str(temporary)},
    )
    assert process.stdout is not None
    with process.stdout:
        line = process.stdout.readline()
        pids = [int(part.split("pid ")[1].rstrip(")")) for part in line[: line.index(";")].split(", ")]
        process.send_signal(signal.SIGINT)
        assert process.wait(30) == 130
    assert_ends(pids)
    assert [path.name for path in temporary.iterdir()] == [PORTS_LOCK]


def test_a_path_that_is_no_folder_is_refused(tmp_path: Path, run: Run) -> None:
    for arguments, told in (
        ([tmp_path / "absent"], "absent is not a folder"),
        (["--json", tmp_path / "absent" / "file"], "there is no folder"),
        (["--json", tmp_path], "it is a folder"),
    ):
        refused = run("demo", *map(str, arguments))
        assert refused.code == 2
        assert told in refused.err


@contextmanager
def serving(folder: Path, *options: str, **environment: str) -> Iterator[tuple[dict[str, Any], list[str]]]:
    """Run a node; yield its first line, and a list that gets its log when it has ended."""
    log: list[str] = []
    with subprocess.Popen(
        [*COMMAND, "serve", "--json", "--data", str(folder), *options],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env={**os.environ, **environment},
    ) as process:
        assert process.stdout is not None
        try:
            yield json.loads(process.stdout.readline()), log
        finally:
            process.terminate()
            log.append(process.communicate()[1])


@pytest.mark.slow
def test_a_new_cluster_is_logged_and_keeps_its_addresses_after_a_restart(
    tmp_path: Path,
) -> None:
    [ports] = LocalCluster(tmp_path / "ports", nodes=1, port=0).config.members
    logs = []
    for options in (["--listen", ports.client_address, "--peer", ports.peer_address], []):
        with serving(tmp_path / "d", *options) as (said, log):
            assert said["endpoint"] == ports.client_address
            with raftstate.connect(said["endpoint"]) as store:
                [member] = store.members().members
            assert (member.client_address, member.peer_address) == (ports.client_address, ports.peer_address)
        logs += log
    assert "d did not exist: a new cluster of one node begins there" in logs[0]
    assert "begins" not in logs[1]


@pytest.mark.slow
def test_a_cluster_defined_by_the_environment_needs_no_settings_file(tmp_path: Path) -> None:
    [member] = LocalCluster(tmp_path / "ports", nodes=1, port=0).config.members
    environment = {
        "RAFTSTATE_NAME": "n1",
        "RAFTSTATE_CLUSTER__CLUSTER_ID": "5",
        "RAFTSTATE_CLUSTER__MEMBERS": json.dumps([member.model_dump()]),
        "RAFTSTATE_REQUIRE_DATA": "true",
    }
    folder = tmp_path / "mount" / "n1"
    refused = command("serve", "--data", str(folder), env={**os.environ, **environment})
    assert refused.returncode == 1
    assert b"its disk may not be mounted" in refused.stderr
    assert not folder.parent.exists()
    folder.mkdir(parents=True)
    with serving(folder, **environment) as (said, log):
        assert (said["endpoint"], said["data"]) == (member.client_address, str(folder / "data"))
    assert "new cluster of one node" not in log[0]
    assert [path.name for path in folder.iterdir()] == ["data"]
