"""Crashes, promotions, old dumps and ended connections. Each test has servers of its own."""

from __future__ import annotations

import asyncio
import itertools
import random
import socket
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

import raftstate
from chaos.checker import Outcome, check_history
from chaos.history import Recorder
from raftstate import Delete, Put, where
from raftstate.admin.doctor import postgres as doctor
from raftstate.admin.doctor.finding import Verdict
from raftstate.client.connection.url import parse_url
from raftstate.engines.postgres import login
from tests.engines.postgres.operating import follow
from tests.support.commands import Run
from tests.support.postgres_server import ON_POSTGRES, PostgresServer
from tests.support.waiting import until

pytestmark = ON_POSTGRES
_WAITING = "select pid from pg_stat_activity where wait_event = 'SyncRep'"


@pytest.fixture
def server() -> Iterator[PostgresServer]:
    with PostgresServer() as server:
        yield server


def url_of(*servers: PostgresServer) -> str:
    hosts = ",".join(f"127.0.0.1:{server.port}" for server in servers)
    return f"postgresql://app:{servers[0].password}@{hosts}/app"


async def contents(store: raftstate.AsyncClient) -> dict[bytes, bytes]:
    return {row.key: row.value for row in (await store.range()).kvs}


async def test_nothing_is_shown_before_the_standby_has_it(server: PostgresServer) -> None:
    url = url_of(server) + "?options=-csynchronous_commit=off"
    async with (
        raftstate.connect_async(url, timeout=60) as writer,
        raftstate.connect_async(url, timeout=60) as reader,
    ):
        await writer.put_many([("a", b"old"), ("b", b"old")])
        async with reader.watch(prefix="") as watch:
            server.configure("synchronous_standby_names", "nobody")
            until(lambda: _commits_wait(server), "commits wait for the standby")
            txn = writer.txn().then(Put("a", b"new"), Delete("b"), Put("c", b"new"))
            writing = asyncio.create_task(txn.commit())
            # Whoever ends such a wait makes PostgreSQL show that commit. Then a crash does the same.
            for end in ("pg_terminate_backend", None):
                await asyncio.to_thread(until, lambda: server.sql(_WAITING), "the write waits")
                assert server.sql("select key from raftstate.keys order by 1") == [(b"a",), (b"c",)]
                assert await contents(reader) == {b"a": b"old", b"b": b"old"}
                if end:
                    server.sql(f"select {end}(pid, 60000) from ({_WAITING}) waiting")
            verdicts = {each.check: each.verdict for each in doctor.diagnose(parse_url(url).postgres)}
            assert verdicts["synchronous standby"] is Verdict.FAILED
            server.kill()
            server.start()
            for call in (reader.get("a", timeout=1), reader.leases(timeout=1), watch.next(0.1)):
                with pytest.raises((raftstate.DeadlineError, raftstate.NoLeaderError)):
                    await call
            assert not writing.done()
            server.configure("synchronous_standby_names", "")
            assert (await writing).revision == 4
            assert (await watch.next(60)).value == b"new"
        assert await contents(reader) == {b"a": b"new", b"c": b"new"}


@pytest.mark.parametrize("end", ["pg_cancel_backend", "pg_terminate_backend"])
async def test_an_applications_commit_that_stops_waiting_for_the_standby_is_not_shown(
    server: PostgresServer, end: str
) -> None:
    """psycopg cancels a commit when its task is cancelled, as at the timeout of a web request."""
    import psycopg

    async with (
        raftstate.connect_async(url_of(server), timeout=60) as store,
        await psycopg.AsyncConnection.connect(server.database_url) as app,
    ):
        await store.put("a", b"old")
        async with store.watch("a") as watch:
            await store.together(lambda t: t.put("a", b"new"), connection=app)
            server.configure("synchronous_standby_names", "nobody")
            until(lambda: _commits_wait(server), "commits wait for the standby")
            committing = asyncio.create_task(app.commit())
            await asyncio.to_thread(until, lambda: server.sql(_WAITING), "the commit waits")
            server.sql(f"select {end}(pid) from ({_WAITING}) waiting")
            await asyncio.gather(committing, return_exceptions=True)
            until(lambda: server.sql("select from raftstate.log where value = 'new'"), "the tables have it")
            with pytest.raises((raftstate.DeadlineError, raftstate.NoLeaderError)):
                await store.get("a", timeout=1)
            with pytest.raises(raftstate.DeadlineError):
                await watch.next(0.1)
            server.configure("synchronous_standby_names", "")
            assert (await watch.next(60)).value == (await store.get("a")).value == b"new"


