"""member: shows and changes the cluster's members."""

from __future__ import annotations

import shlex
import sys
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import click
import msgspec

from raftstate._connect import certificates_for
from raftstate._util.address import is_loopback, is_wildcard, join_address, split_address
from raftstate._util.permissions import make_folder, require_access
from raftstate._util.port_check import is_elsewhere
from raftstate.admin.joiner_folder import write_joiner
from raftstate.cli._shared.common import new_table, print_json, program
from raftstate.cli._shared.group import Group
from raftstate.cli._shared.parameters import Argument, Option
from raftstate.cli._shared.remote import ClusterOptions
from raftstate.client import MemberAdded, MemberList, MemberStatus
from raftstate.client.connection.url import parse_url
from raftstate.config.folder import PEER_PORT_OFFSET, check_joinable, keep_settings
from raftstate.config.settings import OFF
from raftstate.config.sources import load_settings
from raftstate.config.tomlfile import read_toml
from raftstate.errors import InvalidArgumentError, StorageError

_LISTENERS = ("listen_client", "listen_peer", "listen_metrics", "listen_streams")
_NODE_SPECIFIC = ("name", "join", "advertise", "advertise_peer")
"""Settings that a new node doesn't share with others."""
_STATES: dict[object, str] = {"replicate": "ok", "probe": "catching up", "snapshot": "gets a snapshot"}

app = Group(
    "member",
    "Show and change the cluster's members.\n\n"
    "Only one change runs at a time, and each command returns when its change is committed. Exit code 1 means"
    " that the change was refused. Exit code 3 means that its outcome is unknown; `member list` shows it.",
)

NameArgument = Annotated[str, Argument(help="The member's name.")]
OutOption = Annotated[
    Path | None,
    Option(
        "--out",
        help="Write DIR/node.toml. Copy DIR to the node's machine and start the node there with `raftstate"
        " serve --data DIR`.",
        metavar="DIR",
        show_default=False,
    ),
]
ConfigOption = Annotated[
    Path | None,
    Option(
        "--config",
        help="A member's settings file, for nodes that are started with `serve --config`. With --out, the new"
        " node gets a file for the same place: with the same settings, but its own name and addresses.",
        metavar="FILE",
        show_default=False,
    ),
]
_PEER_PORT_HELP = f"the host of --address, and its port + {PEER_PORT_OFFSET}"


@app.add("list")
def list_members(options: ClusterOptions) -> None:
    """Show the members: id, name, role, addresses, and how many log entries each is behind.

    The last column says how the leader sees a member: "ok", "no answer", "catching up", or "gets a snapshot".
    With --json, `heard` says whether the leader hears it, and `state` is that of its replication. Without a
    leader, use `raftstate status`.
    """
    with options.reader() as client:
        members = client.members()
    rows = [_row(members, member) for member in members]
    headings = ("id", "name", "role", "incarnation", "clients", "peers", "behind", "state")
    table = new_table(*headings, right=("id", "incarnation", "behind"))
    for row in rows:
        role = "[bold green]leader" if row["role"] == "leader" else str(row["role"])
        shown = ("incarnation", "client_address", "peer_address")
        is_unknown = row["heard"] is False and not row["match_index"]  # it has never answered this leader
        state = "[bold red]no answer" if row["heard"] is False else _STATES.get(row["state"], "")
        table.add_row(
            str(row["id"]),
            str(row["name"]),
            role,
            *(_cell(row[key]) for key in shown),
            "?" if is_unknown else _cell(row["lag"]),
            state,
        )
    fields = {
        "cluster_id": f"{members.cluster_id:016x}",
        "leader_id": members.leader_id,
        "commit_index": members.commit_index,
        "members": rows,
    }
    options.report(fields, table)


@app.add()
def add(
    options: ClusterOptions,
    name: str,
    address: Annotated[str, Option(show_default=False)],
    peer_address: Annotated[str | None, Option(show_default=_PEER_PORT_HELP)] = None,
    learner: bool = False,
    out: OutOption = None,
    config: ConfigOption = None,
) -> None:
    """Add a node, for example: raftstate member add n4 --address 127.0.0.1:7004 --out ./n4

    The node joins as a learner. Once started, it receives the cluster's data, and gets a vote when it has
    caught up. Until the node is started, you can repeat this command, for example to add --out.

    Args:
        name: Name, unique in the cluster: letters, digits, dot, dash, underscore.
        address: HOST:PORT where clients will reach the node.
        peer_address: HOST:PORT where the other nodes will reach it.
        learner: Keep it as a learner without a vote, until `member promote`.
    """
    shared = {} if config is None else _shared_settings(config, out)
    with _prepared_folder(out), options.client() as client:
        added = client.add_member(
            name,
            peer_address=_default_peer_address(address) if peer_address is None else peer_address,
            client_address=address,
            learner=learner,
        )
    role = "a learner" if learner else "a learner until it has caught up"
    again = "already " if added.already else ""
    what = f"{name} is {again}node {added.member.id} of the cluster, {role}"
    start = None if out is None else _prepare(added, out, options.url, config, shared)
    _print_how_to_start(added, what, start, json=options.json)


