"""`together(connection=...)`: the store's writes commit with the application's own, or neither do."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, closing
from pathlib import Path
from typing import Any

import pytest

import raftstate
from tests.engines.postgres.operating import assuming_app
from tests.support.postgres_server import ON_POSTGRES, PostgresServer, needs_pgbouncer
from tests.support.waiting import until

psycopg = pytest.importorskip("psycopg")
pytestmark = ON_POSTGRES


@pytest.fixture(params=["plain", "encrypted"])
def client(request: pytest.FixtureRequest, url: str) -> Iterator[raftstate.Client]:
    keys = raftstate.Keyring(lambda name: bytes(32), "k") if request.param == "encrypted" else None
    with raftstate.connect(url, timeout=60, keys=keys) as client:
        client.get("a")
        yield client


@pytest.fixture
def app(postgres: PostgresServer) -> Iterator[Any]:
    with psycopg.connect(
        postgres.database_url, autocommit=True, row_factory=psycopg.rows.dict_row
    ) as connection:
        connection.execute("create temporary table orders (id int)")
        yield connection


def orders(app: Any) -> list[int]:
    return [row["id"] for row in app.execute("select id from orders")]


def say(text: str) -> Callable[[Any], Any]:
    return lambda t: t.conversation("c").append(text)


def said(client: raftstate.Client) -> list[object]:
    return [message.content for message in client.conversation("c").messages()]


def test_both_commit_or_neither(client: raftstate.Client, app: Any) -> None:
    with app.transaction():
        app.execute("insert into orders values (1)")
        job = client.together(lambda t: t.queue("mail").add("order 1"), connection=app)
        client.queue("mail").add("another")  # nobody waits for this transaction
        assert client.queue("mail").job(job.id) is None
    with app.transaction(force_rollback=True):
        app.execute("insert into orders values (2)")
        client.together(lambda t: t.queue("mail").add("order 2"), connection=app)
    assert (orders(app), sorted(job.data for job in client.queue("mail").jobs())) == (
        [1],
        ["another", "order 1"],
    )


def test_later_calls_see_earlier_ones_unless_a_savepoint_undid_them(
    client: raftstate.Client, app: Any
) -> None:
    for round in ("a", "b"):
        with app.transaction():
            client.together(say(f"{round}1"), connection=app)
            with app.transaction(force_rollback=True):
                client.together(say("undone"), connection=app)
            client.together(say(f"{round}2"), connection=app)
    assert said(client) == ["a1", "a2", "b1", "b2"]


@needs_pgbouncer
def test_a_new_client_needs_no_other_connection_than_the_applications(
    postgres: PostgresServer, url: str, client: raftstate.Client
) -> None:
    def order(t: Any) -> None:
        t.queue("mail").add("a")
        t.workflow("w").checkpoint({"step": 1})
        t.conversation("c").append("sync")

    async def order_async() -> None:
        async with (
            raftstate.connect_async(pooled, keys=keys) as store,
            await psycopg.AsyncConnection.connect(pooled.partition("?")[0]) as app,
        ):
            await app.execute("select 1")
            await store.together(say("async"), connection=app)

    keys = client._async.encryption and client._async.encryption.keyring
    with postgres.pgbouncer(pool_size=1) as port:
        pooled = url.replace(f":{postgres.port}/", f":{port}/")
        with raftstate.connect(pooled, keys=keys) as store, psycopg.connect(pooled.partition("?")[0]) as app:
            app.execute("select 1")
            store.together(order, connection=app)
        asyncio.run(order_async())
    assert (said(client), client.queue("mail").stats().waiting) == (["sync", "async"], 1)


@pytest.mark.parametrize("table", ["log", "meta"])
def test_reads_keep_no_lock_and_a_locked_table_leaves_the_transaction_usable(
    postgres: PostgresServer, schema: str, client: raftstate.Client, app: Any, table: str
) -> None:
    with app.transaction():
        client.together(say("a"), connection=app)
        with psycopg.connect(postgres.database_url) as admin:
            admin.execute(f"set lock_timeout = '20s'; lock table {schema}.{table}")
            with pytest.raises(raftstate.DeadlineError, match="locked a table"):
                client.together(say("b"), connection=app, timeout=0.1)
        assert app.execute("show lock_timeout").fetchone() == {"lock_timeout": "0"}
    assert said(client) == ["a"]


@pytest.mark.parametrize(
    ("lock", "setting"),
    [("pending", "0"), ("pending in share mode", "0"), ("log", "200")],
)
def test_a_wait_that_ends_at_either_timeout_leaves_the_transaction_usable(
    postgres: PostgresServer, schema: str, client: raftstate.Client, app: Any, lock: str, setting: str
) -> None:
    client.together(say("a"), connection=app)
    with app.transaction(), psycopg.connect(postgres.database_url) as admin:
        admin.execute(f"lock table {schema}.{lock}")
        app.execute(f"set local statement_timeout = {setting}")
        with pytest.raises(raftstate.DeadlineError):
            client.together(say("b"), connection=app, timeout=0.5)
        app.execute("insert into orders values (1)")
    assert (orders(app), said(client)) == ([1], ["a"])


@pytest.mark.parametrize("lock", ["{}.log", "{}.pending in share mode"])
@pytest.mark.parametrize("library", ["psycopg", "sqlalchemy"])
async def test_a_cancelled_call_leaves_the_transaction_usable(
    postgres: PostgresServer, schema: str, store: raftstate.AsyncClient, lock: str, library: str
) -> None:
    await store.put("a", b"")
    async with AsyncExitStack() as stack:
        if library == "psycopg":
            app = await stack.enter_async_context(
                await psycopg.AsyncConnection.connect(postgres.database_url)
            )
        else:
            sqlalchemy = pytest.importorskip("sqlalchemy.ext.asyncio")
            engine = sqlalchemy.create_async_engine(postgres.database_url.replace("ql:", "ql+psycopg:"))
            stack.push_async_callback(engine.dispose)
            app = await stack.enter_async_context(engine.connect())
        with psycopg.connect(postgres.database_url) as admin:
            admin.execute(f"lock table {lock.format(schema)}")
            call = asyncio.create_task(store.together(say("cancelled"), connection=app))
            waiting = f"select from pg_stat_activity where wait_event = 'relation' and query ~ '{schema}'"
            await asyncio.to_thread(until, lambda: postgres.sql(waiting), "the call waits")
            call.cancel()
            await asyncio.wait([call])
        await store.together(say("next"), connection=app)
        await app.commit()
    assert [message.content for message in await store.conversation("c").messages()] == ["next"]


@pytest.mark.parametrize(
    "lock",
    [
        "select pg_advisory_xact_lock('{}.log'::regclass::int, 0)",
        "lock table {}.meta",
        "lock table {}.keys in share mode",
    ],
)
def test_a_commit_waits_for_a_lock_until_the_calls_timeout(
    postgres: PostgresServer, schema: str, client: raftstate.Client, app: Any, lock: str
) -> None:
    client.put("a", b"")
    app.execute("begin; insert into orders values (1)")
    client.together(lambda t: t.put("b", b""), connection=app, timeout=0.5)
    with closing(psycopg.connect(postgres.database_url)) as admin:
        admin.execute("set idle_in_transaction_session_timeout = '20s'; set lock_timeout = '20s'")
        admin.execute(lock.format(schema))
        with pytest.raises(psycopg.errors.LockNotAvailable):
            app.execute("commit")
    assert app.execute("show lock_timeout").fetchone() == {"lock_timeout": "0"}
    assert (orders(app), client.get("b")) == ([], None)


def test_a_new_backend_plans_its_writes_before_it_takes_the_writers_lock(
    postgres: PostgresServer, schema: str, client: raftstate.Client
) -> None:
    plans = """
        select ident from pg_backend_memory_contexts
        where name = 'CachedPlan' and ident ~ '(from|into) "s[0-9a-f]+"[.](keys|log|meta)'
    """
    client.put("a", b"")
    with psycopg.connect(postgres.admin_url, dbname="app", options="-clock_timeout=100") as app:
        with psycopg.connect(postgres.database_url) as writer:
            client.together(say("a"), connection=app)
            writer.execute(f"select pg_advisory_xact_lock('{schema}.log'::regclass::int, 0)")
            with pytest.raises(psycopg.errors.LockNotAvailable):
                app.commit()
        before = set(app.execute(plans))
        app.execute("set lock_timeout = 0")
        client.together(say("a"), connection=app)
        app.commit()
        assert before >= set(app.execute(plans)) > set()


def test_a_commit_acts_as_the_role_that_called_together(
    postgres: PostgresServer, url: str, client: raftstate.Client
) -> None:
    with psycopg.connect(assuming_app(postgres, url).partition("?")[0]) as app:
        app.execute("set local role app")
        client.together(say("a"), connection=app)
        app.execute("reset role; set constraints all immediate")
        assert app.execute("select current_user = session_user").fetchone() == (True,)
    assert said(client) == ["a"]


def test_a_function_sees_no_key_of_a_lease_that_has_ended(
    postgres: PostgresServer, schema: str, client: raftstate.Client, app: Any
) -> None:
    client.lease(600, id=7).grant()
    client.put("a", b"", lease=7)
    postgres.sql(f"update {schema}.leases set due = now()")
    until(lambda: client.together(lambda t: t.get("a"), connection=app) is None, "the key is gone")


def test_a_new_client_refuses_a_connection_to_another_database(
    postgres: PostgresServer, url: str, schema: str, client: raftstate.Client, app: Any
) -> None:
    postgres.sql(f"create database {schema}")
    with (
        raftstate.connect(url.replace("/app?", f"/{schema}?"), timeout=60) as other,
        pytest.raises(raftstate.InvalidArgumentError, match="another database"),
    ):
        other.together(say("a"), connection=app)


def test_a_connection_to_a_database_without_the_store_is_refused(
    postgres: PostgresServer, client: raftstate.Client
) -> None:
    import psycopg

    client.put("a", b"")
    with (
        psycopg.connect(postgres.database_url.removesuffix("app") + "postgres") as elsewhere,
        pytest.raises(psycopg.errors.InvalidSchemaName, match="may lead to another database"),
    ):
        client.together(say("a"), connection=elsewhere)


def test_a_watch_begins_after_a_commit_and_gets_the_next_one(client: raftstate.Client, app: Any) -> None:
    client.together(lambda t: t.put("a", b"before"), connection=app)
    with client.watch("a") as watch:
        client.together(lambda t: t.put("a", b"after"), connection=app)
        assert watch.next(60).value == b"after"


async def test_calls_that_overlap_on_one_connection_do_not_overwrite_each_other(
    postgres: PostgresServer, store: raftstate.AsyncClient
) -> None:
    both = asyncio.Barrier(2)

    async def append(t: Any) -> None:
        await t.conversation("c").append("hello")
        await both.wait()

    async with await psycopg.AsyncConnection.connect(postgres.database_url) as app:
        calls = (store.together(append, connection=app) for _ in range(2))
        [refused] = filter(None, await asyncio.gather(*calls, return_exceptions=True))
        assert isinstance(refused, raftstate.FailedPreconditionError)
        await store.together(say("again"), connection=app)
    assert [message.content for message in await store.conversation("c").messages()] == ["hello", "again"]


def test_one_transaction_is_not_joined_through_two_objects(
    postgres: PostgresServer, client: raftstate.Client
) -> None:
    sqlalchemy = pytest.importorskip("sqlalchemy")
    address = postgres.database_url.replace("postgresql:", "postgresql+psycopg:")
    with sqlalchemy.create_engine(address, poolclass=sqlalchemy.NullPool).connect() as connection:
        inner = connection.connection.driver_connection
        client.together(say("earlier"), connection=inner)
        inner.commit()
        client.together(say("first"), connection=connection)
        with pytest.raises(raftstate.FailedPreconditionError, match="the same object"):
            client.together(say("second"), connection=inner)
        connection.commit()
    assert said(client) == ["earlier", "first"]


def test_a_session_that_turns_triggers_off_loses_nothing(
    postgres: PostgresServer, client: raftstate.Client
) -> None:
    with psycopg.connect(postgres.admin_url, dbname="app") as app:
        app.execute("set session_replication_role = replica")  # as loaders of fixtures do
        client.together(say("a"), connection=app)
    assert said(client) == ["a"]


def test_a_conflict_fails_the_applications_commit(client: raftstate.Client, app: Any) -> None:
    def order() -> None:
        with app.transaction():
            app.execute("insert into orders values (1)")
            client.together(say("mine"), connection=app)
            client.conversation("c").append("theirs")

    with pytest.raises(psycopg.errors.SerializationFailure, match="run the transaction again"):
        order()
    assert (orders(app), said(client)) == ([], ["theirs"])


def test_a_commit_that_waits_for_a_foreign_key_holds_up_no_writer(
    postgres: PostgresServer, url: str, schema: str
) -> None:
    async def run(store: raftstate.AsyncClient, app: Any, other: Any) -> None:
        await store.get("a")
        postgres.sql(
            f"create table {schema}.users (id int primary key); insert into {schema}.users values (1);"
            f"create table {schema}.orders (id int references {schema}.users initially deferred)"
        )
        await store.together(lambda t: t.put("a", b"joined"), connection=app)
        await app.execute(f"insert into {schema}.orders values (1)")
        await other.execute(f"select from {schema}.users for update")
        committing = asyncio.create_task(app.commit())
        waiting = "select from pg_stat_activity where wait_event = 'transactionid'"
        await asyncio.to_thread(until, lambda: postgres.sql(waiting), "the commit waits")
        await store.put("a", b"alone")
        await other.rollback()
        await committing
        assert (await store.get("a")).value == b"joined"

    async def main() -> None:
        connect = psycopg.AsyncConnection.connect
        async with (
            raftstate.connect_async(url, timeout=60) as store,
            await connect(postgres.database_url) as app,
            await connect(postgres.database_url) as other,
        ):
            await run(store, app, other)

    asyncio.run(main())


def test_what_cannot_be_joined_is_refused_at_once(url: str, app: Any, tmp_path: Path) -> None:
    with raftstate.connect(url, timeout=60) as client, raftstate.connect(f"embedded:{tmp_path}") as embedded:
        with pytest.raises(raftstate.InvalidArgumentError, match="only a store in PostgreSQL"):
            embedded.together(say("a"), connection=app)
        with pytest.raises(raftstate.InvalidArgumentError, match=r"got builtins\.str"):
            client.together(say("a"), connection="app")
        app.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
        with app.transaction(), pytest.raises(raftstate.FailedPreconditionError, match="READ COMMITTED"):
            client.together(say("a"), connection=app)


async def test_sqlalchemy_in_both_styles(
    postgres: PostgresServer, url: str, store: raftstate.AsyncClient
) -> None:
    pytest.importorskip("sqlalchemy")
    from sqlalchemy import NullPool, create_engine, orm
    from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

    address = postgres.database_url.replace("postgresql:", "postgresql+psycopg:")
    engine, async_engine = (
        make(address, poolclass=NullPool) for make in (create_engine, create_async_engine)
    )
    with raftstate.connect(url, timeout=60) as client:
        for begin in (engine.connect, lambda: orm.Session(engine)):
            for end in ("commit", "rollback"):
                with begin() as connection:
                    for _ in range(2):
                        client.together(say(end), connection=connection)
                    getattr(connection, end)()
        for begin in (async_engine.connect, lambda: AsyncSession(async_engine)):
            for end in ("commit", "rollback"):
                async with begin() as connection:
                    for _ in range(2):
                        await store.together(say(end), connection=connection)
                    await getattr(connection, end)()
        assert said(client) == ["commit"] * 8


DJANGO_TESTS = """
from django.db import connection, transaction
from django.test import TestCase, TransactionTestCase
from raftstate.integrations.django_client import client
from raftstate.integrations.django_queue import base
from raftstate.integrations.django_sessions import SessionStore
from raftstate import WrongClusterError

