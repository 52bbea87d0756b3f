"""Tests the proxies between nodes with the client library that also controls the real Toxiproxy."""

from __future__ import annotations

import contextlib
import socket
import time
from collections.abc import Iterator

import pytest

from cluster.toxiproxy import Proxies
from raftstate.supervisor import free_ports

LINK, OTHER = ("n1", "n2"), ("n1", "n3")
TIMEOUT_S = 10.0


@pytest.fixture(scope="module")
def proxies() -> Iterator[Proxies]:
    [port] = free_ports(1)
    proxies = Proxies(port)
    yield proxies
    proxies.close()


@pytest.fixture
def ends(proxies: Proxies) -> Iterator[tuple[socket.socket, socket.socket]]:
    """Return both ends of a connection through the proxy of LINK."""
    with contextlib.ExitStack() as opened:
        server = opened.enter_context(socket.create_server(("127.0.0.1", 0)))
        [port] = free_ports(1)
        proxies.add(LINK, f"127.0.0.1:{port}", f"127.0.0.1:{server.getsockname()[1]}")
        near = opened.enter_context(socket.create_connection(("127.0.0.1", port), TIMEOUT_S))
        server.settimeout(TIMEOUT_S)
        far = opened.enter_context(server.accept()[0])
        far.settimeout(TIMEOUT_S)
        yield near, far


def test_all_data_arrives_in_order(ends: tuple[socket.socket, socket.socket]) -> None:
    near, far = ends
    sent = bytes(range(256)) * 4_000
    near.sendall(sent)
    near.shutdown(socket.SHUT_WR)
    with far.makefile("rb") as file:
        assert file.read(len(sent)) == sent


def test_a_cut_link_drops_data_and_its_connections_close_after_the_heal(
    proxies: Proxies, ends: tuple[socket.socket, socket.socket]
) -> None:
    near, far = ends
    near.sendall(b"before")
    assert far.recv(6) == b"before"
    for _ in range(2):  # cutting a link twice changes nothing
        proxies.cut([LINK])
    near.sendall(b"lost")
    far.sendall(b"lost")
    for end in ends:
        end.settimeout(0.2)
        with pytest.raises(TimeoutError):
            end.recv(1)
        end.settimeout(TIMEOUT_S)
    proxies.heal()
    for end in ends:
        with contextlib.suppress(ConnectionResetError):
            assert end.recv(1) == b""


def test_a_slow_link_delays_data_and_keeps_its_order(
    proxies: Proxies, ends: tuple[socket.socket, socket.socket]
) -> None:
    near, far = ends
    proxies.slow([LINK], 150, 50)
    began_s = time.monotonic()
    for number in range(20):
        near.sendall(b"%02d" % number)
    with far.makefile("rb") as file:
        assert file.read(40) == b"".join(b"%02d" % number for number in range(20))
    assert time.monotonic() - began_s >= 0.1
    proxies.heal()


def test_a_link_that_is_added_after_its_cut_is_cut(
    proxies: Proxies,
) -> None:
    proxies.cut([OTHER])
    with socket.create_server(("127.0.0.1", 0)) as server:
        [port] = free_ports(1)
        listen, upstream = f"127.0.0.1:{port}", f"127.0.0.1:{server.getsockname()[1]}"
        proxies.add(OTHER, listen, upstream)
        server.settimeout(TIMEOUT_S)
        with socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as near, server.accept()[0] as far:
            near.sendall(b"lost")
            far.settimeout(0.2)
            with pytest.raises(TimeoutError):
                far.recv(1)
            proxies.add(OTHER, listen, upstream)
            with pytest.raises(TimeoutError):
                far.recv(1)
    proxies.heal()
