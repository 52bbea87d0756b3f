"""A store's file beside programs that read, overwrite, replicate or dump it."""

from __future__ import annotations

import os
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

import raftstate
from raftstate import Keyring
from raftstate.admin.doctor.sqlite import diagnose
from raftstate.engines.sqlite import litestream
from raftstate.engines.sqlite.commands import Machine
from raftstate.engines.sqlite.overwrites import OverwriteCheck
from raftstate.engines.sqlite.snapshot import Snapshot
from tests.support.sqlite_file import put_elsewhere, sql
from tests.support.waiting import until

pytestmark = pytest.mark.sqlite
on_linux = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has locks that survive a close")


def read_files(path):
    for each in path.parent.glob(f"{path.name}*"):
        each.read_bytes()


def sql_elsewhere(path, script):
    program = (
        "import sqlite3, sys; db = sqlite3.connect(sys.argv[1]); db.executescript(sys.argv[2]); db.close()"
    )
    subprocess.run([sys.executable, "-S", "-c", program, path, script], check=True)


def keys(url):
    with raftstate.connect(url, timeout=60) as store:
        return [row.key for row in store.scan()]


@pytest.mark.gate
@on_linux
def test_a_program_that_reads_its_files_goes_on_after_another_has_left(url, path):
    with raftstate.connect(url, timeout=60) as store:
        with raftstate.connect(url, timeout=60) as first:
            first.put("a", b"")
            store.get("a")
        read_files(path)
        sql_elsewhere(path, "select * from meta")
        store.put("b", b"")
    assert (keys(url), Path(f"{path}-wal").exists()) == ([b"a", b"b"], False)


@on_linux
def test_a_read_that_has_lost_its_lock_is_repeated(url, path, monkeypatch):
    find = Snapshot.find

    def find_after_a_checkpoint(*arguments, **options):
        monkeypatch.undo()
        read_files(path)
        sql_elsewhere(path, "delete from keys; pragma wal_checkpoint(truncate)")
        return find(*arguments, **options)

    with raftstate.connect(url, timeout=60) as store:
        store.put("a", b"")
        store.get("a")  # its pages are cached now, so only a second read misses the key
        monkeypatch.setattr(Snapshot, "find", find_after_a_checkpoint)
        assert store.get("a") is None


@on_linux
def test_a_read_that_shares_a_lost_lock_with_an_earlier_one_is_repeated(url, path, monkeypatch):
    find, value = Snapshot.find, b"v" * 50_000

    def find_in_a_new_wal(*arguments, **options):
        monkeypatch.undo()
        sql_elsewhere(path, "pragma wal_checkpoint(truncate); update log set padding = zeroblob(200000)")
        return find(*arguments, **options)

    with raftstate.connect(url, timeout=60) as store, closing(sqlite3.connect(path)) as earlier:
        store.put("a", value)
        earlier.executescript("begin; select * from meta")
        read_files(path)
        monkeypatch.setattr(Snapshot, "find", find_in_a_new_wal)
        assert store.get("a").value == value


@on_linux
def test_a_descriptor_that_the_program_has_closed_is_no_overwrite(url, path):
    keys(url)
    with path.open("r+b") as own, raftstate.connect(url, timeout=60) as store:
        store.put("a", b"")
        with path.with_name("other").open("w+b") as other:
            os.dup2(other.fileno(), own.fileno())  # another file gets its number
            os.utime(other.name, (0, 0))
        store.put("b", b"")
    assert keys(url) == [b"a", b"b"]


@on_linux
def test_a_client_that_closes_leaves_the_locks_of_the_programs_own_connection(url, path):
    store = raftstate.connect(url, timeout=60)
    store.put("a", b"")
    with closing(sqlite3.connect(path)) as own:
        own.execute("select * from meta").fetchall()
        store.close()
        sql_elsewhere(path, "select * from meta")
        assert Path(f"{path}-wal").exists()


