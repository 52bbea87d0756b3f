"""restore: turns a backup into a new cluster, or copies keys from it into a running one."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import asdict
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Annotated, NamedTuple

import click
from click.exceptions import Exit
from pydantic import ValidationError

from raftstate._connect import connect, connect_async
from raftstate._util.address import check_new_address, is_loopback, join_address, split_address
from raftstate._util.logs import to_stderr
from raftstate._util.shell import quoted
from raftstate.admin.backup.catalog import Catalog
from raftstate.admin.backup.into.restore_into import EVERYTHING, Choice, copy_into, restore_into
from raftstate.admin.backup.into.row_writer import RestoredKeys
from raftstate.admin.backup.opening import open_location
from raftstate.admin.backup.reader import Selection, select, time_text
from raftstate.admin.backup.users import NOBODY
from raftstate.admin.looking import missing_store
from raftstate.admin.plural import counted
from raftstate.cli._shared.common import JsonOption, interrupted_once, print_json, program, raw_argument, tell
from raftstate.cli._shared.parameters import Argument, Option
from raftstate.cli._shared.remote import TimeoutOption
from raftstate.cli.cluster.backup import MachineIdentityOption, warn_of_skipped
from raftstate.client.connection.url import endpoints_of
from raftstate.client.runtime.event_loops import run_for
from raftstate.config.folder import (
    CLIENT_PORT_DEFAULT,
    HOST,
    NAME_DEFAULT,
    PEER_PORT_OFFSET,
    is_cluster_in_environment,
    new_cluster_id,
    settings_alone,
)
from raftstate.config.platforms import ON_ITS_MACHINE, require_node_platform
from raftstate.config.settings import ClusterConfig, MemberConfig, NodeSettings
from raftstate.config.tomlfile import dump_toml
from raftstate.errors import ConfigError, DataLossError, InvalidArgumentError
from raftstate.protocol.limits import TIMEOUT_S_DEFAULT
from raftstate.supervisor import NODES_DEFAULT, free_ports, is_free

_STORE_URL = re.compile(r"embedded:|(raftstate|etcd|(postgres|sqlite)[\w+]*)://", re.IGNORECASE)
_URL_AS_PATH = re.compile(r"embedded:|(raftstate|etcd|(postgres|sqlite)[\w+]*):/", re.IGNORECASE)
"""A path joins the slashes of a URL."""
_SQLITE_SUFFIXES = (".db", ".db3", ".sqlite", ".sqlite3")


class _Target(NamedTuple):
    """The options that go with --into."""

    url: str
    timeout: float
    prefix: bytes
    choice: Choice
    overwrite: bool
    raises_revision: bool


def restore(
    source: Annotated[str, Argument(metavar="FROM")],
    folder: Annotated[Path | None, Argument(metavar="DIR")] = None,
    revision: Annotated[int | None, Option(min=1, show_default="the last one")] = None,
    time: Annotated[str | None, Option(metavar="TIME", show_default="the last one")] = None,
    port: Annotated[
        int | None, Option(min=0, max=65_000, show_default=f"{CLIENT_PORT_DEFAULT}, or a free one")
    ] = None,
    node: Annotated[
        list[str] | None, Option(metavar="NAME=HOST:PORT", show_default="one node on this machine")
    ] = None,
    into: Annotated[str | None, Option(metavar="URL")] = None,
    prefix: str | None = None,
    only: Annotated[list[str] | None, Option(metavar="KIND:NAME")] = None,
    owner: str | None = None,
    overwrite: bool = False,
    keep_revisions_low: bool = False,
    without_keys: bool = False,
    if_new: bool = False,
    machine_identity: MachineIdentityOption = False,
    timeout: TimeoutOption = TIMEOUT_S_DEFAULT,
    json: JsonOption = False,
) -> None:
    """Make a new cluster from a backup, or copy keys from it into a running store.

    In a new cluster, keys keep their revisions, versions and leases. The next revisions and lock tokens are
    far above all earlier ones, so that none is given out twice. In a running cluster, the copied keys are new
    writes. A job, a conversation or another object comes back whole, and one that exists stays as it is.

    With --into and --prefix "", a store that has never had a key also goes on far above the source's
    revisions. If the store can't do that, the command fails before it writes anything.

    A new cluster has the backups' newest users, roles and tokens, also with --time or --revision. --into
    copies no users.

    It checks all the files that it needs before it writes anything. No node can start on an unfinished
    restore. DIR needs little more room than the restored store. Read-only access to the backup is enough, but
    then --keep may remove it meanwhile; if so, restore again.

    --time is exact to a second if the backup ran with --follow, and to about 8 seconds with hourly backups.
    The command prints the revision that it found, and its time. It refuses a time between two backups if
    they lack the changes in between.

    Keys with a lease or a TTL keep the time that they have left, and are left out if that is over. In a new
    cluster, leases of up to a minute begin anew, as do all leases if the full copy lacks their ends.

    A job that has finished since the restored revision comes back dead, with its parents. A web session that
    has ended or changed since is left out. In an encrypted store, stopping jobs takes the master keys.

    --into leaves out data that exist already, locks, forgotten owners, indexes that the store rebuilds, and
    leftovers of deletes. It prints their counts. The data pass through a file in TMPDIR.
    Pydantic AI's conversations are copied key by key. A restored job goes behind the others of its group.

    If --into can't restore some objects, it names them and exits with 1. Examples are an object that is
    incomplete in the backup, a conversation that was forked at a later message, and a job whose group has
    another owner now. It restores nothing if the store lacks the encryption keys.

    For an encrypted store, --only and --owner need the master keys. Without them, --prefix leaves out objects
    that it can't restore safely into a store that has changed. Encryption keys are copied only with --prefix
    "", and only if the store has no others. The store is then encrypted. If it ends up with plaintext values,
    run `raftstate keys init --move`.

    Args:
        source: Where the backup is. With --into, also the URL of a running store, with its scheme.
        folder: An empty directory for the new node.
        revision: Restore as of this revision.
        time: Restore as of this time, such as 2026-05-01T12:30Z. Without a time zone, it is local time.
        port: The new node's port. Its port for peers is 100 higher.
        node: A node of the new cluster, and where clients will reach it. Repeat this for each node. With
            several, each gets a folder in DIR: the first one has the data, and the others join it.
        into: Copy keys into the running store at this URL, instead of making a new cluster.
        prefix: With --into: copy the keys with this prefix; "" matches every key.
        only: With --into: copy this object, such as conversation:trip or job:QUEUE:ID. The other kinds are
            agent, file, memory, thread and workflow. Repeat this for several. A job comes with its children.
            Put a backslash before a colon in QUEUE.
        owner: With --into: copy what belongs to this owner.
        overwrite: With --into: also replace objects and keys that exist there.
        keep_revisions_low: With --into: don't raise the store's revision. Lock tokens then start lower.
        without_keys: Leave out the key file, if both copies are lost. Encrypted values then stay unreadable.
        if_new: For containers, before each `serve --data DIR`, with the node's environment. Only the first
            member restores, once all others are up and have no data. In any other case, this does nothing.
    """
    if revision is not None and time is not None:
        raise InvalidArgumentError("give --revision or --time, not both")
    if (folder is None) == (into is None):
        raise InvalidArgumentError("give either DIR, for a new cluster, or --into URL")
    if node and (port is not None or into is not None):
        raise InvalidArgumentError("--node has the port already, and is only for a new cluster")
    if if_new and (node or port is not None or into is not None):
        raise InvalidArgumentError(
            "--if-new takes the nodes from the environment: no --node, --port or --into"
        )
    choice = Choice(tuple(only or ()), owner)
    if into is not None and [prefix is not None, bool(only), owner is not None].count(True) != 1:
        raise InvalidArgumentError(
            '--into needs --prefix, --only or --owner, and just one; --prefix "" copies everything'
        )
    if into is None and (prefix is not None or overwrite or choice != EVERYTHING):
        raise InvalidArgumentError("--only, --owner, --prefix and --overwrite need --into")
    if into is None and keep_revisions_low:
        raise InvalidArgumentError("--keep-revisions-low needs --into")
    target = None
    if into is not None:
        raises_revision = prefix == "" and not keep_revisions_low
        target = _Target(into, timeout, raw_argument(prefix or ""), choice, overwrite, raises_revision)
    if _STORE_URL.match(source):
        if target is None or time is not None or without_keys:
            raise InvalidArgumentError(
                "a running store as FROM needs --into, and takes no --time or --without-keys"
            )
        _copy_into(source, revision, target, json=json)
        return
    time_ms = None if time is None else _time_ms(time)
    backup = partial(_open_backup, source, revision, time_ms, not without_keys, machine_identity)
    if folder is not None:
        _explain_other_engines(source, folder)
        require_node_platform("a restore into DIR", f'{ON_ITS_MACHINE}, or give --into URL --prefix ""')
        if if_new:
            _restore_if_new(backup, folder, json=json)
            return
        # Imported here, because the other commands don't need the store.
        from raftstate.admin.offline.restore import check_target
        from raftstate.admin.offline.restore import restore as restore_folder

        config, is_beside = (_named_nodes(node), False) if node else _single_node_config(port)
        check_target(folder, config)
        with backup() as (catalog, selection):
            amended = restore_folder(catalog, selection, folder, config, is_beside=is_beside)
            _report_endings(amended.jobs, amended.sessions)
            _report(folder, selection, config, json=json)
    elif target is not None:
        with backup() as (catalog, selection):
            if selection.users is not None and not target.prefix and choice == EVERYTHING:
                tell("--into leaves out the backup's users and roles; only a restore into DIR has them")
            done = run_for(
                target.url, _run_copy(partial(restore_into, catalog=catalog, selection=selection), target)
            )
            _report_copy(done, selection.revision, json=json)


@contextmanager
def _open_backup(
    source: str, revision: int | None, time_ms: int | None, with_keys: bool, machine_identity: bool
) -> Iterator[tuple[Catalog, Selection]]:
    """Select what to restore, and protect it from --keep until the block ends."""
    catalog = Catalog(open_location(source, machine_identity=machine_identity))
    catalog.cluster_id()  # raises if there is no backup, before `reading` writes there
    with interrupted_once(), catalog.reading() as is_protected:
        if not is_protected:
            tell(
                f"{catalog.files.name} is not writable, so this restore can't protect the backup"
                " that it reads; don't run `raftstate backup` with --keep until it is done"
            )
        try:
            selection = select(catalog, revision, time_ms, with_keys=with_keys)
        finally:
            warn_of_skipped(catalog)
        if time_ms is not None and selection.time_ms is not None:
            tell(
                f"the last revision in the backup before {time_text(time_ms)} is"
                f" {selection.revision:,}, of {time_text(selection.time_ms)}"
            )
        try:
            yield catalog, selection
        except DataLossError as error:
            raise DataLossError(
                f"{error.message}. To see which revisions can be restored:  {program()} backup verify"
                f" {quoted(catalog.files.name)}"
            ) from error


def _restore_if_new(
    backup: Callable[[], AbstractContextManager[tuple[Catalog, Selection]]], folder: Path, *, json: bool
) -> None:
    """Restore the first member of the cluster in the environment, unless that cluster has begun."""
    from raftstate.admin.offline.restore import restore_first_member

    settings = _member_settings(folder)
    reason = _why_not_restore(settings)
    revision = None
    user_count = 0
    if not reason:
        # Not earlier: a cluster must still start when its backup is gone.
        with backup() as (catalog, selection):
            amended = restore_first_member(catalog, selection, settings)
        _report_endings(amended.jobs, amended.sessions)
        revision = selection.revision
        user_count = _user_count(selection)
    if json:
        print_json({"revision": revision, "users": user_count})
    elif reason:
        click.echo(f"restored nothing: {reason}")
    else:
        click.echo(f"{folder} holds revision {revision:,}, as {settings.name} of a new cluster")
        _report_access(selection)


def _member_settings(folder: Path) -> NodeSettings:
    """Return the settings with which `serve --data` will run a member of a cluster of several."""
    # Without a cluster in the environment, loading the settings would begin one.
    settings = settings_alone(folder, {"bootstrap": True}) if is_cluster_in_environment() else None
    if settings is None or len(settings.cluster.members) == 1:
        raise InvalidArgumentError(
            "--if-new needs several members in RAFTSTATE_CLUSTER__MEMBERS, because a lone node has nobody to"
            " ask whether it has lost its disk. Restore a lone node once, without --if-new"
        )
    return settings


def _why_not_restore(settings: NodeSettings) -> str:
    """Return why this member must not restore; empty: it must."""
    from raftstate.server.app.cluster_check import has_begun

    first = settings.cluster.members[0].name
    if settings.name != first:
        return f"only {first} restores, and {settings.name} gets its data from the cluster"
    to_stderr(settings.log_level, settings.log_format)
    with interrupted_once():
        return "the cluster has begun already" if asyncio.run(has_begun(settings)) else ""


def _explain_other_engines(source: str, folder: Path) -> None:
    """Refuse a DIR that is a store's URL. If it is named like a SQLite file, say how to get one."""
    command = f'{program()} restore {quoted(source)} --prefix "" --into'
    if _URL_AS_PATH.match(folder.as_posix()):
        raise InvalidArgumentError(f"DIR is a folder for a new node; for a URL, run:  {command} URL")
    if folder.suffix.lower() in _SQLITE_SUFFIXES:
        tell(
            f"{folder} names a folder for a new node here, not a SQLite file. To get a file, run"
            f" this with a name that is free:  {command} sqlite:///FILE"
        )


