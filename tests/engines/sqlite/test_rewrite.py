"""Leases and writers while an erase rewrites the file."""

from __future__ import annotations

import asyncio
import sqlite3
import stat
import threading
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path

import pytest

import raftstate
from raftstate.engines.sqlite import connection, rewrite, writer
from raftstate.engines.sqlite.commands import clock_ms
from tests.support.sqlite_file import locked, sql

pytestmark = pytest.mark.sqlite


@pytest.fixture
def vacuum(monkeypatch):
    """Return two events: a VACUUM has begun, and it may end."""
    has_begun, may_end = threading.Event(), threading.Event()

    class Slow(sqlite3.Connection):
        def execute(self, statement, *values):
            if statement == "vacuum":
                has_begun.set()
                may_end.wait(60)
            return super().execute(statement, *values)

    monkeypatch.setattr(sqlite3, "connect", partial(sqlite3.connect, factory=Slow))
    yield has_begun, may_end
    may_end.set()


@contextmanager
def rewriting(path):
    with (
        locked(path),
        closing(sqlite3.connect(path, timeout=60, isolation_level=None)) as db,
        rewrite.accepting_renewals(db, str(path)),
    ):
        yield db


@pytest.mark.gate
async def test_during_a_rewrite_leases_are_renewed_and_writes_wait_or_learn_why(url, path, vacuum):
    has_begun, may_end = vacuum
    async with raftstate.connect_async(url, timeout=60) as store:
        lease = await store.lease(600).grant()
        await store.erase("a", keep_other_history=True)
        assert await asyncio.to_thread(has_begun.wait, 60)
        waiting = [asyncio.ensure_future(store.put("b", value)) for value in (b"1", b"2")]
        with pytest.raises(raftstate.RaftstateError, match="an erase is rewriting the file"):
            await store.put("late", b"", timeout=3)
        sent_ms = clock_ms()
        await lease.renew()
        assert await store.get("b") is None
        may_end.set()
        await asyncio.gather(*waiting)
        assert [(row.key, row.value) for row in (await store.range()).kvs] == [(b"b", b"2")]
        assert sql(path, "select due_ms from leases")[0][0] >= sent_ms + 600_000


def test_a_fork_that_waits_for_a_rewrite_holds_up_no_new_client(url, path):
    is_waiting, may_end = threading.Event(), threading.Event()

    class Busy(ExitStack):
        def __enter__(self):
            is_waiting.set()
            may_end.wait(60)

    def fork():
        connection._before_fork()
        connection._after_fork()

    rewriter = connection.Connection(str(path), 0, writes=True)
    rewriter.mutex = Busy()
    forking = threading.Thread(target=fork)
    forking.start()
    try:
        assert is_waiting.wait(60)
        connecting = threading.Thread(target=connection.Connection, args=(str(path), 0))
        connecting.start()
        connecting.join(20)
        assert not connecting.is_alive()
    finally:
        may_end.set()
        forking.join()


def test_a_group_that_shares_the_file_may_renew_during_a_rewrite(url, path):
    with raftstate.connect(url, timeout=60) as store:
        store.put("a", b"")
    path.chmod(0o664)
    with rewriting(path):
        assert stat.S_IMODE(Path(f"{path}-renewals").stat().st_mode) == 0o660


async def test_a_rewrite_changes_no_lease_that_nobody_has_renewed(store, path):
    for id in (1, 2):
        await store.lease(600, id=id).grant()
    sql(path, "update leases set has_grace = id - 1")
    before = sql(path, "select * from leases, meta")
    with rewriting(path):
        assert rewrite.is_running(str(path))
    assert (sql(path, "select * from leases, meta"), rewrite.is_running(str(path))) == (before, False)
    assert not list(path.parent.glob("*-renewals"))


async def test_a_renewal_holds_although_the_rewriter_is_killed(store, path, monkeypatch):
    monkeypatch.setattr(writer, "STALL_MS", 3_600_000)
    lease = await store.lease(600).grant()
    with ExitStack() as stack:
        db = stack.enter_context(rewriting(path))
        db.execute("update leases set due_ms = 0")
        sent_ms = clock_ms()
        await lease.renew()
        db.close()  # it commits nothing more
        with pytest.raises(sqlite3.ProgrammingError, match="closed"):
            stack.close()
    await store.put("a", b"", lease=lease)
    assert sql(path, "select due_ms from leases")[0][0] >= sent_ms + 600_000
