"""doctor: checks whether this machine and the cluster are fit for use."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Annotated

from click.exceptions import Exit
from rich.markup import escape
from rich.table import Table

from raftstate._util.shell import with_commands
from raftstate._util.text import as_line
from raftstate.admin.doctor import cluster, disk, master_keys
from raftstate.admin.doctor.finding import Finding, Verdict, all_of, failed, note
from raftstate.cli._shared.common import JsonOption, console, print_json, print_text
from raftstate.cli._shared.parameters import Option
from raftstate.cli._shared.remote import TimeoutOption
from raftstate.client.connection.postgres_url import SCHEME
from raftstate.client.connection.url import SQLITE_SCHEME
from raftstate.config.platforms import ON_ITS_MACHINE, RUNS_NODES, require_node_platform
from raftstate.config.settings import NodeSettings
from raftstate.config.sources import load_settings
from raftstate.errors import ConfigError, FailedPreconditionError
from raftstate.protocol.limits import TIMEOUT_S_DEFAULT

if RUNS_NODES:
    from raftstate.admin.doctor import host
    from raftstate.admin.offline.find import NO_LISTENER, find


_STYLES = {Verdict.OK: "green", Verdict.NOTE: "cyan", Verdict.WARNING: "yellow", Verdict.FAILED: "bold red"}


def doctor(
    data: Path | None = None,
    config: Path | None = None,
    url: Annotated[
        str | None,
        Option(envvar="RAFTSTATE_URL", show_default="the members in the settings, if any answers"),
    ] = None,
    timeout: TimeoutOption = TIMEOUT_S_DEFAULT,
    json: JsonOption = False,
) -> None:
    """Check this machine, the disk of a data directory and a running cluster, and say what to do.

    For a cluster, it says whether it serves, as `status` does. It checks the leader, lag, alarms, versions,
    digests, and whether strangers can use it. It times a linearizable read at each node, and warns of jobs
    that don't move. For a machine, it checks the disk, file system, free space, limits, ports, clocks and
    access, and times a sync. It compares a node's certificate files with what the running node serves.

    Nothing is changed. The disk test makes a few hundred small writes in the data directory and removes them.
    The exit code is 1 if a check failed, but not for warnings.

    A check that can't run counts as failed. But a read that is refused for lack of rights is only a note, and
    queues are checked only if you may read them.

    Args:
        data: The node's directory, as for `serve`, or any directory on the disk that the node will use.
        config: The node's settings, a TOML file.
        url: Address of a running cluster, or of a store in PostgreSQL or SQLite.
    """
    if data or config or not url:
        require_node_platform("a check of a node's machine", f"{ON_ITS_MACHINE}, or give only --url")
    findings = list(_diagnose(data, config, url, timeout))
    failures = sum(finding.verdict is Verdict.FAILED for finding in findings)
    if json:
        print_json({"ok": not failures, "checks": [finding._asdict() for finding in findings]})
    else:
        _show(findings)
    if failures:
        raise Exit(1)


def _diagnose(data: Path | None, config: Path | None, url: str | None, timeout_s: float) -> Iterator[Finding]:
    folder = data
    settings: NodeSettings | None = None
    try:
        if config is not None:
            settings = load_settings(config, {**NO_LISTENER, "data_dir": data.absolute() if data else None})
            folder = settings.data_path
        elif data is not None and os.path.isdir(data):
            folder, settings = find(data)
    except ConfigError as error:
        yield failed("settings", error.message, "correct them")
    except FailedPreconditionError as error:
        yield failed("data directory", error.message, "run this as the user who runs the node")
    is_database = SCHEME.match(url or "") or SQLITE_SCHEME.match(url or "")
    if RUNS_NODES and (folder is not None or not is_database):  # with a database, this machine runs no node
        yield from all_of("this machine", host.diagnose(settings))
    yield from all_of("master keys", master_keys.diagnose())
    if folder is not None:
        yield from all_of("disk", disk.diagnose(folder))
    members = "" if settings is None else ",".join(each.client_address for each in settings.cluster.members)
    if url or members:
        tls = settings.tls_path if settings is not None and not url else None
        checks = cluster.diagnose(url or members, timeout_s, must_run=url is not None, tls=tls)
        yield from all_of("cluster", checks)
    else:
        yield note("cluster", "no store was checked", "give --url, or set RAFTSTATE_URL")


def _show(findings: Iterable[Finding]) -> None:
    table = Table(box=None, header_style="bold")
    for heading in ("check", "verdict", "found"):
        table.add_column(heading, no_wrap=heading != "found", overflow="fold")
    commands = []
    for finding in findings:
        commands += with_commands(finding.advice)[1::2]
        style = _STYLES[finding.verdict]
        advice = f"\n[{style}]{escape(as_line(finding.advice))}[/]" if finding.advice else ""
        found = escape(as_line(finding.found))
        table.add_row(finding.check, f"[{style}]{finding.verdict}[/]", f"{found}{advice}")
    output = console()
    output.print(table)
    with output.capture() as drawn:
        output.print(table)
    folded = [each for each in dict.fromkeys(commands) if each not in drawn.get()]
    if folded:
        print_text("\nThe commands that the table has wrapped, for pasting:")
        for each in folded:
            print_text(f"  {each}")