async def _run_copy(copy: Callable[..., Awaitable[RestoredKeys]], target: _Target) -> RestoredKeys:
    url, timeout, prefix, choice, overwrite, raises_revision = target
    async with (
        connect_async(url, timeout=timeout, keys=False) as client,
        connect_async(url, timeout=timeout) as with_keys,
    ):
        return await copy(
            client,
            prefix=prefix,
            overwrite=overwrite,
            choice=choice,
            with_keys=with_keys,
            raises_revision=raises_revision,
        )


def _copy_into(source_url: str, revision: int | None, target: _Target, *, json: bool) -> None:
    if missing_store(source_url):
        raise InvalidArgumentError(f"there is no store at {endpoints_of(source_url)[0]}", field="source")
    with interrupted_once(), connect(source_url, timeout=target.timeout, keys=False) as source:
        revision = (
            revision or source.range(prefix=target.prefix, limit=1, keys_only=True, skip_count=True).revision
        )
        done = run_for(target.url, _run_copy(partial(copy_into, source=source, revision=revision), target))
        _report_copy(done, revision, json=json)


def _report_copy(done: RestoredKeys, revision: int, *, json: bool) -> None:
    if json:
        print_json({"revision": revision, **asdict(done)})
    else:
        _print_counts(done, revision)
    _report_endings(done.jobs_stopped, done.sessions_ended)
    for reason in done.failed:
        tell(f"left out {reason}")
    if done.failed:
        raise Exit(1)


