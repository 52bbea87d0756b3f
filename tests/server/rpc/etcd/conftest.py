import pytest
import pytest_asyncio

from raftstate.server.rpc.budgets import reservations
from raftstate.server.rpc.etcd import http, node, probes, serving
from tests.server.rpc.etcd.doors import TIMEOUT_S, running


@pytest.fixture(autouse=True)
def long_time_limits(monkeypatch):
    """A busy machine may stall for seconds. A test of one of these limits sets its own."""
    monkeypatch.setattr(reservations, "TRANSFER_S_MAX", TIMEOUT_S)
    monkeypatch.setattr(probes, "CONFIRM_S", TIMEOUT_S)
    monkeypatch.setattr(http, "LINGER_S", TIMEOUT_S)
    monkeypatch.setattr(http, "SILENT_S", TIMEOUT_S)
    monkeypatch.setattr(node, "TIMEOUT_S_MAX", TIMEOUT_S)
    monkeypatch.setattr(serving, "LOGIN_S_MAX", TIMEOUT_S)


@pytest_asyncio.fixture
async def rig(tmp_path):
    async with running(tmp_path) as rig:
        yield rig


@pytest.fixture(params=["own", "grpc", "json"])
def door(request, rig):
    return getattr(rig, request.param)


@pytest.fixture(params=["grpc", "json"])
def etcd(request, rig):
    return getattr(rig, request.param)
