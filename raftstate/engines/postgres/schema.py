"""Makes a store's schema, and upgrades it."""

from __future__ import annotations

import re
from importlib.resources import files
from typing import Any

from raftstate.errors import ConfigError, FailedPreconditionError

UPGRADES: tuple[tuple[str, ...], ...] = (("tables", "reads", "commands", "writes", "joining"),)
"""The files of `sql/` that lead to each version, from 1 on.

To change tables, add a version with a new file. To change functions, edit their file, and name it again in a
new version. Clients of the version before may still be running, so their requests must keep working.
"""
_SERVER_VERSION_MIN = 140_000


def sql_of(name: str, schema: str) -> str:
    """Return a file of `sql/`, for a schema with this name."""
    text = files("raftstate.engines.postgres").joinpath("sql", f"{name}.sql").read_text("utf-8")
    return re.sub(r"\braftstate\.(?=[a-z])", f'"{schema}".', text)


def prepare(connection: Any, schema: str) -> None:
    """Bring a schema to the newest version, through a connection of psycopg.

    Any number of processes may do this at once. Raises `FailedPreconditionError` if the server is too old or
    the schema too new, `ConfigError` if it has other tables with our names, and the errors of psycopg.
    """
    from psycopg import errors

    if connection.info.server_version < _SERVER_VERSION_MIN:
        found = connection.info.server_version // 10_000
        raise FailedPreconditionError(f"raftstate needs PostgreSQL 14 or newer; this server has {found}")
    if version_of(connection, schema) == len(UPGRADES):
        return
    with connection.transaction():
        connection.execute("set transaction isolation level read committed")
        # Otherwise a process that stops here would keep all others from starting.
        connection.execute("set local idle_in_transaction_session_timeout = '10 s'")
        connection.execute("select pg_advisory_xact_lock(hashtextextended(%s, 0))", [f"raftstate {schema}"])
        # `create schema if not exists` would need the right to create one, even if it exists.
        if not connection.execute("select from pg_namespace where nspname = %s", [schema]).rowcount:
            connection.execute(f'create schema "{schema}"')
        try:
            for names in UPGRADES[version_of(connection, schema) :]:
                for name in names:
                    connection.execute(sql_of(name, schema))
        except (errors.DuplicateTable, errors.DuplicateObject, errors.DuplicateFunction) as error:
            raise ConfigError(
                f"the schema {schema} is in use for something else: {error.diag.message_primary}; give the"
                " store a schema of its own, with ?schema=NAME",
                field="url",
            ) from None
        connection.execute(f'update "{schema}".meta set version = {len(UPGRADES)}')


def version_of(connection: Any, schema: str) -> int:
    """Return the version of a schema; 0: it has no tables yet."""
    has_meta = (  # an application may have a table of that name, too
        "select from pg_attribute join pg_class c on c.oid = attrelid"
        " join pg_namespace n on n.oid = relnamespace"
        " where nspname = %s and relname = 'meta' and attname = 'swept_at'"
    )
    if not connection.execute(has_meta, [schema]).rowcount:
        return 0
    row = connection.execute(f'select version from "{schema}".meta').fetchone()
    if row is None:
        raise FailedPreconditionError(f"the schema {schema} has no data; is a restore still running?")
    if row[0] > len(UPGRADES):
        raise FailedPreconditionError(
            f"a newer release of raftstate has upgraded the schema {schema} to version {row[0]}, and this one"
            f" knows {len(UPGRADES)}; upgrade this program"
        )
    return int(row[0])
