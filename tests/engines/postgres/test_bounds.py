"""What a client takes from the server has limits: waits, snapshots and statements."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
from contextlib import closing
from typing import Any

import pytest

import raftstate
from raftstate.engines.postgres import joining, stalls, statements, watches
from tests.engines.postgres.operating import assuming_app, fill
from tests.support.postgres_server import ON_POSTGRES, PostgresServer, needs_pgbouncer
from tests.support.waiting import until

psycopg = pytest.importorskip("psycopg")
pytestmark = ON_POSTGRES


async def test_the_server_ends_each_calls_wait_for_a_lock(
    postgres: PostgresServer, schema: str, store: raftstate.AsyncClient
) -> None:
    def call(sql: str) -> None:
        with pytest.raises(psycopg.errors.LockNotAvailable):
            postgres.sql(sql)

    await store.put("a", b"")
    calls = [f"select {schema}.{name}('{{}}')" for name in ("read", "changes", "times", "status", "session")]
    with psycopg.connect(postgres.database_url) as admin:
        admin.execute(f"lock table {schema}.log, {schema}.meta")
        async with asyncio.timeout(60):
            await asyncio.gather(
                *(asyncio.to_thread(call, sql) for sql in (f"call {schema}.write('{{}}')", *calls))
            )
        with (
            psycopg.connect(postgres.database_url) as new,
            pytest.raises(statements.StatementError, match="lock timeout"),
        ):
            statements.select(new, f"table {schema}.meta", 60)


def test_a_statement_after_the_login_has_a_time_limit(postgres: PostgresServer) -> None:
    with closing(psycopg.connect(postgres.database_url)) as connection:
        with pytest.raises(statements.StatementError, match="no answer within"):
            statements.select(connection, "select pg_sleep(60)", 0.1)
        postgres.sql("select pg_terminate_backend(%s)", connection.info.backend_pid)


@pytest.mark.parametrize("assumes_role", [False, True])
def test_a_paused_listener_loses_its_backend_and_no_event(
    postgres: PostgresServer, url: str, schema: str, assumes_role: bool
) -> None:
    def is_blocked() -> bool:
        return bool(postgres.sql(blocked, admin=True))

    url = assuming_app(postgres, url) if assumes_role else url
    blocked = f"select from pg_stat_activity where wait_event = 'ClientWrite' and query ~ '{schema}'"
    flood = f"select pg_notify(channel, lpad(n||'',7000,'0')) from {schema}.meta, generate_series(1, 300) n"

    async def listen(writer: raftstate.Client) -> None:
        async with raftstate.connect_async(url, timeout=60) as store, store.watch("a") as watch:
            # These calls block the listener's event loop.
            until(lambda: postgres.sql(flood) and is_blocked(), "the listener's socket is full")
            until(lambda: writer.put("a", b"") and not is_blocked(), "its backend has ended")
            assert (await watch.next(60)).kv.version == 1

    with raftstate.connect(url, timeout=60) as writer:
        asyncio.run(listen(writer))


_PAUSED_WATCHER = """
import os, signal, raftstate
from raftstate.engines.postgres.connection import Connection

def send_and_pause(connection, statement, *arguments, send=Connection._send):
    send(connection, statement, *arguments)
    if b"changes" in statement and b'"since":null' not in arguments[0]:
        Connection._send = send
        os.kill(os.getpid(), signal.SIGSTOP)

Connection._send = send_and_pause
with raftstate.connect(input(), timeout=60) as store, store.watch("large", start_revision=1) as watch:
    print(len(watch.next(120).value))
