"""Databases, roles and networks that are set up in unusual ways."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

import raftstate
from raftstate.engines.postgres import stalls
from tests.engines.postgres.operating import assuming_app
from tests.support.line import Line
from tests.support.postgres_server import ON_POSTGRES, PostgresServer
from tests.support.waiting import until

pytestmark = ON_POSTGRES


@pytest.mark.parametrize("encoding", ["sql_ascii", "euc_tw"])
async def test_the_databases_encoding_does_not_matter(postgres: PostgresServer, encoding: str) -> None:
    postgres.sql(f"create database {encoding} encoding '{encoding}' template template0")
    url = postgres.database_url.removesuffix("app") + encoding
    async with raftstate.connect_async(url, timeout=60) as store, store.watch("é") as watch:
        await store.put("é", "ß".encode())
        assert (await watch.next(60)).value == "ß".encode()


@pytest.mark.parametrize("option", ["prepare_threshold=0", "row_factory=x", "sslmode=no-verify"])
async def test_an_option_that_libpq_does_not_know_is_refused(url: str, option: str) -> None:
    async with raftstate.connect_async(f"{url}&{option}", timeout=60) as store:
        with pytest.raises(raftstate.ConfigError, match=option.partition("=")[0]):
            await store.put("a", b"")


@pytest.mark.parametrize("assumes_role", [False, True])
async def test_a_write_leaves_a_connection_that_a_proxy_keeps_open_in_vain(
    postgres: PostgresServer, url: str, monkeypatch: pytest.MonkeyPatch, assumes_role: bool
) -> None:
    url = assuming_app(postgres, url) if assumes_role else url
    monkeypatch.setattr(stalls, "PATIENCE_S", 0.3)
    line = Line(postgres.port)
    async with (
        line.open() as address,
        raftstate.connect_async(url.replace(f"127.0.0.1:{postgres.port}", address), timeout=60) as store,
    ):
        await store.put("a", b"")
        line.cut()
        assert (await store.put("a", b"")).revision == 3


async def test_a_write_that_waits_in_the_server_keeps_its_connection(
    postgres: PostgresServer, url: str, schema: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    import psycopg

    monkeypatch.setattr(stalls, "PATIENCE_S", 0.3)
    waiting = f"select pid from pg_locks where classid = '{schema}.log'::regclass and not granted"
    async with raftstate.connect_async(url, timeout=60) as store:
        await store.put("a", b"")
        writers = f"""select pid from pg_stat_activity where starts_with(query, 'call "{schema}"')"""
        before = postgres.sql(writers)
        assert len(before) == 1
        with psycopg.connect(postgres.database_url) as holder:
            holder.execute(f"select pg_advisory_xact_lock('{schema}.log'::regclass::int, 0)")
            writing = asyncio.ensure_future(store.put("a", b""))
            await asyncio.to_thread(until, lambda: postgres.sql(waiting), "the write waits")
            await asyncio.sleep(1)
            assert postgres.sql(writers) == before
        assert (await writing).revision == 3


async def test_backslashes_may_be_escapes_in_the_roles_strings(url: str) -> None:
    async with raftstate.connect_async(
        f"{url}&options=-cstandard_conforming_strings=off", timeout=60
    ) as store:
        await store.put_many([("a", b""), ("b", b"")])
        old = (await store.range()).revision
        await store.put("c", b"")
        page = await store.range(revision=old, limit=1)
        assert ([row.key for row in page.kvs], page.more) == ([b"a"], True)


async def test_an_applications_own_table_is_not_taken_for_a_store(
    postgres: PostgresServer, url: str, schema: str
) -> None:
    postgres.sql(f"create schema {schema}; create table {schema}.meta as select 7 as version")
    async with raftstate.connect_async(url, timeout=60) as store:
        with pytest.raises(raftstate.ConfigError, match="a schema of its own"):
            await store.get("a")


async def test_a_role_that_may_not_be_assumed_is_refused(url: str) -> None:
    async with raftstate.connect_async(f"{url}&options=-crole=admin", timeout=20) as store:
        with pytest.raises(raftstate.PermissionDeniedError, match="set role"):
            await store.get("a")


async def test_an_assumed_superuser_makes_a_store(postgres: PostgresServer, url: str, schema: str) -> None:
    postgres.sql(f"create role {schema} login password '{postgres.password}' in role admin", admin=True)
    url = url.replace("//app:", f"//{schema}:") + "&options=-crole=admin"
    async with raftstate.connect_async(url, timeout=60) as store:
        assert (await store.put("a", b"")).revision == 2


async def test_a_warning_of_the_server_fails_no_write(
    postgres: PostgresServer, schema: str, store: raftstate.AsyncClient
) -> None:
    """Long before its transaction ids run out, PostgreSQL warns in every transaction that writes."""
    await store.put("a", b"")
    postgres.sql(f"""
        create function {schema}.warn() returns trigger language plpgsql as
        $$ begin raise warning 'the database must be vacuumed'; return null; end $$;
        create trigger warn after update on {schema}.sessions execute function {schema}.warn()
    """)
    assert (await store.put("a", b"", timeout=20)).revision == 3


async def test_a_write_outlasts_a_server_that_has_run_out_of_transaction_ids(
    postgres: PostgresServer, schema: str, store: raftstate.AsyncClient
) -> None:
    await store.put("a", b"")
    postgres.sql(f"""
        create sequence {schema}.attempts;
        create function {schema}.stop() returns trigger language plpgsql as $$ begin
            if nextval('{schema}.attempts') = 1 then raise program_limit_exceeded; end if;
            return null;
        end $$;
        create trigger stop after update on {schema}.sessions execute function {schema}.stop()
    """)
    assert (await store.put("a", b"")).revision == 3


async def test_a_full_queue_of_notifications_stops_no_write_and_no_watch(postgres: PostgresServer) -> None:
    import psycopg

    if not postgres.sql("select from pg_settings where name = 'max_notify_queue_pages'"):
        pytest.skip("before PostgreSQL 17, the queue always takes 8 GB")
    with PostgresServer(max_notify_queue_pages=64) as server, psycopg.connect(server.database_url) as stuck:
        stuck.execute("listen other")
        stuck.commit()
        stuck.execute("select")  # a listener reads nothing during a transaction
        with suppress(psycopg.errors.ProgramLimitExceeded):
            while True:
                server.sql("select pg_notify('other', repeat('x', 7000))")
        async with (
            raftstate.connect_async(server.database_url, timeout=20) as store,
            store.watch("a") as watch,
            await psycopg.AsyncConnection.connect(server.database_url) as joined,
        ):
            await store.put("a", b"plain")
            await store.together(lambda t: t.put("a", b"joined"), connection=joined)
            await joined.commit()
            assert [(await watch.next(60)).value for _ in range(2)] == [b"plain", b"joined"]
