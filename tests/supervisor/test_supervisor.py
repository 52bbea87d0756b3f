from __future__ import annotations

import json
import os
import select
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections import deque
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import cache
from pathlib import Path

import pytest

from raftstate import supervisor
from raftstate._util.lifeline import Lifeline
from raftstate.admin import local_ports
from raftstate.config.folder import write_joinable
from raftstate.config.settings import MemberConfig
from raftstate.config.sources import load_settings
from raftstate.errors import ConfigError, FailedPreconditionError
from raftstate.server.app.drain import DRAIN_S_MAX
from raftstate.supervisor import Death, LocalCluster
from tests.supervisor.fake_node import FAKE_NODE


def cluster(tmp_path: Path, nodes: int | None = None, port: int | None = 0) -> LocalCluster:
    return LocalCluster(tmp_path / "c", nodes=nodes, port=port, command=FAKE_NODE)


def said(tmp_path: Path, name: str) -> list[dict[str, object]]:
    """Return the output of each run of a fake node."""
    return [json.loads(line) for line in (tmp_path / "c" / name / "node.log").read_text().splitlines()]


def is_alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


@pytest.fixture
def _unprobed_ports(monkeypatch: pytest.MonkeyPatch) -> None:
    """For tests that name ports and start no node: another process may listen there."""
    monkeypatch.setattr(local_ports, "is_free", lambda _host, _port: True)


@contextmanager
def faults(monkeypatch: pytest.MonkeyPatch, **by_node: str) -> Iterator[None]:
    with monkeypatch.context() as patch:
        patch.setenv("FAKE_NODE", json.dumps(by_node))
        yield


def test_a_new_directory_gets_a_cluster_with_consistent_settings(tmp_path: Path) -> None:
    made = cluster(tmp_path, nodes=5)
    settings = [load_settings(tmp_path / "c" / f"n{n}" / "node.toml") for n in range(1, 6)]
    assert [s.name for s in settings] == ["n1", "n2", "n3", "n4", "n5"]
    assert [s.node_id for s in settings] == [1, 2, 3, 4, 5]
    assert [s.data_path for s in settings] == [tmp_path / "c" / f"n{n}" / "data" for n in range(1, 6)]
    assert all(s.cluster == made.config for s in settings)
    assert made.endpoints == [s.client_listener for s in settings]
    assert made.url == "raftstate://" + ",".join(made.endpoints)
    assert len({address for m in made.config.members for address in (m.client_address, m.peer_address)}) == 10


def test_two_clusters_have_different_ids(tmp_path: Path) -> None:
    one = LocalCluster(tmp_path / "a", port=0, command=FAKE_NODE)
    two = LocalCluster(tmp_path / "b", port=0, command=FAKE_NODE)
    assert one.config.cluster_id != two.config.cluster_id


@pytest.mark.usefixtures("_unprobed_ports")
def test_the_ports_of_the_nodes_follow_the_given_port(tmp_path: Path) -> None:
    made = cluster(tmp_path, nodes=3, port=17_001)
    assert [(m.client_address, m.peer_address) for m in made.config.members] == [
        ("127.0.0.1:17001", "127.0.0.1:17101"),
        ("127.0.0.1:17002", "127.0.0.1:17102"),
        ("127.0.0.1:17003", "127.0.0.1:17103"),
    ]


@pytest.mark.gate
def test_nodes_are_started_and_stopped(tmp_path: Path) -> None:
    with cluster(tmp_path) as running:
        pids = [node.pid for node in running.nodes]
        assert [said(tmp_path, node.name)[0]["pid"] for node in running.nodes] == pids
    assert [node.pid for node in running.nodes] == [None] * 3
    assert not any(is_alive(pid) for pid in pids if pid is not None)


@pytest.mark.gate
def test_only_the_first_start_has_bootstrap(tmp_path: Path) -> None:
    with cluster(tmp_path):
        pass
    with cluster(tmp_path):
        pass
    assert [run["bootstrap"] for run in said(tmp_path, "n2")] == [True, False]


