"""A client's connections when the network or a node's address changes."""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import raftstate
from raftstate.client.connection import channels
from tests.client.fake_cluster import FakeCluster
from tests.support.line import Line


async def test_a_client_leaves_a_connection_that_a_network_cut_has_broken(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    faster = tuple(
        (name, value // 20 if "keepalive" in name or "ping" in name else value)
        for name, value in channels._OPTIONS
    )
    monkeypatch.setattr(channels, "_OPTIONS", faster)
    async with FakeCluster(1) as cluster:
        line = Line(int(cluster.nodes[0].address.rpartition(":")[2]))
        async with line.open() as address:
            cluster.told_address = address
            async with raftstate.connect_async(f"raftstate://{address}") as store:
                await store.put("k", b"1")
                line.cut()
                await store.put("k", b"2", timeout=30)
                kept = await store.get("k", timeout=30)
    assert kept is not None
    assert kept.value == b"2"


async def test_a_call_whose_node_goes_away_does_not_probe_the_port_for_tls(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """If the node's host were gone as well, the call would wait for an answer in vain."""
    asked: list[str] = []

    async def no_answer(address: str, certificates: object) -> str:
        asked.append(address)
        return ""

    monkeypatch.setattr(channels, "fault_at", no_answer)
    async with FakeCluster() as cluster:
        node = cluster.nodes[0]
        line = Line(int(node.address.rpartition(":")[2]))
        async with line.open() as node.address:
            store = raftstate.connect_async(cluster.url)
            await store.put("k", b"1")
            node.freeze()
            listing = asyncio.create_task(store.leases())
            await node.behind.wait()
            cluster.move_leader(1)
        async with store:
            assert await listing == []
    assert asked == []


NODE_THAT_MOVES = """
import asyncio, sys
from pathlib import Path
from raftstate.client.connection.channels import Channels
from raftstate.client.connection.errors import RpcFailure
from raftstate.client.connection.methods import STATUS
from raftstate.pb.v1 import cluster_pb2
from raftstate.server.rpc.server import RpcServer
from tests.server.rpc.fake_node import FakeNode

async def main():
    hosts, port, channels = Path("/etc/hosts"), 0, Channels()
    for address in ("127.0.0.2", "127.0.0.3"):
        hosts.write_text(f"{address} moving-node\\n")
        server = RpcServer(FakeNode(), host=address, port=port)
        port = server.port
        await server.start()
        while True:
            try:
                await channels.unary(f"moving-node:{port}", STATUS, cluster_pb2.StatusRequest(), 1.0)
                break
            except RpcFailure:
                await asyncio.sleep(0.1)
        await server.stop(0)
    await channels.close()

asyncio.run(main())
"""


def own_hosts_file(hosts: Path) -> list[str]:
    """Return the prefix of a command that lets it see `hosts` as its /etc/hosts."""
    return [
        "unshare",
        "--map-root-user",
        "--mount",
        "sh",
        "-c",
        f'mount --bind {hosts} /etc/hosts && exec "$@"',
        "-",
    ]


@pytest.mark.gate
def test_a_node_that_returns_with_another_address_is_found_by_its_name(tmp_path: Path) -> None:
    hosts = tmp_path / "hosts"
    hosts.touch()
    command = own_hosts_file(hosts)
    if shutil.which("unshare") is None or subprocess.run([*command, "true"], capture_output=True).returncode:
        pytest.skip("this user may not mount anything, not even for itself")
    environment = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[3])}
    # The timeout is shorter than the half minute after which gRPC itself would look up the name again.
    subprocess.run([*command, sys.executable, "-c", NODE_THAT_MOVES], check=True, timeout=25, env=environment)


async def test_a_client_keeps_nothing_of_a_member_that_has_left() -> None:
    async with FakeCluster(3) as cluster, raftstate.connect_async(cluster.nodes[0].address) as store:
        staying, leaving = (node.address for node in cluster.nodes[1:])
        await store.put("k", b"")
        await store.status()
        assert "Channels._channels" in places_with(leaving, store._connected())
        cluster.present = {0, 1}
        await store.status()
        assert places_with(leaving, store._connected()) == set()
        assert "Channels._channels" in places_with(staying, store._connected())


def places_with(address: str, owner: object, seen: set[int] | None = None) -> set[str]:
    """Return the dicts and sets with an address, among an object's attributes and those of its parts."""
    seen = set() if seen is None else seen
    seen.add(id(owner))
    found = set()
    for name, value in getattr(owner, "__dict__", {}).items():
        if isinstance(value, dict | set) and address in value:
            found.add(f"{type(owner).__name__}.{name}")
        elif type(value).__module__.startswith("raftstate.client.") and id(value) not in seen:
            found |= places_with(address, value, seen)
    return found
