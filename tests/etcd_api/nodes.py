"""Clusters of raftstate and of etcd, with one interface. A node is named by its index."""

from __future__ import annotations

import itertools
import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import grpc

from raftstate._util.address import split_address
from raftstate.pb.etcd import rpc_pb2 as etcd
from raftstate.supervisor import LocalCluster
from tests.support.etcd_server import EtcdServer
from tests.support.waiting import HANG_S, until

_FIRST_PORTS = itertools.cycle(
    block + step for block in range(3_000, 10_000, 500) for step in range(0, 100, 5)
)
"""A cluster has up to five nodes, each with five ports that are 100 apart. `free_ports` gives higher ones."""
_DOWNTIME_S = 5
_POLL_S = 0.1
"""Quicker polls would cost more CPU time than most of etcd's tests."""


class Nodes(ABC):
    endpoints: list[str]
    """host:port of each node, for gRPC."""
    gateways: list[str]
    """The same for JSON."""
    peer_ports: list[int]
    url: str
    """For our own client."""

    @abstractmethod
    def pid(self, node: int) -> int | None:
        """Return None if the node is not running."""

    @abstractmethod
    def kill(self, node: int) -> None: ...

    @abstractmethod
    def restart(self, node: int) -> None: ...

    def leader(self, without: int | None = None) -> int:
        """Wait until the running nodes, except `without`, agree that one of them leads. Return it."""

        def agreed() -> list[int]:
            time.sleep(_POLL_S)
            asked = [node for node in range(len(self.endpoints)) if node != without and self.pid(node)]
            statuses = {node: self._status(node) for node in asked}
            leaders = {status.leader or None for status in statuses.values()}
            return [node for node, status in statuses.items() if leaders == {status.header.member_id}]

        return until(agreed, "the cluster has no leader")[0]

    def crash(self, *nodes: int) -> None:
        """Kill nodes, and start them again after some seconds."""
        for node in nodes:
            self.kill(node)
        time.sleep(_DOWNTIME_S)
        for node in nodes:
            self.restart(node)

    def _status(self, node: int) -> etcd.StatusResponse:
        with grpc.insecure_channel(self.endpoints[node]) as channel:
            call = channel.unary_unary("/etcdserverpb.Maintenance/Status")
            return etcd.StatusResponse.FromString(call(b"", timeout=HANG_S, wait_for_ready=True))


class RaftstateNodes(Nodes):
    def __init__(self, cluster: LocalCluster) -> None:
        self.url = cluster.url
        self.cluster = cluster
        self.endpoints, self.gateways = cluster.etcd_endpoints, cluster.etcd_json_endpoints
        self.peer_ports = [split_address(member.peer_address)[1] for member in self.cluster.members]

    def pid(self, node: int) -> int | None:
        return self.cluster.nodes[node].pid

    def kill(self, node: int) -> None:
        self.cluster.kill(self.cluster.nodes[node].name, timeout_s=HANG_S)

    def restart(self, node: int) -> None:
        self.cluster.restart(self.cluster.nodes[node].name, timeout_s=HANG_S)


class EtcdNodes(Nodes):
    def __init__(self, server: EtcdServer) -> None:
        self._server = server
        self.url = server.url
        self.endpoints = self.gateways = server.addresses
        self.peer_ports = server.peer_ports

    def pid(self, node: int) -> int | None:
        return self._server.pid(self.endpoints[node])

    def kill(self, node: int) -> None:
        self._server.kill(self.endpoints[node])

    def restart(self, node: int) -> None:
        self._server.restart(self.endpoints[node])


@contextmanager
def raftstate_nodes(
    count: int, log: Path, *, tls: Path | None = None, kind: type[LocalCluster] = LocalCluster
) -> Iterator[RaftstateNodes]:
    """Run a cluster, and append its logs to `log`. Raises AssertionError if a node has ended by itself."""
    with _data_folder(log) as folder:
        nodes = RaftstateNodes(kind(folder, nodes=count, port=next(_FIRST_PORTS), tls=tls, etcd="json"))
        nodes.cluster.start(timeout_s=HANG_S)
        try:
            if tls:
                nodes.cluster.wait_for_leader(timeout_s=HANG_S)
            else:
                nodes.leader()
            yield nodes
            deaths = nodes.cluster.deaths()
            assert not deaths, f"nodes crashed: {deaths}; see {log}"
        finally:
            nodes.cluster.stop(timeout_s=0)


@contextmanager
def etcd_nodes(count: int, log: Path) -> Iterator[EtcdNodes]:
    """Run an etcd with raftstate's default timeouts, and append its logs to `log`."""
    timeouts = {"election-timeout": "400", "heartbeat-interval": "80"}
    with _data_folder(log) as folder, EtcdServer(folder, count, timeouts) as server:
        nodes = EtcdNodes(server)
        nodes.leader()
        yield nodes
        for node in range(count):  # a clean stop takes seconds
            nodes.kill(node)


@contextmanager
def _data_folder(log: Path) -> Iterator[Path]:
    with tempfile.TemporaryDirectory(dir=log.parent) as folder:
        try:
            yield Path(folder)
        finally:
            with log.open("a") as kept:
                for file in sorted(Path(folder).glob("*/*.log")):
                    print(f"== {file.relative_to(folder)}\n{file.read_text(errors='replace')}", file=kept)
