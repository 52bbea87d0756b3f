"""Options of all commands that use a cluster: its address, the timeout, and the output format."""

from __future__ import annotations

import os
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated

import typer

from raftstate._connect import connect
from raftstate._util.permissions import entries
from raftstate.cli._shared.common import JsonOption, print_json, print_table, print_text
from raftstate.client import Client
from raftstate.client.connection.engine import engine_of
from raftstate.client.connection.url import endpoints_of, folder_of
from raftstate.protocol.limits import TIMEOUT_S_DEFAULT, TIMEOUT_S_MAX

if TYPE_CHECKING:
    from rich.table import Table

UrlOption = Annotated[
    str | None,
    typer.Option(
        envvar="RAFTSTATE_URL",
        help="The cluster: \\[raftstate://]host:port,host:port,... Add ?cluster=ID to ignore nodes of"
        " other clusters (`raftstate status` shows the id), and ?tls=DIR to use TLS with the certificates in"
        " DIR, which RAFTSTATE_TLS can name, too. embedded:DIR: a store in a directory, which"
        " processes can share. etcd://host:port,host:port,...: an etcd."
        " postgresql://user@host/database: a PostgreSQL.",
        show_default="the three nodes of `raftstate dev`",
    ),
]
TimeoutOption = Annotated[
    float, typer.Option(min=0.001, max=TIMEOUT_S_MAX, help="Seconds to wait for each request.")
]
RevisionOption = Annotated[
    int | None, typer.Option(min=1, help="Read as of this revision.", show_default="the latest")
]


@dataclass(frozen=True)
class ClusterOptions:
    """The options of all commands that use a cluster. A command takes them as its argument `options`."""

    url: UrlOption = None
    timeout: TimeoutOption = TIMEOUT_S_DEFAULT
    json: JsonOption = False

    def client(self) -> Client:
        """Return a client of the cluster, to be used in `with`."""
        endpoints = endpoints_of(self.url)
        folder, _ = folder_of(endpoints[0])
        begins = engine_of(endpoints).has("folder") and not (os.path.isdir(folder) and entries(folder))
        client = connect(self.url, timeout=self.timeout)
        if begins:
            # Say it on stderr: otherwise a mistyped directory looks like a store without the requested key.
            typer.echo(f"{folder} was empty, so a new store begins there", err=True)
        return client

    def report(self, fields: object, readable: str | Table) -> None:
        """Print a result: `fields` with --json, else the readable form."""
        if self.json:
            print_json(fields)
        elif isinstance(readable, str):
            print_text(readable)
        else:
            print_table(readable)
