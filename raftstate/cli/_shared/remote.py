"""Options of all commands that use a cluster: its address, the timeout, and the output format."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Annotated

import click

from raftstate._connect import connect
from raftstate._util.address import hide_secrets
from raftstate._util.shell import quoted
from raftstate.admin.looking import allow_making, missing_store
from raftstate.cli._shared.common import (
    JsonOption,
    new_table,
    plain_cell,
    print_json,
    print_lines,
    print_table,
)
from raftstate.cli._shared.parameters import Option
from raftstate.client import Client
from raftstate.client.connection.engine import EMBEDDED, SQLITE, engine_of
from raftstate.client.connection.url import endpoints_of
from raftstate.config.platforms import RUNS_NODES
from raftstate.protocol.limits import TIMEOUT_S_DEFAULT, TIMEOUT_S_MAX

if TYPE_CHECKING:
    from rich.table import Table
    from rich.text import Text

_POLL_S = 1.0

UrlOption = Annotated[
    str | None,
    Option(
        envvar="RAFTSTATE_URL",
        help="The store: embedded:DIR, sqlite:///FILE, postgresql://..., etcd://NODES, or raftstate://NODES"
        " for a cluster. NODES is host:port, or several with commas. A cluster needs only NODES. Add"
        " ?cluster=ID to ignore other clusters' nodes (`raftstate status` shows the id). Add ?tls=DIR or set"
        " RAFTSTATE_TLS to use TLS with the certificates in DIR.",
        show_default="the three nodes of `raftstate dev`",
    ),
]
TimeoutOption = Annotated[
    float, Option(min=0.001, max=TIMEOUT_S_MAX, help="Seconds to wait for each request.")
]
RevisionOption = Annotated[
    int | None, Option(min=1, help="Read as of this revision.", show_default="the latest")
]


@dataclass(frozen=True)
class ClusterOptions:
    """The options of all commands that use a cluster. A command takes them as its argument `options`."""

    url: UrlOption = None
    timeout: TimeoutOption = TIMEOUT_S_DEFAULT
    json: JsonOption = False

    def url_option(self) -> str:
        """Return what a printed command needs to reach this store, with a space before it; or nothing."""
        if self.url is None or self.url == os.environ.get("RAFTSTATE_URL"):
            return ""
        return f" --url {quoted(hide_secrets(self.url))}"

    def client(self) -> Client:
        """Return a client of the cluster, to be used in `with`."""
        location = engine_of(endpoints_of(self.url)) in (EMBEDDED, SQLITE) and missing_store(self.url)
        client = connect(self.url, timeout=self.timeout)
        if location:
            # Say it on stderr: otherwise a mistyped directory looks like a store without the requested key.
            click.echo(f"{location} was empty, so a new store begins there", err=True)
        return client

    @contextmanager
    def reader(self, *, waits: bool = False) -> Iterator[Client]:
        """Yield a client for a command that only reads. It makes no folder, schema or encryption keys.

        If there is no store yet, an empty one stands in for it. `waits`: the command runs until it is
        interrupted, so wait for the real one.
        """
        if waits:
            self.wait_for_store()
        elif location := missing_store(self.url):
            click.echo(f"{location} has no store yet, so this shows an empty one", err=True)
            with self._empty_store() as client:
                allow_making(client._async, False)
                yield client
            return
        with self.client() as client:
            allow_making(client._async, False)
            yield client

    @contextmanager
    def _empty_store(self) -> Iterator[Client]:
        with TemporaryDirectory() as empty, ExitStack() as stack:
            if engine_of(endpoints_of(self.url)) is SQLITE or not RUNS_NODES:
                url = f"{SQLITE.scheme}{empty}/empty.db"
                stack.enter_context(connect(url, timeout=self.timeout, keys=False)).get("makes the store")
            else:
                from raftstate.config.embedded import without_member_variables  # slow to import

                url = f"embedded:{empty}"
                stack.enter_context(without_member_variables())
            yield stack.enter_context(connect(url, timeout=self.timeout))

    def wait_for_store(self) -> bool:
        """Wait until a program has made the store. Return whether that was necessary."""
        location = missing_store(self.url)
        if location:
            click.echo(f"{location} has no store yet; waiting for a program to make it", err=True)
            while missing_store(self.url):
                time.sleep(_POLL_S)
        return bool(location)

    @contextmanager
    def listing(self, *headings: str, right: Collection[str] = ()) -> Iterator[Callable[..., None]]:
        """Yield `add_row(fields, *cells)`. With --json, it prints the fields as a line.

        Otherwise the cells become a row of a table, which is printed at the end. If it is empty, only a
        terminal gets a note, so that scripts can still count lines.
        """
        table = new_table(*headings, right=right)

        def add_row(fields: object, *cells: str | Text) -> None:
            if self.json:
                print_json(fields)
            else:
                table.add_row(*map(plain_cell, cells))

        yield add_row
        if table.rows:
            print_table(table)
        elif not self.json and sys.stdout.isatty():
            click.echo("nothing to list")

    def report(self, fields: object, readable: str | list[str] | Table) -> None:
        """Print a result: `fields` with --json, else a line, several lines or a table."""
        if self.json:
            print_json(fields)
        elif isinstance(readable, str):
            print_lines(readable)
        elif isinstance(readable, list):
            print_lines(*readable)
        else:
            print_table(readable)
