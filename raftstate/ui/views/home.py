"""Home: what needs a person, and how the cluster is. The findings are those of `raftstate doctor`."""

from __future__ import annotations

import asyncio
from datetime import datetime

import msgspec

from raftstate._util.threads import to_thread
from raftstate.admin.doctor import access, cluster
from raftstate.admin.doctor.finding import Finding, Verdict, failed, note, warning
from raftstate.admin.follower_lag import follower_lags_ms
from raftstate.client import NodeStatus
from raftstate.client.connection.engine import POSTGRES, engine_of
from raftstate.errors import ConfigError, RaftstateError, UnimplementedError
from raftstate.models.base.filters import time_of
from raftstate.protocol import backup_note, wrapped_keys
from raftstate.protocol.sealed import NO_KEYS
from raftstate.ui.live import cached_read
from raftstate.ui.logins import Visitor
from raftstate.ui.spans import span_of
from raftstate.ui.status_poller import Sample
from raftstate.ui.views import queues
from raftstate.ui.views.attention import Attention, attention
from raftstate.ui.views.lists import Page
from raftstate.ui.views.queues import Queue

_CONTENTS_EVERY_S = 5.0
_CONTENTS_S_MAX = 1.5
"""Home must say at once that there is no leader, so it does not wait for one."""
_WORST_FIRST = (Verdict.FAILED, Verdict.WARNING, Verdict.NOTE, Verdict.OK)


class Node(msgspec.Struct, frozen=True):
    """A member. `role` is "unreachable" if it does not answer. Numbers are null if they are not known.

    `visibility_lag_ms`: a follower's lag, the time from a write's acknowledgement until it shows the write;
    the highest of the last 5 s. `lag`: the committed entries that it has not applied yet. `disk`: "ok",
    "slow" or "hung".
    """

    name: str
    address: str
    role: str
    version: str | None = None
    lag: int | None = None
    used_bytes: int | None = None
    free_bytes: int | None = None
    visibility_lag_ms: float | None = None
    disk: str | None = None


class Check(msgspec.Struct, frozen=True):
    """What a check has found. `advice`: what to do."""

    check: str
    verdict: Verdict
    found: str
    advice: str


class User(msgspec.Struct, frozen=True):
    """A user. `rights` are those of all its roles."""

    name: str
    roles: list[str]
    rights: list[str]


class Contents(msgspec.Struct, frozen=True):
    """The figures that are stored in the cluster. Each is null if the visitor may not read it.

    `backup`: the check of backups. `backup_at`: when the last one ended. `attention`: the work that needs
    a person.
    """

    queues: Page[Queue] | None = None
    backup: Check | None = None
    backup_at: datetime | None = None
    users: list[User] | None = None
    attention: Attention | None = None


class Home(msgspec.Struct, frozen=True):
    """The cluster at a glance.

    `verdict`: the worst of `checks`, which come worst first; they are about the cluster, not its work.
    `samples`: the last ten minutes, since this server has been looking. `is_open`: null if no node has said,
    and for a database. `rights`: those of the visitor.
    """

    verdict: Verdict
    checks: list[Check]
    nodes: list[Node]
    keys: int | None
    samples: list[Sample]
    is_open: bool | None
    rights: list[str]
    contents: Contents


async def home(visitor: Visitor) -> Home:
    """Show the work that needs a person, the nodes, what is wrong with them, the load, backups, and users."""
    poller = visitor.poller
    contents = Contents()
    findings = _findings(visitor)
    current = [] if poller.error else poller.nodes
    if visitor.database is not None:
        findings += await cached_read(visitor, _database_findings, _CONTENTS_EVERY_S)
    if not any(each.check in ("cluster", "leader") and each.verdict is Verdict.FAILED for each in findings):
        try:
            async with asyncio.timeout(_CONTENTS_S_MAX):
                contents = await cached_read(visitor, _contents, _CONTENTS_EVERY_S)
        except ConfigError as error:
            findings.append(failed("keys", error.message, "then start the server again (raftstate ui)"))
        except (RaftstateError, TimeoutError) as error:
            why = error.message if isinstance(error, RaftstateError) else "no answer in time"
            findings.append(
                warning("reads", f"jobs and backups are not known: {why}", "see the other checks")
            )
    if contents.queues and contents.queues.damaged:
        findings.append(
            warning("queues", "some can't be read, and are not counted", "the tab Jobs names them")
        )
    checks = [*(Check(*each) for each in findings), contents.backup]
    worst_first = sorted(filter(None, checks), key=lambda each: _WORST_FIRST.index(each.verdict))
    return Home(
        verdict=worst_first[0].verdict,
        checks=worst_first,
        nodes=_nodes(poller.nodes, current),
        keys=max((node.keys for node in current if not node.restricted), default=None),
        samples=list(poller.samples),
        is_open=not visitor.user if poller.nodes and visitor.database is None else None,
        rights=[str(right) for right in visitor.rights or ()],
        contents=contents,
    )


