"""check, trust, recover: work on the directory of a stopped node. `recover` also takes a SQLite file."""

from __future__ import annotations

import json as jsonlib
import os
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import click
from click.exceptions import Exit

from raftstate._util.permissions import as_owner
from raftstate._util.shell import quoted
from raftstate.cli._shared.common import JsonOption, print_json, print_lines, program, tell
from raftstate.cli._shared.parameters import Argument, Option
from raftstate.config.platforms import ON_ITS_MACHINE, require_node_platform
from raftstate.config.sources import environment
from raftstate.config.tomlfile import dump_toml

if TYPE_CHECKING:
    from raftstate.admin.backup.catalog import Catalog
    from raftstate.admin.offline.check import Report

_QUIET_S = 1.0
"""How long a check runs before it shows its progress."""

FolderArgument = Annotated[
    Path, Argument(help="The node's directory, or its data directory.", metavar="DIR", readable=False)
]


def check(folder: FolderArgument, json: JsonOption = False) -> None:
    """Check everything in the directory of a stopped node, without changing anything.

    Shows each problem, its consequences and what to do. The exit code is 1 if there is damage.
    """
    require_node_platform("`check`", ON_ITS_MACHINE)
    # Imported here, because the other commands don't need the store.
    from raftstate.admin.offline.check import check as check_node

    _show(check_node(folder, _Progress()), json=json)


def trust(folder: FolderArgument, json: JsonOption = False) -> None:
    """Check a stopped node that has marked its data as damaged, and clear the mark if they are intact.

    Use it if all nodes refuse reads because of that mark: stop them, run this for each, and start them.
    """
    require_node_platform("`trust`", ON_ITS_MACHINE)
    from raftstate.admin.offline.trust import trust as trust_node

    report, is_lifted = trust_node(folder, _Progress())
    _show(report, json=json, trusted=is_lifted)
    if not json:
        click.echo("the node serves its data again" if is_lifted else "the node had no doubts about its data")


def _show(report: Report, *, json: bool, **more: bool) -> None:
    """Print what a check has found. Exit if there is damage."""
    if json:
        fields = {"ok": not report.findings, "findings": [finding._asdict() for finding in report.findings]}
        print_json({**fields, "pending": report.pending, "fine": report.fine, **more})
    else:
        for line in report.fine:
            print_lines(f"fine     {line}")
        for line in report.pending:
            print_lines(f"pending  {line}")
        for finding in report.findings:
            print_lines(f"DAMAGE   {finding.part}: {finding.problem}")
            print_lines(f"         {finding.meaning}")
        if not report.findings:
            click.echo("no damage found")
    if report.findings:
        raise Exit(1)