@pytest.mark.gate
def test_after_a_failed_first_start_the_next_one_has_bootstrap_too(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with faults(monkeypatch, n3="exit"), pytest.raises(FailedPreconditionError):
        cluster(tmp_path).start()
    with cluster(tmp_path):
        pass
    assert [run["bootstrap"] for run in said(tmp_path, "n1")][-1] is True


def test_the_same_directory_is_the_same_cluster(tmp_path: Path) -> None:
    made = cluster(tmp_path, nodes=1)
    for again in (cluster(tmp_path), cluster(tmp_path, port=None), cluster(tmp_path, nodes=1)):
        assert again.config == made.config


def test_a_resumed_cluster_includes_nodes_that_joined_later(tmp_path: Path) -> None:
    first = cluster(tmp_path, nodes=1).config
    joined = MemberConfig(id=2, name="n2", peer_address="127.0.0.1:2", client_address="127.0.0.1:1")
    grown = first.model_copy(update={"members": (*first.members, joined)})
    write_joinable(tmp_path / "c" / "n2", "n2", grown)
    again = cluster(tmp_path)
    assert [node.name for node in again.nodes] == ["n1", "n2"]
    assert again.endpoints == [first.members[0].client_address, "127.0.0.1:1"]
    assert again.config == first
    with pytest.raises(ConfigError, match="holds a cluster of 2 nodes, not 1"):
        cluster(tmp_path, nodes=1)


@pytest.mark.gate
def test_a_node_that_was_killed_from_outside_is_reported_once(tmp_path: Path) -> None:
    with cluster(tmp_path) as running:
        pid = running.node("n2").pid
        assert pid is not None
        os.kill(pid, signal.SIGKILL)
        os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
        deaths = running.deaths()
        assert deaths == [Death("n2", pid, -signal.SIGKILL)]
        assert deaths[0].cause == "killed by SIGKILL"
        assert running.deaths() == []
        assert [node.pid is None for node in running.nodes] == [False, True, False]


@pytest.mark.gate
def test_killing_a_node_on_purpose_is_not_reported_as_a_death(tmp_path: Path) -> None:
    with cluster(tmp_path) as running:
        old = running.node("n2").pid
        with pytest.raises(FailedPreconditionError, match="node n2 is running"):
            running.restart("n2")
        running.kill("n2")
        assert running.node("n2").pid is None
        assert running.deaths() == []
        with pytest.raises(FailedPreconditionError, match="node n2 is not running"):
            running.kill("n2")
        running.restart("n2")
        assert running.node("n2").pid not in (None, old)


@pytest.mark.gate
@pytest.mark.parametrize(
    ("sig", "options", "waited_s"),
    [
        (signal.SIGTERM, {}, 30),
        (signal.SIGINT, {}, 30),
        (signal.SIGKILL, {}, 10),
        (signal.SIGTERM, {"timeout_s": 10}, 10),
        (signal.SIGTERM, {"timeout_s": 0}, 0),
    ],
)
def test_a_kill_allows_for_the_drain_unless_it_has_a_timeout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sig: int, options: dict[str, float], waited_s: int
) -> None:
    def time_out(_process: object, timeout_s: float) -> None:
        raise subprocess.TimeoutExpired("node", timeout_s)

    assert DRAIN_S_MAX + supervisor.STOP_TIMEOUT_S <= 30
    with cluster(tmp_path, nodes=1) as running, monkeypatch.context() as patch:
        patch.setattr(subprocess.Popen, "wait", time_out)
        with pytest.raises(FailedPreconditionError, match=f"still runs {waited_s} s after"):
            running.kill("n1", sig, **options)


@pytest.mark.gate
def test_nodes_are_restarted_by_several_threads_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with cluster(tmp_path) as running:
        names = [node.name for node in running.nodes]
    made: list[Lifeline] = []

    class Slow(Lifeline):
        """Its constructor is so slow that other threads run meanwhile."""

        def __init__(self) -> None:
            time.sleep(0.05)
            super().__init__()
            made.append(self)

    monkeypatch.setattr(supervisor, "Lifeline", Slow)
    again = cluster(tmp_path)
    try:
        with ThreadPoolExecutor(3) as threads:
            list(threads.map(again.restart, names))
        assert len(made) == 1
        assert all(node.pid is not None for node in again.nodes)
    finally:
        again.stop()


@pytest.mark.gate
def test_if_a_node_fails_at_the_first_start_all_nodes_are_stopped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    starting = cluster(tmp_path)
    with (
        faults(monkeypatch, n2="exit"),
        pytest.raises(
            FailedPreconditionError, match=r"(?s)n2 ended at its start with exit code 7.*n2 can't go on"
        ),
    ):
        starting.start()
    assert [node.pid for node in starting.nodes] == [None] * 3


@pytest.mark.gate
def test_a_cluster_resumes_without_a_node_that_ends_at_its_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    told: list[str] = []
    with cluster(tmp_path):
        pass
    again = LocalCluster(tmp_path / "c", command=FAKE_NODE, tell=told.append)
    with faults(monkeypatch, n2="exit"), again:
        assert [node.name for node in again.nodes if node.pid is None] == ["n2"]
        [why] = told
        assert why == "n2 ended at its start, and the others go on without it: n2 can't go on"
        assert [death.name for death in again.deaths()] == ["n2"]
    with (
        faults(monkeypatch, n1="exit", n2="exit", n3="exit"),
        pytest.raises(FailedPreconditionError, match=r"n\d ended at its start"),
        again,
    ):
        pass