@base.task
def mail(number):
    return number

def enqueued():
    return sorted(job.data["args"][0] for job in client().queue("django:default").jobs())

class Rolled(TestCase):
    def test(self):
        mail.enqueue(9)

class Committed(TransactionTestCase):
    def test(self):
        self.assertIn("/test_app", client().endpoints[0])
        mail.enqueue(1)
        with transaction.atomic():
            results = mail.enqueue(2), mail.enqueue(3)
            self.assertEqual(enqueued(), [1])
        with self.assertRaises(KeyError), transaction.atomic():
            mail.enqueue(4)
            raise KeyError
        self.assertEqual(enqueued(), [1, 2, 3])
        self.assertEqual(mail.get_result(results[0].id).status, "READY")

    def test_lost_commits(self):
        SessionStore().create()
        with connection.cursor() as cursor:  # now the store lacks the epoch that the client has seen
            cursor.execute("update raftstate.meta set epoch = 1")
        self.assertRaises(WrongClusterError, SessionStore().create)
        with self.assertLogs("raftstate.client", "ERROR"):
            SessionStore().create()
"""


def test_djangos_tasks_commit_with_its_database(postgres: PostgresServer, tmp_path: Path) -> None:
    if pytest.importorskip("django").VERSION < (6, 0):
        pytest.importorskip("django_tasks")
    login = {"USER": "app", "PASSWORD": postgres.password, "HOST": "127.0.0.1", "PORT": postgres.port}
    settings = {
        "DATABASES": {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "app", **login}},
        "RAFTSTATE": {"DATABASE": "default", "TIMEOUT": 60},
        "TASKS": {"default": {"BACKEND": "raftstate.integrations.django_queue.RaftBackend"}},
    }
    (tmp_path / "shop.py").write_text("".join(f"{name} = {value!r}\n" for name, value in settings.items()))
    (tmp_path / "test_shop.py").write_text(DJANGO_TESTS)
    command = [sys.executable, "-m", "django", "test", "--settings=shop", "--noinput"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, env=os.environ, check=False)
    assert (done.returncode, "Ran 3 tests" in done.stderr) == (0, True), done.stderr


@pytest.mark.parametrize(("keys", "limit", "writes"), [(2, None, True), (2, 1, False), (1_100, None, True)])
def test_the_delete_of_a_listed_key_fails_the_commit(
    client: raftstate.Client, app: Any, keys: int, limit: int | None, writes: bool
) -> None:
    def resign(t: Any) -> None:
        t.range(prefix="admins/", limit=limit)
        if writes:
            t.delete("admins/0")

    def commit(deleted: str, **options: bool) -> None:
        client.put_many([(f"admins/{number}", b"") for number in range(keys)])
        with app.transaction():
            client.together(resign, connection=app, **options)
            client.delete(deleted)

    commit("admins/1", guard_lists=False)
    commit("another")
    with pytest.raises(psycopg.errors.SerializationFailure):
        commit("admins/1")
    assert client.get("admins/0") is not None


def test_joined_commits_alone_keep_up_with_their_history(
    postgres: PostgresServer, schema: str, url: str, app: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def commit(key_count: int) -> None:
        puts = [raftstate.Put(f"key {number}", b"") for number in range(key_count)]
        with raftstate.connect(url, timeout=60) as program, app.transaction():
            program.together(lambda t: t.txn().then(*puts).commit(), connection=app)

    monkeypatch.setattr("raftstate.engines.postgres.joining._UNCONFIRMED_MAX", 9)
    monkeypatch.setattr("raftstate.engines.postgres.joining._UPKEEP_S", 60)
    for _ in range(10):
        commit(500)  # together, these replace more rows than one sweep deletes
    postgres.sql(f"update {schema}.log set at = at - interval '2 hours'")
    postgres.sql(f"update {schema}.meta set swept_at = swept_at - interval '1 hour'")
    for _ in range(5):
        commit(1)
    assert postgres.sql(f"select count(*) from {schema}.log") == [(505,)]