@pytest.fixture
def copy(url, path):
    """An older copy of the store, with the same size."""
    with raftstate.connect(url, timeout=60) as store:
        store.put("old", b"")
    older = shutil.copy(path, path.with_name("copy.db"))
    with raftstate.connect(url, timeout=60) as store:
        store.put("newer", b"")
    os.utime(older, (0, 0))
    return older


@on_linux
@pytest.mark.parametrize("is_hashed", [True, False])
def test_an_overwrite_in_the_middle_of_a_check_is_noticed(url, path, copy, monkeypatch, is_hashed):
    digest = OverwriteCheck._digest

    def overtaken(check):
        monkeypatch.setattr(OverwriteCheck, "_digest", digest)
        old = digest(check)
        shutil.copy2(copy, path)
        return digest(check) if is_hashed else old

    with raftstate.connect(url, timeout=60) as store:
        store.get("a")
        monkeypatch.setattr(OverwriteCheck, "_digest", overtaken)
        before = path.stat()
        os.truncate(path, 0)  # `cp` begins so, and the kernel sets the size before the time
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
        with pytest.raises(raftstate.WrongClusterError, match="was overwritten"):
            store.get("a")


@on_linux
@pytest.mark.parametrize("before", ["read", "write", "checkpoint"])
def test_an_overwritten_file_is_noticed_before_a_write(url, path, copy, before):
    with raftstate.connect(url, timeout=60) as store:
        store.get("a")
        if before != "read":
            store.put("a", bytes(5 << 20 if before == "checkpoint" else 1))
        shutil.copy2(copy, path)
        for call in (lambda: store.put("b", b""), lambda: store.get("a")):
            with pytest.raises(raftstate.WrongClusterError, match="was overwritten"):
                call()
    assert path.read_bytes() == copy.read_bytes()


@on_linux
def test_an_overwritten_file_stays_refused_until_the_old_wal_is_deleted(url, path, copy):
    with raftstate.connect(url, timeout=60) as store:
        store.put("a", b"")
        shutil.copy2(copy, path)
    with pytest.raises(raftstate.WrongClusterError, match="delete the -wal and -shm files"):
        keys(url)
    for suffix in ("-wal", "-shm"):
        os.unlink(f"{path}{suffix}")
    assert keys(url) == [b"old"]


@on_linux
@pytest.mark.gate
def test_a_process_that_has_slept_through_a_checkpoint_notices_an_overwrite(url, path, copy):
    with raftstate.connect(url, timeout=60) as store:
        store.get("a")
        put_elsewhere(url, "a")  # it begins a WAL that this process hasn't seen
        shutil.copy2(copy, path)
        with pytest.raises(raftstate.WrongClusterError, match="was overwritten"):
            store.put("b", b"")


@on_linux
def test_a_write_during_which_the_file_is_overwritten_does_not_succeed(url, path, copy, monkeypatch):
    run = Machine.run
    with raftstate.connect(url, timeout=60) as store:
        store.put("a", b"")
        monkeypatch.setattr(Machine, "run", lambda *arguments: (run(*arguments), shutil.copy2(copy, path)))
        with pytest.raises(raftstate.IndefiniteError, match="was overwritten"):
            store.put("a", b"")


def test_a_store_that_sqlite_has_set_back_takes_no_write(url, path, copy):
    with raftstate.connect(url, timeout=60) as store:
        store.put("a", b"")
        with closing(sqlite3.connect(copy)) as source, closing(sqlite3.connect(path, timeout=60)) as target:
            source.backup(target)
        with pytest.raises(raftstate.WrongClusterError, match="was overwritten"):
            store.put("b", b"")


def test_a_touch_and_the_checkpoints_of_others_are_no_overwrite(url, path):
    with raftstate.connect(url, timeout=60) as store:
        for change in ("pragma wal_checkpoint(passive)", "vacuum", "pragma wal_checkpoint(truncate)"):
            store.put("a", b"")
            sql(path, change)
            store.get("a")
            os.utime(path, (0, 0))
        assert store.get("a").version == 3