"""


def test_a_watcher_that_is_paused_during_a_reply_on_a_unix_socket_loses_its_backend_and_no_event(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(stalls, "PAUSED_S", 1)
    blocked = "select from pg_stat_activity where wait_event = 'ClientWrite' and backend_xmin is not null"
    command = [sys.executable, "-c", _PAUSED_WATCHER]
    with (
        PostgresServer(unix_socket_directories=".") as server,
        raftstate.connect(server.database_url, timeout=60) as writer,
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as watcher,
    ):
        try:
            writer.put("large", os.urandom(1_000_000))
            url = f"postgresql://app:{server.password}@/app?host={server.folder}/data&port={server.port}"
            print(url, file=watcher.stdin, flush=True)
            os.waitpid(watcher.pid, os.WUNTRACED)
            until(lambda: server.sql(blocked), "the watcher's socket is full")
            until(lambda: writer.put("a", b"") and not server.sql(blocked), "its backend has ended")
            watcher.send_signal(signal.SIGCONT)
            assert watcher.communicate(timeout=120)[0] == "1000000\n"
        finally:
            watcher.kill()


@needs_pgbouncer
async def test_an_idle_watch_behind_pgbouncer_polls_less_and_less(
    postgres: PostgresServer, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watches, "IDLE_POLL_S", 0.1)
    with postgres.pgbouncer() as port:
        pooled = url.replace(f":{postgres.port}/", f":{port}/")
        async with raftstate.connect_async(pooled, timeout=60) as store, store.watch("a") as watch:
            streams = store._connected().transport._watching
            await asyncio.to_thread(until, lambda: [s._wait_s for s in set(streams)] == [0.1], "it is slow")
            await store.put("a", b"1")
            assert (await watch.next(60)).value == b"1"


def with_timeout(postgres: PostgresServer, statements: str, timeout_ms: int = 1) -> None:
    """Run PL/pgSQL that sees a statement_timeout. One that is set within a statement does not apply to it."""
    postgres.sql(f"do $$ begin set local statement_timeout = {timeout_ms}; {statements}; end $$")


@pytest.fixture
async def half_ended(postgres: PostgresServer, schema: str, store: raftstate.AsyncClient) -> None:
    """Lease 7 had 25 keys, and revision 3 has deleted ten of them."""
    await store.lease(600, id=7).grant()
    fill(postgres, schema, 25, lease=7)
    with_timeout(postgres, f"perform {schema}.end_lease(7, 3); insert into {schema}.confirmed values (3)")
    assert postgres.sql(f"select count(*) from {schema}.keys") == [(15,)]


@pytest.mark.usefixtures("half_ended")
async def test_a_read_finishes_a_lease_that_ends_in_parts(store: raftstate.AsyncClient) -> None:
    assert ((await store.range()).count, await store.leases()) == (0, [])


@pytest.mark.usefixtures("half_ended")
async def test_a_read_does_not_show_the_state_before_an_unconfirmed_last_part(
    postgres: PostgresServer, schema: str, store: raftstate.AsyncClient
) -> None:
    postgres.sql(f"select {schema}.end_lease(7, 4)")
    assert (await store.range()).count == 0


@pytest.mark.usefixtures("half_ended")
async def test_an_applications_commit_cannot_rely_on_a_key_of_a_lease_that_is_ending(
    postgres: PostgresServer, schema: str, store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def use(t: Any) -> None:
        await t.put("owner", (await t.range(prefix="many/")).kvs[0].key)
        await t.get((await t.get("owner")).value)

    monkeypatch.setattr(joining, "_UPKEEP_S", 0.01)
    async with await psycopg.AsyncConnection.connect(postgres.database_url) as app:
        await app.execute(f"select pg_advisory_xact_lock('{schema}.log'::regclass::int, 0)")  # stops upkeep
        await store.together(use, connection=app)
        with pytest.raises(psycopg.errors.SerializationFailure):
            await app.commit()


async def test_no_write_sees_a_lease_that_is_revoked_in_parts(
    postgres: PostgresServer, url: str, schema: str
) -> None:
    async with raftstate.connect_async(f"{url}&options=-cstatement_timeout=2s", timeout=60) as store:
        lease = store.lease(600, id=7)
        await lease.grant()
        fill(postgres, schema, 45_000, lease=7)
        assert await lease.revoke() == 45_000
        assert (await store.delete("many/", prefix=True)).deleted == 0
        await store.lease(600, id=7).grant()


async def test_many_leases_and_commands_share_the_statement_timeout(
    postgres: PostgresServer, schema: str, store: raftstate.AsyncClient
) -> None:
    await asyncio.gather(*(store.lease(600, id=id).grant() for id in range(1, 201)))
    revokes = [{"serial": id, "success": [{"kind": "lease_revoke", "lease": id}]} for id in range(1, 101)]
    message = json.dumps({"seen": {"revision": 0}, "session": 1, "floor": 1, "commands": revokes})
    apply = f"perform {schema}.apply(jsonb_populate_record(null::{schema}.write_request, '{message}'))"
    postgres.sql(f"insert into {schema}.sessions (id) values (1)")
    postgres.sql(f"update {schema}.leases set due = now() where id > 100")
    with_timeout(postgres, apply)
    left = postgres.sql(f"select count(*) from {schema}.leases group by id > 100")
    assert [0 < count < 100 for (count,) in left] == [True, True]


@pytest.mark.parametrize(("count", "size"), [(5_000, 0), (12, 8 << 20)])
async def test_a_sweep_stops_within_a_large_revision_and_later_ones_finish_it(
    postgres: PostgresServer, schema: str, store: raftstate.AsyncClient, count: int, size: int
) -> None:
    await store.get("a")
    fill(postgres, schema, count)
    postgres.sql(f"update {schema}.log set value = repeat('x', {size})::bytea where id >> 24 = 2")
    # No transaction has as many puts as `fill` makes, so the sweeps begin behind them.
    await store.put("a", b"")
    revision = (await store.put("a", b"")).revision
    postgres.sql(f"update {schema}.meta set compacted = {revision}, swept = {revision}")
    postgres.sql(f"delete from {schema}.log where id >> 24 = 1")  # as the skipped sweep would have
    await store.delete("many/", prefix=True)
    await store.put("a", b"")
    postgres.sql(f"update {schema}.log set at = at - interval '2 hours'")
    puts = f"select count(*) from {schema}.log where version > 0 and key <> 'a'"
    for _ in range(20):
        [(before,)] = postgres.sql(puts)
        postgres.sql(f"select {schema}.sweep(2000)")
        assert before - postgres.sql(puts)[0][0] < count / 2
    assert postgres.sql(f"select key from {schema}.log") == [(b"a",)]


@pytest.mark.parametrize("lock", ["update {}.meta set retention = '1 min'", "lock {}.meta in share mode"])
async def test_writes_go_on_while_a_lock_on_meta_stops_the_sweep(
    postgres: PostgresServer, schema: str, store: raftstate.AsyncClient, lock: str
) -> None:
    await store.put("a", b"")
    postgres.sql(f"update {schema}.meta set swept_at = swept_at - interval '1 hour'")
    with psycopg.connect(postgres.database_url) as operator:
        operator.execute(lock.format(schema))
        assert (await store.put("a", b"", timeout=20)).revision == 3


async def test_a_large_lease_ends_in_one_revision_and_the_next_one_in_another_statement(
    postgres: PostgresServer, schema: str, store: raftstate.AsyncClient
) -> None:
    for id in (7, 8):
        await store.lease(600, id=id).grant()
    fill(postgres, schema, 5_000, lease=7)
    postgres.sql(f"update {schema}.leases set due = due - interval '1 hour'")
    postgres.sql(f"""call {schema}.write('{{"seen": {{"revision": 0}}}}')""")
    assert postgres.sql(f"select id from {schema}.leases") == [(8,)]
    deleted = postgres.sql(f"select key from {schema}.log where id >> 24 = 3 order by id")
    assert deleted == sorted((b"many/%d" % number,) for number in range(5_000))
