"""Tests what `raftstate dev` suggests to try. No cluster is started."""

from __future__ import annotations

import io
from pathlib import Path

import pytest
from rich.console import Console

from raftstate.admin.local_directory import EtcdMode
from raftstate.cli.run.dev import _introduce, _warn_of_ignored_variables
from raftstate.supervisor import LocalCluster


def introduction(cluster: LocalCluster) -> str:
    output = io.StringIO()
    _introduce(Console(file=output, width=200), cluster, "n1", kept=True)
    return output.getvalue()


@pytest.mark.parametrize(("nodes", "survives"), [(1, False), (2, False), (3, True)])
def test_killing_the_leader_is_suggested_only_if_the_cluster_survives_it(
    tmp_path: Path, nodes: int, survives: bool
) -> None:
    assert ("kill -9" in introduction(LocalCluster(tmp_path / "c", nodes=nodes, port=0))) is survives


def test_for_a_cluster_with_users_the_output_explains_how_to_give_a_token(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path / "c", nodes=1, port=0)
    assert "RAFTSTATE_TOKEN_FILE" not in introduction(cluster)
    cluster.wants_token = True
    assert "export RAFTSTATE_TOKEN_FILE=FILE" in introduction(cluster)


@pytest.mark.parametrize("mode", [None, "grpc", "json"])
def test_the_output_says_where_etcds_clients_are_served(tmp_path: Path, mode: EtcdMode | None) -> None:
    cluster = LocalCluster(tmp_path / "c", nodes=1, port=0, etcd=mode)
    host, port = cluster.endpoints[0].split(":")
    said = introduction(cluster)
    assert (f"etcdctl --endpoints {host}:{port} get" in said) is (mode is not None)
    assert (f"gateway is at {host}:{int(port) + 400}" in said) is (mode == "json")


def test_settings_in_the_environment_are_not_ignored_in_silence(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for name in ("URL", "TLS", "CLIENT_MEMORY_BYTES", "CLUSTER__HEARTBEAT_MS"):
        monkeypatch.setenv(f"RAFTSTATE_{name}", "1")
    _warn_of_ignored_variables()
    said = capsys.readouterr().err
    assert "dev ignores RAFTSTATE_CLIENT_MEMORY_BYTES, RAFTSTATE_CLUSTER__HEARTBEAT_MS;" in said
