"""A local cluster switches etcd's API on and off in the settings of its nodes."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from raftstate._util.address import split_address
from raftstate.admin import local_ports
from raftstate.admin.local_directory import EtcdMode, load_node_settings
from raftstate.errors import ConfigError, FailedPreconditionError
from raftstate.supervisor import LocalCluster
from tests.supervisor.fake_node import FAKE_NODE


def cluster(folder: Path, etcd: EtcdMode | None) -> LocalCluster:
    return LocalCluster(folder, nodes=1, port=0, command=FAKE_NODE, etcd=etcd)


def kept(node_folder: Path) -> tuple[bool, int]:
    settings = load_node_settings(node_folder)
    return settings.etcd_api, settings.etcd_json_offset


@pytest.mark.gate
def test_the_nodes_keep_the_last_choice(tmp_path: Path) -> None:
    found = []
    for mode in ("json", None, "grpc", "off"):
        with cluster(tmp_path, mode):
            found.append(kept(tmp_path / "n1"))
    assert found == [(True, 400), (True, 400), (True, 0), (False, 0)]
    assert "etcd_" not in (tmp_path / "n1" / "node.toml").read_text()


@pytest.mark.gate
def test_a_start_that_is_refused_changes_no_settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local_ports, "_PORT_WAIT_S", 0)
    wanted = cluster(tmp_path, "json")
    [gateway] = wanted.etcd_json_endpoints
    with cluster(tmp_path, "off"), pytest.raises(FailedPreconditionError, match="runs already"):
        wanted.start()
    with socket.create_server(split_address(gateway)), pytest.raises(FailedPreconditionError, match=gateway):
        wanted.start()
    assert "etcd_" not in (tmp_path / "n1" / "node.toml").read_text()


def test_a_port_that_leaves_no_room_for_the_gateway_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="400 above 65200"):
        LocalCluster(tmp_path / "c", port=65_200, etcd="json")
    assert list(tmp_path.iterdir()) == []


def test_free_ports_leave_room_for_the_gateways(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local_ports, "_FREE_PORTS", [1, 2, 402])
    monkeypatch.setattr(local_ports, "_reserved", [])
    monkeypatch.setattr(local_ports, "is_free", lambda _host, port: port != 401)
    assert local_ports.free_ports(3, offset=400) in ([2], [402])


@pytest.mark.gate
@pytest.mark.processes
def test_an_added_node_gets_the_choice_of_the_others(tmp_path: Path) -> None:
    with LocalCluster(tmp_path, nodes=1, port=0, etcd="json") as running:
        assert kept(running.add_node("n2", start=False).data) == (True, 400)
