"""What the comparison with etcd can't see: limits, leases' ends, erasing, sweeps, poolers and forks."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest

import raftstate
from raftstate import Delete, Get, Keyring, Put, Range, where
from raftstate.engines.postgres import watches
from raftstate.engines.postgres.connection import Connection
from tests.engines.postgres.operating import fill
from tests.support.postgres_server import ON_POSTGRES, PostgresServer, needs_pgbouncer
from tests.support.waiting import until

pytestmark = ON_POSTGRES


async def test_a_command_over_a_limit_is_refused_whole_and_its_batch_goes_on(
    postgres: PostgresServer, schema: str, store: raftstate.AsyncClient
) -> None:
    lease = store.lease(600, id=7)
    await lease.grant()
    fill(postgres, schema, 100_000, lease=7)
    await store.put("many/more", b"")
    await store.put_many((f"large/{number}", bytes(5 << 20)) for number in range(2))
    outcomes = await asyncio.gather(
        store.put("before", b""),
        store.put("leased", b"", lease=7),
        store.delete("many/", prefix=True),
        store.txn().then(Put("half", b""), Range(prefix="many/")).commit(),
        store.txn().then(Put("half", b""), Range(prefix="large/")).commit(),
        store.delete("large/", prefix=True, prev_kv=True),
        store.range(prefix="many/", sort="version", limit=1),
        store.put("many/1", b"", lease=7),
        return_exceptions=True,
    )
    refused = [raftstate.ResourceExhaustedError] * 6
    assert list(map(type, outcomes)) == [raftstate.PutResult, *refused, raftstate.PutResult]
    assert [await store.get(key) for key in ("leased", "half")] == [None, None]
    page = await store.range(prefix="large/", limit=2)
    assert (len(page.kvs), page.more, page.count) == (1, True, 2)
    assert [len(row.value) for row in await asyncio.gather(*(store.get(f"large/{n}") for n in (0, 1)))] == [
        5 << 20
    ] * 2
    assert (await store.range(limit=1)).count == 100_004


async def test_a_write_whose_answer_is_lost_runs_once(
    store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    await store.put("a", b"old")
    call, losses = Connection.call, [1, 2]

    async def lose(self: Connection, routine: str, *arguments: Any) -> Any:
        reply = await call(self, routine, *arguments)
        if routine == "write" and losses:
            losses.pop()
            raise self._database.unavailable("the connection broke")
        return reply

    monkeypatch.setattr(Connection, "call", lose)
    done = (
        await store.txn()
        .when(where("a").version == 1)
        .then(Put("a", b"new", prev_kv=True), Get("a"))
        .commit()
    )
    assert (losses, done.succeeded, done[0].prev_kv.value, done[1].value) == ([], True, b"old", b"new")
    assert (await store.get("a")).version == 2


async def test_a_client_whose_session_has_ended_opens_another(
    postgres: PostgresServer, schema: str, store: raftstate.AsyncClient
) -> None:
    await store.put("a", b"")
    postgres.sql(f"delete from {schema}.sessions")
    assert (await store.put("a", b"")).revision == 3


async def test_a_lease_ends_although_nobody_writes(url: str, store: raftstate.AsyncClient) -> None:
    await store.get("a")
    async with store.watch("a", kinds="delete") as watch:
        lease = store.lease(2)
        await lease.grant()
        await store.put("a", b"", lease=lease)
        assert (await watch.next(60)).key == b"a"
    assert await store.leases() == []


async def test_a_read_shows_no_key_of_a_lease_that_is_due(
    postgres: PostgresServer, schema: str, store: raftstate.AsyncClient
) -> None:
    await store.lease(600, id=(1 << 64) - 1).grant()
    await store.put("a", b"", lease=(1 << 64) - 1)
    assert (await store.get("a")).lease == (1 << 64) - 1
    postgres.sql(f"update {schema}.leases set due = now()")
    assert await store.get("a") is None


async def test_an_erased_key_has_no_past(store: raftstate.AsyncClient) -> None:
    await store.put("a", b"secret")
    both = (await store.put("b", b"")).revision
    await store.erase("a", keep_other_history=True)
    page = await store.range(revision=both)
    assert ([row.key for row in page.kvs], page.count) == ([b"b"], 1)
    assert await store.get("a", revision=both) is None
    async with store.watch("a", start_revision=1, prev_kv=True) as watch:
        event = await watch.next(60)
    assert (event.kind, event.prev_kv) == ("delete", None)


async def test_forget_needs_the_callers_word_about_wal_and_backups(
    postgres: PostgresServer, url: str, schema: str
) -> None:
    keys = Keyring(lambda name: bytes(32), "k")
    async with raftstate.connect_async(url, timeout=60, keys=keys) as store:
        await store.put("a", b"secret", owner="ann")
        with pytest.raises(
            raftstate.FailedPreconditionError, match=r"its WAL, its backups.*copies_expire=True"
        ):
            await store.forget("ann")
        assert (await store.get("a")).value == b"secret"
        assert (await store.forget("ann", copies_expire=True)).had_key
        assert await store.get("a") is None
    assert postgres.sql(f"select count(*) from {schema}.log where value is null") == [(1,)]
    async with raftstate.connect_async(url, timeout=60, keys=False) as raw:
        with pytest.raises(raftstate.FailedPreconditionError, match="is encrypted"):
            await raw.put("b", b"clear")
        with pytest.raises(raftstate.FailedPreconditionError, match="holds encryption keys"):
            await raw.delete("", prefix=True)


async def test_old_history_is_deleted_and_the_present_stays(
    postgres: PostgresServer, schema: str, store: raftstate.AsyncClient
) -> None:
    await store.put("stays", b"1")
    for number in range(20):
        await store.txn().then(Put(f"job/{number}", b""), Delete(f"job/{number - 1}"), Put("n", b"")).commit()
    before = await store.range()
    postgres.sql(f"update {schema}.log set at = at - interval '2 hours'")
    postgres.sql(f"update {schema}.meta set swept_at = swept_at - interval '1 hour'")
    await store.put("new", b"")
    assert (await store.range(revision=before.revision)).kvs == before.kvs
    with pytest.raises(raftstate.OutOfRangeError, match="is compacted"):
        await store.get("stays", revision=before.revision - 1)
    left = postgres.sql(f"select key from {schema}.log order by id")
    assert left == [(b"stays",), (b"job/19",), (b"job/18",), (b"n",), (b"new",)]


async def test_a_watch_far_behind_gets_all_events_and_delays_no_other(
    postgres: PostgresServer, schema: str, store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftstate.engines.sql.watches._LAG_IDS", 0)
    await store.get("a")
    fill(postgres, schema, 12_000)
    await store.put("a", b"")
    async with store.watch("a") as current, store.watch(prefix="many/", start_revision=1) as behind:
        await store.put("a", b"now")
        assert (await current.next(60)).value == b"now"
        assert [(await behind.next(60)).key for _ in range(12_000)] == [b"many/%d" % n for n in range(12_000)]


async def test_a_notification_wakes_a_watch(
    url: str, store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watches, "LOOK_S", 3_600)
    monkeypatch.setattr(watches, "POLL_S", 3_600)
    prefix = "p" * 100
    async with store.watch(prefix=prefix) as watch:
        await store.put(prefix + "1", b"")
        assert (await watch.next(60)).key == prefix.encode() + b"1"


async def test_mirrors_and_times_of_revisions_work(store: raftstate.AsyncClient) -> None:
    first = (await store.put("config/a", b"1")).revision
    then = (await store.revision_at(time.time() + 60)).time
    async with store.mirror("config/") as config:
        await store.put("config/a", b"2")
        await config.sync()
        assert dict(config.items()) == {b"a": b"2"}
    found = await store.revision_at(then + 0.0005)
    assert (found.revision, found.next.revision, found.oldest.revision) == (first, first + 1, 1)
    with pytest.raises(raftstate.OutOfRangeError):
        await store.revision_at(0)


async def count_together(url: str) -> None:
    """Let three clients add to a counter at once, while one watches."""
    stores = [raftstate.connect_async(url, timeout=60) for _ in range(3)]

    async def add_one(t: raftstate.AsyncTogether) -> None:
        row = await t.get("n")
        await t.put("n", b"%d" % (int(row.value if row else 0) + 1))

    async with stores[0], stores[1], stores[2], stores[0].watch("n") as watch:
        await asyncio.gather(*(store.together(add_one) for store in stores * 5))
        assert [int((await watch.next(60)).value) for _ in range(15)] == list(range(1, 16))


@needs_pgbouncer
async def test_it_works_through_pgbouncer_and_leaves_no_listener_there(
    postgres: PostgresServer, url: str
) -> None:
    import psycopg

    with postgres.pgbouncer() as port:
        pooled = url.replace(f":{postgres.port}/", f":{port}/")
        await count_together(pooled)
        with psycopg.connect(pooled.partition("?")[0], autocommit=True, prepare_threshold=None) as other:
            assert [other.execute("select pg_listening_channels()").fetchall() for _ in range(6)] == [[]] * 6


async def test_the_roles_own_settings_do_not_matter(url: str) -> None:
    settings = (
        "default_transaction_isolation=serializable",
        "statement_timeout=1min",
        "bytea_output=escape",
        "search_path=",
    )
    await count_together(url + "&options=" + "%20".join(f"-c{each}" for each in settings))
    async with (
        raftstate.connect_async(f"{url}&options=-cbytea_output=escape") as store,
        store.lease(60) as lease,
    ):
        await store.put(b"\xff\\", b"", lease=lease)
        assert (await lease.time_to_live(keys=True)).keys == (b"\xff\\",)


def test_a_client_that_does_not_read_its_answer_holds_no_lock(
    postgres: PostgresServer, url: str, schema: str
) -> None:
    program = f"""if True:
        import os, signal, raftstate
        from raftstate.engines.postgres.connection import Connection
        store, send = raftstate.connect(input(), timeout=60), Connection._send
        store.put("large", os.urandom(8_000_000))
        def stop(*arguments):
            send(*arguments)
            os.kill(os.getpid(), signal.SIGSTOP)
        Connection._send = stop
        store.put("large", b"{schema}", prev_kv=True)
    """
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, text=True) as stopped:
        try:
            print(url, file=stopped.stdin, flush=True)
            blocked = "select from pg_stat_activity where wait_event = 'ClientWrite'"
            until(lambda: postgres.sql(blocked), "the server waits for the stopped client")
            with raftstate.connect(url, timeout=60) as store:
                assert store.put("large", b"", prev_kv=True).prev_kv.value == schema.encode()
        finally:
            stopped.send_signal(signal.SIGKILL)


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_and_its_parent_both_go_on(url: str, tmp_path: Path) -> None:
    with raftstate.connect(url, timeout=60) as store, store.watch("child") as watch:
        store.put("parent", b"")
        if not (pid := os.fork()):
            try:
                store.put("child", b"")
                store.close()
            finally:
                os._exit(0)
        os.waitpid(pid, 0)
        assert (watch.next(60).kv.mod_revision, store.put("parent", b"").revision) == (3, 4)