def test_if_a_node_never_serves_all_nodes_are_stopped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    starting = cluster(tmp_path, nodes=1)
    with (
        faults(monkeypatch, n1="mute"),
        pytest.raises(FailedPreconditionError, match="n1 does not serve yet"),
    ):
        starting.start(timeout_s=1)
    assert starting.node("n1").pid is None


@pytest.mark.gate
def test_a_node_that_ignores_the_request_to_stop_is_killed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    starting = cluster(tmp_path, nodes=2)
    with faults(monkeypatch, n2="stubborn"):
        starting.start()
    pids = [node.pid for node in starting.nodes]
    starting.stop(timeout_s=0.5)
    assert not any(is_alive(pid) for pid in pids if pid is not None)


@pytest.mark.gate
def test_nodes_do_not_inherit_the_settings_of_their_parent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFTSTATE_NAME", "n1")
    monkeypatch.setenv("RAFTSTATE_URL", "127.0.0.1:1")
    with cluster(tmp_path):
        pass
    assert said(tmp_path, "n2")[0]["environment"] == []


@pytest.mark.gate
@pytest.mark.skipif(not hasattr(os, "pidfd_open"), reason="waits for processes that are not its children")
def test_nodes_end_when_their_parent_is_killed(tmp_path: Path) -> None:
    program = f"""
import json, pathlib, signal
from raftstate.supervisor import LocalCluster
running = LocalCluster(pathlib.Path({str(tmp_path / "c")!r}), port=0, command={FAKE_NODE!r})
running.start()
print(json.dumps([node.pid for node in running.nodes]), flush=True)
signal.pause()
"""
    parent = subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE)
    assert parent.stdout is not None
    with parent.stdout:
        pids = json.loads(parent.stdout.readline())
        ends = [os.pidfd_open(pid) for pid in pids]
        parent.kill()
        parent.wait()
    for end in ends:
        # A pidfd becomes readable when its process ends.
        with open(end, "rb", buffering=0) as file:
            assert select.select([file], [], [], 10)[0]


def test_a_used_port_is_reported_before_any_node_starts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local_ports, "_PORT_WAIT_S", 0.0)
    starting = cluster(tmp_path)
    host, port = starting.endpoints[1].split(":")
    with socket.socket() as other:
        other.bind((host, int(port)))
        other.listen()
        with pytest.raises(
            FailedPreconditionError, match=f"{starting.endpoints[1]} is in use by another process"
        ):
            starting.start()
    assert not (tmp_path / "c" / "n1" / "node.log").exists()


@pytest.mark.parametrize(
    ("nodes", "port", "message"),
    [
        (0, 0, "1 to 7 nodes, not 0"),
        (8, 0, "1 to 7 nodes, not 8"),
        (3, -1, "port is 0 .* or from 1 to 65432, not -1"),
        (3, 65_433, "not 65433"),
    ],
)
def test_impossible_clusters_are_refused(tmp_path: Path, nodes: int, port: int, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        cluster(tmp_path, nodes=nodes, port=port)
    assert not (tmp_path / "c").exists()


def test_a_new_cluster_on_used_ports_leaves_no_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local_ports, "_PORT_WAIT_S", 0.0)
    told: list[str] = []
    with socket.socket() as other:
        other.bind(("127.0.0.1", 0))
        other.listen()
        port = other.getsockname()[1]
        with pytest.raises(
            FailedPreconditionError, match=rf":{port} is in use .* \(--port 0 picks free ones\)"
        ):
            LocalCluster(tmp_path / "c", port=port, nodes=1, tell=told.append)
    assert not (tmp_path / "c").exists()
    # Follow the message's advice.
    cluster(tmp_path, nodes=1, port=0)


def test_environment_variables_do_not_configure_the_nodes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFTSTATE_TLS", "certs/app")
    assert LocalCluster(tmp_path / "c", nodes=1, port=0).tls is None


def test_waiting_for_a_port_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    told: list[str] = []
    answers = iter([False, True, True])
    monkeypatch.setattr(local_ports, "is_free", lambda host, port: next(answers))
    LocalCluster(tmp_path / "c", port=17_001, nodes=1, tell=told.append)
    assert told == ["127.0.0.1:17001 is in use; waiting up to 5 s for it to become free"]


