"""Checks the PostgreSQL that holds a store: what its commits survive, and whether vacuum keeps up."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from typing import Any

import msgspec

from raftstate.admin.doctor.finding import Finding, failed, note, ok, warning
from raftstate.client.connection.errors import RpcFailure
from raftstate.client.connection.postgres_url import PostgresUrl
from raftstate.engines.postgres import restores, schema
from raftstate.engines.postgres.database import REPLICA_ADVICE, Database, rights_advice
from raftstate.engines.postgres.statements import LONG_ANSWER_S, StatementError, select

SNAPSHOT_S_MAX = 300
SNAPSHOT_TRANSACTIONS_MAX = 500_000
"""For holders whose age in seconds this role may not see. A write takes three transactions."""
DEAD_ROWS_MIN = 1_000_000
"""A busy store makes this many between two runs of autovacuum."""
CONNECTIONS_SHARE_MAX = 0.8
_MAY_CREATE = (
    "select 1 where has_database_privilege(current_database(), 'create')"
    " or exists (select from pg_namespace where nspname = '{}')"
)
"""Whether the schema is there, or can be made."""
_MAY_READ_PENDING = """select 1 where has_table_privilege('"{}".pending', 'select')"""
_STUCK = """
    select count(*) || ', of the transactions ' || (array_agg(distinct transaction_id::text))[:10]::text
    from "{}".pending having count(*) > 0
"""
"""A commit deletes its own rows, so nobody else should ever see one."""


class Snapshot(msgspec.Struct):
    """The oldest snapshot, and its age."""

    holder: str
    transactions: int
    seconds: int | None


class Health(msgspec.Struct):
    """The result of `sql/health.sql`."""

    is_synced: bool
    full_page_writes: bool
    standby_names: str
    standbys: int
    synchronous_standbys: int
    autovacuum: bool
    live_rows: int
    dead_rows: int
    oldest_snapshot: Snapshot | None
    connections: int
    connections_max: int
    retention_s: int


def diagnose(url: PostgresUrl) -> list[Finding]:
    """Return findings about a store's server. This blocks, and changes nothing.

    Raises a `RaftstateError` if the server refuses the connection.
    """
    try:
        with closing(Database(url).connect()) as connection:
            return list(_findings(connection, url))
    except RpcFailure as failure:
        return [failed("postgres", str(failure), "start the server, or correct the URL")]
    except StatementError as error:
        is_denied = error.sqlstate == "42501"
        advice = rights_advice(url.schema) if is_denied else "see pg_locks and the server's log"
        return [failed("postgres", error.text, advice)]


def _findings(connection: Any, url: PostgresUrl) -> Iterator[Finding]:
    """If the first finding is "postgres", no client can read the store."""
    name = url.schema
    where = url.endpoint
    if not select(connection, _MAY_CREATE.format(name), LONG_ANSWER_S):
        yield failed("postgres", f"{where} has no store, and this role may not make one", rights_advice(name))
        return
    if int(select(connection, restores.sentinel_sql(name), LONG_ANSWER_S)) == restores.HALF_RESTORED:
        advice = "let the restore finish. If it has failed, drop the database, and restore it anew"
        yield failed("postgres", f"{where}: {restores.REFUSAL}", advice)
        return
    version = schema.version_of(connection, name)
    if not version:
        yield note("postgres", f"{where} has no store yet", "a program's first call makes it")
        return
    if schema.is_logical_replica(connection, name):
        yield note("postgres", f"{where} is a logical replica", REPLICA_ADVICE)
    health = select(connection, schema.sql_of("health", name), LONG_ANSWER_S)
    yield from judge(msgspec.json.decode(health, type=Health))
    may_read = select(connection, _MAY_READ_PENDING.format(name), LONG_ANSWER_S)
    stuck = select(connection, _STUCK.format(name), LONG_ANSWER_S) if may_read else ""
    if stuck:
        advice = f"read them with `table {name}.pending`, add the missing jobs again, and delete the rows"
        yield failed("pending", f"rows of together() were committed, but never applied: {stuck}", advice)
    if version < schema.VERSION:
        yield warning("schema", f"it has version {version} of {schema.VERSION}", schema.upgrade_advice(name))
    if right := schema.missing_right(connection, name, version):
        yield note("rights", f"this role can't write: it lacks {right}", rights_advice(name))


def judge(health: Health) -> Iterator[Finding]:
    """Evaluate the server's figures."""
    yield _disk(health)
    yield _standby(health)
    yield _vacuum(health)
    yield _snapshots(health.oldest_snapshot)
    found = f"{health.connections} of {health.connections_max} are in use"
    if health.connections > CONNECTIONS_SHARE_MAX * health.connections_max:
        yield warning("connections", found, "each client takes up to three; use PgBouncer, or allow more")
    else:
        yield ok("connections", found)
    yield ok("history", f"kept for {health.retention_s:,} s")


def _disk(health: Health) -> Finding:
    if not health.is_synced:
        advice = "turn it on, unless your provider makes commits durable in another way"
        return failed("durability", "fsync is off, so a power cut can destroy the store", advice)
    if not health.full_page_writes:
        return warning("durability", "full_page_writes is off", "turn it on, unless pages can't be torn")
    return ok("durability", "each commit is synced")


def _standby(health: Health) -> Finding:
    check = "synchronous standby"
    if health.standby_names and not health.synchronous_standbys:
        found = f"none of {health.standby_names} is connected, so all writes wait"
        return failed(check, found, "start a standby, or change synchronous_standby_names")
    if health.standby_names:
        return ok(check, f"commits wait for {health.standby_names}")
    if health.standbys:
        found = "commits wait for no standby, so promoting one can lose acknowledged writes"
        return warning(check, found, "set synchronous_standby_names, unless these are only read replicas")
    return note(
        check,
        "none, so the store depends on one server's disk",
        "add one, unless your provider replicates the disk",
    )


def _vacuum(health: Health) -> Finding:
    if not health.autovacuum:
        return failed("vacuum", "autovacuum is off, so the tables grow for ever", "turn it on")
    found = f"{health.dead_rows:,} dead rows, {health.live_rows:,} live ones"
    if health.dead_rows > max(DEAD_ROWS_MIN, health.live_rows):
        return warning("vacuum", found, "end old snapshots, or raise autovacuum_vacuum_cost_limit")
    return ok("vacuum", found)


def _snapshots(oldest: Snapshot | None) -> Finding:
    if oldest is None or (
        (oldest.seconds or 0) <= SNAPSHOT_S_MAX and oldest.transactions <= SNAPSHOT_TRANSACTIONS_MAX
    ):
        return ok("old snapshots", "none")
    age = f"{oldest.transactions:,} transactions" + (f" and {oldest.seconds:,} s" if oldest.seconds else "")
    return warning(
        "old snapshots",
        f"{oldest.holder} holds one that is {age} old",
        "end it: until then vacuum frees nothing, and the store gets slower",
    )
