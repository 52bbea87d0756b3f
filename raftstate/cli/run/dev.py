"""dev: a local cluster in the foreground."""

from __future__ import annotations

import os
import shlex
import socket
import time
from contextlib import nullcontext
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated

import click
from click.exceptions import Exit
from rich.console import Console
from rich.table import Table

from raftstate._util.address import split_address
from raftstate.admin.local_directory import EtcdMode
from raftstate.cli._shared.common import JsonOption, console, interrupted_once, print_json, program, tell
from raftstate.cli._shared.parameters import Option
from raftstate.config.folder import CLIENT_PORT_DEFAULT
from raftstate.config.settings import ENV_PREFIX, NodeSettings
from raftstate.protocol.limits import TIMEOUT_S_MAX
from raftstate.supervisor import NODES_DEFAULT, START_TIMEOUT_S, Death, LocalCluster

_POLL_S = 0.1
_CONNECT_S = 1.0
_CLIENT_VARIABLES = {f"{ENV_PREFIX}TLS"}


def dev(
    nodes: Annotated[int | None, Option(show_default=str(NODES_DEFAULT))] = None,
    data: Annotated[Path | None, Option(show_default="removed at the end")] = None,
    port: Annotated[int | None, Option(show_default=str(CLIENT_PORT_DEFAULT))] = None,
    timeout: Annotated[float, Option(min=0.1, max=TIMEOUT_S_MAX)] = START_TIMEOUT_S,
    etcd: Annotated[bool | None, Option("--etcd/--no-etcd")] = None,
    etcd_json: Annotated[bool, Option("--etcd-json")] = False,
    json: JsonOption = False,
) -> None:
    """Run a local cluster in the foreground until SIGINT or SIGTERM.

    A node that dies stays down. To restart n2, run `raftstate serve --data DIR/n2` in another terminal. Stop
    `serve` before you stop `dev`. If all nodes have died, `dev` exits with 1.

    Args:
        nodes: 1 to 7.
        data: Directory for the nodes' data. Use the same one again to resume.
        port: Port of the first node; 0: any free ports.
        timeout: Seconds to wait for the cluster to start.
        etcd: Also serve etcd's v3 API on the nodes' ports. It is off in a new cluster. With --data, the nodes
            keep the last choice of --etcd, --etcd-json and --no-etcd.
        etcd_json: Like --etcd, and serve etcd's JSON gateway 400 ports higher.
    """
    _warn_of_ignored_variables()
    directory = TemporaryDirectory(prefix="raftstate-dev-") if data is None else nullcontext(str(data))
    try:
        with interrupted_once(), directory as folder:
            cluster = LocalCluster(
                Path(folder),
                nodes=nodes,
                port=port,
                etcd=_etcd_mode(etcd=etcd, etcd_json=etcd_json),
                tell=tell,
            )
            try:
                cluster.start(timeout_s=timeout)
                leader = cluster.wait_for_leader(timeout_s=timeout)
                if json:
                    print_json(_announcement(cluster, leader))
                else:
                    _introduce(console(), cluster, leader, kept=data is not None)
                _report_deaths(cluster, json=json)
            finally:
                cluster.stop()
    except KeyboardInterrupt:
        if not json:
            click.echo("stopped")
        return
    tell("all nodes have ended")
    raise Exit(1)


def _warn_of_ignored_variables() -> None:
    """Leave out the variables that clients read, too, because people set those for their other commands."""
    settings = {ENV_PREFIX + name.upper() for name in NodeSettings.model_fields} - _CLIENT_VARIABLES
    ignored = sorted(
        name for name, text in os.environ.items() if text and name.upper().partition("__")[0] in settings
    )
    if ignored:
        tell(
            f"dev ignores {', '.join(ignored)}; to change a setting, use --data DIR, and edit each"
            " node's file, such as DIR/n1/node.toml"
        )


def _etcd_mode(*, etcd: bool | None, etcd_json: bool) -> EtcdMode | None:
    if etcd_json:
        if etcd is False:
            raise click.BadParameter("give --etcd-json or --no-etcd, not both")
        return "json"
    if etcd is None:
        return None
    return "grpc" if etcd else "off"


def _announcement(cluster: LocalCluster, leader: str) -> dict[str, object]:
    nodes = [
        {"name": node.name, "pid": node.pid, "endpoint": node.endpoint, "data": str(node.data)}
        for node in cluster.nodes
    ]
    return {"endpoints": cluster.endpoints, "leader": leader, "nodes": nodes}


