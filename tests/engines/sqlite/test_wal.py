"""The first opener refuses a WAL whose damage has cut off commits, and none that a crash has left."""

from __future__ import annotations

import io
import random
import sqlite3
import struct
import subprocess
from contextlib import closing
from unittest.mock import Mock

import pytest

import raftstate
from raftstate.engines.sqlite import wal
from tests.admin.offline.folders import image
from tests.support.sqlite_file import put_elsewhere

pytestmark = [pytest.mark.sqlite]

HEADER, FRAME = 32, 24 + 4_096


def crashed(path, puts=5):
    """Leave a file and its WAL as after a kill. Return the WAL."""
    running = path.with_name("running.db")
    with raftstate.connect(f"sqlite:///{running}", timeout=60) as store:
        for number in range(puts):
            store.put(f"key {number}", b"value")
        for suffix in ("", "-wal"):  # this process must not open the files
            subprocess.run(["cp", f"{running}{suffix}", f"{path}{suffix}"], check=True)
    return path.with_name(f"{path.name}-wal")


def flipped(content, at):
    return content[:at] + bytes([content[at] ^ 1]) + content[at + 1 :]


def is_damaged(content):
    return wal.find_damage(io.BytesIO(content)) is not None


def wal_of(*commits, order="<", salt=b"the salt", page_bytes=512):
    """Return a WAL with commits of these numbers of pages. This sums word by word."""

    def summed(data, first=0, second=0):
        for one, other in struct.iter_unpack(f"{order}II", data):
            first = (first + one + second) % 2**32
            second = (second + other + first) % 2**32
        return first, second

    content = struct.pack(">IIII8s", 0x377F0682 | (order == ">"), 3_007_000, page_bytes, 0, salt)
    checksum = summed(content)
    content += struct.pack(">II", *checksum)
    for pages in commits:
        for number in range(1, pages + 1):
            head = struct.pack(">II", number, pages if number == pages else 0)
            page = random.Random(f"{pages} {number}").randbytes(page_bytes)
            checksum = summed(head + page, *checksum)
            content += head + salt + struct.pack(">II", *checksum) + page
    return content


def written_over(*versions):
    content = b""
    for each in versions:
        content = each + content[len(each) :]
    return content


@pytest.mark.gate
def test_a_bad_bit_in_any_field_of_a_real_wal_is_noticed_up_to_the_last_commit(path):
    content = crashed(path).read_bytes()
    starts = range(HEADER, len(content), FRAME)
    *_, before_last, _ = (start for start in starts if any(content[start + 4 : start + 8]))
    fields = (0, 7, 8, 15, 16, 23, 24, 2_000, FRAME - 1)
    places = [*range(HEADER), *(start + at for start in starts[:3] for at in fields)]
    places += [*range(HEADER, before_last, 4_999), before_last + 24]
    assert not is_damaged(content)
    assert [at for at in places if not is_damaged(flipped(content, at))] == []
    assert is_damaged(bytes(8_192) + content[8_192:])
    assert not any(is_damaged(flipped(content, at)) for at in range(before_last + FRAME, len(content), 999))


@pytest.mark.parametrize("order", "<>")
def test_both_byte_orders_are_summed_across_chunks(order, monkeypatch):
    monkeypatch.setattr(wal, "_CHUNK_FRAMES", 3)
    content = wal_of(4, 2, 5, 3, order=order)
    assert not is_damaged(content)
    assert wal.find_damage(io.BytesIO(flipped(content, HEADER + 7 * 536 + 99))) == (content[:HEADER], 7)