def _print_counts(done: RestoredKeys, revision: int) -> None:
    click.echo(f"wrote {counted(done.written, 'key')} as of revision {revision:,}")
    if done.things_written or done.things_present:
        click.echo(
            f"jobs, conversations and other objects: {done.things_written:,} came back,"
            f" {done.things_present:,} stayed as they are"
        )
    left_out = (
        (done.present, "of data that the cluster has already; --overwrite replaces that data"),
        (done.not_needed, "that the store rebuilds, or that nothing uses"),
        (done.leased, "of locks and workers, which their programs put again"),
        (done.expired, "whose TTL is over"),
        (done.without_key, "of forgotten owners, or of another encrypted store"),
    )
    for count, reason in left_out:
        if count:
            click.echo(f"left out {counted(count, 'key')} {reason}")
    if done.in_clear:
        click.echo(
            f"{done.in_clear:,} of the values are in clear, so this encrypted cluster's clients refuse them"
            " until you run `raftstate keys init --move`"
        )
    if done.encryption_keys_left_out:
        click.echo(
            f"left out {done.encryption_keys_left_out:,} encryption keys, which the cluster needs to read"
            ' encrypted values. They are copied only with --prefix "", into another cluster that has none'
            " of its own"
        )


def _report_endings(jobs: int, sessions: int) -> None:
    if jobs:
        tell(
            f"{counted(jobs, 'job')} came back dead, so that no finished work is repeated. Each has the"
            " reason as its error. Check them, then run on the restored store:"
            f"  {program()} queue retry QUEUE ID --url URL"
        )
    if sessions:
        tell(f"left out {counted(sessions, 'web session')}, because of a later logout or change")