@app.add()
def promote(options: ClusterOptions, name: NameArgument) -> None:
    """Give a learner a vote. This is refused while it is too far behind; the message says how far."""
    with options.client() as client:
        members = client.promote_member(name)
    _report_members(options, members, f"{name} votes")


@app.add()
def remove(
    options: ClusterOptions,
    names: Annotated[list[str], Argument(metavar="NAME...")],
) -> None:
    """Remove members for good, several in one step if you like. Their nodes stop by themselves.

    This is refused unless a majority of the remaining voters answers. In that case, first restart or remove
    the dead ones.

    A removal waits for at least four commits, so slow disks need a longer --timeout. If its outcome is
    unknown, the member may be left as a learner; remove it again. A removed node exits with code 0. If only
    one node stays, take the others out of the URL, or each new client waits two seconds for them.

    Args:
        names: Names of the members.
    """
    with options.client() as client:
        members = client.remove_members(names)
    are = "is no member" if len(names) == 1 else "are no members"
    _report_members(options, members, f"{', '.join(names)} {are} any more")


@app.add()
def replace(
    options: ClusterOptions,
    name: NameArgument,
    address: Annotated[str | None, Option(show_default="as before")] = None,
    peer_address: Annotated[str | None, Option(show_default="as before")] = None,
    out: OutOption = None,
    config: ConfigOption = None,
) -> None:
    """Replace a member by a node with empty data, because its disk is lost or it moves to another machine.

    A node that lost its data must not return under its old identity, because the writes that it acknowledged
    would be missing. This gives it a new incarnation. Start it with --out's directory. It then receives the
    cluster's data, and votes again when it has caught up. You can't replace the leader. To replace a voter, a
    majority of the voters must answer without it.

    Args:
        address: HOST:PORT where clients will reach the node.
        peer_address: HOST:PORT where the other nodes will reach it. On a new machine, give both addresses.
    """
    shared = {} if config is None else _shared_settings(config, out)
    with _prepared_folder(out), options.client() as client:
        replaced = client.replace_member(name, peer_address=peer_address, client_address=address)
    member = replaced.member
    what = f"{name} will rejoin as node {member.id}, with empty data"
    start = None if out is None else _prepare(replaced, out, options.url, config, shared)
    _print_how_to_start(replaced, what, start, json=options.json)
    if address and not peer_address and split_address(address)[0] != split_address(member.peer_address)[0]:
        click.echo(
            f"the other nodes still look for {name} at {member.peer_address}. If it moves to another machine,"
            " run this again with --peer-address, too",
            err=True,
        )


@contextmanager
def _prepared_folder(out: Path | None) -> Iterator[None]:
    """Create the node's folder before changing the cluster, so that a problem with the folder shows first. If
    the change fails, the folder is removed.

    Raises `FailedPreconditionError`, `StorageError`.
    """
    if out is None:
        yield
        return
    require_access(out)
    check_joinable(out)
    is_new = not out.exists()
    try:
        make_folder(out)
        with tempfile.TemporaryFile(dir=out):
            pass
    except OSError as error:
        raise StorageError(
            f"can't write to {out}: {error.strerror}. The cluster was not changed; give another --out"
        ) from error
    try:
        yield
    except BaseException:
        if is_new:
            with suppress(OSError):
                out.rmdir()
        raise


class _Start(NamedTuple):
    """How to start a new node: what to do before, the command, and the command for its certificates."""

    how: str
    command: str
    certificates: str


def _shared_settings(config: Path, out: Path | None) -> dict[str, Any]:
    """Return the settings in a member's file that a new node shares, except for those in tables.

    Raises `ConfigError`, and `InvalidArgumentError` if there is no place for the new file.
    """
    if out is None:
        raise InvalidArgumentError(
            "--config needs --out DIR, too: the new file is DIR/node.toml", field="out"
        )
    load_settings(config, use_environment=False)
    return {
        name: value
        for name, value in read_toml(config).items()
        if name not in _NODE_SPECIFIC
        and not isinstance(value, dict)
        and (name not in _LISTENERS or value == OFF or is_wildcard(split_address(value)[0]))
    }


