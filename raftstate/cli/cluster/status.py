"""status: shows the role, progress and size of each node, once or continuously."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from typing import Annotated

import msgspec
import typer
from rich.console import Group
from rich.live import Live
from rich.markup import escape
from rich.table import Table
from rich.text import Text

from raftstate.admin.doctor.cluster import without_guesses
from raftstate.admin.doctor.progress import disk_text
from raftstate.admin.follower_lag import follower_lags_ms, lag_text
from raftstate.cli._shared.common import (
    console,
    interrupted_once,
    megabytes,
    new_table,
    print_json,
    print_table,
    reader_has_gone,
)
from raftstate.cli._shared.remote import ClusterOptions
from raftstate.client import NodeStatus
from raftstate.client.connection.engine import POSTGRES, engine_of
from raftstate.errors import NoLeaderError

ReadStatus = Callable[[], list[NodeStatus]]
"""Returns the current status of the nodes."""

_COUNTERS = ("term", "commit", "applied", "checkpoint")
_CONTENTS = ("revision", "compacted", "keys", "leases", "watches")
_HEX_FIELDS = ("cluster_id", "birth", "digest")
"""Not all JSON readers keep 64-bit numbers exact."""


def status(
    options: ClusterOptions,
    watch: bool = False,
    interval: Annotated[float, typer.Option(min=0.1, max=3_600)] = 1.0,
) -> None:
    """Show the role, progress and size of every node. Exit code 4: no node answers.

    "lag": the time from a write's acknowledgement until the follower shows it; the highest of the last 5 s,
    or "unknown". "compacted": the oldest revision for reads of the past and for watches. "watches": the
    watches served by this node. The followers table compares their logs with the leader's.

    With --json, the lag is `visibility_lag_ms`: null if it is unknown, and for the leader. `lag` counts the
    committed entries that a node has not applied yet.

    Args:
        watch: Refresh until SIGINT or SIGTERM. With --json, print a line each time.
        interval: Seconds between refreshes.
    """
    with options.reader(waits=watch) as client:

        def read_status() -> list[NodeStatus]:
            nodes = client.status()
            return nodes if options.url else without_guesses(nodes)

        if not watch:
            nodes = read_status()
            if options.json:
                print_json(_fields(nodes))
            else:
                for table in _tables(nodes):
                    print_table(table)
                console().print(
                    _cluster_id_line(nodes),
                    _restricted_note(nodes),
                    _rewrites_note(nodes),
                    _alarms(nodes),
                    sep="",
                    end="",
                )
            return
        try:
            with interrupted_once():
                if options.json:
                    _watch_json(read_status, interval)
                elif sys.stdout.isatty():
                    _watch_screen(read_status, interval)
                else:
                    _watch_text(read_status, interval)
        except KeyboardInterrupt:
            return


def _watch_json(read_status: ReadStatus, interval_s: float) -> None:
    while True:
        try:
            print_json(_fields(read_status()))
        except NoLeaderError as error:
            print_json({"error": error.message})
        time.sleep(interval_s)
        if reader_has_gone():
            raise BrokenPipeError


def _watch_screen(read_status: ReadStatus, interval_s: float) -> None:
    with Live(console=console(), auto_refresh=False, vertical_overflow="visible") as live:
        while True:
            live.update(Group(*_changing_parts(read_status)), refresh=True)
            time.sleep(interval_s)


def _watch_text(read_status: ReadStatus, interval_s: float) -> None:
    while True:
        for part in _changing_parts(read_status):
            if isinstance(part, Table):
                print_table(part)
            else:
                console().print(part)
        time.sleep(interval_s)
        if reader_has_gone():
            raise BrokenPipeError


def _changing_parts(read_status: ReadStatus) -> list[Table | Text]:
    """Return the parts that change between refreshes."""
    try:
        nodes = read_status()
    except NoLeaderError as error:
        return [Text(error.message, style="bold red")]
    return [
        _database_table(nodes[0]) if _is_database(nodes) else _progress_table(nodes),
        *_followers_tables(nodes),
        _restricted_note(nodes),
        _rewrites_note(nodes),
        _alarms(nodes),
    ]


def _fields(nodes: list[NodeStatus]) -> dict[str, object]:
    commit, lags_ms = max(node.commit_index for node in nodes), follower_lags_ms(nodes)
    return {"nodes": [_node_fields(node, commit, lags_ms.get(node.node_id)) for node in nodes]}


def _node_fields(node: NodeStatus, commit: int, lag_ms: float | None) -> dict[str, object]:
    if node.error:
        return {"endpoint": node.endpoint, "error": node.error}
    fields: dict[str, object] = msgspec.to_builtins(node)
    del fields["error"]
    for key in _HEX_FIELDS:
        fields[key] = f"{getattr(node, key):016x}"
    fields["rights"] = [str(right) for right in node.rights]
    fields["lag"] = max(0, commit - node.applied_index)
    fields["visibility_lag_ms"] = lag_ms
    return fields


def _tables(nodes: list[NodeStatus]) -> list[Table]:
    if _is_database(nodes):
        return [_database_table(nodes[0])]
    return [_progress_table(nodes), _details_table(nodes), *_followers_tables(nodes)]


def _is_database(nodes: list[NodeStatus]) -> bool:
    return not engine_of([nodes[0].endpoint]).has("nodes")


def _database_table(store: NodeStatus) -> Table:
    """The contents of a store in a database. Above 2,000, PostgreSQL estimates the number of keys."""
    numbers = ("revision", "compacted", "keys", "leases", "clients", "size")
    table = new_table("store", "server", *numbers, right=numbers)
    clients = store.sessions if engine_of([store.endpoint]) is POSTGRES else "-"  # SQLite has no count
    counts = store.revision, store.compacted_revision, store.keys, store.leases, clients
    size = megabytes(store.log_bytes + store.state_bytes)
    table.add_row(escape(store.endpoint), store.version, *map(str, counts), size)
    return table


def _progress_table(nodes: list[NodeStatus]) -> Table:
    """The progress and contents of each node."""
    lags_ms = follower_lags_ms(nodes)
    numbers = (*_COUNTERS, "lag", *_CONTENTS, "log", "state")
    table = new_table("node", "endpoint", "role", *numbers, right=numbers)
    for node in nodes:
        if node.error:
            role = f"[red]unreachable[/]: {escape(node.error)}"
            table.add_row("?", node.endpoint, role, *[""] * len(_COUNTERS), lag_text(None))
            continue
        counters = (node.term, node.commit_index, node.applied_index, node.durable_applied_index)
        contents = (node.revision, node.compacted_revision, node.keys, node.leases, node.watches)
        table.add_row(
            node.name,
            node.endpoint,
            f"[bold green]{node.role}" if node.role == "leader" else node.role,
            *map(str, counters),
            lag_text(lags_ms[node.node_id]) if node.node_id in lags_ms else "-",
            *map(str, contents),
            megabytes(node.log_bytes),
            megabytes(node.state_bytes),
        )
    return table


def _details_table(nodes: list[NodeStatus]) -> Table:
    """The identity, version and limits of each node."""
    texts = ("node", "id", "incarnation", "version", "machine", "digest", "metrics")
    numbers = ("checkpoint age", "disk free", "log max", "state max")
    table = new_table(*texts, *numbers, right=numbers)
    for node in nodes:
        if not node.error:
            table.add_row(
                node.name,
                str(node.node_id),
                str(node.incarnation),
                node.version,
                str(node.machine_version),
                f"{node.digest:016x}",
                node.metrics_address or "none",
                f"{node.checkpoint_age_ms / 1_000:.1f} s",
                megabytes(node.disk_free_bytes),
                megabytes(node.log_map_bytes),
                megabytes(node.state_map_bytes),
            )
    return table


def _followers_tables(nodes: list[NodeStatus]) -> list[Table]:
    """The leader's view of the other nodes. Empty if there is no leader or no follower."""
    leaders = [node for node in nodes if node.progress]
    if not leaders:
        return []
    leader = max(leaders, key=lambda node: node.term)
    names = {member.id: member.name for member in leader.members}
    numbers = ("match", "entries behind", "ms behind", "round trip ms")
    table = new_table("follower", "replication", "active", *numbers, right=numbers)
    for peer in leader.progress:
        table.add_row(
            names.get(peer.id, str(peer.id)),
            peer.state,
            "yes" if peer.recently_active else "[bold red]no",
            str(peer.match_index),
            str(peer.lag_entries),
            f"{peer.lag_ms:,}",
            f"{peer.round_trip_ms:,.1f}" if peer.round_trip_ms else "-",
        )
    return [table]


