"""Runs a cluster of three for experiments: `python -m cluster COMMAND`.

    up [--docker]       start it, as local processes or in containers; returns once a leader serves
       [--base NAME]    with --docker: as for `image`
       [--etcd]         also serve etcd's v3 API on the clients' ports, until `down`
       [--etcd-json]    the same, and etcd's JSON gateway 400 ports higher
    image [--base NAME] build the image for containers, by default on python:3.13-slim
    status              who leads, as each node sees it
    kill n2             SIGKILL; `restart n2` starts it again
    stop n2             SIGTERM: it hands leadership over first
    pause n2            SIGSTOP; `resume n2` lets it continue
    cut n1 [n2 ...]     cut a node off from the others, or from those named; its clients still reach it
    heal                undo all cuts
    wipe n2             delete the data of a node that does not run
    logs n2             what it printed
    down                stop it. The nodes keep their data for the next `up`; --delete removes it

Clients find it by default: `raftstate status` works without options. Exit codes: 0: done; 1: failed, with the
reason; 2: wrong usage.
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from rich.console import Console
from rich.table import Table

from cluster import image, keeper
from cluster.interface import Cluster, between
from raftstate._connect import connect
from raftstate.admin.local_directory import ETCD_MODES, EtcdMode
from raftstate.admin.local_ports import gateway_address
from raftstate.errors import FailedPreconditionError, RaftstateError

FOLDER = Path(tempfile.gettempdir()) / f"raftstate-cluster-{os.getuid()}"
ON_ONE = ("kill", "restart", "stop", "pause", "resume", "wipe", "logs")
"""The commands that take a node and call the cluster's method of that name."""
STATUS_TIMEOUT_S = 2.0


def main(arguments: Sequence[str]) -> int:
    """Run a command and return its exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m cluster", description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    commands = parser.add_subparsers(dest="command", required=True, metavar="COMMAND")
    up = commands.add_parser("up")
    up.add_argument("--docker", action="store_true", help="run the nodes in containers")
    up.add_argument("--base", metavar="NAME", help="with --docker: the base image")
    up.add_argument("--etcd", action="store_true", help="also serve etcd's v3 API")
    up.add_argument("--etcd-json", action="store_true", help="the same, and etcd's JSON gateway")
    commands.add_parser("image").add_argument("--base")
    for name in ("status", "heal"):
        commands.add_parser(name)
    commands.add_parser("down").add_argument("--delete", action="store_true")
    for name in ON_ONE:
        commands.add_parser(name).add_argument("node")
    cutting = commands.add_parser("cut")
    cutting.add_argument("node")
    cutting.add_argument("others", nargs="*")
    options = parser.parse_args(arguments)
    if options.command == "up" and options.base and not options.docker:
        up.error("--base needs --docker")
    try:
        _run(options)
    except RaftstateError as error:
        print(f"cluster: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130
    return 0


def _run(options: argparse.Namespace) -> None:
    if options.command == "up":
        _up(options)
        return
    if options.command == "image":
        image.build(options.base)
        return
    cluster = keeper.find(FOLDER)
    if cluster is None:
        raise FailedPreconditionError("no cluster runs: start one with `python -m cluster up`")
    names = list(cluster.endpoints)
    for name in [getattr(options, "node", names[0]), *getattr(options, "others", ())]:
        if name not in names:
            raise FailedPreconditionError(f"there is no node {name}, but {', '.join(names)}")
    if options.command == "status":
        _show(cluster)
    elif options.command == "heal":
        cluster.heal()
    elif options.command == "cut":
        cluster.cut(between([options.node], options.others or names))
    elif options.command == "down":
        cluster.close()
        if options.delete:
            keeper.delete(FOLDER)
    else:
        said = getattr(cluster, options.command)(options.node)
        if said:
            print(said, end="")


def _up(options: argparse.Namespace) -> None:
    if options.docker:
        image.build(options.base)
    etcd: EtcdMode = "json" if options.etcd_json else "grpc" if options.etcd else "off"
    cluster = keeper.start(FOLDER, "docker" if options.docker else "local", etcd)
    _show(cluster)
    if etcd != "off":
        print(
            f"\nWith etcd's clients: etcdctl --endpoints {','.join(cluster.endpoints.values())} member list"
        )
    if etcd == "json":
        offset = ETCD_MODES[etcd].etcd_json_offset
        gateways = [gateway_address(each, offset) for each in cluster.endpoints.values()]
        print(f"The JSON gateway is at {', '.join(gateways)}")


def _show(cluster: Cluster) -> None:
    table = Table(box=None, header_style="bold")
    for column in ("node", "clients", "role", "term", "leader", "revision"):
        table.add_column(column)
    with connect(",".join(cluster.endpoints.values()), timeout=STATUS_TIMEOUT_S) as client:
        told = {node.endpoint: node for node in client.status()}
    for name, endpoint in cluster.endpoints.items():
        node = told[endpoint]
        if node.error:
            table.add_row(name, endpoint, "does not answer")
            continue
        leader = next((member.name for member in node.members if member.id == node.leader_id), "none")
        table.add_row(name, endpoint, node.role, str(node.term), leader, str(node.revision))
    Console().print(table)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