def add_litestreams_tables(path):
    sql(path, "create table _litestream_seq (id integer primary key, seq integer)")
    sql(path, "create table _litestream_lock (id integer)")


def findings(path):
    return {each.check: each.verdict for each in diagnose(str(path), verifies=True)}


@pytest.mark.parametrize("version", [(3, 40, 1), (3, 44, 5), (3, 45, 0), (3, 50, 6), (3, 51, 2)])
def test_beside_litestream_a_sqlite_with_the_wal_reset_bug_only_reads(url, path, monkeypatch, version):
    monkeypatch.setattr(sqlite3, "sqlite_version_info", version)
    with raftstate.connect(url, timeout=60) as store:
        store.put("a", b"")
        add_litestreams_tables(path)
        with pytest.raises(raftstate.FailedPreconditionError, match="WAL-reset bug"):
            store.put("b", b"")
        assert (keys(url), findings(path)["writes"]) == ([b"a"], "failed")
        for table in ("_litestream_seq", "_litestream_lock"):
            sql(path, f"drop table {table}")
        assert store.put("b", b"").revision == 3


@pytest.mark.parametrize("version", [(3, 44, 6), (3, 50, 7), (3, 51, 3), (3, 54, 1)])
def test_beside_litestream_a_fixed_sqlite_writes_and_the_doctor_warns(url, path, monkeypatch, version):
    monkeypatch.setattr(sqlite3, "sqlite_version_info", version)
    add_litestreams_tables(path)
    with raftstate.connect(url, timeout=60) as store:
        assert store.put("a", b"").revision == 2
    assert (findings(path)["Litestream"], "writes" in findings(path)) == ("warning", False)


@pytest.mark.gate
def test_forget_warns_that_litestream_keeps_the_key(url, path, monkeypatch, caplog):
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 51, 3))
    add_litestreams_tables(path)
    with raftstate.connect(url, timeout=60, keys=Keyring(lambda name: bytes(32), "k")) as store:
        store.put("a", b"", owner="ann")
        store.forget("ann")
    until(lambda: litestream.KEEPS_ERASED in caplog.text, "the warning is logged")


def test_a_copy_by_dump_opens_and_takes_writes(url, path):
    copy = path.with_name("copy.db")
    with raftstate.connect(url, timeout=60) as store:
        store.put("a", b"1", lease=store.lease(600).grant())
    with closing(sqlite3.connect(path)) as source, closing(sqlite3.connect(copy)) as target:
        target.executescript("\n".join(source.iterdump()))
    with raftstate.connect(f"sqlite:///{copy}", timeout=60) as store:
        assert (store.get("a").value, store.put("b", b"").revision, store.range().count) == (b"1", 3, 2)
    assert findings(copy)["checksums"] == "ok"


@pytest.mark.gate
def test_a_watch_on_a_copy_from_another_machine_gets_its_events(url, path):
    with raftstate.connect(url, timeout=60) as store:
        revision = store.put("a", b"", lease=store.lease(600).grant()).revision
    sql_elsewhere(path, "update meta set boot = 1; pragma journal_mode = delete")
    with raftstate.connect(url, timeout=60) as store, store.watch("a", start_revision=revision) as watch:
        assert watch.next(20).kv.key == b"a"


def test_a_view_of_the_store_s_tables_locks_nobody_out(url, path):
    with raftstate.connect(url, timeout=60) as store:
        store.put("a", b"")
    sql(path, "create view names as select key from keys")
    sql(path, "create trigger read_only instead of delete on names begin select 1; end")
    with raftstate.connect(url, timeout=60) as store:
        store.put("b", b"")
    assert keys(url) == [b"a", b"b"]
    assert sql(path, "select key from names") == [(b"a",), (b"b",)]
    sql(path, "create table orders (id)")
    with pytest.raises(raftstate.FailedPreconditionError, match="such as 'orders'"):
        keys(url)
