"""Checks the PostgreSQL that holds a store: what its commits survive, and whether vacuum keeps up."""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from raftstate.admin.doctor.finding import Finding, failed, note, ok, warning
from raftstate.client.connection.errors import RpcFailure
from raftstate.client.connection.postgres_url import PostgresUrl
from raftstate.engines.postgres.database import Database, rights_advice
from raftstate.engines.postgres.schema import sql_of

SNAPSHOT_S_MAX = 300
SNAPSHOT_TRANSACTIONS_MAX = 500_000
"""For holders whose age in seconds this role may not see. A write takes three transactions."""
DEAD_ROWS_MIN = 1_000_000
"""A busy store makes this many between two runs of autovacuum."""
CONNECTIONS_PART_MAX = 0.8
_MAY_CREATE = (
    "select has_database_privilege(current_database(), 'create')"
    " or exists (select from pg_namespace where nspname = %s)"
)
"""Whether the schema is there, or can be made."""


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
    database = Database(url)
    import psycopg

    try:
        with database.connect(prepares=False) as connection:
            if not connection.execute(_MAY_CREATE, [url.schema]).fetchone()[0]:
                found = f"{url.endpoint} has no store, and this role may not make one"
                return [failed("postgres", found, rights_advice(url.schema))]
            [health] = connection.execute(sql_of("health", url.schema)).fetchone()
    except RpcFailure as failure:
        return [failed("postgres", str(failure), "start the server, or correct the URL")]
    except (psycopg.errors.InvalidSchemaName, psycopg.errors.UndefinedTable):
        return [note("postgres", f"{url.endpoint} has no store yet", "a program's first call makes it")]
    except psycopg.Error as error:
        return [failed("postgres", " ".join(str(error).split()), "connect as the role that owns the schema")]
    return list(judge(msgspec.json.decode(health, type=Health)))


def judge(health: Health) -> Iterator[Finding]:
    """Evaluate the server's figures."""
    yield _disk(health)
    yield _standby(health)
    yield _vacuum(health)
    yield _snapshots(health.oldest_snapshot)
    found = f"{health.connections} of {health.connections_max} are in use"
    if health.connections > CONNECTIONS_PART_MAX * health.connections_max:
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