async def test_a_commit_waits_for_the_standby_without_a_limit_but_not_for_another_commit(
    server: PostgresServer,
) -> None:
    import psycopg

    async with (
        raftstate.connect_async(url_of(server), timeout=60) as store,
        await psycopg.AsyncConnection.connect(server.database_url) as first,
        await psycopg.AsyncConnection.connect(server.database_url) as second,
    ):
        await store.put("a", b"old")
        await store.together(lambda t: t.put("a", b"first"), connection=first, timeout=0.5)
        await store.together(lambda t: t.put("a", b"second"), connection=second, timeout=1)
        server.configure("synchronous_standby_names", "nobody")
        until(lambda: _commits_wait(server), "commits wait for the standby")
        committing = asyncio.create_task(first.commit())
        await asyncio.to_thread(until, lambda: server.sql(_WAITING), "the commit waits")
        try:
            with pytest.raises(psycopg.errors.LockNotAvailable):
                await asyncio.wait_for(second.commit(), 20)
            assert not committing.done()
        finally:
            server.configure("synchronous_standby_names", "")
            await committing
        assert (await store.get("a")).value == b"first"


async def test_a_write_whose_wait_for_the_standby_is_cancelled_waits_again(server: PostgresServer) -> None:
    url = url_of(server) + "?options=-cclient_min_messages=error"
    async with raftstate.connect_async(url, timeout=60) as store:
        await store.put("a", b"old")
        server.configure("synchronous_standby_names", "nobody")
        until(lambda: _commits_wait(server), "commits wait for the standby")
        writing = asyncio.create_task(store.put("a", b"new"))
        await asyncio.to_thread(until, lambda: server.sql(_WAITING), "the write waits")
        [(began,)] = server.sql(_WAITING.replace("pid", "query_start"))
        server.sql(f"select pg_cancel_backend(pid) from ({_WAITING}) waiting")
        again = f"{_WAITING} and query_start > %s"
        await asyncio.to_thread(until, lambda: writing.done() or server.sql(again, began), "it goes on")
        assert not writing.done()
        server.configure("synchronous_standby_names", "")
        assert (await writing).revision == 3


def _commits_wait(server: PostgresServer) -> bool:
    """The checkpointer is the last to learn of the setting. A cancelled wait comes with a warning."""
    import psycopg

    with psycopg.connect(server.database_url, autocommit=True) as connection:
        notices: list[object] = []
        connection.add_notice_handler(notices.append)
        connection.execute("set statement_timeout = 300")
        connection.execute("do $$ begin create table probe (); drop table probe; commit; end $$")
        return bool(notices)


async def assert_all_say_lost(store: raftstate.AsyncClient, watch: raftstate.AsyncWatch) -> None:
    calls: list[Callable[[], Awaitable[object]]] = [
        lambda: watch.next(60),
        lambda: store.get("a"),
        lambda: store.range(),
        lambda: store.put("a", b""),
        store.leases,
        store.status,
        store.watch("b").__aenter__,
        lambda: asyncio.to_thread(asyncio.run, store.get("a")),  # on another event loop
    ]
    for call in calls:
        with pytest.raises(raftstate.WrongClusterError, match="has lost commits"):
            await call()


async def test_after_a_promotion_that_lost_commits_those_who_saw_them_are_told(
    server: PostgresServer,
) -> None:
    with PostgresServer(server) as standby:
        url = url_of(server, standby)
        saw, idle, unaware = (raftstate.connect_async(url, timeout=60) for _ in range(3))
        async with saw, idle, unaware:
            await unaware.put("a", b"kept")
            until(lambda: _has_revision(standby, 2), "the standby has the first write")
            standby.stop()
            await saw.put("a", b"lost")
            await idle.get("a")
            async with saw.watch("a") as watch:
                server.kill()
                standby.start()
                standby.promote()
                assert (await unaware.get("a")).value == b"kept"
                for _ in range(3):  # the new history has the same revision, and even that is deleted
                    await unaware.compact((await unaware.put("a", b"other")).revision)
                standby.sql("delete from raftstate.log where id < 5::int8 << 24")
                await assert_all_say_lost(saw, watch)
            with pytest.raises(raftstate.WrongClusterError, match="has lost commits"):
                await idle.put("a", b"")
            assert (await unaware.get("a")).value == b"other"


def _has_revision(standby: PostgresServer, revision: int) -> bool:
    has_tables = standby.sql("select from pg_tables where schemaname = 'raftstate'")
    return bool(has_tables and standby.sql("select from raftstate.log where id >> 24 = %s", revision))


