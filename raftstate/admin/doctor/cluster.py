"""Checks a running cluster: its leader, lagging nodes, diverged states and wrong clocks."""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from raftstate._connect import connect
from raftstate._util.shell import command
from raftstate.admin.doctor import access, clocks, contention, jobs, postgres, progress, sqlite
from raftstate.admin.doctor.finding import Finding, Verdict, all_of, failed, note, ok, warning
from raftstate.admin.looking import allow_making, missing_store
from raftstate.admin.spare_voters import spare_voters
from raftstate.admin.summary import heard_by, summary
from raftstate.admin.survivors import recovery_advice
from raftstate.client import AsyncClient, Client, KeyValue, NodeStatus
from raftstate.client.connection.engine import engine_of
from raftstate.client.connection.methods import GET
from raftstate.client.connection.survey import own_address
from raftstate.client.connection.url import StoreUrl, parse_url
from raftstate.errors import NoLeaderError, PermissionDeniedError, RaftstateError, UnauthenticatedError
from raftstate.pb.v1 import kv_pb2
from raftstate.protocol.backup_note import (
    FAILED_PREFIX,
    HOURS_MAX,
    LAST_KEY,
    FailedBackup,
    LastBackup,
    decode,
)
from raftstate.protocol.limits import FILES_FIELD

CHECKPOINT_AGE_MS_MAX = 60_000
MAP_SHARE_MAX = 0.8
SERVICE = "service"
"""The name of the check that says whether the cluster serves."""

MORE_FILES = "raise the hard limit of open files (ulimit -Hn, LimitNOFILE=), and restart the nodes one by one"
MORE_MEMORY = "raise the setting client_memory_bytes"
_WAIT_TO_STOP = "before you stop a node, wait until it may stop (raftstate may-stop)"
FILES_SHARE_MAX = 0.8
MEMORY_SHARE_MAX = 0.4
"""New streams are refused when idle ones hold half of the memory."""


class Look(NamedTuple):
    """The nodes' answers, and the wall clock times of this machine before and after asking, in ms."""

    nodes: Sequence[NodeStatus]
    asked_ms: int
    answered_ms: int


