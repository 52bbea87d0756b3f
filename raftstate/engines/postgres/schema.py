"""Makes a store's schema, upgrades it, and checks a role's rights on it.

Functions that take a connection block, and raise `StatementError`.
"""

from __future__ import annotations

import re
from importlib.resources import files
from typing import Any

from raftstate._util.logs import hiding_logger
from raftstate.engines.postgres.statements import LONG_ANSWER_S, StatementError, select
from raftstate.errors import ConfigError, FailedPreconditionError
from raftstate.migrations import postgres as migration

VERSION = migration.VERSION
HAS_CUTS = migration.FILES["cuts"]
"""The first version that has the table `cuts`."""
RAISES_REVISION = 5
"""The first version that knows the command `raise_revision`."""
_SERVER_VERSION_MIN = 140_000
_IN_USE = "55006"
"""The SQLSTATE object_in_use, after which clients try again."""
_DUPLICATES = ("42P07", "42710", "42723")
_TABLES = "meta,past_epochs,log,keys,confirmed,unconfirmed,leases,sessions,pending"

log = hiding_logger("raftstate.client")


def sql_of(name: str, schema: str) -> str:
    """Return a file of `sql/`, for a schema with this name."""
    return _in_schema(_read(name), schema)


def script(schema: str) -> str:
    """Return one statement that brings a schema to the newest version. Many processes may run it at once."""
    return _in_schema(migration.upgrade_sql(schema, _read), schema)


def _read(name: str) -> str:
    return files("raftstate.engines.postgres").joinpath("sql", f"{name}.sql").read_text("utf-8")


def _in_schema(sql: str, schema: str) -> str:
    return re.sub(r"\braftstate\.(?=[a-z])", f'"{schema}".', sql)


def prepare(connection: Any, schema: str) -> int:
    """Make a schema, or upgrade it if the role may. Return its version.

    Raises `FailedPreconditionError` if the server is too old or the schema too new, and `ConfigError` if it
    has other tables with our names.
    """
    if connection.info.server_version < _SERVER_VERSION_MIN:
        found = connection.info.server_version // 10_000
        raise FailedPreconditionError(f"raftstate needs PostgreSQL 14 or newer; this server has {found}")
    version = version_of(connection, schema)
    if version >= VERSION:
        return version
    try:
        select(connection, script(schema), LONG_ANSWER_S)
    except StatementError as error:
        if error.sqlstate in _DUPLICATES:
            raise ConfigError(
                f"the schema {schema} is in use for something else: {error.text}; give the store a schema of"
                " its own, with ?schema=NAME",
                field="url",
            ) from None
        if error.sqlstate != "42501" or not version:
            raise
        log.warning("this role may not upgrade the schema %s; %s", schema, upgrade_advice(schema))
        return version
    return VERSION


def upgrade_advice(schema: str) -> str:
    """Return what to do about an old schema."""
    return f"have its owner run the output of `raftstate schema --name {schema}`"


def has_version_sql(schema: str) -> str:
    """Return a query for the number of functions `store_version`. Version 1 has none. It needs no rights."""
    return (
        "select count(*) from pg_proc join pg_namespace n on n.oid = pronamespace"
        f" where nspname = '{schema}' and proname = 'store_version'"
    )


def version_of(connection: Any, schema: str) -> int:
    """Return the version of a schema; 0: it has no tables yet."""
    query = (  # an application may have a table `meta`, too
        f"select ({has_version_sql(schema)}) from pg_attribute join pg_class c on c.oid = attrelid"
        " join pg_namespace n on n.oid = relnamespace"
        f" where nspname = '{schema}' and relname = 'meta' and attname = 'swept_at'"
    )
    functions = select(connection, query)
    if not functions:
        return 0
    installed = f'"{schema}".store_version()' if int(functions) else "1"
    versions = select(connection, f"""select version || ' ' || {installed} from "{schema}".meta""")
    if not versions:
        raise StatementError(_IN_USE, f"the schema {schema} has no data; is a restore still running?")
    oldest_client, version = map(int, versions.split())
    if oldest_client > VERSION:
        raise FailedPreconditionError(
            f"a newer release of raftstate has upgraded the schema {schema} to version {version}, and this"
            f" one knows {VERSION}; upgrade this program"
        )
    return version


def missing_right(connection: Any, schema: str, version: int) -> str:
    """Return a right that the role lacks for writes; empty: none.

    A write has several transactions. If a later one were denied, it would fail and still be applied.
    """
    tables = f"{_TABLES},cuts" if version >= HAS_CUTS else _TABLES
    query = f"""
        select needed || ' on the table ' || name
        from unnest('{{{tables}}}'::text[]) name, unnest('{{SELECT,INSERT,UPDATE,DELETE}}'::text[]) needed
        where not has_table_privilege('"{schema}".' || name, needed)
        union all
        select 'EXECUTE on the routine ' || name
        from unnest('{{write,commit_synchronously,write_wal,wake_watches,sweep,revision_at}}'::text[]) name
        where not has_function_privilege(to_regproc('"{schema}".' || name), 'execute')
        union all
        select 'UPDATE on the sequence flush'
        where {version} = 1 and not has_sequence_privilege('"{schema}".flush', 'update')
    """
    return select(connection, query)


def is_logical_replica(connection: Any, schema: str) -> bool:
    """Return whether a subscription fills the store, and no program has begun to use it on this server."""
    query = f"""
        select 1 from "{schema}".meta, pg_subscription_rel
        where srrelid = '"{schema}".log'::regclass and signature <> "{schema}".server_signature()
    """
    return bool(select(connection, query))