@pytest.mark.usefixtures("_unprobed_ports")
def test_port_0_has_no_effect_on_an_existing_cluster_and_that_is_reported(tmp_path: Path) -> None:
    told: list[str] = []
    LocalCluster(tmp_path / "new", port=0, tell=told.append)
    assert told == []
    cluster(tmp_path, nodes=2, port=17_001)
    LocalCluster(tmp_path / "c", port=0, tell=told.append)
    assert len(told) == 1
    assert "keeps the ports it has (17001, 17002)" in told[0]


@pytest.mark.gate
def test_only_one_process_can_run_the_cluster_of_a_directory(tmp_path: Path) -> None:
    with cluster(tmp_path, nodes=1) as running:
        with pytest.raises(
            FailedPreconditionError,
            match=f"runs already, started by process {os.getpid()}, and serves at {running.url}",
        ):
            cluster(tmp_path).start()
        assert running.node("n1").pid is not None
    with cluster(tmp_path):
        pass


def test_a_directory_with_other_files_is_refused(tmp_path: Path) -> None:
    (tmp_path / "c").mkdir()
    (tmp_path / "c" / "thesis.txt").write_text("mine")
    with pytest.raises(FailedPreconditionError, match=r"is not empty \(thesis\.txt\)"):
        cluster(tmp_path)
    assert [path.name for path in (tmp_path / "c").iterdir()] == ["thesis.txt"]


def test_the_data_inside_a_node_s_folder_is_not_taken_for_rubbish(tmp_path: Path) -> None:
    (tmp_path / "c").mkdir()
    (tmp_path / "c" / "CURRENT").touch()
    (tmp_path / "node.toml").touch()
    with pytest.raises(FailedPreconditionError) as refused:
        cluster(tmp_path)
    assert refused.value.message.endswith(f"use `raftstate serve --data {tmp_path}`")


@pytest.mark.usefixtures("_unprobed_ports")
def test_an_existing_cluster_keeps_its_size_and_ports(tmp_path: Path) -> None:
    cluster(tmp_path, nodes=3, port=17_001)
    with pytest.raises(ConfigError, match="holds a cluster of 3 nodes, not 5"):
        cluster(tmp_path, nodes=5)
    with pytest.raises(ConfigError, match="serves on port 17001 and on, not 18000"):
        cluster(tmp_path, port=18_000)


def test_a_directory_with_an_incomplete_cluster_is_refused(tmp_path: Path) -> None:
    cluster(tmp_path)
    (tmp_path / "c" / "n2" / "node.toml").unlink()
    with pytest.raises(FailedPreconditionError, match=r"lacks n2/node\.toml"):
        cluster(tmp_path)
    (tmp_path / "c" / "n3" / "data").mkdir()
    (tmp_path / "c" / "n1" / "node.toml").unlink()
    with pytest.raises(FailedPreconditionError, match=r"holds n3 but no n1/node\.toml"):
        cluster(tmp_path)


@pytest.mark.usefixtures("_unprobed_ports")
def test_a_port_that_is_kept_for_later_is_not_given_out_again(monkeypatch):
    monkeypatch.setattr(local_ports, "_FREE_PORTS", supervisor.free_ports(8))
    monkeypatch.setattr(local_ports, "_reserved", deque())
    ports = supervisor.free_ports(4) + supervisor.free_ports(4)
    assert len(set(ports)) == len(ports)


def ports_of_another_process(candidates):
    code = f"from raftstate.admin import local_ports as p; p._FREE_PORTS = {candidates}"
    code += "; p.is_free = lambda *_: True"
    return json.loads(subprocess.check_output([sys.executable, "-c", f"{code}; print(p.free_ports(9))"]))


@pytest.mark.usefixtures("_unprobed_ports")
def test_another_process_gets_no_port_that_this_one_keeps(monkeypatch, tmp_path):
    monkeypatch.setenv("TMPDIR", str(tmp_path))  # so that other tests can't reserve the released port
    monkeypatch.setattr(tempfile, "tempdir", None)
    monkeypatch.setattr(local_ports, "_lock_file", cache(local_ports._lock_file.__wrapped__))
    monkeypatch.setattr(local_ports, "_reserved", deque())
    monkeypatch.setattr(local_ports, "_RESERVED_MAX", 2)
    ports = supervisor.free_ports(3)
    assert ports_of_another_process(ports) == ports[:1]


def test_ports_are_found_without_the_lock_file(monkeypatch):
    monkeypatch.setattr(local_ports, "_lock_file", lambda: os.open("/", os.O_RDWR))
    assert len(set(supervisor.free_ports(3))) == 3
