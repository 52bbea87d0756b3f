"""A node and `doctor` warn of a grpcio that receives an oversized request before it refuses it."""

import importlib.metadata

import grpc
import pytest

import raftstate
from raftstate.admin.doctor import host
from raftstate.admin.doctor.finding import Verdict
from raftstate.admin.local_ports import free_ports

MEASURED = {"1.66.2": True, "1.82.1": True, "1.82.2": False, "1.83.0": True, "1.83.1": False, "1.85.1": False}
"""Whether a server with a limit of 20 MiB grew by the 300 MiB of one request."""


@pytest.mark.parametrize(("version", "warns"), [*MEASURED.items(), ("2.0.0rc1", False)])
def test_doctor_warns(monkeypatch, version, warns):
    monkeypatch.setattr(importlib.metadata, "version", lambda _: version)
    finding = host.versions()
    assert (finding.verdict is Verdict.WARNING, "grpcio>=1.83.1" in finding.advice) == (warns, warns)


@pytest.mark.parametrize("version", ["1.66.2", "1.85.1"])
def test_a_node_with_a_port_warns(tmp_path, monkeypatch, caplog, version):
    for module in ("grpc_health.v1.health", "grpc_reflection.v1alpha.reflection"):
        importlib.import_module(module)  # now, because they refuse an older grpcio when they load
    monkeypatch.setattr(grpc, "__version__", version)
    with raftstate.connect(f"embedded:{tmp_path}?listen=127.0.0.1:{free_ports(1)[0]}") as store:
        store.put("k", b"")
    assert ("grpcio>=1.83.1" in caplog.text) == MEASURED[version]