def diagnose(
    url: str | None, timeout_s: float, *, must_run: bool, tls: Path | None = None
) -> Iterator[Finding]:
    """Yield findings about a cluster.

    `must_run`: it was named explicitly, so not answering is a failure. `tls`: see `connect`.
    """
    parsed = parse_url(url)
    if parsed.postgres or parsed.sqlite:
        findings = diagnose_database(parsed, verifies=True)
        yield from findings
        if findings[0].check not in ("postgres", "sqlite"):  # it has a store
            with connect(url, timeout=timeout_s, keys=False) as client:
                allow_making(client._async, False)
                if parsed.postgres:
                    yield clocks.check_server(client)
                yield _check_backup(client)
            yield from jobs.diagnose(url, timeout_s, tls)
        return
    if location := missing_store(url):
        yield failed("cluster", f"there is no store in {location}", "check the URL and the working directory")
        return
    with connect(url, timeout=timeout_s, tls=tls, keys=False) as client:
        if not engine_of(client.endpoints).has("history"):
            yield note(
                "cluster", "an etcd's members are not checked", "ask etcdctl endpoint health --cluster"
            )
            yield clocks.check_server(client)
            yield from jobs.diagnose(url, timeout_s, tls)
            return
        if engine_of(client.endpoints).has("folder"):
            # Its node may have just started. A read waits for its election.
            with suppress(RaftstateError):  # the findings below say more
                client.get(LAST_KEY)
        try:
            answers = ask(client, lambda: time.time_ns() // 1_000_000)
        except NoLeaderError as error:
            if must_run:
                yield judge_service([])
                yield failed("cluster", error.message, "start its nodes, or name their client ports")
            else:
                advice = "start them, or give --url. Only `raftstate check` finds damage in a stopped node"
                yield note("cluster", "no node answers", advice)
            return
        values = [_check_values(client)] if engine_of(client.endpoints).has("folder") else []
        backup = _check_backup(client)
        reads = client._run(check_reads(client._async, answers.nodes, timeout_s))
    yield from judge(answers)
    yield reads
    yield from values
    yield backup
    yield from all_of("access", access.diagnose(url, timeout_s, answers.nodes, tls))
    if any(node.role == "leader" for node in answers.nodes):
        yield from jobs.diagnose(url, timeout_s, tls)


def diagnose_database(url: StoreUrl, *, verifies: bool = False) -> list[Finding]:
    """Return findings about a PostgreSQL or a SQLite file. `verifies`: read all of such a file."""
    return postgres.diagnose(url.postgres) if url.postgres else sqlite.diagnose(url.sqlite, verifies=verifies)


async def check_reads(client: AsyncClient, nodes: Sequence[NodeStatus], timeout_s: float) -> Finding:
    """Make a linearizable read at each node that has answered. A status needs no other node, so it can look
    well while no read succeeds.
    """
    loop = asyncio.get_running_loop()
    via = max(node.via for node in nodes)

    async def read(node: NodeStatus) -> Finding:
        name = node.name
        began_s = loop.time()
        request = kv_pb2.GetRequest(key=LAST_KEY)
        try:
            if node.endpoint == via:  # any node may get this read
                name = f"through {via}"
                await client.get(LAST_KEY, timeout=timeout_s)
            else:
                await client._ask_once(node.endpoint, GET, request, began_s + timeout_s, write=False)
        except (PermissionDeniedError, UnauthenticatedError) as error:
            return note("reads", f"{name}: {error.message}", "ask as a user who may read that key")
        except RaftstateError as error:
            # A read waits for this node and its leader. Without a leader, it waits for an election.
            needed = [each for each in nodes if each is node or node.leader_id in (0, each.node_id)]
            advice = (
                progress.known_cause(needed)
                or "check the connections between the nodes, and their round trips (raftstate status --all)"
            )
            if error.field == FILES_FIELD:
                advice = MORE_FILES
            make_finding = warning if node.role == "learner" else failed  # it may still be joining
            return make_finding("reads", f"{name}: {error.message}", advice)
        return ok("reads", f"{name} in {(loop.time() - began_s) * 1_000:,.0f} ms")

    findings = await asyncio.gather(*(read(node) for node in nodes if not (node.error or node.via)))
    worst = max(findings, key=lambda finding: list(Verdict).index(finding.verdict))
    found = "; ".join(finding.found for finding in findings if finding.verdict is worst.verdict)
    return worst._replace(found=found)


def _check_values(client: Client) -> Finding:
    """Read all values of a folder, as a backup would. Its node may have run too briefly for its scrub."""
    try:
        return ok("checksums", f"{sum(1 for _ in client.scan()):,} keys and their values are whole")
    except (PermissionDeniedError, UnauthenticatedError) as error:
        return note("checksums", error.message, "ask as a user who may read all keys")
    except RaftstateError as error:
        return failed("checksums", error.message, "stop its programs, and run `raftstate check DIR`")


def _check_backup(client: Client) -> Finding:
    try:
        pair = client.get(LAST_KEY, consistency="local")
        notes = client.range(prefix=FAILED_PREFIX, consistency="local").kvs
        cluster_ids = {node.cluster_id for node in client.status()}
    except RaftstateError as error:
        return note("backup", f"not known: {error.message}", "see the other findings")
    return judge_backup(pair, notes, cluster_ids)


def judge_backup(pair: KeyValue | None, notes: Sequence[KeyValue], cluster_ids: Collection[int]) -> Finding:
    """Say how old the last backup is, and whether one has failed since.

    `pair`: the pair of `LAST_KEY`. `notes`: those below `FAILED_PREFIX`.
    """
    failures = []
    for each in notes:
        failure = decode(each.value, FailedBackup)
        if failure is not None and any(failure.counts(id, time.time_ns() // 1_000_000) for id in cluster_ids):
            failures.append((each.key, failure))
    if failures:
        return _report_failures(failures)
    last = None if pair is None else decode(pair.value, LastBackup)
    if last is None:
        return note(
            "backup",
            "none yet",
            "take one (raftstate backup), and have a service repeat it. If one runs, check its URL",
        )
    if last.cluster_id not in cluster_ids:
        return warning(
            "backup",
            f"none since this cluster was restored; {last.place} belongs to the one before it",
            "take one into a new location (raftstate backup), and have a service repeat it",
        )
    hours = (time.time() - last.time_ms / 1_000) / 3_600
    found = f"the last one ended {hours:.1f} hours ago, in {last.place}"
    if hours > HOURS_MAX:
        return warning("backup", found, "look into the log of the service that takes it")
    return ok("backup", found)


def _report_failures(failures: list[tuple[bytes, FailedBackup]]) -> Finding:
    """Describe the newest of some failures. Each comes with the key of its note."""
    key, newest = max(failures, key=lambda each: each[1].time_ms)
    found = f"the last one{f' into {newest.place}' if newest.place else ''} failed: {newest.why}"
    if len(failures) > 1:
        found += f" (backups into {len(failures)} locations have failed)"
    return warning(
        "backup",
        found,
        "do what the error says. This note ends with the next backup into that location, or after"
        f" {HOURS_MAX} hours. If you now use another location, delete the note"
        f" ({command('delete', key.decode(errors='replace'))})",
    )


def ask(client: Client, now_ms: Callable[[], int]) -> Look:
    """Ask all nodes. Raises `NoLeaderError` if none answers."""
    client.status()  # opens the connections, so that the next answers are fast
    asked = now_ms()
    nodes = client.status()
    return Look(nodes, asked, now_ms())


def judge(answers: Look) -> Iterator[Finding]:
    """Evaluate the nodes' answers."""
    nodes_up = [node for node in answers.nodes if not node.error]
    yield judge_service(answers.nodes)
    yield from _judge_members(answers.nodes, nodes_up)
    yield _judge_leader(nodes_up)
    yield _judge_versions(nodes_up)
    yield clocks.judge_nodes(nodes_up, answers.asked_ms, answers.answered_ms)
    if any(node.restricted for node in nodes_up):
        yield note("health", "withheld: this user lacks the right status", "ask as a user who has it")
        return
    yield from _judge_settings(nodes_up)
    yield from progress.judge_syncs(nodes_up)
    yield progress.judge_lag(nodes_up)
    yield _judge_alarms(nodes_up)
    yield _judge_digests(nodes_up)
    yield from _judge_disks(nodes_up)
    yield contention.judge(nodes_up)
    with_limits = [node for node in nodes_up if node.clients_max]
    if with_limits:
        yield judge_clients(with_limits)


def judge_service(nodes: Sequence[NodeStatus]) -> Finding:
    """Say whether the cluster serves, in the words of `status`. The other findings say what to do."""
    serves, sentence = summary(nodes)
    return Finding(SERVICE, {True: Verdict.OK, None: Verdict.NOTE, False: Verdict.FAILED}[serves], sentence)


def _names(nodes: Sequence[NodeStatus]) -> str:
    return ", ".join(node.name for node in nodes)


def _judge_members(nodes: Sequence[NodeStatus], nodes_up: Sequence[NodeStatus]) -> Iterator[Finding]:
    members = max(nodes_up, key=lambda node: node.applied_index).members
    voters = [member for member in members if not member.learner]
    answered = {node.node_id for node in nodes_up}
    heard = heard_by(max(nodes_up, key=lambda node: (node.term, node.role == "leader"))) - answered
    missing = [member for member in members if member.id not in answered | heard]
    found = f"{len(members)} members ({len(voters)} voters), {len(answered)} answer"
    if heard:
        found += f", and the leader hears {len(heard)} more"
    without_missing = (len(voters) - 1) // 2 - sum(not member.learner for member in missing)
    names = ", ".join(f"{member.name} ({member.client_address})" for member in missing)
    hung = [node for node in nodes_up if node.disk == "hung" and node.role != "learner"]
    spare = spare_voters(nodes_up)
    more = f"{found}; {spare.count} more may fail"
    if without_missing < 0:
        advice = "; ".join(filter(None, [f"start {names}", recovery_advice(nodes)]))
        if any(node.endpoint != own_address(node) for node in nodes_up):
            advice = f"check that at the nodes' own addresses. Then {advice}"
        yield failed("members", f"{found}; that is no majority", advice)
    elif without_missing < len(hung):
        advice = f"start {names}, or " if missing else ""
        found += "; without the hung disks, that is no majority"
        yield failed("members", found, f"{advice}repair the disk of {_names(hung)}")
    elif missing:
        advice = f"start {names}, or have it replaced (raftstate member replace)"
        make_finding = warning if spare.count or without_missing > len(hung) else failed
        yield make_finding("members", more, advice)
    elif spare.down:
        yield warning("members", f"{more}: {spare.reasons}", _WAIT_TO_STOP)
    elif spare.obstacle and len(voters) > 2:
        yield note("members", f"{found}; {spare.obstacle}", _WAIT_TO_STOP)
    elif len(voters) == 1:
        advice = (
            "one voter survives no failure: add two (raftstate member add). "
            "An embedded store needs a server first (raftstate serve --data DIR)"
        )
        yield note("members", found if len(members) > 1 else "1 member, which answers", advice)
    elif len(voters) % 2 == 0:
        yield warning("members", found, "an even number of voters survives no more failures than one less")
    else:
        yield ok("members", f"{found}; {spare.count} may fail")
    silent = [node.endpoint for node in nodes if node.error]
    if silent and not missing:
        advice = "name the members' client ports, and take removed nodes out of the URL"
        yield warning("endpoints", f"no answer from {', '.join(silent)}", advice)


def _judge_leader(nodes_up: Sequence[NodeStatus]) -> Finding:
    newest_term = max((node.term for node in nodes_up), default=0)
    leaders = [node for node in nodes_up if node.role == "leader" and node.term == newest_term]
    if len(leaders) == 1:
        not_following = [node for node in nodes_up if node.leader_id != leaders[0].node_id]
        found = f"{leaders[0].name} leads term {newest_term}"
        if not_following:
            advice = "check the connections between the nodes"
            verb = "does" if len(not_following) == 1 else "do"
            return warning("leader", f"{found}; {_names(not_following)} {verb} not follow it", advice)
        return ok("leader", found)
    advice = "a majority of voters must run and reach each other"
    cause = progress.known_cause(node for node in nodes_up if progress.disk_text(node))
    if cause:
        advice = f"a majority of voters must run and write their votes: {cause}"
    return failed("leader", f"no node leads term {newest_term}", advice)


def _judge_alarms(nodes_up: Sequence[NodeStatus]) -> Finding:
    details = [f"{node.name}: {alarm}" for node in nodes_up for alarm in node.alarms]
    return failed("alarms", "; ".join(details), "each says what to do") if details else ok("alarms", "none")


_BEFORE_THE_FLOOR = re.compile(r"0\.[0-7]\.")
_AFTER_THE_FLOOR = re.compile(r"(?!0\.[0-8]\.)\d")
"""Nodes of 0.8.0 work with both kinds, but these don't work with each other."""


def _judge_versions(nodes_up: Sequence[NodeStatus]) -> Finding:
    versions = {node.version for node in nodes_up}
    machine = {node.machine_version for node in nodes_up}
    found = f"raftstate {', '.join(sorted(versions))}; machine {', '.join(map(str, sorted(machine)))}"
    if any(map(_BEFORE_THE_FLOOR.match, versions)) and any(map(_AFTER_THE_FLOOR.match, versions)):
        advice = "upgrade all nodes to 0.8.0 first, or stop all nodes and upgrade them together"
        return failed("node versions", found, f"nodes after 0.8.0 refuse those before it: {advice}")
    if len(versions) > 1:
        return warning("node versions", found, "finish the upgrade: new rules wait for all nodes")
    return ok("node versions", found)


def _judge_settings(nodes_up: Sequence[NodeStatus]) -> Iterator[Finding]:
    for setting in ("election_timeout_ms", "heartbeat_ms"):
        values = {node.name: getattr(node, setting) for node in nodes_up if getattr(node, setting)}
        if len(set(values.values())) > 1:
            found = ", ".join(f"{name} {value}" for name, value in sorted(values.items()))
            advice = "give all nodes the same value under [cluster], and restart one at a time"
            yield warning(setting, f"the nodes differ: {found}", advice)
    unprotected = [node for node in nodes_up if node.begins_alone and len(node.members) > 1]
    if unprotected:
        yield warning(
            "require_data",
            f"a lost disk could make {_names(unprotected)} begin a second cluster",
            "name all members in its settings, or start it with --require-data and its directory below the"
            " mount point",
        )


def _judge_digests(nodes_up: Sequence[NodeStatus]) -> Finding:
    by_index: dict[int, dict[int, list[str]]] = {}
    for node in nodes_up:
        by_index.setdefault(node.applied_index, {}).setdefault(node.digest, []).append(node.name)
    for index, digests in by_index.items():
        if len(digests) > 1:
            sides = " against ".join(", ".join(names) for names in digests.values())
            return failed(
                "digests",
                f"states differ at index {index}: {sides}",
                "take the minority out of service and replace it",
            )
    compared = max(sum(map(len, digests.values())) for digests in by_index.values())
    if len(nodes_up) > 1 and compared == 1:
        return note("digests", "no two nodes were at the same index", "try again when less is written")
    return ok("digests", f"{compared} of {len(nodes_up)} nodes were at the same index, and agree")


def _judge_disks(nodes_up: Sequence[NodeStatus]) -> Iterator[Finding]:
    full = [
        f"{node.name}'s {what} {size / limit:.0%} of {limit / 1e9:,.1f} GB"
        for node in nodes_up
        for what, size, limit in (
            ("log", node.log_bytes, node.log_map_bytes),
            ("state", node.state_bytes - node.state_free_bytes, node.quota_bytes or node.state_map_bytes),
        )
        if limit and size > MAP_SHARE_MAX * limit
    ]
    if full:
        yield warning(
            "file sizes",
            "; ".join(full),
            "delete and compact, or raise log_map_bytes, or quota_bytes and state_map_bytes",
        )
    else:
        yield ok("file sizes", f"below {MAP_SHARE_MAX:.0%} of what they can be")
    old = [node for node in nodes_up if node.checkpoint_age_ms > CHECKPOINT_AGE_MS_MAX]
    if old:
        details = ", ".join(f"{node.name} {node.checkpoint_age_ms / 1_000:.0f} s" for node in old)
        yield warning(
            "checkpoints", f"the last one is old: {details}", "the disk takes long to sync: look at it"
        )
    else:
        yield ok("checkpoints", "recent")


# ---- room for more clients


def judge_clients(nodes: Sequence[NodeStatus]) -> Finding:
    """Evaluate the nodes that are nearest to their limits. All must report them."""
    crowded = [node for node in nodes if node.clients > FILES_SHARE_MAX * node.clients_max]
    shown = crowded or [max(nodes, key=lambda node: node.clients / node.clients_max)]
    counts = ", ".join(f"{node.name} has {node.clients:,} of {node.clients_max:,}" for node in shown)
    by_memory = max(nodes, key=lambda node: node.client_memory_used_bytes / node.client_memory_bytes)
    found = (
        f"{counts}; at {by_memory.name} they hold"
        f" {by_memory.client_memory_used_bytes >> 20:,} of {by_memory.client_memory_bytes >> 20:,} MiB"
    )
    refusals = [
        f"{node.client_memory_refusals:,} at {node.name}" for node in nodes if node.client_memory_refusals
    ]
    if refusals:
        found += f"; calls or batches refused for lack of memory since the start: {', '.join(refusals)}"
    if crowded:
        return warning("clients", found, MORE_FILES)
    if by_memory.client_memory_used_bytes > MEMORY_SHARE_MAX * by_memory.client_memory_bytes:
        return warning("clients", found, MORE_MEMORY)
    if refusals:
        return note("clients", found, f"if that goes on, make fewer large calls at once, or {MORE_MEMORY}")
    return ok("clients", found)
