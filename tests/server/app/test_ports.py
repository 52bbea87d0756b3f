"""The ports for clients."""

from __future__ import annotations

import asyncio
import errno
import os
import socket
from pathlib import Path

import pytest

from raftstate.config.owner_token import read_owner_token
from raftstate.errors import ListenError
from raftstate.server.app import ports
from raftstate.server.app.ports import client_server, open_streams
from raftstate.server.rpc import tcp_streams
from raftstate.server.rpc.access import Gate, hash_of
from raftstate.server.rpc.meter import Meter
from raftstate.server.rpc.tcp_streams import StreamServer
from raftstate.supervisor import free_ports
from tests.server.app.settings import settings_in
from tests.server.rpc.fake_node import FakeNode
from tests.server.rpc.resolver import resolve_to
from tests.support.waiting import until_async


async def test_streams_are_served_at_all_local_addresses_of_a_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    server = StreamServer({}, Meter(), Gate(FakeNode()), 1_000)
    with monkeypatch.context() as names:
        resolve_to(names, "2001:db8::1", "127.0.0.1", "127.0.0.2")
        port = await open_streams(server, settings_in(tmp_path, 1))
    for host in ("127.0.0.1", "127.0.0.2"):
        _, writer = await asyncio.open_connection(host, port)
        writer.close()
    await server.stop(0)


async def test_a_node_without_a_port_for_streams_still_serves(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(_address: str, _port: int) -> socket.socket:
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    resolve_to(monkeypatch, "127.0.0.1")
    monkeypatch.setattr(tcp_streams, "listen", fail)
    settings, server = settings_in(tmp_path, 1), StreamServer({}, Meter(), Gate(FakeNode()), 1_000)
    assert await open_streams(server, settings) == 0
    named = settings.model_copy(update={"listen_streams": "h1:7301"})
    with pytest.raises(ListenError, match="can't listen on h1:7301: Too many open files"):
        await open_streams(server, named)


async def test_an_owner_s_token_that_the_disk_has_refused_is_made_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ports, "OWNER_TOKEN_RETRY_S", 0.001)
    [port] = free_ports(1)
    settings = settings_in(tmp_path, 1).model_copy(update={"listen_client": f"127.0.0.1:{port}"})
    server = client_server(FakeNode(), settings, None)
    try:
        without = server.gate.secret_hash
        settings.data_path.mkdir(parents=True)
        await until_async(lambda: server.gate.secret_hash != without)
        assert server.gate.secret_hash == hash_of(read_owner_token(settings.data_path))
    finally:
        await server.stop(0)
