"""Tests the port for other nodes: which certificates it accepts, and its answer to a peer without TLS."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from raftstate._util.tls import Certificates
from raftstate._util.tls_listener import Security
from raftstate.server.machine.types import MACHINE_VERSION
from raftstate.server.node.members import first_start
from raftstate.server.node.peers.frames import Channel, FrameReader, Hello, Welcome, encode
from raftstate.server.node.peers.links import LinkEvents, LocalPeer, PeerLinks
from tests.support.waiting import until_async
from tests.system.tls.conftest import LOOPBACK, Authority

CLUSTER = 7


def links(node_id: int, security: Security | None, peers: dict[int, str]) -> PeerLinks:
    events = LinkEvents(
        body=lambda peer, body: None,
        turn=lambda: None,
        met=lambda peer, version: None,
        lost=lambda peer: None,
        refused=lambda peer, welcome: None,
        admit=lambda hello: Welcome(),
        takes=lambda peer, incarnation, body: True,
    )
    local = LocalPeer(CLUSTER, node_id, 1, machine_version=MACHINE_VERSION, security=security)
    return PeerLinks(local, {peer: (address,) for peer, address in peers.items()}, events, seed=node_id)


@pytest.fixture
def node(authority: Authority) -> Path:
    return authority.issue("n1", LOOPBACK)


@pytest.fixture
async def port(node: Path) -> AsyncIterator[int]:
    """Start a node's peer port that accepts only TLS; yield its number."""
    listening = links(1, Security(Certificates(node, is_node=True)), {})
    yield await listening.start(LOOPBACK, 0)
    await listening.close()


async def answer(port: int, certificates: Path | None) -> Welcome | None:
    """Return the answer to a connecting node; None: the connection was closed."""
    context = None if certificates is None else Certificates(certificates).now().client
    async with asyncio.timeout(10):
        reader, writer = await asyncio.open_connection(LOOPBACK, port, ssl=context)
        try:
            writer.write(encode(Hello(CLUSTER, 2, 1, 1, Channel.CONTROL, MACHINE_VERSION)))
            [welcome] = FrameReader().feed(await reader.read(4_096))
        except (ConnectionError, ValueError):
            return None
        finally:
            writer.transport.abort()
    assert isinstance(welcome, Welcome)
    return welcome


@pytest.mark.gate
async def test_the_port_accepts_nodes_and_no_clients(port: int, node: Path, authority: Authority) -> None:
    assert await answer(port, node) == Welcome("", MACHINE_VERSION, tells_status=True)
    assert await answer(port, authority.issue("user")) is None


async def test_a_peer_without_tls_gets_a_clear_refusal(port: int) -> None:
    told = await answer(port, None)
    assert told is not None
    assert told.refusal == "this node speaks TLS, and the caller does not: see its setting tls"


async def test_a_new_node_without_tls_logs_that_it_needs_certificates(
    port: int, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(first_start, "REPORT_FIRST_S", 0.0)
    monkeypatch.setattr(first_start, "REPORT_S", 0.0)
    monkeypatch.setattr(first_start, "ASK_S", 0.01)
    local = LocalPeer(CLUSTER, 2, 1, machine_version=MACHINE_VERSION, wiped=True)
    peers = {1: (f"{LOOPBACK}:{port}",)}
    asking = asyncio.create_task(first_start.ask_to_join(local, peers, (LOOPBACK, 0), f"{LOOPBACK}:1", 1))
    try:
        await until_async(lambda: "start this one with --tls DIR" in caplog.text)
    finally:
        asking.cancel()
        await asyncio.gather(asking, return_exceptions=True)


@pytest.mark.parametrize("other_speaks_tls", [True, False])
async def test_while_tls_is_optional_a_node_connects_to_peers_with_and_without_it(
    node: Path, other_speaks_tls: bool
) -> None:
    security = Security(Certificates(node, is_node=True), takes_plain=True)
    other = links(2, security if other_speaks_tls else None, {})
    one = links(1, security, {2: f"{LOOPBACK}:{await other.start(LOOPBACK, 0)}"})
    await one.start(LOOPBACK, 0)
    try:
        await until_async(lambda: one.connected(2))
        assert one._reached_plainly == (set() if other_speaks_tls else {2})
    finally:
        await one.close()
        await other.close()