def _introduce(output: Console, cluster: LocalCluster, leader: str, *, kept: bool) -> None:
    table = Table(box=None, header_style="bold")
    for heading in ("node", "role", "pid", "endpoint", "data"):
        table.add_column(heading, no_wrap=heading != "data", overflow="fold")
    for node in cluster.nodes:
        role = "[bold green]leader" if node.name == leader else "follower" if node.pid else "[red]ended"
        table.add_row(node.name, role, str(node.pid or "-"), node.endpoint, str(node.data))
    output.print(table)
    url = cluster.url
    at_default = cluster.endpoints == [f"127.0.0.1:{CLIENT_PORT_DEFAULT + i}" for i in range(NODES_DEFAULT)]
    argument, option = ("", "") if at_default else (f'"{url}"', f" --url {url}")
    if cluster.wants_token:
        output.print("\n[bold]This cluster has users: first name the file with your token")
        output.print("  export RAFTSTATE_TOKEN_FILE=FILE", markup=False)
    output.print("\n[bold]From Python")
    output.print("  import raftstate", markup=False)
    output.print(f"  with raftstate.connect({argument}) as store:", markup=False)
    output.print('      store.put("jobs/42", b"queued")', markup=False)
    output.print('      print(store.get("jobs/42").value)', markup=False)
    output.print("\n[bold]From a shell")
    output.print(f"  {program()} put{option} jobs/42 queued && {program()} get{option} jobs/42", markup=False)
    if cluster.etcd_endpoints:
        _introduce_etcd(output, cluster)
    if len(cluster.nodes) > 2:  # fewer are no majority without the leader
        output.print("\n[bold]Kill the leader, and write again")
        output.print(f"  kill -9 {cluster.node(leader).pid}", markup=False)
        output.print("\n[bold]Restart it, in another terminal")
        click.echo(f"  {_restart_command(cluster, leader)}")  # the console would break a long line
    what = "The same --data resumes it." if kept else "Its data is removed then; --data DIR keeps it."
    output.print(f"\nCtrl-C stops the cluster. {what}")


def _introduce_etcd(output: Console, cluster: LocalCluster) -> None:
    command = ["etcdctl", "--endpoints", ",".join(cluster.etcd_endpoints)]
    if cluster.tls:
        for option, file in (("--cacert", "ca.crt"), ("--cert", "tls.crt"), ("--key", "tls.key")):
            command += [option, str(cluster.tls / file)]
    if cluster.wants_token:
        command += ["--user", "NAME"]
    output.print("\n[bold]With etcd's clients")
    output.print(f"  {shlex.join(command)} get jobs/42", markup=False, soft_wrap=True)
    if cluster.etcd_json_endpoints:
        output.print(f"  The JSON gateway is at {', '.join(cluster.etcd_json_endpoints)}", markup=False)


def _report_deaths(cluster: LocalCluster, *, json: bool) -> None:
    """Report each node that ends. Return when none is left."""
    while True:
        is_running = _is_running(cluster)  # asked first, so that the last death is reported, too
        for death in cluster.deaths():
            _report(cluster, death, json=json)
        if not is_running:
            return
        time.sleep(_POLL_S)


def _is_running(cluster: LocalCluster) -> bool:
    """Return whether any node runs. One that the user has restarted counts, because it needs its folder."""
    return any(node.pid for node in cluster.nodes) or any(map(_is_listening, cluster.endpoints))


def _is_listening(endpoint: str) -> bool:
    try:
        socket.create_connection(split_address(endpoint), _CONNECT_S).close()
    except OSError as error:
        return isinstance(error, TimeoutError)  # a paused node's backlog fills up
    return True


def _restart_command(cluster: LocalCluster, name: str) -> str:
    return f"{program()} serve --data {shlex.quote(str(cluster.node(name).data.absolute()))}"


def _report(cluster: LocalCluster, death: Death, *, json: bool) -> None:
    if json:
        print_json({"event": "died", "name": death.name, "pid": death.pid, "cause": death.cause})
        return
    log = cluster.node(death.name).log
    click.echo(f"{death.name} (pid {death.pid}) ended: {death.cause}. Its log is {log}")
    if _is_running(cluster):
        click.echo("Restart it in another terminal, and stop it there before you stop this cluster:")
        click.echo(f"  {_restart_command(cluster, death.name)}")
