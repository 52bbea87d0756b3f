"""Tests `raftstate user` and `raftstate role` with a real node."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import NoReturn

import pytest

import raftstate
from raftstate.cli.cluster import certs
from raftstate.errors import NoLeaderError
from raftstate.supervisor import LocalCluster, free_ports
from tests.support.commands import Run


@pytest.fixture
def node(tmp_path: Path) -> Iterator[tuple[str, str]]:
    """Run a node; yield its host:port and its folder."""
    address = f"127.0.0.1:{free_ports(1)[0]}"
    with raftstate.connect(f"embedded:{tmp_path}?listen={address}"):
        yield address, str(tmp_path)


@pytest.mark.gate
def test_commands_close_a_cluster_and_manage_its_users(
    node: tuple[str, str], run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    address, folder = node
    monkeypatch.setenv("RAFTSTATE_URL", address)

    for command in ("user add eve --role admin", "user list", "role set jobs r"):
        refused = run(*command.split())
        assert (refused.code, refused.out) == (1, b"")
        assert "run the same command with `--data DIR`" in refused.err
        assert "user add" not in refused.err  # adding an administrator would close the cluster

    assert (
        run("role", "set", "jobs", "rw jobs/", r"r \x00x*", "--data", folder).out
        == b"jobs: rw jobs/, r \\x00x*\n"
    )
    bob = run("user", "add", "bob", "--role", "jobs", "--data", folder)
    assert "the cluster is still open to everybody" in bob.err
    alice = run("user", "add", "alice", "--role", "admin", "--data", folder, "--json")
    assert "still open" not in alice.err
    assert run("get", "jobs/1").code == 1

    monkeypatch.setenv("RAFTSTATE_TOKEN", json.loads(alice.out)["token"])
    assert json.loads(run("user", "list", "--json").out) == [
        {"name": "alice", "roles": ["admin"], "tokens": 1},
        {"name": "bob", "roles": ["jobs"], "tokens": 1},
    ]
    assert json.loads(run("role", "list", "--json").out) == [
        {"name": "jobs", "rights": ["rw jobs/", r"r \x00x*"]}
    ]
    assert b"rw jobs/" in run("role", "list").out
    rotated = run("user", "rotate", "bob", "--keep").out.decode().strip()
    assert b"bob" in run("user", "list").out
    for token in (rotated, bob.out.decode().strip()):
        with raftstate.connect(address, token=token) as client:
            client.put("jobs/1", b"1")
    assert run("role", "remove", "jobs").code == 1
    assert run("user", "roles", "bob").out == b"bob: no role\n"
    assert run("role", "remove", "jobs").out == b"removed jobs\n"
    assert run("user", "remove", "bob").out == b"removed bob\n"
    assert "--last" in run("user", "remove", "alice").err
    assert run("user", "remove", "alice", "--last").code == 0
    monkeypatch.delenv("RAFTSTATE_TOKEN")
    assert run("get", "jobs/1").out == b"1"


def test_a_new_token_is_printed_even_if_the_next_request_fails(
    node: tuple[str, str], run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    def users(_client: raftstate.Client) -> NoReturn:
        raise NoLeaderError("no leader was found")

    monkeypatch.setattr(raftstate.Client, "users", users)
    address, folder = node
    added = run("user", "add", "bob", "--url", address, "--data", folder)
    assert (added.code, added.out.startswith(b"raftstate_")) == (0, True)


@pytest.mark.gate
def test_data_selects_the_owner_s_node_even_if_the_url_names_the_whole_cluster(
    tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    with LocalCluster(tmp_path / "c", nodes=2, port=0) as cluster:
        cluster.wait_for_leader()
        monkeypatch.setenv("RAFTSTATE_URL", ",".join(cluster.endpoints))
        for number, node in enumerate(cluster.nodes):
            (node.data / "node.toml").rename(node.data.parent / f"{node.name}.toml")  # as if in /etc
            added = run("user", "add", f"user{number}", "--data", str(node.data / "data"))
            assert added.code == 0, added.err


@pytest.mark.gate
def test_the_owner_of_a_node_with_tls_needs_no_certificate(tmp_path: Path, run: Run) -> None:
    certs.init(tmp_path / "certs")
    certs.issue("n1", ["127.0.0.1"], tmp_path / "certs")
    folder = tmp_path / "cluster"
    with LocalCluster(folder, nodes=1, port=0, tls=tmp_path / "certs" / "n1") as cluster:
        cluster.wait_for_leader()
        added = run("user", "add", "root", "--role", "admin", "--data", str(folder))
        assert (added.code, "raftstate_" in added.out.decode()) == (0, True), added.err


@pytest.mark.gate
@pytest.mark.parametrize("other", ["sqlite", "embedded", "node"])
def test_data_and_the_url_of_another_store_are_refused(
    node: tuple[str, str], run: Run, monkeypatch: pytest.MonkeyPatch, tmp_path_factory, other: str
) -> None:
    elsewhere, address = tmp_path_factory.mktemp("other"), f"127.0.0.1:{free_ports(1)[0]}"
    urls = {"sqlite": f"sqlite:///{elsewhere}/state.db", "embedded": f"embedded:{elsewhere}", "node": address}
    with raftstate.connect(f"embedded:{elsewhere}?listen={address}"):
        monkeypatch.setenv("RAFTSTATE_URL", urls[other])
        refused = run("user", "add", "alice", "--role", "admin", "--data", node[1])
        listed = run("user", "list", "--data", node[1])
    assert listed.err == refused.err
    assert (refused.code, refused.out) == (1 if other == "node" else 2, b"")
    assert "the store that --url or RAFTSTATE_URL names" in refused.err
