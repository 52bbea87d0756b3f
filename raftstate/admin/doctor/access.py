"""Checks who can use a cluster: whether it has users, and whether its nodes insist on TLS."""

from __future__ import annotations

import socket
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from raftstate._connect import certificates_for, connect
from raftstate._util.address import is_loopback, split_address
from raftstate.admin.doctor.finding import Finding, note, ok, warning
from raftstate.client import NodeStatus
from raftstate.client.connection.engine import engine_of
from raftstate.client.connection.url import parse_url
from raftstate.config.settings import NodeSettings
from raftstate.errors import UnauthenticatedError
from raftstate.protocol.backup_note import LAST_KEY

CONNECT_S = 1.0
OPTIONAL_ADVICE = "when all nodes and clients use TLS, take tls_optional and insecure out of the settings"
_UNKNOWN_TOKEN = "nobody"
"""No user has this token, because tokens are long. An open cluster ignores it."""
_HTTP2 = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes((0, 0, 0, 4, 0, 0, 0, 0, 0))
"""What a gRPC client without TLS sends first. A node that accepts it answers with its own SETTINGS frame."""
_SETTINGS = 4


def diagnose(
    url: str | None, timeout_s: float, nodes: Sequence[NodeStatus], tls: Path | None
) -> Iterator[Finding]:
    """Yield findings about a running cluster. `nodes`: their answers. `url`, `tls`: see `connect`."""
    parsed = parse_url(url)
    if not engine_of(parsed.endpoints).has("users"):
        return
    has_tls = tls is not None or bool(certificates_for(parsed))
    members = {member.client_address for node in nodes for member in node.members}
    yield judge_users(is_open(url, timeout_s, tls), members, has_tls)
    if has_tls:
        plain = [node.name for node in nodes if not (node.error or node.via) and accepts_plain(node.endpoint)]
        if not plain and any(node.via for node in nodes):
            yield note(
                "TLS",
                "this address accepts no other connections",
                "name the nodes' own addresses to check each",
            )
        else:
            yield judge_plain(plain)


def is_open(url: str | None, timeout_s: float, tls: Path | None) -> bool:
    """Return whether a cluster serves somebody who is none of its users."""
    with connect(url, timeout=timeout_s, tls=tls, token=_UNKNOWN_TOKEN, keys=False) as stranger:
        try:
            stranger.get(LAST_KEY, consistency="local")
        except UnauthenticatedError:
            return False
    return True


def accepts_plain(address: str) -> bool:
    """Return whether a client port serves connections without TLS."""
    try:
        with socket.create_connection(split_address(address), CONNECT_S) as connection:
            connection.sendall(_HTTP2)
            return connection.recv(4)[3:] == bytes((_SETTINGS,))
    except OSError:  # such as a reset
        return False


def judge_users(is_open: bool, addresses: Iterable[str], has_tls: bool) -> Finding:
    """Say who may use the cluster. `addresses`: where its members are reached."""
    if not is_open:
        return ok("users", "nobody else may use the cluster")
    who = "with a certificate" if has_tls else "who reaches the nodes"
    found = f"none: everybody {who} may read and change everything"
    advice = "add some (raftstate user add), the last one with the role admin"
    if has_tls or all(is_loopback(split_address(address)[0]) for address in addresses):
        return note("users", found, advice)
    return warning("users", found, f"{advice}, and set up TLS (raftstate certs)")


def judge_plain(nodes: Sequence[str]) -> Finding:
    """Say whether TLS is required. `nodes`: the names of those that serve clients without it."""
    if nodes:
        return warning("TLS", f"{', '.join(nodes)} also accepts connections without TLS", OPTIONAL_ADVICE)
    return ok("TLS", "the nodes accept no other connections")


def judge_ports(settings: NodeSettings) -> Finding:
    """Say whether a node with these settings admits unauthenticated callers."""
    check = "network"
    if settings.tls_optional:
        return warning(
            check, "tls_optional is on: connections without TLS are accepted, too", OPTIONAL_ADVICE
        )
    if settings.exposes_peers:
        return warning(
            check,
            f"everybody who reaches {settings.peer_listener}, the port for nodes, can change everything",
            "set up TLS (raftstate certs), or let only the other nodes reach this port",
        )
    if settings.exposes_clients:
        return warning(
            check,
            f"clients need no certificate at {settings.client_listener}",
            "set up TLS (raftstate certs), or add users (raftstate user add)",
        )
    return ok(check, "other machines need a certificate, or reach no port")