async def test_after_an_old_dump_is_restored_those_who_saw_more_are_told(
    postgres: PostgresServer, url: str, schema: str, store: raftstate.AsyncClient
) -> None:
    await store.put("a", b"kept")
    postgres.run(
        "pg_dump", f"--dbname={postgres.database_url}", f"--schema={schema}", "-Fc", f"--file={schema}"
    )
    await store.put("a", b"lost")
    async with store.watch("a") as watch, raftstate.connect_async(url, timeout=60) as new:
        postgres.run(
            "pg_restore", f"--dbname={postgres.database_url}", "--clean", "--single-transaction", schema
        )
        assert (await new.put("a", b"other", prev_kv=True)).prev_kv.value == b"kept"
        await assert_all_say_lost(store, watch)


async def test_a_client_that_asks_for_it_goes_on_after_lost_commits(
    server: PostgresServer, caplog: pytest.LogCaptureFixture
) -> None:
    keys = raftstate.Keyring(lambda name: bytes(32), "k")
    with PostgresServer(server) as standby:
        url = url_of(server, standby) + "?lost_commits=reconnect"
        async with raftstate.connect_async(url, timeout=60, keys=keys) as store:
            queue = store.queue("q")
            async with queue.worker(_echo), store.watch("never") as watch:
                kept = await store.put("a", b"kept")
                until(lambda: _has_revision(standby, kept.revision), "the standby has the first write")
                standby.stop()
                for _ in range(20):
                    await store.put("a", b"lost", owner="ann")  # her key is lost, too
                server.kill()
                standby.start()
                standby.promote()
                assert (await store.get("a")).value == b"kept"
                with pytest.raises(raftstate.WrongClusterError, match="has lost commits"):
                    await watch.next(60)
                assert await (await queue.add("after", owner="ann")).result(timeout=60) == "after"
    assert "has lost commits" in caplog.text


async def _echo(job: raftstate.AsyncJob) -> object:
    return job.data


async def test_a_worker_outlasts_a_password_that_is_being_rotated(server: PostgresServer) -> None:
    async with raftstate.connect_async(url_of(server), timeout=60) as store, store.queue("q").worker(_echo):
        server.sql("alter role app password 'other'", admin=True)
        server.sql("select pg_terminate_backend(pid) from pg_stat_activity where usename = 'app'", admin=True)
        logged = (server.folder / "log").read_text
        await asyncio.to_thread(until, lambda: logged().count("authentication failed") > 5, "logins fail")
        server.sql(f"alter role app password '{server.password}'", admin=True)
        assert await (await store.queue("q").add("a")).result(timeout=60) == "a"


@pytest.mark.parametrize("refusal", ["alter role app nologin", "alter role app connection limit 0"])
async def test_refused_logins_are_not_repeated_in_a_storm(
    server: PostgresServer, monkeypatch: pytest.MonkeyPatch, refusal: str
) -> None:
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr(login, "time", clock)
    async with raftstate.connect_async(url_of(server), timeout=60) as store, store.watch("a") as watch:
        server.sql(refusal, admin=True)
        server.sql("select pg_terminate_backend(pid) from pg_stat_activity where usename = 'app'", admin=True)
        for call in (store.get("a", timeout=4), store.put("a", b"", timeout=4)):
            with pytest.raises(raftstate.NoLeaderError, match='role "app"'):
                await call
        assert (server.folder / "log").read_text().count('role "app"') <= 15
        server.sql("alter role app login connection limit -1", admin=True)
        clock.monotonic = lambda: 2.0
        await store.put("a", b"back")
        assert (await watch.next(60)).value == b"back"


