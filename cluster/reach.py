"""Checks for `make docker` that this machine reaches the nodes' metrics and TCP streams, on loopback only."""

from __future__ import annotations

import asyncio
import http.client
from contextlib import closing
from typing import Any

from cluster.docker import HOST, NodePorts, containers
from cluster.image import docker
from raftstate.client import Client
from raftstate.client.connection.channels import Channels
from raftstate.client.connection.methods import WATCH
from raftstate.client.connection.tcp_streams import TcpStreams
from raftstate.client.connection.transport import Method, Stream
from raftstate.errors import FailedPreconditionError

TIMEOUT_S = 30.0
KEY = "reach"


class _WithoutStreams(Channels):
    """gRPC for single calls only. A client would otherwise fall back to gRPC's streams without a word."""

    def stream(self, address: str, method: Method[Any, Any]) -> Stream[Any, Any]:
        raise FailedPreconditionError(f"a client on this machine fell back to gRPC at {address}")


def check_ports(project: str, nodes: dict[str, NodePorts]) -> None:
    """Check the ports of a running cluster. Raises RaftstateError."""
    endpoints = tuple(f"{HOST}:{ports.client}" for ports in nodes.values())
    for name, ports in nodes.items():
        asyncio.run(_open_stream(f"{HOST}:{ports.client}"))
        _get(name, ports.metrics, "/readyz")
        if "raftstate_server_" not in _get(name, ports.metrics, "/metrics"):
            raise FailedPreconditionError(f"/metrics of {name} has none of raftstate's metrics")
        [container] = containers(project, name)
        published = {line.split()[-1] for line in docker("port", container).splitlines()}
        if published != {f"{HOST}:{port}" for port in ports}:
            raise FailedPreconditionError(f"{name} should publish {ports} on {HOST}, not {sorted(published)}")
    with Client(endpoints, timeout=TIMEOUT_S, transport=lambda: TcpStreams(_WithoutStreams())) as client:
        client.put(KEY, KEY.encode())


async def _open_stream(endpoint: str) -> None:
    """Open a TCP stream to one node. A client's writes go only to the leader."""
    transport = TcpStreams(_WithoutStreams())
    try:
        stream = transport.stream(endpoint, WATCH)
        await stream.write(WATCH.request())
        stream.cancel()
    finally:
        await transport.close()


def _get(name: str, port: int, path: str) -> str:
    where = f"{path} of {name} at {HOST}:{port}"
    try:
        with closing(http.client.HTTPConnection(HOST, port, timeout=TIMEOUT_S)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            body = response.read().decode()
    except OSError as error:
        raise FailedPreconditionError(f"can't get {where}: {error!r}") from error
    if response.status != http.client.OK:
        raise FailedPreconditionError(f"{where} answers {response.status}: {body}")
    return body
