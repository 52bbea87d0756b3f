"""Wrong files, damage, locks that hang, lost answers, full disks and forks."""

from __future__ import annotations

import asyncio
import ctypes
import os
import sqlite3
import stat
import struct
import subprocess
import sys
import threading
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace

import pytest

import raftstate
from raftstate._util.mounts import Mount
from raftstate.admin.doctor.sqlite import diagnose
from raftstate.client.connection.url import parse_url
from raftstate.engines.sqlite import connection, pins
from raftstate.engines.sqlite.commands import Machine
from raftstate.engines.sqlite.connection import Connection
from raftstate.engines.sqlite.writes import WriteStream
from tests.support.small_disk import small_disk
from tests.support.sqlite_file import locked, put_elsewhere, sql
from tests.support.waiting import until

pytestmark = pytest.mark.sqlite


def refuses(url, kind, words):
    with raftstate.connect(url, timeout=60) as store:
        for call in (lambda: store.put("a", b""), lambda: store.get("a")):
            with pytest.raises(kind, match=words):
                call()


def test_urls_are_sqlalchemys(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    name = "a@b #%41 ü.db"
    for url in (f"sqlite:///{name}", f"SQLite+aiosqlite:///./{name}", f"sqlite:///{tmp_path}/{name}"):
        with raftstate.connect(url, timeout=60) as store:
            revision = store.put("a", b"").revision
    assert revision == 4
    modes = {each.name: stat.S_IMODE(each.stat().st_mode) for each in tmp_path.iterdir()}
    assert modes == {name: 0o600, f"{name}-lock": 0o600}
    assert parse_url("sqlite:7001").endpoints == ("sqlite:7001",)


@pytest.mark.parametrize("rest", ["//", "///", "//a.db", "/a.db", "///:memory:", "///a.db?mode=ro"])
def test_a_url_without_a_plain_file_is_refused(rest):
    with pytest.raises(raftstate.ConfigError, match="must name a file"):
        raftstate.connect(f"sqlite:{rest}")


def test_a_file_with_a_hard_link_is_refused(url, path):
    """Each name would get a WAL of its own, and miss the commits made through the other."""
    with raftstate.connect(url, timeout=60) as store:
        store.put("a", b"")
    os.link(path, f"{path}2")
    for each in (url, f"{url}2"):
        refuses(each, raftstate.ConfigError, "has a hard link")


def test_a_wrong_place_is_refused_and_stays_empty(url, tmp_path, monkeypatch):
    refuses(f"sqlite:///{tmp_path}", raftstate.ConfigError, "is a folder")
    refuses(f"sqlite:///{tmp_path}/no/a.db", raftstate.ConfigError, "there is no folder")
    for point, kind, words in (
        (Path("/"), "nfs4", r"network file system \(nfs4\)"),
        (Path("/"), "fakeowner", "network file system"),
        (tmp_path / "state.db", "ext4", "mount its folder"),
    ):
        monkeypatch.setattr(connection, "read_mounts", partial(list, [Mount(point, kind, frozenset())]))
        refuses(url, raftstate.ConfigError, words)
    assert list(tmp_path.iterdir()) == []


def test_a_file_of_others_is_refused_and_stays_unchanged(url, path):
    with closing(sqlite3.connect(path)) as db:
        db.execute("create table orders (id)")
    for content, words in ((path.read_bytes(), "such as 'orders'"), (b"text" * 99, "not a SQLite file")):
        path.write_bytes(content)
        refuses(url, raftstate.FailedPreconditionError, words)
        assert (path.read_bytes(), list(path.parent.iterdir())) == (content, [path])


@pytest.mark.parametrize("symbol", ["statfs", "statfs$INODE64"])
def test_macos_is_asked_for_the_kind_of_file_system(path, monkeypatch, symbol):
    def statfs(folder, found):
        found.raw = struct.pack("=Ii5Q2i4I16s", *range(1, 14), kinds.pop())

    kinds = [b"smbfs", b"apfs"]
    monkeypatch.setattr(connection, "sys", SimpleNamespace(platform="darwin"))
    monkeypatch.setattr(ctypes, "CDLL", lambda name: SimpleNamespace(**{symbol: statfs}))
    connection.check_location(path)
    with pytest.raises(raftstate.ConfigError, match="smbfs"):
        connection.check_location(path)


def test_tables_that_others_add_later_are_refused_too(url, path):
    with raftstate.connect(url, timeout=60) as store:
        store.put("a", b"")
    sql(path, "analyze")
    sql(path, "create table orders (id)")
    refuses(url, raftstate.FailedPreconditionError, "such as 'orders'")
    sql(path, "drop table orders")
    with raftstate.connect(url, timeout=60) as store:
        assert store.get("a").version == 1


@pytest.fixture
def public_path():
    """A store's path in a folder like /tmp."""
    if os.geteuid():
        pytest.skip("only root can act as other users")
    with TemporaryDirectory() as folder:
        os.chmod(folder, 0o1777)
        path = Path(folder, "state.db")
        with raftstate.connect(f"sqlite:///{path}", timeout=60) as store:
            store.put("a", b"")
        Path(f"{path}-lock").unlink()
        os.chown(path, 1_234, 1_234)
        yield path


@pytest.mark.root
def test_a_user_who_may_only_read_leaves_no_file_that_locks_the_owner_out(public_path):
    public_path.chmod(0o644)
    os.seteuid(4_321)
    try:
        with (
            closing(Connection(str(public_path), 1)) as connection,
            pytest.raises(raftstate.PermissionDeniedError),
        ):
            connection.has_store()
    finally:
        os.seteuid(0)
    assert list(public_path.parent.iterdir()) == [public_path]


@pytest.mark.root
def test_a_write_as_root_leaves_all_files_to_their_owner(public_path):
    with raftstate.connect(f"sqlite:///{public_path}", timeout=60) as store:
        store.put("a", b"")
        assert [each.stat().st_uid for each in public_path.parent.iterdir()] == [1_234] * 4


def test_an_applications_transaction_is_refused(url):
    with (
        raftstate.connect(url, timeout=60) as store,
        closing(sqlite3.connect(":memory:")) as own,
        pytest.raises(raftstate.InvalidArgumentError, match="leave out connection="),
    ):
        store.together(lambda t: t.put("a", b""), connection=own)


def test_newer_tables_are_refused_also_by_a_running_client(url, path):
    with raftstate.connect(url, timeout=60) as store:
        store.put("a", b"")
        sql(path, "update meta set version = 2")
        with pytest.raises(raftstate.FailedPreconditionError, match="upgrade raftstate"):
            store.put("a", b"")
    refuses(url, raftstate.FailedPreconditionError, "upgrade raftstate")


@pytest.mark.parametrize(
    "damage",
    [
        "update log set value = x'00'",
        "update log set value = null",
        "update log set version = 9",
        "update keys set id = id - (1 << 24)",
        "update log set time_ms = 9",
        "update keys set lease = 1",
        "update keys set id = x''",
        "delete from log",
    ],
)
async def test_a_damaged_row_is_not_served_and_can_be_deleted(store, path, damage):
    for key in "aab":
        await store.put(key, b"value")
    sql(path, f"{damage} where key = ?", b"a")
    calls = store.get("a"), store.range(), store.put("a", b"", prev_kv=True), store.put("b", b"")
    outcomes = await asyncio.gather(*calls, return_exceptions=True)
    assert list(map(type, outcomes)) == [raftstate.DataLossError] * 3 + [raftstate.PutResult]
    assert ((await store.delete("a")).deleted, (await store.range()).count) == (1, 1)


@pytest.mark.parametrize("damage", ["id + 4", "id - (1 << 24)", "x''"])
async def test_an_erase_finds_the_value_of_a_damaged_key(store, path, damage):
    for value in (b"older", b"newer"):
        await store.put("a", value)
    sql(path, f"update keys set id = {damage}")
    await store.erase("a", keep_other_history=True)
    assert sql(path, "select value from log where length(value)") == []


def test_a_damaged_schema_that_is_no_text_counts_as_damage(url, path):
    with raftstate.connect(url, timeout=60) as store:
        store.put("a", b"")
    path.write_bytes(path.read_bytes().replace(b"after insert on meta", b"after ins\xe5rt on meta"))
    refuses(url, raftstate.DataLossError, "is damaged")
    assert diagnose(str(path), verifies=True)[0].verdict == "failed"


@pytest.mark.parametrize("damage", ["swept = 1", "retention_s = 0", "unindexed = 1 << 40", "erased = x''"])
def test_a_damaged_meta_row_is_not_used(url, path, damage):
    with raftstate.connect(url, timeout=60) as store:
        store.put("a", b"")
    sql(path, "drop trigger if exists meta_update")
    sql(path, f"update meta set {damage}")
    refuses(url, raftstate.DataLossError, "the table meta is damaged")


@pytest.mark.parametrize("damage", ["due_ms = 0", "ttl_ms = 1", "due_ms = x''"])
async def test_a_damaged_lease_keeps_its_keys_until_it_is_revoked(store, path, damage):
    lease = await store.lease(600, id=7).grant()
    await store.put("a", b"", lease=7)
    triggers = sql(path, "select sql from sqlite_master where name = 'leases_update'")
    sql(path, "drop trigger if exists leases_update")
    sql(path, f"update leases set {damage}")
    for (trigger,) in triggers:
        sql(path, trigger)
    sql(path, "update meta set boot = boot + 100")
    for call in (partial(store.put, "b", b"", lease=7), lease.time_to_live, store.leases):
        with pytest.raises(raftstate.DataLossError, match="the lease 7 is damaged"):
            await call()
    assert "the lease 7" in diagnose(str(path), verifies=True)[0].found
    assert ((await store.get("a")).lease, await lease.revoke()) == (7, 1)


async def test_a_damaged_index_of_the_history_gives_no_wrong_past(store, path):
    for value in (b"1", b"2"):
        revision = (await store.put("a", value)).revision
    await store.put("b", b"")  # so that the revision is in the past
    await store.erase("b", keep_other_history=True)  # this fills the index
    sql(path, "update replaced set id = id + (1 << 24)")
    with pytest.raises(raftstate.DataLossError):
        await store.range(revision=revision)


@pytest.mark.parametrize("table", ["keys", "replaced"])
async def test_the_doctor_notices_rows_that_have_vanished(store, path, table):
    for key in "aab":
        await store.put(key, b"")
    await store.erase("b", keep_other_history=True)
    assert diagnose(str(path), verifies=True)[0].verdict == "ok"
    sql(path, f"delete from {table} where key = ?", b"a")
    assert "rows have vanished" in diagnose(str(path), verifies=True)[0].found


@contextmanager
def foreign_transaction(path):
    with closing(sqlite3.connect(path, timeout=60, isolation_level=None)) as db:
        db.execute("begin immediate")
        yield


@pytest.mark.gate
@pytest.mark.parametrize("hold", [locked, foreign_transaction])
async def test_while_another_holds_the_file_reads_go_on_and_writes_keep_their_timeout(store, path, hold):
    await store.put("a", b"1")
    with hold(path):
        # A busy machine may deliver the refusal too late.
        with pytest.raises(
            (raftstate.NoLeaderError, raftstate.DeadlineError, raftstate.IndefiniteError)
        ) as late:
            await store.put("late", b"", timeout=0.5)
        waiting = asyncio.ensure_future(store.put("a", b"2"))
        assert (await store.get("a")).value == b"1"
    await waiting
    assert "database is locked" not in late.value.message
    assert (await store.get("a")).version == 2
    assert not (late.value.definite and await store.get("late"))


async def test_a_write_whose_stream_ends_during_its_commit_runs_once(store, monkeypatch):
    loop, has_begun, may_end = asyncio.get_running_loop(), asyncio.Event(), threading.Event()
    run, write, copies = Machine.run, WriteStream.write, []

    def run_slowly(*arguments):
        loop.call_soon_threadsafe(has_begun.set)
        may_end.wait(60)
        run(*arguments)

    async def break_once(stream, batch):
        copies.append(batch)
        await write(stream, batch)
        if len(copies) == 1:
            await has_begun.wait()
            raise asyncio.CancelledError
        may_end.set()

    monkeypatch.setattr(Machine, "run", run_slowly)
    monkeypatch.setattr(WriteStream, "write", break_once)
    assert (await store.put("a", b"")).revision == 2
    assert (len(copies), (await store.get("a")).version) == (2, 1)


def test_a_commit_that_reports_a_failed_sync_is_indefinite_and_not_repeated(url, monkeypatch):
    failures = []

    class Failing(sqlite3.Connection):
        def execute(self, statement, *values):
            cursor = super().execute(statement, *values)
            if statement == "commit" and failures:
                raise failures.pop()
            return cursor

    def run_and_fail(*arguments):
        run(*arguments)
        failures.append(sqlite3.OperationalError("disk I/O error"))
        failures[0].sqlite_errorcode = sqlite3.SQLITE_IOERR_FSYNC

    run = Machine.run
    monkeypatch.setattr(Machine, "run", run_and_fail)
    monkeypatch.setattr(sqlite3, "connect", partial(sqlite3.connect, factory=Failing))
    with raftstate.connect(url, timeout=60) as store:
        with pytest.raises(raftstate.IndefiniteError, match="check its disk"):
            store.put("a", b"")
        assert store.get("a").version == 1


def test_clients_of_a_deleted_file_get_errors_and_a_new_one_starts_afresh(url, path):
    with raftstate.connect(url, timeout=60) as old:
        old.put("a", b"")
        path.unlink()
        with pytest.raises(raftstate.WrongClusterError, match="deleted or replaced"):
            old.put("b", b"")
        with raftstate.connect(url, timeout=60) as new:
            assert new.put("new", b"").revision == 2
            with pytest.raises(raftstate.WrongClusterError):
                old.get("a")
            old.close()
            assert new.put("new", b"").revision == 3


@pytest.mark.gate
def test_a_new_store_begins_while_another_process_has_the_deleted_one_open(url, path):
    with raftstate.connect(url, timeout=60) as old:
        old.put("a", b"")
        path.unlink()
        put_elsewhere(url, "new")
    with raftstate.connect(url, timeout=60) as store:
        assert [row.key for row in store.scan()] == [b"new"]


def test_a_deleted_lock_file_is_made_again(url, path):
    with raftstate.connect(url, timeout=60) as store:
        store.put("a", b"")
        Path(f"{path}-lock").unlink()
        store.put("a", b"")
    assert Path(f"{path}-lock").exists()


@pytest.mark.gate
def test_without_pins_a_program_that_has_dropped_its_locks_writes_into_no_deleted_wal(url, path, monkeypatch):
    monkeypatch.setattr(pins, "pin", lambda path: None)
    with raftstate.connect(url, timeout=60) as store:
        store.put("a", b"")
        path.read_bytes()
        put_elsewhere(url, "b")  # it takes itself for the last user
        has_wal = Path(f"{path}-wal").exists()  # newer releases of SQLite keep it
        if has_wal:
            store.put("c", b"")
        else:
            with pytest.raises(raftstate.WrongClusterError, match="must not open"):
                store.put("c", b"")
            refuses(url, raftstate.WrongClusterError, "close all clients")
    with raftstate.connect(url, timeout=60) as store:
        assert [row.key for row in store.scan()] == [b"a", b"b", *([b"c"] if has_wal else [])]


@pytest.mark.gate
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_goes_on_after_its_parent_has_closed_the_file(url):
    reading, writing = os.pipe()
    with raftstate.connect(url, timeout=60) as store, store.watch("child") as watch:
        store.put("parent", b"")
        pid = os.fork()
        if not pid:
            try:
                os.close(writing)
                store.put("child", b"")
                os.read(reading, 1)
                store.put("child", b"")
            finally:
                os._exit(0)
        assert (watch.next(60).kv.mod_revision, store.put("parent", b"").revision) == (3, 4)
    os.close(reading)
    os.close(writing)
    os.waitpid(pid, 0)
    with raftstate.connect(url, timeout=60) as store:
        assert store.get("child").version == 2


@pytest.mark.gate
@pytest.mark.root
def test_a_full_disk_refuses_writes_until_there_is_room(tmp_path):
    with (
        small_disk(tmp_path, 32 << 20) as disk,
        raftstate.connect(f"sqlite:///{disk.path}/state.db", timeout=60) as store,
    ):
        store.put("a", b"1")
        disk.fill()
        for size_bytes in (1 << 20, 5 << 20):  # the second one fails before its commit
            with pytest.raises(raftstate.ResourceExhaustedError, match="is full"):
                store.put("a", bytes(size_bytes))
        assert store.get("a").value == b"1"
        disk.free()
        assert store.put("a", bytes(1 << 20)).revision == 3


@pytest.mark.gate
@pytest.mark.root
@pytest.mark.parametrize("end", ["store.close()", "os._exit(0)"])  # the second one leaves a WAL
def test_a_program_that_starts_on_a_full_disk_reads_and_writes_once_there_is_room(tmp_path, end):
    with small_disk(tmp_path, 32 << 20) as disk:
        url = f"sqlite:///{disk.path}/state.db"
        program = f"import os, raftstate; store = raftstate.connect({url!r}, timeout=60)"
        subprocess.run([sys.executable, "-c", f"{program}; store.put('a', b'1'); {end}"], check=True)
        (disk.path / "state.db-shm").unlink(missing_ok=True)
        disk.fill()
        with raftstate.connect(url, timeout=60) as store:
            assert store.get("a").value == b"1"
            with pytest.raises(raftstate.ResourceExhaustedError, match="is full"):
                store.put("a", b"2")
            assert store.get("a").value == b"1"
            disk.free()
            assert (store.put("a", b"2").revision, store.get("a").value) == (3, b"2")


@pytest.mark.gate
@pytest.mark.root
@pytest.mark.usefixtures("_quick_upkeep")
def test_an_erase_without_room_for_its_rewrite_leaves_the_disk_free(tmp_path, caplog):
    with small_disk(tmp_path, 32 << 20) as disk:
        path = disk.path / "state.db"
        with raftstate.connect(f"sqlite:///{path}", timeout=60) as store:
            store.put("large", bytes(6 << 20))
        disk.fill(but_bytes=3 << 20)
        with raftstate.connect(f"sqlite:///{path}", timeout=60) as store:
            erased = store.erase("a", keep_other_history=True)
            until(lambda: "is full" in caplog.text, "the rewrite has failed")
            with locked(path):
                assert disk.free_bytes() > 2 << 20
            disk.free()
            until(lambda: store.erase_progress(erased)[0].state == "done", "the files are clean")


@pytest.mark.gate
def test_writes_need_no_folder_for_temporary_files(url, tmp_path):
    program = f"""import asyncio, raftstate
async def write():
    async with raftstate.connect_async({url!r}, timeout=60) as store:
        await store.put_many((f"{{n:0400}}", b"") for n in range(3_000))
        await asyncio.gather(*(store.delete(f"{{n:0397}}", prefix=True) for n in range(3)))
asyncio.run(write())"""
    temporary = tmp_path / "temporary"
    temporary.mkdir()
    os.utime(temporary, (0, 0))
    subprocess.run([sys.executable, "-c", program], env=os.environ | {"SQLITE_TMPDIR": temporary}, check=True)
    assert temporary.stat().st_mtime == 0
