"""`recover` saves what is whole in a SQLite file, and stops the jobs that have lost a part."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from itertools import count
from unittest.mock import patch

import pytest

from raftstate import Put, connect
from raftstate.admin.doctor.sqlite import diagnose
from raftstate.admin.offline import sqlite_file
from raftstate.admin.offline.salvage.repair import NO_LOSS, UNNAMED
from raftstate.errors import DataLossError, FailedPreconditionError
from tests.admin.offline.damages import BLOCK, effects, order, payment, ship, work
from tests.admin.offline.folders import wipe
from tests.admin.offline.sqlite_damage import damage_rows, sql, zero_root
from tests.compat.with_models import keys_of

pytestmark = [pytest.mark.sqlite, pytest.mark.in_clear]


@pytest.fixture
def file(tmp_path):
    effects.clear()
    return tmp_path / "state.db"


def opened(file):
    return connect(f"sqlite:///{file}", timeout=60)


def recover(file):
    return sqlite_file.recover_file(file, None, accepts_loss=True)[:-2]


def values_of(file):
    with opened(file) as store:
        return {pair.key: pair.value for pair in store.scan()}


@pytest.mark.gate
def test_the_command_names_a_lost_job_and_saves_the_others(file, run):
    with opened(file) as store:
        for id in "789":
            store.queue("mail").add(f"letter-{id}", id=id, group="ann")
        revision = store.put("motto", b"whole").revision
    wipe(file, b"letter-7")
    damaged = file.read_bytes()
    looked = run("recover", file)
    assert (looked.code, file.read_bytes()) == (1, damaged)
    assert b"job 7 of queue mail is damaged" in looked.out
    done = run("recover", file, "--accept-loss", "--json")
    assert (done.code, json.loads(done.out)["losses"][0]) == (0, "job 7 of queue mail is lost")
    [aside] = file.parent.glob("state.db-damaged-*")
    assert (aside / "state.db").read_bytes() == damaged
    assert (aside / "lost.txt").read_text() == "job 7 of queue mail is lost\n"
    assert diagnose(str(file), verifies=True)[0].check == "checksums"
    with opened(file) as store:
        assert store.get("motto").mod_revision == revision
        assert store.put("motto", b"new").revision > revision + 1_000_000
        sent = []
        store.queue("mail").work(lambda job: sent.append(job.data), until_empty=True)
        assert sent == ["letter-8", "letter-9"]


def test_a_look_at_a_whole_file_says_that_nothing_is_lost(file):
    with opened(file) as store:
        store.put("motto", b"whole")
    assert sqlite_file.recover_file(file, None, accepts_loss=False)[0] == NO_LOSS


def crashed_with_a_job(file):
    """Leave a file and its WAL as after a crash. Return the WAL, and its size once the job was added."""
    running = file.with_name("running.db")
    with opened(running) as store:
        store.queue("mail").add(id="letter")
        size = running.with_name("running.db-wal").stat().st_size
        for number in range(20):
            store.put(f"key {number}", b"value")
        for suffix in ("", "-wal"):  # this process must not open the files
            subprocess.run(["cp", f"{running}{suffix}", f"{file}{suffix}"], check=True)
    return file.with_name("state.db-wal"), size


def flipped(content, at):
    changed = bytearray(content)
    changed[at] ^= 0xFF
    return bytes(changed)


@pytest.mark.gate
def test_a_recovery_names_the_lost_commits_of_a_damaged_wal_and_holds_the_jobs(file):
    wal, size = crashed_with_a_job(file)
    wal.write_bytes(flipped(wal.read_bytes(), size + 200))
    assert "the -wal file is damaged" in sqlite_file.recover_file(file, None, accepts_loss=False)[0]
    writes, job = recover(file)
    assert "the -wal file is damaged" in writes
    assert job.startswith("job letter of queue mail is dead until you retry it")


@pytest.mark.gate
def test_a_recovery_points_to_a_backup_that_has_the_lost_commits(file, tmp_path, run):
    running, place, new = tmp_path / "running.db", tmp_path / "backup", tmp_path / "new.db"
    with opened(running) as store:
        store.put("early", b"1")
    with opened(running) as store:
        for number in range(5):
            store.put(f"late {number}", b"2")
        assert run("backup", place, "--url", f"sqlite:///{running}").code == 0
        for suffix in ("", "-wal"):  # this process must not open the files
            subprocess.run(["cp", f"{running}{suffix}", f"{file}{suffix}"], check=True)
    wal = file.with_name("state.db-wal")
    assert "newer" not in run("recover", file, "--backup", place).err
    wal.write_bytes(flipped(wal.read_bytes(), 5_000))
    command = f'restore {place} --into sqlite:///NEW.db --prefix ""'
    looked = run("recover", file, "--backup", place, "--json")
    assert command in json.loads(looked.out)["losses"][-1]
    with patch.object(sqlite_file, "_build", side_effect=FailedPreconditionError("before any change")):
        assert command in run("recover", file, "--backup", place, "--accept-loss").err
    done = run("recover", file, "--backup", place, "--accept-loss")
    assert (done.code, b"Next: restore the backup" in done.out) == (0, True)
    assert run("restore", place, "--into", f"sqlite:///{new}", "--prefix", "").code == 0
    assert (b"late 4" in values_of(file), b"late 4" in values_of(new)) == (False, True)


@pytest.mark.gate
def test_a_store_that_is_lost_with_its_wal_can_start_empty(file, run):
    wal, _ = crashed_with_a_job(file)
    wal.write_bytes(flipped(wal.read_bytes(), 200))
    told = " ".join(run("recover", file).err.split())
    assert "restore a backup into a new file" in told
    assert f"to start empty, delete {file}, {wal}" in told
    file.unlink()
    wal.unlink()
    assert values_of(file) == {}


@pytest.mark.parametrize("suffix", ["-wal", "-shm", "-lock"])
def test_a_side_file_is_refused_with_the_name_of_the_store(file, suffix):
    side = file.with_name(file.name + suffix)
    file.touch()
    side.touch()
    with pytest.raises(FailedPreconditionError) as raised:
        recover(side)
    assert raised.value.message.endswith(f"give {file} instead")


@pytest.mark.parametrize("table", ["log", "keys", "replaced"])
def test_the_root_page_of_a_table_costs_nothing(file, table):
    with opened(file) as store:
        store.txn().then(*(Put(f"key {at}", b"x" * 50 * at) for at in range(120))).commit()
        store.delete("key 7")
    before = values_of(file)
    zero_root(file, table)
    assert recover(file) == [NO_LOSS]
    assert values_of(file) == before


@pytest.mark.parametrize("size", [16, BLOCK])
def test_a_file_without_its_header_keeps_the_commits_of_its_wal(file, tmp_path, size):
    running = tmp_path / "running.db"
    with opened(running) as store:
        store.put("early", b"1")
    with opened(running) as store:
        store.put("late", b"2")
        for suffix in ("", "-wal"):  # this process must not open the files
            subprocess.run(["cp", f"{running}{suffix}", f"{file}{suffix}"], check=True)
    file.write_bytes(bytes(size) + file.read_bytes()[size:])
    recover(file)
    assert values_of(file) == {b"early": b"1", b"late": b"2"}


def test_a_page_that_shows_a_key_twice_fails_a_read_and_costs_nothing(file):
    with opened(file) as store:
        for key in "ab":
            store.put(key, b"value")
    [(page,)] = sql(file, "select rootpage from sqlite_master where name = 'keys'")
    content, at = bytearray(file.read_bytes()), (page - 1) * BLOCK + 8
    content[at + 2 : at + 4] = content[at : at + 2]
    file.write_bytes(content)
    with pytest.raises(DataLossError, match="out of order"):
        values_of(file)
    assert recover(file) == [NO_LOSS]
    assert values_of(file) == {b"a": b"value", b"b": b"value"}


def test_no_old_value_comes_back_if_both_tables_are_damaged(file):
    with opened(file) as store:
        store.put("replaced", b"old")
        revision = store.put("replaced", b"new").revision
    sql(file, "update log set sum = 0 where id >> 24 = ?", revision)
    zero_root(file, "keys")
    assert recover(file) == [UNNAMED, "key 'replaced' is lost"]
    assert values_of(file) == {}


@pytest.mark.gate
def test_a_backup_gives_only_current_values(file, tmp_path, run):
    with opened(file) as store:
        store.put("same", b"hit here")
        store.put("replaced", b"old")
    assert run("backup", tmp_path / "backup", "--url", f"sqlite:///{file}").code == 0
    with opened(file) as store:
        store.put("replaced", b"hit here")
    wipe(file, b"hit here")
    assert (
        b"key 'replaced' is lost"
        in run("recover", file, "--accept-loss", "--backup", tmp_path / "backup").out
    )
    assert {key: value for key, value in values_of(file).items() if key.isalpha()} == {b"same": b"hit here"}


@pytest.mark.slow
def test_a_backup_gives_no_value_of_a_lost_past(file, tmp_path, run):
    def put_and_back_up(key, value):
        with opened(file) as store:
            revision = store.put(key, value).revision
        assert run("backup", tmp_path / "backup", "--url", f"sqlite:///{file}").code == 0
        return revision

    put_and_back_up("same", b"hit here")
    old = file.read_bytes()
    revision = put_and_back_up("other", b"of the lost past")
    file.write_bytes(old)
    with opened(file) as store:
        assert store.put("other", b"hit here").revision == revision
    wipe(file, b"hit here")
    done = run("recover", file, "--accept-loss", "--backup", tmp_path / "backup")
    assert {key: value for key, value in values_of(file).items() if key.isalpha()} == {b"same": b"hit here"}
    assert b"key 'other' is lost" in done.out


def test_a_file_that_is_in_use_or_no_store_stays_as_it_is(file):
    sql(file, "create table mine as select 1")
    with pytest.raises(DataLossError, match="no row of a store"):
        recover(file)
    assert sql(file, "select * from mine") == [(1,)]
    sql(file, "pragma journal_mode = wal")
    holding = (
        "import sqlite3, sys; print(*(db := sqlite3.connect(sys.argv[1])).execute('select * from mine'))"
    )
    with subprocess.Popen(
        [sys.executable, "-uc", f"{holding}; input()", file], stdin=-1, stdout=-1
    ) as program:
        program.stdout.readline()
        with pytest.raises(FailedPreconditionError, match="stop it first"):
            recover(file)
        program.communicate(b"\n")


@pytest.mark.gate
def test_an_interrupted_recovery_can_be_repeated(file, tmp_path):
    with opened(file) as store:
        store.put("key", b"value")
    for syncs in count():
        copy = tmp_path / f"copy-{syncs}.db"
        shutil.copy(file, copy)
        with patch.object(sqlite_file, "sync_file", side_effect=[*[None] * syncs, SystemExit]):
            try:
                recover(copy)
                break
            except SystemExit:
                pass
        recover(copy)
        assert values_of(copy) == {b"key": b"value"}
    assert syncs == 3


@pytest.mark.gate
def test_an_encrypted_file_stays_as_it_is_without_its_keys(file):
    with keys_of("encrypted"), opened(file) as store:
        store.queue(order).add("7", id="7", owner="ann")
        work(store)
    damage_rows(file, "queue", "order", "of", "7", "step child")
    damaged = file.read_bytes()
    with pytest.raises(FailedPreconditionError, match="nothing was changed"):
        recover(file)
    assert file.read_bytes() == damaged
    with keys_of("encrypted"):
        assert recover(file) == [
            "job 7 of queue order is dead until you retry it: it has lost the link to child 'pay'"
        ]
        with opened(file) as store:
            store.queue(order).job("7").retry()
            ship(store)
    assert [what for what, _ in effects] == ["reserve 7", "charge 7", "thank 7"]


@pytest.mark.gate
def test_the_lost_key_of_an_owner_costs_only_that_owners_things(file):
    with keys_of("encrypted"):
        with opened(file) as store:
            for owner in ("ann", "bob"):
                store.queue("mail").add("letter", id=owner, owner=owner)
        newest_key = "select max(id) from log where key between ? and ?", b"\x07keys\0key/", b"\x07keys\0key0"
        sql(file, "update log set value = x'ff' where id = ?", *sql(file, *newest_key)[0])
        assert recover(file)[0] == "job bob of queue mail is lost"
        with opened(file) as store:
            assert [job.id for job in store.queue("mail").jobs()] == ["ann"]


def test_leases_and_the_setting_of_the_history_stay(file):
    with opened(file) as store, store.lease(600) as lease:
        store.put("held", b"", lease=lease.id)
        sql(file, "vacuum into ?", str(copy := file.with_name("copy.db")))
    sql(copy, "update meta set retention_s = 600")
    assert recover(copy) == [NO_LOSS]
    assert sql(copy, "select ttl_ms, attached, retention_s from leases, meta") == [(600_000, 1, 600)]
    with opened(copy) as store:
        assert store.get("held").lease == lease.id


@pytest.mark.gate
@pytest.mark.parametrize(
    ("kinds", "missing", "again"),
    [
        (["step"], "the result of step 'reserve'", ["reserve 7"]),
        (["step child"], "the link to child 'pay'", []),
        (["step child", "step outcome", "timeline"], "the outcome of child 'pay', a row 'timeline'", []),
    ],
)
def test_a_job_that_has_lost_a_part_waits_for_a_retry_and_keeps_its_keys(file, kinds, missing, again):
    with opened(file) as store:
        store.queue(order).add("7", id="7")
        work(store)
    before = dict(effects)
    effects.clear()
    for kind in kinds:
        damage_rows(file, "queue", "order", "of", "7", kind)
    recover(file)
    with opened(file) as store:
        ship(store)
        job = store.queue(order).job("7")
        assert (job.status, effects) == ("dead", [])
        assert missing in job.error
        job.retry()
        ship(store)
        assert store.queue(order).job("7").status == "done"
        assert len(list(store.queue(payment).jobs())) == 1
    assert effects[:-1] == [(what, before[what]) for what in again]


@pytest.mark.gate
def test_only_a_retry_from_its_name_replaces_a_child_that_is_lost_without_a_trace(file):
    with opened(file) as store:
        store.queue(order).add("7", id="7")
        work(store)
    damage_rows(file, "queue", "payment", "record")
    for kind in ("step child", "step outcome", "timeline"):
        damage_rows(file, "queue", "order", "of", "7", kind)
    recover(file)
    effects.clear()
    with opened(file) as store:
        store.queue(order).job("7").retry()
        ship(store)
        assert "was deleted" in store.queue(order).job("7").error
        assert effects == []
        store.queue(order).job("7").retry(from_step="pay")
        ship(store)
    assert [what for what, _ in effects] == ["charge 7", "thank 7"]


@pytest.mark.gate
def test_a_step_that_a_retry_has_dropped_keeps_its_newer_key(file):
    with opened(file) as store:
        store.queue(payment).add("7", id="7")
        work(store)
        store.queue(payment).job("7").retry(from_step="charge")
        work(store)
    for kind in ("step", "step dropped"):
        damage_rows(file, "queue", "payment", "of", "7", kind)
    assert recover(file)[0].startswith(
        "job 7 of queue payment stays done, but it has lost the result of step"
    )
    with opened(file) as store:
        store.queue(payment).job("7").retry()
        work(store)
    assert effects[0] != effects[1] == effects[2]
