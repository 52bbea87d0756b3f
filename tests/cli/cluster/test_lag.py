"""Tests `raftstate lag` on real nodes."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import raftstate
from raftstate.admin import lag_probe, measured_lag
from raftstate.encryption.keyring import KEYS_VARIABLE, new_master_key
from raftstate.supervisor import LocalCluster
from tests.support.commands import Run


@pytest.fixture
def nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path / "cluster", nodes=3, port=0) as cluster:
        cluster.wait_for_leader()
        monkeypatch.setenv("RAFTSTATE_URL", cluster.url)
        yield cluster


@pytest.mark.parametrize(
    "url", ["embedded:store", "sqlite:///state.db", "postgresql://ann@127.0.0.1:1/db", "etcd://127.0.0.1:1"]
)
def test_a_store_without_followers_is_refused_and_not_made(
    url: str, run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    refused = run("lag", "--url", url)
    assert (refused.code, refused.out, list(tmp_path.iterdir())) == (1, b"", [])
    assert "has no followers to measure" in refused.err


@pytest.fixture(scope="module")
def one_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with LocalCluster(tmp_path_factory.mktemp("lag"), nodes=1, port=0) as cluster:
        cluster.wait_for_leader()
        yield cluster.url


@pytest.mark.gate
@pytest.mark.processes
@pytest.mark.parametrize(
    ("n2_ms", "n3_ms", "code", "last_line"),
    [
        (3, 50, 0, "ok: the slowest follower, n3, lags 50.0 ms (p99) at 200 writes a second"),
        (51, 3, 0, "high: the slowest follower, n2, lags 51.0 ms (p99) at 200 writes a second"),
        (3, None, 1, "unknown: the lag of n3 was not measured"),
        (51, None, 1, "high: the slowest follower, n2,"),
    ],
)
def test_the_verdict_is_about_the_slowest_follower_and_a_high_lag_is_no_failure(
    n2_ms: int,
    n3_ms: int | None,
    code: int,
    last_line: str,
    one_node: str,
    run: Run,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    rows = [
        {"name": name, "role": role, "error": "" if lag_ms else "no answer"}
        | {kind: lag_probe.summary([999]) for kind in ("propagation_ms", "bound_ms")}
        | {"after_acknowledgement_ms": {"p50": 1, "p99": lag_ms}}
        for name, role, lag_ms in (("n1", "leader", 99), ("n2", "follower", n2_ms), ("n3", "learner", n3_ms))
    ]

    async def measure(*_: object) -> dict[str, float]:
        return {"load_per_s": 200, "unwritten": 0, "seconds": 10}

    monkeypatch.setattr(measured_lag, "_nodes", lambda _: rows)
    monkeypatch.setattr(measured_lag, "_measure", measure)
    done = run("lag", "--url", one_node)
    assert done.code == code
    assert done.out.decode().splitlines()[-1].startswith(last_line)
    assert json.loads(run("lag", "--url", one_node, "--json").out)["verdict"] == last_line.split(":")[0]


@pytest.mark.gate
@pytest.mark.processes
def test_each_node_that_is_up_is_measured_and_nothing_stays(
    nodes: LocalCluster, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    with raftstate.connect() as client:
        client.put("raftstate-lag/mine", b"stays")
        aliases = [node.endpoint.replace("127.0.0.1", "localhost") for node in nodes.nodes]
        monkeypatch.setenv("RAFTSTATE_URL", ",".join([nodes.url, *aliases]))
        done = run("lag", "--seconds", 1, "--rate", 0, "--json")
        assert done.code == 0, done.err
        rows = json.loads(done.out)["nodes"]
        assert sorted(row["role"] for row in rows) == ["follower", "follower", "leader"]
        for row in rows:
            assert 0 <= row["after_acknowledgement_ms"]["max"] < row["propagation_ms"]["max"]
            assert row["bound_ms"]["max"] <= 50

        down = next(row["name"] for row in rows if row["role"] == "follower")
        nodes.kill(down)
        monkeypatch.setattr(lag_probe, "UNDER_WAY_MAX", 1)
        done = run("lag", "--seconds", 1, "--rate", 5_000)
        cells = {line.split()[0]: line.split()[1:] for line in done.out.decode().splitlines()[1:-1]}
        assert (done.code, cells.pop(down), [len(row) for row in cells.values()]) == (1, ["down"], [7, 7])
        assert f"{down} was not measured" in done.err
        assert "of 5,000 writes a second were reached" in done.err
        assert ([pair.key for pair in client.range().kvs], client.leases()) == ([b"raftstate-lag/mine"], [])


@pytest.mark.slow
@pytest.mark.processes
def test_a_user_of_an_encrypted_store_needs_rights_below_the_prefix(
    nodes: LocalCluster, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(KEYS_VARIABLE, new_master_key("tests"))
    refused = run("lag")
    assert (refused.code, "run `raftstate keys init`" in refused.err) == (1, True)
    with raftstate.connect(keys=False) as raw:
        assert raw.range().kvs == ()
    assert run("keys", "init").code == 0
    leader = nodes.node(nodes.wait_for_leader())
    owner = (leader.data / "data" / "owner-token").read_text().strip()
    with raftstate.connect(leader.endpoint, token=owner) as root:
        root.set_role("bob", ["status", r"r \x07keys", "rw both/", "r read/", "w write/"])
        monkeypatch.setenv("RAFTSTATE_TOKEN", root.add_user("bob", ["bob"]))
        root.add_user("root", ["admin"])
        for prefix in ("read/", "write/"):
            refused = run("lag", "--prefix", prefix)
            assert (refused.code, refused.out) == (1, b"")
            assert "user bob lacks the right" in refused.err
        done = run("lag", "--prefix", "both/", "--seconds", 1, "--rate", 0)
        assert (done.code, root.leases()) == (0, []), done.err


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(("name", "code"), [("SIGINT", 130), ("SIGTERM", 130), ("SIGKILL", -9)])
def test_the_keys_go_after_a_signal(nodes: LocalCluster, name: str, code: int) -> None:
    command = [sys.executable, "-m", "raftstate", "lag", "--seconds", "60"]
    with (
        raftstate.connect() as client,
        client.watch(prefix="raftstate-lag/", kinds="delete") as deletes,
        subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process,
    ):
        try:
            assert "writing 200 a second" in process.stderr.readline()
            assert "of 60 s" in process.stderr.readline()
            process.send_signal(getattr(signal, name))
            assert (process.wait(30), "Traceback" in process.stderr.read()) == (code, False)
        finally:
            process.kill()
        if name == "SIGKILL":
            next(iter(deletes))
        assert (client.range(prefix="raftstate-lag/").kvs, client.leases()) == ((), [])