def _restricted_note(nodes: list[NodeStatus]) -> Text:
    """Return a note if a node has withheld its numbers."""
    if not any(node.restricted for node in nodes):
        return Text()
    return Text("most numbers are withheld, and shown as 0: this user lacks the right status\n")


def _cluster_id_line(nodes: list[NodeStatus]) -> Text:
    """Return the cluster's id in the form that clients accept."""
    return Text(f"cluster {next(node.cluster_id for node in nodes if not node.error):016x}\n")


def _rewrites_note(nodes: list[NodeStatus]) -> Text:
    """Return the file rewrites that nodes are doing or still have to do."""
    lines = []
    for node in nodes:
        if node.rebuild:
            copied = f"{megabytes(node.rebuild_done_bytes)} of {megabytes(node.rebuild_total_bytes)}"
            lines.append(f"{node.name}: rewriting its files ({node.rebuild}), {copied}\n")
        if node.erased_index < node.last_erase_index:
            lines.append(f"{node.name}: still has erased data in its files\n")
    return Text("".join(lines))


def _alarms(nodes: list[NodeStatus]) -> Text:
    lines = [f"{node.name}: {alarm}\n" for node in nodes for alarm in node.alarms]
    slow = [f"{disk_text(node)}\n" for node in nodes if node.disk == "slow"]
    return Text.assemble(("".join(lines), "bold red"), ("".join(slow), "yellow"))