def _findings(visitor: Visitor) -> list[Finding]:
    poller = visitor.poller
    if isinstance(poller.error, UnimplementedError):
        return [note("cluster", "the store is an etcd", "etcdctl shows how its nodes are")]
    if visitor.database is not None:
        return [failed("cluster", poller.error.message, "see the other checks")] if poller.error else []
    if poller.error is not None:
        advice = "start its nodes (raftstate dev), or name their client ports (raftstate ui --url)"
        return [cluster.judge_service([]), failed("cluster", poller.error.message, advice)]
    assert poller.look is not None
    findings = list(cluster.judge(poller.look))
    if engine_of(visitor.client.endpoints).has("users"):
        addresses = {member.client_address for node in poller.nodes for member in node.members}
        findings.append(access.judge_users(not visitor.user, addresses, visitor.has_tls))
    return findings


async def _database_findings(visitor: Visitor) -> list[Finding]:
    assert visitor.database is not None
    try:
        async with asyncio.timeout(_CONTENTS_S_MAX):
            return await to_thread(cluster.diagnose_database, visitor.database)
    except (RaftstateError, TimeoutError) as error:
        why = error.message if isinstance(error, RaftstateError) else "no answer in time"
        check = "postgres" if visitor.database.postgres else "sqlite"
        return [
            warning(check, f"its health is not known: {why}", "ask it again (raftstate doctor --url URL)")
        ]


def _nodes(known: list[NodeStatus], current: list[NodeStatus]) -> list[Node]:
    """Return all members. `known`: the last answers. `current`: the same, unless they are old."""
    members = max(known, key=lambda node: node.applied_index).members if known else ()
    commit = max((node.commit_index for node in current), default=0)
    by_id = {node.node_id: node for node in current}
    lags_ms = follower_lags_ms(current)
    nodes = []
    for member in members:
        node = by_id.get(member.id)
        if node is None:
            nodes.append(Node(member.name, member.client_address, "unreachable"))
            continue
        free_bytes = None if engine_of([node.endpoint]) is POSTGRES else node.disk_free_bytes
        used_bytes = node.log_bytes + node.state_bytes
        numbers = (
            commit - node.applied_index,
            used_bytes,
            free_bytes,
            lags_ms.get(member.id),
            node.disk or None,
        )
        role = "learner" if member.learner else node.role
        nodes.append(
            Node(member.name, node.endpoint, role, node.version, *(() if node.restricted else numbers))
        )
    return nodes


async def _contents(visitor: Visitor) -> Contents:
    client = visitor.client
    mark = wrapped_keys.REQUIRED
    if client.encryption is None and visitor.readable(span_of(mark)) and await client.get(mark):
        raise ConfigError(f"this store is encrypted, and this server has no keys; {NO_KEYS}")
    (listed, needed), (backup, backup_at), users = await asyncio.gather(
        _queues_and_attention(visitor), _backup(visitor), _users(visitor)
    )
    return Contents(listed, backup, backup_at, users, needed)


async def _queues_and_attention(visitor: Visitor) -> tuple[Page[Queue] | None, Attention]:
    listed = await queues.queues(visitor) if visitor.readable(queues.KEYS) else None
    return listed, await attention(visitor, listed.items if listed else [])


async def _backup(visitor: Visitor) -> tuple[Check | None, datetime | None]:
    keys = span_of(backup_note.PREFIX)
    ids = {node.cluster_id for node in visitor.poller.nodes}
    if visitor.readable(keys) != [keys] or not ids:
        return None, None
    pair = await visitor.client.get(backup_note.LAST_KEY)
    failures = await visitor.client.range(prefix=backup_note.FAILED_PREFIX)
    last = backup_note.decode(pair.value, backup_note.LastBackup) if pair else None
    ended_at = time_of(last.time_ms) if last and last.cluster_id in ids else None
    return Check(*cluster.judge_backup(pair, failures.kvs, ids)), ended_at


async def _users(visitor: Visitor) -> list[User] | None:
    if not any(right.action == "users" for right in visitor.rights or ()):
        return None
    listed = await visitor.client.users()
    return [
        User(
            user.name,
            list(user.roles),
            sorted({str(right) for role in user.roles for right in listed.roles.get(role, ())}),
        )
        for user in listed.users
    ]
