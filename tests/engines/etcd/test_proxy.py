"""etcd's gRPC proxy passes reads and writes on, but numbers watches by itself and makes up their headers."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

import raftstate
from raftstate.supervisor import free_ports
from tests.engines.etcd.shared import with_etcd
from tests.support.etcd_server import EtcdServer


@pytest.fixture
def url(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    monkeypatch.delenv("RAFTSTATE_ETCD_USER")
    monkeypatch.delenv("RAFTSTATE_ETCD_PASSWORD")
    with EtcdServer(tmp_path) as server:
        address = f"127.0.0.1:{free_ports(1)[0]}"
        options = {"endpoints": server.addresses[0], "listen-addr": address, "data-dir": tmp_path / "proxy"}
        command = ["etcd", "grpc-proxy", "start", *(f"--{name}={value}" for name, value in options.items())]
        with subprocess.Popen(command, stderr=subprocess.DEVNULL) as proxy:
            yield f"etcd://{address}"
            proxy.kill()


@with_etcd
async def test_a_watch_is_refused_with_the_reason(url: str) -> None:
    """The proxy's numbers begin at 0 and the client's at 1, so a watch would get the next one's events."""
    async with raftstate.connect_async(url, timeout=30) as store:
        await store.put("a", b"1")
        async with raftstate.connect_async(url, timeout=3) as watcher:
            with pytest.raises(raftstate.NoLeaderError, match="a gRPC proxy"):
                await watcher.watch("a").__aenter__()
        assert (await store.get("a")).value == b"1"