def _prepare(
    added: MemberAdded, out: Path, url: str | None, config: Path | None, shared: Mapping[str, Any]
) -> _Start:
    """Write the settings of a new node. Return how to start it."""
    file = write_joiner(out, added)
    member = added.member
    has_tls = bool(certificates_for(parse_url(url)))
    certificates = f"{program()} certs issue {_certificate_of(member)}" if has_tls else ""
    is_other_machine = is_elsewhere(member.client_address)
    host = split_address(member.client_address)[0]
    is_local = _is_local(member.client_address) and _is_local(member.peer_address)
    if not is_local:
        _warn_of_local(added, "--listen and --peer" if has_tls else "--listen, --peer and --insecure")
    if config is not None:
        keep_settings(file, {**shared, "bootstrap": True})
        if is_local and read_toml(config).get("name") != member.name:
            how = f"It shares this machine: in {file}, give it a `data_dir` of its own. Then start it with"
            return _Start(how, f"{program()} serve --config {shlex.quote(str(file))}", certificates)
        path = config.absolute()
        how = f"Copy {file} to {host} as {path}, and start it there with"
        return _Start(how, f"raftstate serve --config {shlex.quote(str(path))}", certificates)
    how = f"Copy {out} to {host}, and start it there with" if is_other_machine else "Start it with"
    command = f"{'raftstate' if is_other_machine else program()} serve --data {shlex.quote(str(out))}"
    if has_tls:
        command += f" --tls certs/{member.name}"
    elif not is_local:
        command += " --insecure"  # required for such an address; a person has to decide
    return _Start(how, command, certificates)


def _print_how_to_start(added: MemberAdded, what: str, start: _Start | None, *, json: bool) -> None:
    if json:
        print_json(
            {
                "member": msgspec.to_builtins(added.member),
                "members": msgspec.to_builtins(added.members),
                "cluster_id": f"{added.cluster_id:016x}",
                "already": added.already,
                "start": start.command if start else None,
            }
        )
    elif start is not None:
        click.echo(f"{what}. {start.how}: {start.command}")
        if start.certificates:
            click.echo(f"First issue its certificates: {start.certificates}")
            click.echo("If clients use a load balancer, add a --host for it.")
    else:
        again = shlex.join([*sys.argv[1:], "--out", f"./{added.member.name}"])
        click.echo(f"{what}. Its settings are not written yet. Write them with: {program()} {again}")


def _certificate_of(member: MemberStatus) -> str:
    """Return the arguments of `certs issue` for a node."""
    hosts = dict.fromkeys(split_address(each)[0] for each in (member.client_address, member.peer_address))
    return " ".join([member.name, *(f"--host {host}" for host in hosts)])


def _warn_of_local(added: MemberAdded, options: str) -> None:
    """Warn about members that a node on another machine can't reach. `options`: what changes that."""
    local = [each for each in added.members if each.id != added.member.id and _is_local(each.peer_address)]
    if local:
        names = ", ".join(f"{member.name} ({member.peer_address})" for member in local)
        click.echo(
            f"other machines can't reach {names}. Restart it with {options};"
            f" otherwise {added.member.name} can only join on this machine",
            err=True,
        )


def _is_local(address: str) -> bool:
    return is_loopback(split_address(address)[0])


def _report_members(options: ClusterOptions, members: tuple[MemberStatus, ...], what: str) -> None:
    named = ", ".join(member.name for member in members)
    options.report({"members": msgspec.to_builtins(members)}, f"{what}; members are {named}")


def _default_peer_address(address: str) -> str:
    host, port = split_address(address)
    return join_address(host, port + PEER_PORT_OFFSET)


def _row(members: MemberList, member: MemberStatus) -> dict[str, object]:
    progress = {peer.id: peer for peer in members.progress}.get(member.id)
    role = "learner" if member.learner else "voter"
    match_index = progress.match_index if progress else None
    if member.id == members.leader_id:
        role = "leader"
        match_index = members.commit_index
    return {
        **msgspec.to_builtins(member),
        "role": role,
        "match_index": match_index,
        "lag": None if match_index is None else max(0, members.commit_index - match_index),
        "state": progress.state if progress else None,
        "heard": progress.heard if progress else None,
    }


def _cell(value: object) -> str:
    return "" if value is None else str(value)
