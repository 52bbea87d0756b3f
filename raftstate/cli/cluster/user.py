"""`raftstate user` and `raftstate role`: who may do what."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Annotated

import click
from typing_extensions import override

from raftstate._connect import connect
from raftstate._util.address import is_wildcard, join_address, split_address
from raftstate.cli._shared.common import new_table, plain_cell, print_json, print_text
from raftstate.cli._shared.group import Group
from raftstate.cli._shared.parameters import Argument, Option
from raftstate.cli._shared.private import make_stdout_private
from raftstate.cli._shared.remote import ClusterOptions
from raftstate.client import Client
from raftstate.config.owner_token import read_owner_token
from raftstate.config.platforms import ON_ITS_MACHINE, require_node_platform
from raftstate.errors import ConfigError, PermissionDeniedError, RaftstateError, UnauthenticatedError

app = Group("user", "Manage users: who may call the cluster.")
roles = Group("role", "Manage roles: what their users may do.")

NameArgument = Annotated[str, Argument(metavar="NAME", help="The user's name.")]
RoleArgument = Annotated[str, Argument(metavar="NAME", help="The role's name.")]


@dataclass(frozen=True)
class UserOptions(ClusterOptions):
    """The options of these commands: one may also act as a node's owner, who needs no token."""

    data: Annotated[
        Path | None,
        Option(
            help="Act as the owner of the node with this directory, which must run on this machine. You"
            " need no token then. Add the first user this way. The directory of `raftstate dev --data` works,"
            " too.",
            show_default="use the token in RAFTSTATE_TOKEN or RAFTSTATE_TOKEN_FILE",
        ),
    ] = None

    @contextmanager
    def managing(self) -> Iterator[Client]:
        """Yield `client`. If the URL's store refuses the owner's token, name both options in the error."""
        try:
            with self.client() as client:
                yield client
        except RaftstateError as error:
            is_refused = isinstance(error, PermissionDeniedError | UnauthenticatedError)
            if self.data is None or self.url is None or not (is_refused or error.field == "token"):
                raise
            raise type(error)(
                f"--data names the node in {self.data}, but the store that --url or RAFTSTATE_URL names does"
                " not take that node's token; if it is another store, leave out --url, and unset"
                " RAFTSTATE_URL; if it is a load balancer, give the node's own address."
                f" Its answer: {error.message}"
            ) from error

    @override
    def client(self) -> Client:
        if self.data is None:
            return super().client()
        require_node_platform("--data", f"{ON_ITS_MACHINE}, or give --token-file")
        from raftstate.admin.offline.find import find, noted_address

        data = self.data
        path, settings = find(data / "n1" if (data / "n1" / "node.toml").exists() else data)
        connect_as_owner = partial(connect, timeout=self.timeout, token=read_owner_token(path))
        url = self.url
        if url is not None and "," in url:
            # Only this node knows the token, so don't ask the other nodes in the URL.
            _, mark, options = url.partition("?")
            address = settings.client_address if settings is not None else noted_address(path)
            url = None if address is None else address + mark + options
        if url is not None:
            return connect_as_owner(url)
        if settings is None:
            raise ConfigError(f"{data} does not say where its node is reached; give --url, too", field="url")
        if settings.tls_path is not None:
            # The node accepts its own certificate, which is for the address that it announces.
            return connect_as_owner(settings.client_address, tls=settings.tls_path)
        host, port = split_address(settings.client_listener)
        return connect_as_owner(join_address("127.0.0.1" if is_wildcard(host) else host, port))


@app.add("add")
def add(
    options: UserOptions,
    name: NameArgument,
    role: list[str] | None = None,
) -> None:
    """Add a user, and print its token. It is shown only once.

    As soon as there is a user with the role `admin`, every call needs a user's token or certificate.

    Args:
        role: Give the user this role. Can be repeated. `admin` has every right.
    """
    make_stdout_private()
    with options.managing() as client:
        _print_token(name, client.add_user(name, role or []), options.json)
        with suppress(RaftstateError):  # the user was added, and the token can't be shown again
            if client.users().is_open:
                click.echo(
                    "the cluster is still open to everybody: add a user with the role admin to close it",
                    err=True,
                )


@app.add("rotate")
def rotate(
    options: UserOptions,
    name: NameArgument,
    keep: bool = False,
) -> None:
    """Give a user a new token, and print it. It is shown only once.

    Args:
        keep: Keep the old token valid until the next rotation.
    """
    make_stdout_private()
    with options.managing() as client:
        token = client.rotate_token(name, keep=keep)
    _print_token(name, token, options.json)


@app.add("remove")
def remove(
    options: UserOptions,
    name: NameArgument,
    last: bool = False,
) -> None:
    """Remove a user. Its tokens are refused within a second.

    Args:
        last: Remove even the last administrator. Then everybody may do everything.
    """
    with options.managing() as client:
        client.remove_user(name, last=last)
    options.report({"removed": name}, f"removed {name}")


@app.add("roles")
def set_roles(
    options: UserOptions,
    name: NameArgument,
    role: Annotated[list[str] | None, Argument(metavar="ROLE")] = None,
) -> None:
    """Replace the roles of a user.

    Args:
        role: All roles that the user will have.
    """
    with options.managing() as client:
        client.set_user_roles(name, role or [])
    options.report({"name": name, "roles": role or []}, f"{name}: {', '.join(role or []) or 'no role'}")


@app.add("list")
def list_users(options: UserOptions) -> None:
    """List the users and their roles."""
    with options.managing() if options.data else options.reader() as client:
        users = client.users().users
    table = new_table("user", "roles", "valid tokens")
    for user in users:
        table.add_row(user.name, ", ".join(user.roles), str(user.tokens))
    options.report([{"name": user.name, "roles": user.roles, "tokens": user.tokens} for user in users], table)


@roles.add("set")
def set_role(
    options: UserOptions,
    name: RoleArgument,
    rights: Annotated[list[str], Argument(metavar="RIGHT...")],
) -> None:
    """Create a role, or replace its rights.

    Args:
        rights: All rights of the role: "r PREFIX", "w PREFIX" or "rw PREFIX" for keys with this prefix, or
            members, erase, compact, defragment, transfer-leader, backup, status, users. A prefix that ends in
            a letter or digit needs a `*` after it.
    """
    with options.managing() as client:
        client.set_role(name, rights)
    options.report({"name": name, "rights": rights}, f"{name}: {', '.join(rights)}")


@roles.add("remove")
def remove_role(options: UserOptions, name: RoleArgument) -> None:
    """Remove a role that no user has."""
    with options.managing() as client:
        client.remove_role(name)
    options.report({"removed": name}, f"removed {name}")


@roles.add("list")
def list_roles(options: UserOptions) -> None:
    """List the roles and their rights, without `admin`, which always exists and has every right."""
    with options.managing() if options.data else options.reader() as client:
        found = client.users().roles
    table = new_table("role", "rights")
    for name, rights in found.items():
        table.add_row(name, plain_cell(", ".join(map(str, rights))))
    options.report(
        [{"name": name, "rights": list(map(str, rights))} for name, rights in found.items()], table
    )


def _print_token(name: str, token: str, json: bool) -> None:
    if json:
        print_json({"name": name, "token": token})
        return
    click.echo(f"the token of {name}, shown this once:", err=True)
    print_text(token)