def _time_ms(text: str) -> int:
    try:
        return int(datetime.fromisoformat(text).timestamp() * 1_000)
    except (ValueError, OverflowError, OSError):
        raise InvalidArgumentError(
            f"--time takes a time such as 2026-05-01T12:30 or 2026-05-01T12:30:05Z, not {text!r}",
            field="time",
        ) from None


def _named_nodes(nodes: Sequence[str]) -> ClusterConfig:
    """Return a new cluster with the nodes that --node names."""
    members = []
    try:
        for id, node in enumerate(nodes, 1):
            name, _, address = node.partition("=")
            check_new_address(address)
            host, port = split_address(address)
            peer = join_address(host, port + PEER_PORT_OFFSET)
            members.append(MemberConfig(id=id, name=name, client_address=address, peer_address=peer))
        return ClusterConfig(cluster_id=new_cluster_id(), members=tuple(members))
    except (ConfigError, ValidationError) as error:
        why = error.message if isinstance(error, ConfigError) else error.errors()[0]["msg"]
        raise InvalidArgumentError(
            f"--node takes NAME=HOST:PORT, such as n1=10.0.0.1:7001, not {' '.join(nodes)}: {why}",
            field="node",
        ) from error


def _single_node_config(port: int | None) -> tuple[ClusterConfig, bool]:
    """Return a new single-node cluster, and whether it uses free ports instead of the default ones."""
    wanted = CLIENT_PORT_DEFAULT if port is None else port
    # Also if only the cluster's other nodes run: its first node needs the port again.
    cluster_ports = range(wanted, wanted + NODES_DEFAULT)
    is_taken = port is None and not all(
        is_free(HOST, each) and is_free(HOST, each + PEER_PORT_OFFSET) for each in cluster_ports
    )
    is_beside = is_taken or not wanted
    client, peer = free_ports(2) if is_beside else (wanted, wanted + PEER_PORT_OFFSET)
    member = MemberConfig(
        id=1, name=NAME_DEFAULT, client_address=f"{HOST}:{client}", peer_address=f"{HOST}:{peer}"
    )
    return ClusterConfig(cluster_id=new_cluster_id(), members=(member,)), is_beside


