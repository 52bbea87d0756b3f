"""Making and upgrading the schema."""

from __future__ import annotations

import asyncio
import hashlib
import re

import pytest

import raftstate
from raftstate.engines.postgres import schema as schemas
from raftstate.migrations import postgres as migration
from tests.support.commands import Run
from tests.support.postgres_server import ON_POSTGRES, PostgresServer, marked

DIGESTS = {
    1: "9ee2fc3463f14890",
    2: "651b839c9cbb0f2b",
    3: "9978c22b688e2d41",
    4: "28c8fbf197787c48",
    5: "a8dc399591d1a5e8",
    6: "931429599215a3c8",
}
"""Of the SQL of each version, without comments."""


def test_changed_sql_is_a_new_version() -> None:
    """A database keeps its functions until an upgrade replaces them; see `migration.FILES`."""
    sql = re.sub(r"--.*|\s", "", schemas.script("s"))
    assert hashlib.sha256(sql.encode()).hexdigest()[:16] == DIGESTS[schemas.VERSION]


def test_the_sql_has_nothing_that_a_driver_takes_for_a_parameter() -> None:
    assert re.findall(r"(?<![:\w]):\w+|%", schemas.script("s")) == []


@marked(ON_POSTGRES)
def test_a_migration_runs_the_sql_through_sqlalchemy(postgres: PostgresServer, url: str, schema: str) -> None:
    sqlalchemy = pytest.importorskip("sqlalchemy")
    address = postgres.database_url.replace("postgresql:", "postgresql+psycopg:")
    with sqlalchemy.create_engine(address, poolclass=sqlalchemy.NullPool).begin() as connection:
        connection.execute(sqlalchemy.text(schemas.script(schema)))  # as Alembic's `op.execute` does
        connection.exec_driver_sql(schemas.script(schema))
    with raftstate.connect(url, timeout=60) as store:
        assert store.put("a", b"").revision == 2


@pytest.mark.gate
async def test_many_clients_start_at_once_on_an_empty_database(url: str) -> None:
    async def start(number: int) -> int:
        async with raftstate.connect_async(url, timeout=60) as store:
            return (await store.put(f"{number}", b"")).revision

    assert sorted(await asyncio.gather(*map(start, range(8)))) == list(range(2, 10))


@marked(ON_POSTGRES)
def test_a_role_needs_only_a_schema_of_its_own(postgres: PostgresServer) -> None:
    postgres.sql("create schema given authorization app", admin=True)  # in a database that it doesn't own
    with raftstate.connect(postgres.database_url.removesuffix("app") + "postgres?schema=given") as store:
        assert store.put("a", b"", timeout=60).revision == 2


@marked(ON_POSTGRES)
def test_an_upgrade_runs_once_and_keeps_data_and_running_clients(
    postgres: PostgresServer, url: str, schema: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    read, version = schemas._read, schemas.VERSION + 1
    with raftstate.connect(url, timeout=60) as running:
        running.put("a", b"old")
        with monkeypatch.context() as newer:
            newer.setattr(migration, "FILES", migration.FILES | {"more": version, "writes": version})
            newer.setattr(schemas, "VERSION", version)
            newer.setattr(migration, "VERSION", version)
            newer.setattr(migration, "OLDEST_CLIENT", version)
            more = f"alter table {schema}.meta add column more int default 7;"
            newer.setattr(schemas, "_read", lambda name: more if name == "more" else read(name))
            for _ in range(2):
                with raftstate.connect(url, timeout=60) as store:
                    assert store.get("a").value == b"old"
        assert postgres.sql(f"select version, more from {schema}.meta") == [(version, 7)]
        assert running.put("a", b"new").revision == 3
    with (
        raftstate.connect(url, timeout=60) as older,
        pytest.raises(raftstate.FailedPreconditionError, match="upgrade this program"),
    ):
        older.get("a")


@marked(ON_POSTGRES)
@pytest.mark.parametrize("has_schema", [False, True])
def test_a_member_of_the_owning_role_may_connect_first(
    postgres: PostgresServer, url: str, schema: str, has_schema: bool
) -> None:
    postgres.sql(f"create role {schema} login password '{postgres.password}' in role app", admin=True)
    if has_schema:
        postgres.sql(f"create schema {schema}")
    for revision, role in enumerate((schema, "app"), 2):
        with raftstate.connect(url.replace("//app:", f"//{role}:"), timeout=60) as store:
            assert store.put("a", b"").revision == revision


@marked(ON_POSTGRES)
def test_after_a_migration_the_usual_grants_are_enough_and_fewer_write_nothing(
    run: Run, postgres: PostgresServer, url: str, schema: str
) -> None:
    assert run("schema", "--name", "a'b").code == 2
    for _ in range(2):
        postgres.sql(run("schema", "--name", schema).out.decode())
    url = url.replace("//app:", f"//{postgres.new_role(schema)}:")
    with raftstate.connect(url, timeout=60) as store:
        store.put("a", b"1")
    postgres.sql(f"revoke insert on {schema}.confirmed from {schema}")
    with raftstate.connect(url, timeout=60) as store:
        with pytest.raises(raftstate.PermissionDeniedError, match="lacks INSERT on the table confirmed"):
            store.put("b", b"")
        assert store.get("a").value == b"1"
    assert postgres.sql(f"select key from {schema}.keys") == [(b"a",)]


@marked(ON_POSTGRES)
@pytest.mark.parametrize("joins", [False, True])
def test_a_client_notices_that_the_owner_has_upgraded_the_schema(
    postgres: PostgresServer, url: str, schema: str, joins: bool
) -> None:
    import psycopg

    postgres.sql(schemas.script(schema))
    postgres.sql(f"drop function {schema}.store_version")  # now it passes for version 1
    url = url.replace("//app:", f"//{postgres.new_role(schema)}:")
    with raftstate.connect(url, timeout=60) as store:
        with pytest.raises(raftstate.PermissionDeniedError, match="the sequence flush"):
            store.put("a", b"")
        postgres.sql(schemas.script(schema))
        if joins:
            with psycopg.connect(url.partition("?")[0]) as app:
                store.together(lambda t: t.put("a", b""), connection=app)
        else:
            store.put("a", b"")
        assert (store.get("a").version, store._async._transport.database.version) == (1, schemas.VERSION)
