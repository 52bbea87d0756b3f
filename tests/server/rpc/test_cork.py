"""`Corks` finds a socket by its peer, and holds back only that one's writes."""

import socket
import sys
from contextlib import ExitStack

import pytest

from raftstate._util.address import join_address
from raftstate.server.rpc.port import cork
from raftstate.server.rpc.port.cork import WRITES_MIN, Corks

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has TCP_CORK")


@pytest.fixture
def accept():
    """Returns the server's end of a new connection, and its peer."""
    with ExitStack() as stack:

        def accept():
            listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
            client = stack.enter_context(socket.create_connection(listener.getsockname()))
            return stack.enter_context(listener.accept()[0]), join_address(*client.getsockname())

        yield accept


def are_corked(*sockets):
    return [bool(each.getsockopt(socket.IPPROTO_TCP, socket.TCP_CORK)) for each in sockets]


def test_only_a_peer_with_several_writes_is_corked(accept):
    (busy, busy_peer), (quiet, quiet_peer), corks = accept(), accept(), Corks()
    files = corks.cork([quiet_peer, *[busy_peer] * WRITES_MIN])
    assert are_corked(busy, quiet) == [True, False]
    corks.uncork(files)
    assert are_corked(busy, quiet) == [False, False]


@pytest.mark.parametrize("host", ["127.0.0.2", "[::1]", "[fe80::1%lo]", "/a/path", ""])
def test_a_peer_without_a_socket_is_left_out(accept, host):
    _, peer = accept()
    assert Corks().cork([peer.replace("127.0.0.1", host)] * WRITES_MIN) == []


def test_searches_are_rare_and_a_known_peer_needs_none(accept, monkeypatch):
    monkeypatch.setattr(cork, "SEARCH_FRACTION", 1e-12)
    (first, first_peer), (_, second_peer), corks = accept(), accept(), Corks()
    for _ in range(2):
        assert corks.cork([first_peer, second_peer] * WRITES_MIN) == [first.fileno()]
