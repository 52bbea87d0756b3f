"""status: says whether the store serves, and shows each node, once or continuously."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Annotated

import msgspec
from rich.console import Group
from rich.constrain import Constrain
from rich.live import Live
from rich.markup import escape
from rich.table import Table
from rich.text import Text

from raftstate.admin.doctor.progress import disk_text
from raftstate.admin.follower_lag import follower_lags_ms, lag_text
from raftstate.admin.looking import missing_store
from raftstate.admin.spare_voters import spare_voters
from raftstate.admin.summary import Summary, summary, without_guesses
from raftstate.admin.survivors import recovery_advice
from raftstate.admin.units import size_text
from raftstate.cli._shared.common import (
    console,
    interrupted_once,
    new_table,
    print_json,
    print_table,
    reader_has_gone,
)
from raftstate.cli._shared.parameters import Option
from raftstate.cli._shared.remote import ClusterOptions
from raftstate.client import Client, NodeStatus
from raftstate.client.connection.engine import POSTGRES, engine_of
from raftstate.errors import NoLeaderError

Part = Text | Table | Constrain
"""A part of the output: a line, a table, or a table of limited width."""

_WIDTH = 80
_ELECTION_POLL_S = 0.02
_HEX_FIELDS = ("cluster_id", "birth", "digest")
"""Not all JSON readers keep 64-bit numbers exact."""


def status(
    options: ClusterOptions,
    watch: bool = False,
    interval: Annotated[float, Option(min=0.1, max=3_600)] = 1.0,
    everything: Annotated[bool, Option("--all")] = False,
) -> None:
    """Say whether the cluster serves, and show every node.

    Exit code 4: no node answers. If one gives its status, the code is 0, even without a leader. For an etcd,
    use etcdctl. For SQLite and PostgreSQL, it says only whether the database answers.

    A follower's lag is the time from a write's acknowledgement until the follower shows it. The table has the
    highest lag of the last 5 s, or 0 without writes. It is "unknown" without a leader, and for a follower
    that is cut off, refuses reads, or has not applied the writes from before the election.

    For a cluster, --all adds up to three tables. In them, "compacted" is the oldest revision that you can
    still read or watch from, and "watches" counts the watches that the node serves. The third table compares
    the followers' logs with the leader's.

    With --json, `summary` is the first sentence, and `serves` is true, false, or null if that is uncertain.
    `may_fail` says how many more voters may stop, as `may-stop` counts them.
    The lag is `visibility_lag_ms`: null if it is unknown, and for the leader. `lag` counts the committed
    entries that a node has not applied yet. `lag_entries` and `lag_ms` compare logs. `disk` is "ok", "slow"
    or "hung", and `disk_wait_ms` has its time. A silent node has only `endpoint` and `error`.

    Args:
        watch: Refresh until SIGINT or SIGTERM. With --json, print a line each time.
        interval: Seconds between refreshes.
        everything: Also show the nodes' log indexes, contents, sizes, versions and replication.
    """
    if watch:
        with options.reader(waits=True) as client, suppress(KeyboardInterrupt), interrupted_once():
            if options.json:
                _repeat(lambda: _refresh_json(client, options), interval)
            else:
                _watch(lambda: _refreshed_parts(client, options, everything), interval)
        return
    try:
        with options.reader() as client:
            nodes = _read(client, options)
    except NoLeaderError:
        if not options.json:
            _print([_headline([], options)])
        raise
    if options.json:
        print_json(_fields(nodes, options))
    else:
        _print([_headline(nodes, options), *_parts(nodes, everything)])


def _read(client: Client, options: ClusterOptions) -> list[NodeStatus]:
    nodes = client.status()
    if engine_of(client.endpoints).has("folder"):
        # This command may have just started the embedded node, which has yet to elect itself.
        deadline = time.monotonic() + options.timeout
        while not (nodes[0].leader_id or nodes[0].alarms) and time.monotonic() < deadline:
            time.sleep(_ELECTION_POLL_S)
            nodes = client.status()
    return nodes if options.url else without_guesses(nodes)


def _watch(read_parts: Callable[[], list[Part]], interval_s: float) -> None:
    if sys.stdout.isatty():
        with Live(console=console(), auto_refresh=False, vertical_overflow="visible") as live:
            _repeat(lambda: live.update(Group(*read_parts()), refresh=True), interval_s)
    else:
        _repeat(lambda: _print([*read_parts(), Text()]), interval_s)


def _repeat(refresh: Callable[[], None], interval_s: float) -> None:
    while True:
        refresh()
        time.sleep(interval_s)
        if reader_has_gone():
            raise BrokenPipeError


def _refresh_json(client: Client, options: ClusterOptions) -> None:
    try:
        print_json(_fields(_read(client, options), options))
    except NoLeaderError as error:
        print_json({"error": error.message, "serves": False})


def _refreshed_parts(client: Client, options: ClusterOptions, everything: bool) -> list[Part]:
    try:
        nodes = _read(client, options)
    except NoLeaderError as error:
        return [_headline([], options), Text(error.message, style="bold red")]
    return [_headline(nodes, options), *_parts(nodes, everything)]


def _print(parts: list[Part]) -> None:
    for part in parts:
        if isinstance(part, Table):
            print_table(part)
        else:
            console().print(part)


def _fields(nodes: list[NodeStatus], options: ClusterOptions) -> dict[str, object]:
    commit = max(node.commit_index for node in nodes)
    lags_ms = follower_lags_ms(nodes)
    serves, sentence = _summary(nodes, options)
    fields = [_node_fields(node, commit, lags_ms.get(node.node_id)) for node in nodes]
    return {"serves": serves, "summary": sentence, "may_fail": spare_voters(nodes).count, "nodes": fields}


def _node_fields(node: NodeStatus, commit: int, lag_ms: float | None) -> dict[str, object]:
    if node.error:
        return {"endpoint": node.endpoint, "error": node.error}
    fields: dict[str, object] = msgspec.to_builtins(node)
    del fields["error"]
    for key in _HEX_FIELDS:
        fields[key] = f"{getattr(node, key):016x}"
    fields["contended_key"] = node.contended_key.decode(errors="backslashreplace")
    fields["rights"] = [str(right) for right in node.rights]
    fields["lag"] = max(0, commit - node.applied_index)
    fields["visibility_lag_ms"] = lag_ms
    return fields


def _headline(nodes: list[NodeStatus], options: ClusterOptions) -> Text:
    return Text(_summary(nodes, options).sentence, style="bold")


def _summary(nodes: list[NodeStatus], options: ClusterOptions) -> Summary:
    if nodes and missing_store(options.url):  # an empty store has answered in its place
        return Summary(False, "The store does not exist yet.")
    if nodes and _is_database(nodes):
        return Summary(True, "The store serves: its database answers (no write was tried).")
    return summary(nodes)


def _parts(nodes: list[NodeStatus], everything: bool) -> list[Part]:
    """Return all that follows the first sentence."""
    if _is_database(nodes):
        return [_fitted(_database_table(nodes[0]), "server"), Text(nodes[0].endpoint), *_notes(nodes)]
    parts: list[Part] = [_fitted(_nodes_table(nodes), "node", "endpoint")]
    if everything:
        parts += [_progress_table(nodes), _details_table(nodes), *_followers_tables(nodes)]
    return [*parts, *_notes(nodes)]


def _fitted(table: Table, *folded: str) -> Constrain:
    """Fit a table to 80 columns. `folded`: the headings of the columns that may take several lines."""
    for column in table.columns:
        if column.header in folded:
            column.no_wrap = False
            column.overflow = "fold"
    return Constrain(table, _WIDTH)


def _is_database(nodes: list[NodeStatus]) -> bool:
    return not engine_of([nodes[0].endpoint]).has("nodes")


def _database_table(store: NodeStatus) -> Table:
    """The contents of a store in a database. Above 2,000, PostgreSQL estimates the number of keys."""
    numbers = ("revision", "compacted", "keys", "leases", "clients", "size")
    table = new_table("server", *numbers, right=numbers)
    clients = store.sessions if engine_of([store.endpoint]) is POSTGRES else "-"  # SQLite has no count
    counts = store.revision, store.compacted_revision, store.keys, store.leases, clients
    size = size_text(store.log_bytes + store.state_bytes)
    table.add_row(store.version, *map(str, counts), size)
    return table


def _nodes_table(nodes: list[NodeStatus]) -> Table:
    """The role and health of each node."""
    lags_ms = follower_lags_ms(nodes)
    names = {member.client_address: member.name for node in nodes for member in node.members}
    numbers = ("term", "revision", "lag")
    table = new_table("node", "endpoint", "role", *numbers, "disk", right=numbers)
    for node in nodes:
        endpoint = escape(node.endpoint)
        if node.error:
            table.add_row(names.get(node.endpoint, "?"), endpoint, "[red]unreachable", "", "", lag_text(None))
            continue
        table.add_row(
            node.name,
            endpoint,
            f"[bold green]{node.role}" if node.role == "leader" else node.role,
            str(node.term),
            str(node.revision),
            lag_text(lags_ms[node.node_id]) if node.node_id in lags_ms else "-",
            f"[bold red]{node.disk}" if disk_text(node) else node.disk or "-",
        )
    return table


def _progress_table(nodes: list[NodeStatus]) -> Table:
    """The progress and contents of each node."""
    numbers = ("commit", "applied", "checkpoint", "compacted", "keys", "leases", "watches", "log", "state")
    table = new_table("node", *numbers, right=numbers)
    for node in nodes:
        if not node.error:
            indexes = (node.commit_index, node.applied_index, node.durable_applied_index)
            contents = (node.compacted_revision, node.keys, node.leases, node.watches)
            sizes = (node.log_bytes, node.state_bytes)
            table.add_row(node.name, *map(str, indexes + contents), *map(size_text, sizes))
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
                size_text(node.disk_free_bytes),
                size_text(node.log_map_bytes),
                size_text(node.state_map_bytes),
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
    table = new_table("follower", "replication", "heard", *numbers, right=numbers)
    for peer in leader.progress:
        table.add_row(
            names.get(peer.id, str(peer.id)),
            peer.state,
            "yes" if peer.heard else "[bold red]no",
            str(peer.match_index),
            str(peer.lag_entries),
            f"{peer.lag_ms:,}",
            f"{peer.round_trip_ms:,.1f}" if peer.round_trip_ms else "-",
        )
    return [table]


def _notes(nodes: list[NodeStatus]) -> Iterator[Text]:
    """Yield the cluster's id in the form that clients accept, and a line for all that needs a look."""
    yield Text(f"cluster {next(node.cluster_id for node in nodes if not node.error):016x}")
    if any(node.restricted for node in nodes):
        yield Text("most numbers are withheld, and shown as 0: this user lacks the right status")
    if passed_on := [node for node in nodes if node.via]:
        yield Text(f"asked through {passed_on[0].via}: {', '.join(node.name for node in passed_on)}")
    spare = spare_voters(nodes)
    if spare.down:
        yield Text(f"{spare.count} more may fail: {spare.reasons}", style="yellow")
    if advice := recovery_advice(nodes):
        yield Text(advice)
    for node in nodes:
        if node.error:
            yield Text(f"{node.endpoint}: {node.error}", style="red")
        if node.rebuild:
            copied = f"{size_text(node.rebuild_done_bytes)} of {size_text(node.rebuild_total_bytes)}"
            yield Text(f"{node.name}: rewriting its files ({node.rebuild}), {copied}")
        if node.snapshot:
            done = f", {size_text(node.snapshot_done_bytes)} of {size_text(node.snapshot_total_bytes)}"
            yield Text(f"{node.name}: {node.snapshot} a snapshot{done if node.snapshot_total_bytes else ''}")
        if node.erased_index < node.last_erase_index:
            yield Text(f"{node.name}: still has erased data in its files")
        for alarm in node.alarms:
            yield Text(f"{node.name}: {alarm}", style="bold red")
        if node.clients >= node.clients_max > 0:
            text = f"{node.name}: refuses new clients, because its open files allow only {node.clients_max:,}"
            yield Text(text, style="yellow")
        if node.disk == "slow":
            yield Text(disk_text(node), style="yellow")