def test_what_crashes_leave_is_no_damage():
    whole = wal_of(2, 3, 4)
    assert not any(is_damaged(whole[:size]) for size in range(0, len(whole), 31))
    # The disk has written the end of the last commit, but not its start.
    assert not is_damaged(flipped(whole, len(wal_of(2, 3)) + 50))
    # Three writers were killed during their syncs, and each next commit was shorter.
    assert not is_damaged(written_over(wal_of(2, 9), wal_of(2, 7), wal_of(2, 5), wal_of(2, 1)))
    # The WAL has started over.
    assert not is_damaged(written_over(whole, wal_of(1, salt=b"new salt")))
    assert not is_damaged(written_over(whole, wal_of(salt=b"new salt")))


def test_damage_in_a_wal_that_has_started_over_is_noticed():
    content = written_over(wal_of(9, 9), wal_of(2, 2, salt=b"new salt"))
    assert is_damaged(flipped(content, 99))


def test_a_wal_that_a_writer_fills_during_the_check_is_no_damage(path, monkeypatch):
    file, find_damage = crashed(path), wal.find_damage
    content = file.read_bytes()

    def overtaken(opened):
        found = find_damage(opened)
        file.write_bytes(content)
        return found

    file.write_bytes(flipped(content, 99))
    monkeypatch.setattr(wal, "find_damage", overtaken)
    assert not wal.has_lost_commits(str(path))


def test_each_call_refuses_a_damaged_wal_and_leaves_it(url, path):
    file = crashed(path)
    file.write_bytes(flipped(file.read_bytes(), file.stat().st_size // 2))
    before = image(path.parent)
    with raftstate.connect(url) as store:
        for call in (lambda: store.put("a", b""), lambda: store.get("a"), lambda: store.put("a", b"")):
            with pytest.raises(raftstate.DataLossError, match="-wal is damaged") as raised:
                call()
            assert f"`raftstate recover {path}`" in raised.value.message
    assert image(path.parent) == before


def test_the_damaged_wal_of_a_deleted_store_does_not_stop_a_new_one(url, path):
    file = crashed(path)
    file.write_bytes(flipped(file.read_bytes(), 99))
    path.unlink()
    with raftstate.connect(url) as store:
        assert store.put("a", b"").revision == 2


def test_only_the_first_opener_reads_the_wal_and_a_writer_syncs_it(url, path, monkeypatch):
    crashed(path)
    monkeypatch.setattr(wal, "find_damage", reads := Mock(wraps=wal.find_damage))
    monkeypatch.setattr(wal, "sync_file", syncs := Mock(wraps=wal.sync_file))
    with raftstate.connect(url) as first, raftstate.connect(url) as second:
        assert first.get("key 4") == second.get("key 4")
        assert (reads.call_count, syncs.call_count) == (1, 0)
        second.put("a", b"")
        assert (reads.call_count, syncs.call_count) == (1, 1)


@pytest.mark.gate
def test_the_check_drops_no_lock_of_a_connection_that_is_not_ours(url, path):
    crashed(path)
    with closing(sqlite3.connect(path)) as db:
        db.execute("select * from meta").fetchall()
        assert not wal.has_lost_commits(str(path))
        put_elsewhere(url, "a")  # as the last user, it would delete the WAL
        assert path.with_name("state.db-wal").exists()


@pytest.mark.gate
def test_a_power_cut_may_tear_the_head_of_any_frame_of_the_last_commit(path):
    """A sector can end within a frame's head. Then the frame may have the commit flag of an earlier WAL."""
    file = path.with_name("state.db-wal")
    with closing(sqlite3.connect(path, isolation_level=None)) as db:
        db.executescript("pragma journal_mode = wal; pragma synchronous = off; create table t (value)")
        db.execute("insert into t values (0)")
        for number in range(70):
            db.execute("update t set value = ?", (number,))
        db.execute("pragma wal_checkpoint(restart)")
        db.execute("update t set value = -1")
        synced = file.read_bytes()
        db.execute("insert into t values (zeroblob(66 * 4096))")
        written = file.read_bytes()
    for start in range(HEADER + FRAME, len(written), FRAME):
        at = start - start % 512
        assert not is_damaged(written[:at] + synced[at : at + 512] + written[at + 512 :]), start