def test_a_dead_first_host_is_tried_once(url: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = url.replace("@", f"@127.0.0.1:{silent.getsockname()[1]},") + "&connect_timeout=10"
        with raftstate.connect(url, timeout=60) as store, store.watch("a"):
            store.put("a", b"")
        silent.setblocking(False)
        silent.accept()[0].close()
        with pytest.raises(BlockingIOError):
            silent.accept()


def test_nobody_changes_a_logical_replica_before_the_switch(run: Run, server: PostgresServer) -> None:
    import psycopg

    with (
        PostgresServer(wal_level="logical") as publisher,
        raftstate.connect(url_of(publisher), timeout=60) as old,
        raftstate.connect(url_of(server), timeout=60) as new,
        psycopg.connect(publisher.admin_url, dbname="app", autocommit=True) as source,
        psycopg.connect(server.admin_url, dbname="app", autocommit=True) as target,
    ):
        old.put("a", b"first")
        server.run("pg_dump", f"--dbname={publisher.database_url}", "--schema-only", "-Fc", "--file=dump")
        server.run("pg_restore", f"--dbname={server.database_url}", "dump")
        source.execute("create publication move for all tables")
        address = publisher.admin_url.removesuffix("postgres") + "app"
        target.execute(f"create subscription move connection '{address}' publication move")
        copying = "select from pg_subscription_rel where srsubstate not in ('r', 's')"
        until(lambda: not server.sql(copying), "the tables are copied")
        assert b"is a logical replica" in run("doctor", "--url", url_of(server), "--json").out
        assert run("get", "--url", url_of(server), "--timeout", 60, "a").code == 1
        with pytest.raises((raftstate.NoLeaderError, raftstate.DeadlineError)):
            new.get("a", timeout=1)
        assert server.sql("table raftstate.past_epochs") == publisher.sql("table raftstate.past_epochs")
        old.put("a", b"last")
        until(lambda: _has_revision(server, 3), "the replica has the last write")
        target.execute("drop subscription move")
        assert new.put("a", b"", prev_kv=True).prev_kv.value == b"last"


async def test_a_crash_keeps_writes_and_renews_leases(server: PostgresServer) -> None:
    async with raftstate.connect_async(url_of(server), timeout=60) as store:
        await store.lease(600, id=1).grant()
        await store.put("a", b"", lease=1)
        server.sql("update raftstate.leases set due = now()")  # as after a long outage
        server.kill()
        server.start()
        assert (await store.get("a")).lease == 1


class Load:
    """Clients that write and read registers, and count by compare-and-swap, while one of them watches."""

    def __init__(self, url: str) -> None:
        self.stores = [raftstate.connect_async(url, timeout=200) for _ in range(3)]
        self.history = Recorder()
        self.revisions: list[int] = []
        self.is_over = False
        self._values = itertools.count(1)

    async def use_registers(self, process: int) -> None:
        store, draw = self.stores[process % 3], random.Random(process)
        while not self.is_over:
            key = f"register/{draw.randrange(3)}"
            if draw.random() < 0.5:
                operation = self.history.invoke(process, "read", key, None, time.monotonic_ns())
                row = await store.get(key)
                self.history.end(operation, "ok", time.monotonic_ns(), row and int(row.value))
            else:
                value = next(self._values)
                operation = self.history.invoke(process, "write", key, value, time.monotonic_ns())
                self.revisions.append((await store.put(key, b"%d" % value)).revision)
                self.history.end(operation, "ok", time.monotonic_ns())

    async def count(self, number: int) -> None:
        """A lost or doubled write would make the next compare fail."""
        key = f"counter/{number}"
        for version in itertools.takewhile(lambda _: not self.is_over, itertools.count()):
            done = (
                await self.stores[number]
                .txn()
                .when(where(key).version == version)
                .then(Put(key, b""))
                .commit()
            )
            assert done.succeeded
            self.revisions.append(done.revision)

    async def advance(self) -> None:
        wanted = len(self.revisions) + 30
        await asyncio.to_thread(until, lambda: len(self.revisions) >= wanted, "the load goes on")


@pytest.mark.timeout(1_800)
@pytest.mark.parametrize("kills", [3, pytest.param(21, marks=pytest.mark.prove)])
async def test_with_a_synchronous_standby_kills_lose_and_double_nothing(kills: int) -> None:
    """In turn: the primary is killed for good, all connections are ended, and the primary crashes."""
    with ExitStack() as servers:
        primary = servers.enter_context(PostgresServer())
        primary.configure("synchronous_standby_names", "*")
        standby = follow(primary, 0, servers)
        load = Load(url_of(primary, standby))
        async with load.stores[0], load.stores[1], load.stores[2], load.stores[0].watch(prefix="") as watch:
            async with asyncio.TaskGroup() as tasks:
                for work in (*map(load.use_registers, range(6)), *map(load.count, range(3))):
                    tasks.create_task(work)
                for number in range(kills):
                    await load.advance()
                    if number % 3 == 1:
                        assert await asyncio.to_thread(primary.end_connections)
                        continue
                    await asyncio.to_thread(primary.kill)
                    if number % 3 == 2:
                        await asyncio.to_thread(primary.start)
                        continue
                    await asyncio.to_thread(standby.promote)
                    primary, standby = (
                        standby,
                        await asyncio.to_thread(follow, standby, primary.port, servers),
                    )
                await load.advance()
                load.is_over = True
            watched = [(await watch.next(60)).kv.mod_revision for _ in load.revisions]
            newest = (await load.stores[0].range()).revision
    assert watched == sorted(load.revisions) == list(range(2, newest + 1))
    verdict = check_history(load.history.operations, "register")
    assert verdict.outcome is Outcome.VALID
    print(f"{kills} kills, {len(watched)} writes, {len(load.history.operations)} operations on registers")
