"""What an operator does on the server: loading rows, adding a standby or a role, and dumping."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial

from tests.support.postgres_server import PostgresServer
from tests.support.waiting import until


def fill(postgres: PostgresServer, schema: str, count: int, lease: int = 0) -> None:
    """Add keys below "many/" as revision 2 of a new store, much faster than puts would."""
    postgres.sql(
        f"with made as (insert into {schema}.keys select (2::int8 << 24) + n, 0, 2, 1, {lease},"
        f" ('many/' || n)::bytea from generate_series(0, {count - 1}) n returning *)"
        f" insert into {schema}.log select id, prev, created, version, lease, now(), key, '' from made;"
        f" update {schema}.leases set attached = {count}; insert into {schema}.confirmed values (2)"
    )


def follow(primary: PostgresServer, port: int, servers: ExitStack) -> PostgresServer:
    """Start a standby, and wait until the primary's commits wait for it."""
    standby = servers.enter_context(PostgresServer(primary, port))
    is_synchronous = "select from pg_stat_replication where sync_state = 'sync'"
    until(lambda: primary.sql(is_synchronous, admin=True), "the standby is synchronous")
    return standby


def dump(server: PostgresServer, schema: str) -> Callable[..., None]:
    """Dump a store. Return a function that runs `pg_restore` with some options."""
    database = f"--dbname={server.database_url}"
    server.run("pg_dump", database, f"--schema={schema}", "-Fc", f"--file={schema}")
    return partial(server.run, "pg_restore", database, "--exit-on-error", schema)


def assuming_app(postgres: PostgresServer, url: str) -> str:
    """Return a store's URL for a new role that has no rights until it assumes the role `app`."""
    name = url.rpartition("=")[2]
    postgres.sql(f"create role {name} login noinherit password '{postgres.password}' in role app", admin=True)
    return url.replace("//app:", f"//{name}:") + "&options=-crole=app"