def _user_count(selection: Selection) -> int:
    return 0 if selection.users is None else len(selection.users.users)


def _report_access(selection: Selection) -> None:
    """Say who may use the new cluster."""
    if selection.users == NOBODY:
        click.echo(
            "It is closed, and the backup lacks its users. Start it, and add them on its machine: "
            f" {program()} user add NAME --role admin --data DIR"
        )
    elif selection.users is not None:
        users = counted(_user_count(selection), "user")
        click.echo(f"It is closed, and has {users}, with the tokens of the last backup")
    else:
        click.echo("It has no users, so anybody who can reach it may do everything")
    click.echo(
        "For web sessions, logouts since the last backup are undone. To log everybody out:"
        f"  {program()} session end --all"
    )


def _report(folder: Path, selection: Selection, config: ClusterConfig, *, json: bool) -> None:
    from raftstate.admin.offline.restore import node_folder

    folders = [node_folder(folder, config, member.name) for member in config.members]
    user_count = _user_count(selection)
    # Only what differs from the defaults. The rest of the settings is the user's choice.
    settings = dump_toml({"cluster": config.model_dump(exclude_defaults=True)})
    if json:
        print_json(
            {
                "data": str(folders[0].absolute()),
                "revision": selection.revision,
                "cluster_id": f"{config.cluster_id:016x}",
                "endpoint": config.members[0].client_address,
                "nodes": [
                    {"name": member.name, "endpoint": member.client_address, "folder": str(each.absolute())}
                    for member, each in zip(config.members, folders, strict=True)
                ],
                "settings": settings,
                "users": user_count,
            }
        )
        return
    first, *others = config.members
    click.echo(
        f"{folders[0]} holds revision {selection.revision:,}, as {first.name} of a new cluster, at"
        f" {first.client_address}"
    )
    for member, each in zip(others, folders[1:], strict=True):
        click.echo(f"{each} is for {member.name} at {member.client_address}, which gets the data from there")
    _report_access(selection)
    is_here = is_loopback(split_address(first.client_address)[0])
    # `dev` finds several nodes by these names alone.
    names = [member.name for member in config.members]
    if is_here and (not others or names == [f"n{number}" for number in range(1, len(names) + 1)]):
        click.echo(f"To look at it:  {program()} dev --data {quoted(folder)}")
    serve = f"{program()} serve --data {'FOLDER' if others else quoted(folder)}"
    safely = "" if is_here else ", with --tls DIR or --insecure"
    then = "copy each folder to its machine first" if others else f"then add nodes ({program()} member add)"
    click.echo(f"To serve it:    {serve}{safely}; {then}")
    click.echo(
        "If there are settings files already, replace [cluster] in each by this, but keep its timeouts and"
        " retention, and move"
        f" {folders[0] / 'data'} to the data_dir of {first.name}:"
    )
    click.echo(settings, nl=False)
