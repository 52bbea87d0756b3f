"""Clients during `pg_restore`. The tests run its steps by hand."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

import raftstate
from raftstate.admin.doctor import postgres as doctor
from raftstate.admin.doctor.finding import Verdict
from raftstate.client.connection.url import parse_url
from raftstate.engines.postgres import schema as schemas
from tests.engines.postgres.operating import dump
from tests.support.commands import Run
from tests.support.postgres_server import ON_POSTGRES, PostgresServer
from tests.support.waiting import until

psycopg = pytest.importorskip("psycopg")
pytestmark = ON_POSTGRES


def failures(url: str) -> dict[str, str]:
    findings = doctor.diagnose(parse_url(url).postgres)
    return {each.check: each.found for each in findings if each.verdict is Verdict.FAILED}


def until_refused(call: Callable[..., object], cause: str) -> None:
    """A short timeout may end before the client has learned the cause."""

    def names_cause() -> bool:
        with pytest.raises(
            (raftstate.NoLeaderError, raftstate.IndefiniteError, raftstate.DeadlineError)
        ) as raised:
            call(timeout=0.5)
        return cause in str(raised.value)

    until(names_cause)


@pytest.mark.parametrize("is_running", [False, True])
def test_a_half_restored_store_accepts_no_write(
    postgres: PostgresServer, url: str, schema: str, sync_store: raftstate.Client, is_running: bool
) -> None:
    def add(data: str) -> None:
        with psycopg.connect(postgres.database_url) as app:
            store.together(lambda t: t.queue("q").add(data), connection=app)

    with raftstate.connect(url, timeout=60) as store:
        (store if is_running else sync_store).put("a", b"")
        restore = dump(postgres, schema)
        postgres.sql(f"drop schema {schema} cascade")
        restore("--section=pre-data", "--section=data")
        tables = f"select (select count(*) from {schema}.log), (select count(*) from {schema}.sessions)"
        before = postgres.sql(tables)
        with pytest.raises(raftstate.NoLeaderError, match="half restored"):
            add("early")
        until_refused(partial(store.put, "b", b""), "half restored")
        assert "half restored" in failures(url)["postgres"]
        assert postgres.sql(tables) == before
        restore("--section=post-data")
        add("late")
        assert [job.data for job in store.queue("q").jobs()] == ["late"]
        assert failures(url) == {}


@pytest.mark.parametrize(
    "step",
    [
        "alter table {}.keys drop constraint keys_pkey",  # a parallel restore may add the triggers first
        "alter table {}.pending disable trigger user",
        "drop trigger run_pending on {}.pending",
        "drop table {}.meta",
    ],
)
def test_a_half_restored_schema_is_not_upgraded(
    postgres: PostgresServer, url: str, schema: str, step: str
) -> None:
    postgres.sql(schemas.script(schema))
    postgres.sql(f"drop function {schema}.store_version")  # now it passes for version 1
    postgres.sql(step.format(schema))
    with raftstate.connect(url) as store:
        until_refused(partial(store.put, "a", b""), "half restored")
    assert postgres.sql(schemas.has_version_sql(schema)) == [(0,)]


@pytest.mark.parametrize(
    "step", ["disable trigger run_pending", "enable trigger run_pending", "enable trigger run_pending_last"]
)
def test_no_call_joins_a_session_in_which_a_trigger_would_not_fire(
    postgres: PostgresServer, schema: str, sync_store: raftstate.Client, step: str
) -> None:
    sync_store.put("a", b"")
    postgres.sql(f"alter table {schema}.pending {step}")  # a plain `enable` undoes `enable always`
    with psycopg.connect(postgres.admin_url, dbname="app") as app:
        app.execute("set session_replication_role = replica")
        with pytest.raises(raftstate.NoLeaderError, match="enabled triggers"):
            sync_store.together(lambda t: pytest.fail("the function has run"), connection=app)


@pytest.mark.parametrize(
    "step", ["drop trigger run_pending_last on {}.pending", "alter table {}.pending disable trigger user"]
)
async def test_an_add_that_waits_behind_the_end_of_a_trigger_is_refused(
    postgres: PostgresServer, schema: str, store: raftstate.AsyncClient, step: str
) -> None:
    async def drop_and_add(t: raftstate.AsyncClient) -> None:
        await t.put("a", b"")
        await restore.execute(step.format(schema))
        is_dropped.set()

    await store.put("a", b"")
    is_dropped, connect = asyncio.Event(), psycopg.AsyncConnection.connect
    async with await connect(postgres.database_url) as app, await connect(postgres.database_url) as restore:
        adding = asyncio.create_task(store.together(drop_and_add, connection=app))
        await is_dropped.wait()
        waiting = f"select from pg_locks where not granted and pid = {app.info.backend_pid}"
        await asyncio.to_thread(until, lambda: postgres.sql(waiting))
        await restore.commit()
        with pytest.raises(raftstate.NoLeaderError, match="half restored"):
            await adding
    assert postgres.sql(f"table {schema}.pending") == []


def test_a_worker_that_reconnects_waits_for_the_database_the_schema_and_its_grants() -> None:
    with PostgresServer() as server:
        url = server.new_url()
        schema = url.rpartition("=")[2]
        server.sql(schemas.script(schema))
        url = url.replace("//app:", f"//{server.new_role(schema)}:") + "&lost_commits=reconnect"
        with raftstate.connect(url, timeout=60) as store, store.queue("q").worker(lambda job: job.data):
            restore, get = dump(server, schema), partial(store.get, "a")
            assert store.queue("q").add("lost").result(timeout=60) == "lost"
            server.sql("drop database app with (force)", admin=True)
            until_refused(get, 'database "app" does not exist')
            server.sql("create database app owner app", admin=True)
            until_refused(get, "waiting for a restore")
            restore("--no-acl")
            until_refused(get, "permission denied")
            restore("--clean")
            assert store.queue("q").add("after").result(timeout=60) == "after"


def test_a_client_whose_store_was_dropped_makes_no_new_one(
    postgres: PostgresServer, schema: str, sync_store: raftstate.Client
) -> None:
    sync_store.put("a", b"")
    postgres.sql(f"drop schema {schema} cascade")
    with pytest.raises(raftstate.WrongClusterError, match="store is gone"):
        sync_store.put("a", b"")
    assert postgres.sql("select from pg_namespace where nspname = %s", schema) == []


def test_doctor_names_stuck_rows_and_leaves_them(
    postgres: PostgresServer, url: str, schema: str, sync_store: raftstate.Client
) -> None:
    sync_store.put("a", b"")
    postgres.sql(
        f"alter table {schema}.pending disable trigger user;"
        f"insert into {schema}.pending values ('7', 0, false, '{{}}'), ('7', 1, false, '{{}}');"
        f"alter table {schema}.pending enable trigger user"
    )
    assert failures(url)["pending"].endswith("never applied: 2, of the transactions {7}")
    assert postgres.sql(f"select count(*) from {schema}.pending") == [(2,)]


def test_an_open_connection_writes_nothing_after_the_first_step_of_a_restore(
    postgres: PostgresServer, schema: str, sync_store: raftstate.Client
) -> None:
    sync_store.put("a", b"")
    postgres.sql(f"drop trigger run_pending_last on {schema}.pending")
    until_refused(partial(sync_store.put, "b", b""), "half restored")
    assert postgres.sql(f"select key from {schema}.keys") == [(b"a",)]


def test_a_backup_that_fails_during_a_restore_makes_no_store(
    run: Run,
    postgres: PostgresServer,
    url: str,
    schema: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def lose_store(*arguments: object, **options: object) -> None:
        postgres.sql(f"drop schema {schema} cascade")
        raise raftstate.WrongClusterError("this client's store is gone")

    postgres.sql(schemas.script(schema))
    monkeypatch.setattr("raftstate.cli.cluster.backup._run_backups", lose_store)
    assert run("backup", str(tmp_path / "backup"), "--url", url).code
    assert postgres.sql("select to_regnamespace(%s)", schema) == [(None,)]


def test_a_mirror_and_a_registration_recover_from_lost_commits():
    with (
        PostgresServer() as primary,
        raftstate.connect(f"{primary.new_url()}&lost_commits=reconnect", timeout=60) as store,
        store.register("s", b"starting", ttl=600) as registration,
        store.mirror("c/") as mirror,
        PostgresServer(primary) as standby,
    ):
        standby.stop()
        registration.update(b"ready")
        store.put_many([("c/lost", b"")] * 20)
        mirror.sync()
        seen = mirror.revision
        primary.kill()
        standby.port = primary.port
        standby.start()
        standby.promote()
        until(lambda: not mirror)
        assert mirror.wait_changed(seen) < seen
        store.put_many([("other", b"")] * 30)
        mirror.sync()
        assert mirror.wait_changed(seen, timeout=0) > seen
        store.put("c/new", b"")
        mirror.sync()
        assert mirror.snapshot() == {b"new": b""}
        until(lambda: store.get("s").value == b"ready")
        registration.close()  # before its server stops
