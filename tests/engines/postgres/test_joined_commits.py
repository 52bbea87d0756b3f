"""Which changes fail a commit with `connection=`, and what a wrong connection leaves behind."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest

import raftstate
from tests.support.postgres_server import ON_POSTGRES, PostgresServer

psycopg = pytest.importorskip("psycopg")
pytestmark = ON_POSTGRES


@pytest.fixture(params=["plain", "encrypted"])
def client(request: pytest.FixtureRequest, url: str) -> Iterator[raftstate.Client]:
    keys = raftstate.Keyring(lambda name: bytes(32), "k") if request.param == "encrypted" else None
    with raftstate.connect(url, timeout=60, keys=keys) as client:
        client.get("a")
        yield client


@pytest.fixture
def first(postgres: PostgresServer) -> Iterator[Any]:
    with closing(psycopg.connect(postgres.database_url)) as connection:
        yield connection


@pytest.fixture
def second(postgres: PostgresServer) -> Iterator[Any]:
    with closing(psycopg.connect(postgres.database_url)) as connection:
        yield connection


# ---- reads


@pytest.mark.parametrize("key_count", [1, 1_100])
def test_reads_guard_a_commit_without_writes(client, first, key_count):
    def read(t):
        for number in range(key_count):
            t.get(f"k{number}")

    client.together(read, connection=first)
    client.put(f"k{key_count - 1}", b"")
    with pytest.raises(psycopg.errors.SerializationFailure):
        first.commit()
    client.together(read, connection=first)
    revision = client.put("unread", b"").revision
    first.commit()
    assert client.range(prefix="k").revision == revision


def test_many_reads_need_no_deferred_triggers(client, first):
    first.execute("set constraints all immediate")
    assert not any(client.together(lambda t: [t.get(f"k{n}") for n in range(501)], connection=first))
    first.commit()


def test_a_read_only_transaction_is_not_guarded(client, first):
    first.read_only = True
    assert client.together(lambda t: t.get("a"), connection=first) is None
    client.put("a", b"")
    first.commit()


def test_a_read_in_autocommit_has_nothing_to_guard(client, first):
    first.autocommit = True
    found, _ = client.together(lambda t: (t.get("a"), client.put("a", b"")), connection=first)
    assert found is None


def test_a_savepoint_undoes_a_guard_and_brings_back_an_earlier_write(client, first):
    client.together(lambda t: t.put("a", b"kept"), connection=first)
    with first.transaction(force_rollback=True):
        client.together(lambda t: t.get("b"), connection=first)
        client.together(lambda t: (t.put("a", b"undone"), t.put("c", b"")), connection=first)
    client.put("b", b"")
    a, c = client.together(lambda t: (t.get("a"), t.get("c")), connection=first)
    first.commit()
    assert (a.value, c, client.get("a").value) == (b"kept", None, b"kept")


async def test_calls_may_overlap_if_only_one_of_them_writes(postgres, store):
    everybody = asyncio.Barrier(3)

    async def read(t):
        await t.get("a")
        await everybody.wait()

    async def write(t):
        await everybody.wait()
        await t.put("b", b"")

    async with await psycopg.AsyncConnection.connect(postgres.database_url) as app:
        await asyncio.gather(*(store.together(each, connection=app) for each in (read, write, read)))
    assert await store.get("b") is not None


# ---- adds


@pytest.mark.parametrize("other", [{}, {"owner": "ann"}, {"owner": "bob"}, {"key": "k"}])
def test_two_adds_to_an_empty_queue_do_not_conflict(client, first, second, other):
    client.together(lambda t: t.queue("q").add(1, owner="ann"), connection=first)
    client.together(lambda t: t.queue("q").add(2, **other), connection=second)
    first.commit()
    second.commit()
    ran = []
    client.queue("q").work(lambda job: ran.append(job.data), until_empty=True)
    assert sorted(ran) == [1, 2]


def test_two_agents_that_start_jobs_do_not_conflict(client, first, second):
    for name in ("ann", "bob"):
        client.agent(
            name, states={"open": {"go": "open", "look": "open"}}, starts={"go": "q"}, owner=name
        ).send("look")
    client.together(lambda t: t.agent("ann").send("go"), connection=first)
    client.together(lambda t: t.agent("bob").send("go"), connection=second)
    first.commit()
    second.commit()
    assert sorted(job.owner for job in client.queue("q").jobs()) == ["ann", "bob"]


def test_an_add_commits_and_runs_although_the_limits_have_changed(client, first):
    queue = client.queue("q")
    job = client.together(lambda t: t.queue("q").add(key="k"), connection=first)
    queue.set_limits(limit_per_key=1)
    first.commit()
    with queue.worker(lambda job: "ran"):
        assert job.result(timeout=30) == "ran"


@pytest.mark.parametrize("key", [None, "k"])
def test_an_add_keeps_limits_that_were_set_meanwhile(client, first, key):
    client.together(lambda t: t.queue("q").add(key=key), connection=first)
    client.queue("q").pause()
    first.commit()
    assert (client.queue("q").limits().paused, client.queue("q").stats().waiting) == (True, 1)


def test_an_add_loses_to_its_owners_forget(url, first):
    with raftstate.connect(url, timeout=60, keys=raftstate.Keyring(lambda name: bytes(32), "k")) as store:
        store.together(lambda t: t.queue("q").add(owner="ann"), connection=first)
        store.forget("ann", copies_expire=True)
        with pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState, match="needed key missing"):
            first.commit()
        assert list(store.queue("q").jobs()) == []


def test_an_add_does_not_look_at_all_earlier_ones(client, schema, first):
    def rows_read_by_an_add():
        count = f"select pg_stat_get_xact_tuples_returned('{schema}.pending_pkey'::regclass)"
        [before] = first.execute(count).fetchone()
        client.together(lambda t: t.queue("q").add(), connection=first)
        return first.execute(count).fetchone()[0] - before

    assert max(rows_read_by_an_add() for _ in range(20)) == 2


def test_a_job_says_that_it_is_not_there_before_its_commit(client, first):
    job = client.together(lambda t: t.queue("q").add(), connection=first)
    for call in (job.refresh, job.result, job.cancel, lambda: job.send("topic")):
        with pytest.raises(raftstate.NotFoundError, match="is not there yet"):
            call()
    first.commit()
    job.refresh()
    job.delete()
    with pytest.raises(raftstate.NotFoundError, match="was deleted"):
        job.refresh()


# ---- the wrong database


@pytest.mark.parametrize("changed", ["neither", "original", "copy"])
def test_a_connection_to_a_copy_fails_only_that_call(postgres, url, schema, changed):
    def url_of(name):
        return url.replace("/app?", f"/{schema}_{name}?")

    postgres.sql(f"create database {schema}_original")
    with raftstate.connect(url_of("original"), timeout=60) as store:
        store.put("a", b"")
    postgres.sql(f"create database {schema}_copy template {schema}_original")
    with (
        raftstate.connect(url_of("original"), timeout=60) as store,
        raftstate.connect(url_of("copy"), timeout=60) as copy,
        psycopg.connect(url_of("copy").partition("?")[0]) as wrong,
    ):
        store.get("a")
        if changed != "neither":
            (store if changed == "original" else copy).put("b", b"")
        with pytest.raises(raftstate.InvalidArgumentError, match="another database"):
            store.together(lambda t: t.put("c", b""), connection=wrong)
        store.put("d", b"")


@pytest.mark.parametrize("change", ["epoch = 1", "signature = ''"])
def test_the_right_connection_still_shows_lost_commits_and_outlasts_a_restart(
    postgres, schema, client, first, change
):
    client.put("a", b"")
    postgres.sql(f"update {schema}.meta set {change}")
    if change == "epoch = 1":
        with pytest.raises(raftstate.WrongClusterError, match="lost commits"):
            client.together(lambda t: t.get("a"), connection=first)
    else:
        assert client.together(lambda t: t.get("a"), connection=first) is not None
