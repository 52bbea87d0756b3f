"""Puts a real load balancer in front of local nodes, with the configuration from the manual."""

from __future__ import annotations

import os
import re
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from raftstate._connect import connect
from raftstate.config.folder import keep_settings
from raftstate.errors import FailedPreconditionError
from raftstate.supervisor import LocalCluster, free_ports

HOST = "127.0.0.1"
PAGE = Path(__file__).parents[1] / "docs" / "operations" / "balancers.md"
START_TIMEOUT_S = 60.0

_ARGUMENTS = {
    "nginx": "-p . -e stderr -c nginx.conf",
    "haproxy": "-db -f haproxy.cfg",
    "traefik": "--configFile=traefik.yml",
}
_SOURCES = {
    "nginx": "Debian has it in nginx-light",
    "haproxy": "Debian has it in haproxy",
    "traefik": "conda-forge has it in traefik",
}
_FILES = {
    "nginx": {
        "nginx.conf": "daemon off; master_process off; pid nginx.pid; events { worker_connections 8000; }\n"
        "http { access_log off; client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp;\n"
        "uwsgi_temp_path tmp; scgi_temp_path tmp;\n%s}\n"
    },
    "haproxy": {"haproxy.cfg": "%s"},
    "traefik": {
        "traefik.yml": "global: {checkNewVersion: false, sendAnonymousUsage: false}\n%s",
        "routes.yml": "%s",
    },
}
"""Each file takes one of the manual's blocks. The rest lets any user run it, and keeps it on this machine."""
KINDS = tuple(_FILES)


def find_program(kind: str) -> str:
    """Return the path of a balancer's program. Raises `FailedPreconditionError`."""
    path = shutil.which(kind, path=f"{os.environ.get('PATH', '')}{os.pathsep}/usr/sbin")
    if path is None:
        raise FailedPreconditionError(f"{kind} is not installed; {_SOURCES[kind]}")
    return path


@contextmanager
def hidden(cluster: LocalCluster, name: str) -> Iterator[None]:
    """Let a stopped node advertise a closed port, so that no client finds a way around the balancer."""
    node = cluster.node(name)
    with socket.socket() as closed:
        closed.bind((HOST, 0))
        settings = {"listen_client": node.endpoint, "advertise": f"{HOST}:{closed.getsockname()[1]}"}
        keep_settings(node.data / "node.toml", settings)
        yield


@contextmanager
def balancer(kind: str, cluster: LocalCluster, *, tuned: bool = True) -> Iterator[str]:
    """Hide the nodes of a cluster that has not started, run a balancer, and yield its address.

    `tuned`: with False, leave out the manual's lines that have a comment. Then the balancer has its default
    limits, and no health checks. Only HAProxy can stand before nodes with TLS.
    """
    program = find_program(kind)
    port, *probes = free_ports(1 + len(cluster.nodes))
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix=f"raftstate-{kind}-")))
        nodes = {}
        for node, probe in zip(cluster.nodes, probes, strict=True):
            stack.enter_context(hidden(cluster, node.name))
            keep_settings(node.data / "node.toml", {"listen_metrics": f"{HOST}:{probe}"})
            nodes[node.endpoint] = probe
        for (name, template), block in zip(_FILES[kind].items(), _blocks(kind), strict=True):
            lines = block if tuned else re.sub(r".*#.*\n", "", block)
            if cluster.tls is not None:
                more = _blocks("tls")[0].replace("/etc/raftstate", str(cluster.tls))
                lines = lines.replace("    server ", f"{more}    server ", 1)
            (folder / name).write_text(template % _with_addresses(lines, port, nodes))
        log = folder / "log"
        command, output = [program, *_ARGUMENTS[kind].split()], stack.enter_context(log.open("w"))
        process = stack.enter_context(subprocess.Popen(command, cwd=folder, stdout=output, stderr=output))
        stack.callback(process.kill)
        deadline = time.monotonic() + START_TIMEOUT_S
        while not _listens(port):
            if process.poll() is not None or time.monotonic() > deadline:
                raise FailedPreconditionError(f"{kind} did not start: {log.read_text()}")
            time.sleep(0.02)
        yield f"{HOST}:{port}"


def _blocks(kind: str) -> list[str]:
    [section] = [each for each in PAGE.read_text().split("\n## ") if each.lower().startswith(f"{kind}\n")]
    return re.findall(r"(?ms)^```\w+\n(.*?)^```", section)


def _with_addresses(block: str, port: int, nodes: dict[str, int]) -> str:
    """Replace the manual's addresses. `nodes`: each node's address, with its port for probes."""
    if len(nodes) != 3:
        raise FailedPreconditionError(f"the manual's balancers have three nodes, not {len(nodes)}")
    for number, (address, probe) in enumerate(nodes.items(), 1):
        block = block.replace(f"node{number}:7001 port 7201", f"{address} port {probe}")
        block = block.replace(f"node{number}:7001", address)
    block = block.replace("0.0.0.0:7000", f"{HOST}:{port}")
    if left := re.search(r"node\d:\d+|0\.0\.0\.0", block):
        raise FailedPreconditionError(f"{PAGE.name} has an address that can't be replaced: {left[0]}")
    return block


def _listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((HOST, port)) == 0


def wait_until_hidden(cluster: LocalCluster, address: str) -> None:
    """Wait until the balancer at this address serves, and no node tells clients a real address any more."""
    deadline = time.monotonic() + START_TIMEOUT_S
    with connect(cluster.url, tls=cluster.tls) as client:
        while any(
            each.client_address in cluster.endpoints for node in client.status() for each in node.members
        ):
            if time.monotonic() > deadline:
                raise FailedPreconditionError(
                    "the cluster did not record the addresses that its nodes advertise"
                )
            time.sleep(0.05)
    with connect(address, timeout=START_TIMEOUT_S, tls=cluster.tls) as client:
        client.members()