def recover(
    folder: FolderArgument,
    accept_loss: bool = False,
    backup: Annotated[str | None, Option(metavar="LOCATION")] = None,
    json: JsonOption = False,
) -> None:
    """Salvage a damaged folder or SQLite file, or continue with one node after losing the majority.

    The stopped node becomes a new cluster of one, and a file becomes a new store. Shows what may be missing.
    A job that has lost a part is dead until you retry it. Without --accept-loss, it changes nothing and the
    exit code is 1.

    A recovery holds the data in memory, several times over. A SQLite file also needs room for three copies;
    if its recovery is interrupted, run it again. If its WAL is damaged, the commits after the damage are
    lost, and all jobs that wait or run are dead until you retry them. Don't open such a file with another
    SQLite program first: it drops those commits, and leaves no sign of the loss. If the backup has
    later commits than the file, the command says so first, and shows how to restore it instead.

    If the store was once rolled back to an old copy, --backup takes no value from the changes that the
    rollback dropped. To tell them apart, it relies on the store's record of its last backup. So leave
    --backup out if the store has since been backed up only elsewhere, or was rolled back during `backup
    --follow`.

    In an encrypted folder, the repair needs RAFTSTATE_KEYS. Without it, the next program that opens the
    folder with its keys finishes the repair, and others are refused until then.

    Args:
        folder: The node's directory, its data directory, or a SQLite file.
        accept_loss: Go ahead, after you have read what may be missing.
        backup: Take damaged values from the newest backup there, if they have not changed since. For a
            bucket, the environment must have credentials.
    """
    require_node_platform("`recover`", ON_ITS_MACHINE)
    from raftstate.admin.backup.catalog import Catalog
    from raftstate.admin.backup.opening import open_location
    from raftstate.admin.offline.recover import look
    from raftstate.admin.offline.recover import recover as recover_node

    catalog = None if backup is None else Catalog(open_location(backup))
    if os.path.isfile(folder):
        _recover_file(folder, catalog, accept_loss=accept_loss, json=json)
        raise Exit(0 if accept_loss else 1)
    found = recover_node(folder, catalog) if accept_loss else look(folder, catalog)
    cluster_id = found.identity.cluster_id
    name = found.identity.name
    if json:
        fields = {"recovered": accept_loss, "losses": list(found.losses)}
        if accept_loss:
            fields |= {"cluster_id": str(cluster_id), "incarnation": found.identity.incarnation}
        print_json(fields)
    else:
        _show_losses(found.losses, accept_loss)
        if accept_loss:
            click.echo(f"{name} is now the only voter of a new cluster, {cluster_id:016x}.")
            if found.member is not None and (found.settings is None or _environment_has_cluster()):
                member = found.member.model_dump()
                click.echo("In its settings file, replace the old cluster id and members by this:\n")
                click.echo(dump_toml({"cluster": {"cluster_id": cluster_id, "members": [member]}}))
                click.echo("If its settings come from the environment, set these:")
                click.echo(f"  RAFTSTATE_CLUSTER__CLUSTER_ID=0x{cluster_id:016x}")
                click.echo(f"  RAFTSTATE_CLUSTER__MEMBERS='[{jsonlib.dumps(member)}]'")
            home = found.data.absolute().parent
            start = as_owner(found.data) + (
                f"raftstate serve --data {quoted(home)}"
                if (home / "node.toml").exists()
                else f"RAFTSTATE_DATA_DIR={quoted(found.data.absolute())} raftstate serve --config FILE"
            )
            if found.salvage is None:
                click.echo(f"Next: start its service, or `{start}`. Then add nodes (`raftstate member add`).")
            else:
                click.echo(f"Next: start your programs, or `{start}`. Back it up into a new location.")
        else:
            when = "If no other node can be brought back" if found.has_peers else "To go ahead"
            click.echo(f"Nothing was changed. {when}, add --accept-loss.")
    if not accept_loss:
        raise Exit(1)


def _recover_file(file: Path, backup: Catalog | None, *, accept_loss: bool, json: bool) -> None:
    from raftstate.admin.offline.sqlite_file import recover_file

    warnings = []

    def advise_restore(sentence: str) -> None:
        assert backup is not None
        command = f'{program()} restore {quoted(backup.files.name)} --into sqlite:///NEW.db --prefix ""'
        warnings.append(f"{sentence}. To get those commits, restore the backup into a new file:  {command}")
        tell(warnings[-1])

    losses = recover_file(file, backup, accepts_loss=accept_loss, backup_is_newer=advise_restore)
    if json:
        print_json({"recovered": accept_loss, "losses": [*losses, *warnings]})
        return
    _show_losses(losses, accept_loss)
    if not accept_loss:
        click.echo("Nothing was changed. To go ahead, add --accept-loss.")
    if warnings:
        click.echo("Next: restore the backup instead, as shown above. It has commits that this file lacks.")
    elif accept_loss:
        click.echo("Next: start your programs. Back the store up into a new location.")
    elif backup is None:
        click.echo(
            "If you have a backup, also add --backup LOCATION: it may have the lost values, or be newer."
        )


def _show_losses(losses: Sequence[str], is_recovered: bool) -> None:
    click.echo("Recovered. What may be missing:" if is_recovered else "What may be missing:")
    for loss in losses:
        print_lines(f"  - {loss}")


def _environment_has_cluster() -> bool:
    """Whether the environment names a cluster, which overrides the rewritten file."""
    return not {"cluster_id", "members"}.isdisjoint(environment().get("cluster", {}))


class _Progress:
    """Shows the progress of a long check on stderr, if that is a terminal."""

    def __init__(self) -> None:
        self._began_s = time.monotonic()

    def __call__(self, what: str) -> None:
        if sys.stderr.isatty() and time.monotonic() - self._began_s > _QUIET_S:
            click.echo(f"checking {what}", err=True)
