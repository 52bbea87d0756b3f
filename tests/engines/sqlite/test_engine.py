"""What the comparison with etcd can't see: limits, leases' ends, erasing, sweeps and watches."""

from __future__ import annotations

import asyncio
import os
import random
import sqlite3
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

import raftstate
from raftstate import Delete, Keyring, Put, Range, where
from raftstate.engines.sqlite import cleanup, database, snapshot, watches, writer
from raftstate.engines.sqlite.commands import Machine, clock_ms
from raftstate.protocol import wrapped_keys
from raftstate.server.machine import limits
from tests.support.sqlite_file import bytes_of, clock_shifted, locked, put_elsewhere, sql
from tests.support.waiting import until

pytestmark = pytest.mark.sqlite


@pytest.mark.gate
async def test_a_command_over_a_limit_is_refused_whole_and_its_batch_goes_on(store, monkeypatch):
    for name in ("LEASE_KEYS_MAX", "RANGE_DELETE_KEYS_MAX", "TXN_READ_KEYS_MAX", "COMMAND_PAIRS_MAX"):
        monkeypatch.setattr(limits, name, 5)
    monkeypatch.setattr(snapshot, "SORT_KEYS_MAX", 5)
    await store.lease(600, id=7).grant()
    await (
        store.txn().then(*(Put(f"many/{n}", b"", lease=7) for n in range(5)), Put("many/more", b"")).commit()
    )
    await store.put_many((f"large/{number}", bytes(5 << 20)) for number in range(2))
    outcomes = await asyncio.gather(
        store.put("before", b""),
        store.put("leased", b"", lease=7),
        store.delete("many/", prefix=True),
        store.txn().when(where(prefix="many/").exists()).then(Put("half", b"")).commit(),
        store.txn().then(Put("half", b""), Range(prefix="many/")).commit(),
        store.txn().then(Put("half", b""), Range(prefix="large/")).commit(),
        store.delete("large/", prefix=True, prev_kv=True),
        store.range(prefix="many/", sort="version", limit=1),
        store.put("many/1", b"", lease=7),
        return_exceptions=True,
    )
    refused = [raftstate.ResourceExhaustedError] * 7
    assert list(map(type, outcomes)) == [raftstate.PutResult, *refused, raftstate.PutResult]
    assert outcomes[-1].revision == outcomes[0].revision + 1
    with pytest.raises(raftstate.ResourceExhaustedError):  # alone, it has no savepoint
        await store.txn().then(Put("half", b""), Range(prefix="many/")).commit()
    for overlap in (Put("half", b""), Delete("half"), Delete("h", prefix=True)):
        with pytest.raises(raftstate.InvalidArgumentError):
            await store.txn().otherwise(Put("half", b""), overlap).commit()
    page = await store.range(prefix="large/", limit=2)
    assert (len(page.kvs), page.more, page.count) == (1, True, 2)
    assert (await store.range(limit=1)).count == (await store.status())[0].keys == 9


@pytest.mark.gate
async def test_a_lease_ends_although_nobody_writes(store, path):
    await store.lease(600, id=7).grant()
    await store.put("a", b"", lease=7)
    async with store.watch("a") as watch:
        sql(path, "update leases set due_ms = ?", clock_ms() + 100)
        assert (await watch.next(60)).kind == "delete"
    assert await store.leases() == []


async def test_a_read_shows_no_key_of_a_lease_that_is_due(store, path, monkeypatch):
    monkeypatch.setattr("raftstate.engines.sqlite.database._LEASES_S_MAX", 60)
    ids = [1, 1 << 63, (1 << 64) - 1]
    for id in ids:
        await store.lease(600, id=id).grant()
    await store.put("a", b"", lease=ids[2])
    assert ((await store.get("a")).lease, [each.id for each in await store.leases()]) == (ids[2], ids)
    sql(path, "update leases set due_ms = 0")
    assert await store.get("a") is None


@pytest.mark.parametrize("due_ms", [0, 1 << 60])
async def test_after_a_reboot_leases_start_again(store, path, due_ms):
    await store.lease(600, id=7).grant()
    sql(path, "update meta set boot = boot + 100")
    sql(path, "update leases set due_ms = ?", due_ms)
    before_ms = clock_ms()
    await store.put("a", b"", lease=7)
    assert before_ms <= sql(path, "select due_ms from leases")[0][0] - 600_000 <= clock_ms()


async def test_a_lease_of_a_month_ends_although_the_machine_reboots_weekly(store, path, monkeypatch):
    monkeypatch.setattr(writer, "NOTE_S", 0)
    week_ms = 7 * 86_400_000
    await store.lease(30 * 86_400, id=7).grant()
    for _ in range(4):
        sql(path, "update leases set due_ms = due_ms - ?", week_ms)
        await store.put("a", b"", lease=7)
        sql(path, "update meta set boot = boot + 100")
        sql(path, "update leases set due_ms = due_ms + ?", week_ms)  # the monotonic clock starts again
        await store.put("a", b"", lease=7)
    assert (await store.leases())[0].remaining_s == pytest.approx(2 * 86_400, abs=600)
    await store.lease(id=7).renew()
    sql(path, "update meta set boot = boot + 100")
    await store.put("a", b"", lease=7)
    assert (await store.leases())[0].remaining_s == pytest.approx(30 * 86_400, abs=600)


@pytest.mark.usefixtures("_quick_upkeep")
@pytest.mark.parametrize(("ahead_days", "erases"), [(10, False), (100, False), (100, True)])
def test_a_lease_of_a_month_survives_a_move_to_a_machine_that_is_up_for_longer(url, path, ahead_days, erases):
    with raftstate.connect(url, timeout=60) as store:
        store.put("a", b"", lease=store.lease(30 * 86_400).grant())
        if erases:
            erased = store.erase("b")
            until(lambda: store.erase_progress(erased)[0].state == "done", "the files are clean")
    sql(path, "update meta set boot = boot + 100")
    sql(path, "update leases set due_ms = due_ms - ?", ahead_days * 86_400_000)
    with raftstate.connect(url, timeout=60) as store:
        assert store.get("a") is not None
        assert store.leases()[0].remaining_s == pytest.approx(30 * 86_400, abs=600)


def test_a_lease_of_a_month_runs_out_although_processes_disagree_about_the_boot(url, path, monkeypatch):
    monkeypatch.setattr(writer, "NOTE_S", 0)
    with raftstate.connect(url, timeout=60) as store:
        with clock_shifted(-10 * 86_400):
            store.put("a", b"", lease=store.lease(30 * 86_400).grant())
        sql(path, "update meta set boot = boot + 100")
        sql(path, "update leases set due_ms = due_ms - ?", 10 * 86_400_000)
        store.put("b", b"")
        assert store.leases()[0].remaining_s == pytest.approx(20 * 86_400, abs=600)


async def test_a_lease_that_came_due_during_a_stall_gets_grace_once(store, path, monkeypatch):
    await store.lease(600, id=7).grant()
    monkeypatch.setattr(writer, "STALL_MS", -1)
    await store.put("the stall begins", b"")
    sql(path, "update leases set due_ms = ?", clock_ms())
    await store.put("a", b"", lease=7)
    sql(path, "update leases set due_ms = ?", clock_ms())
    with pytest.raises(raftstate.LeaseNotFoundError):
        await store.put("a", b"", lease=7)


async def test_a_lease_gets_grace_from_a_writer_that_began_to_wait_after_it_was_due(store, path, monkeypatch):
    await store.lease(600, id=7).grant()
    sql(path, "update leases set due_ms = ?", clock_ms() - 1_000)
    monkeypatch.setattr(writer, "STALL_MS", -1)
    await store.put("a", b"", lease=7)


async def test_a_writer_that_has_held_the_lock_for_long_gives_grace_before_it_lets_go(
    store, path, monkeypatch
):
    run, now_ms = Machine.run, clock_ms()

    def run_for_an_hour(*arguments):
        run(*arguments)
        for module in (writer, cleanup):
            monkeypatch.setattr(module, "clock_ms", lambda: now_ms + 3_600_000)

    await store.lease(600, id=7).grant()
    monkeypatch.setattr(Machine, "run", run_for_an_hour)
    await store.put("a", b"")
    assert sql(path, "select due_ms from leases") == [(now_ms + 3_600_000 + cleanup.GRACE_MS,)]


async def test_only_the_first_read_waits_for_a_lease_that_cant_be_ended(store, path, monkeypatch):
    await store.lease(600, id=7).grant()
    sql(path, "update leases set due_ms = 0")
    with locked(path):
        monkeypatch.setattr(database, "_LEASES_S_MAX", 0.01)
        await store.get("a")
        monkeypatch.setattr(database, "_LEASES_S_MAX", 3_600)
        await asyncio.wait_for(store.get("a", timeout=3_600), 20)


async def test_a_lease_ends_although_processes_disagree_about_the_boot(store, path):
    await store.lease(600, id=7).grant()
    for _ in range(2):
        sql(path, "update meta set boot = boot + 100")
        sql(path, "update leases set due_ms = 0")
        await store.put("a", b"")
    assert await store.leases() == []


async def test_reads_dont_keep_writing_while_processes_disagree_about_the_boot(store, path, monkeypatch):
    monkeypatch.setattr(database, "_LEASES_S_MAX", 60)
    await store.lease(600, id=7).grant()
    boots = []
    for boot in (-100, -200):
        sql(path, "update meta set boot = ?", boot)
        await store.get("a")
        boots += sql(path, "select boot from meta")
    assert boots[0] != (-100,), "the first read starts the lease again"
    assert boots[1] == (-200,)


@pytest.mark.usefixtures("_quick_upkeep")
def test_an_erase_ends_after_the_clock_was_set_back(url):
    with raftstate.connect(url, timeout=60) as store:
        with clock_shifted(86_400):
            for _ in range(9):
                store.put("a", b"")
        erased = store.erase("a")
        until(lambda: store.erase_progress(erased)[0].state == "done", "the files are clean")


def test_a_reader_that_stays_does_not_hold_up_each_round_of_upkeep(url, path, monkeypatch):
    outcomes, clean = [], cleanup.clean
    monkeypatch.setattr(
        cleanup, "clean", lambda *arguments: outcomes.append(clean(*arguments)) or outcomes[-1]
    )
    monkeypatch.setattr(cleanup, "SWEEP_ROWS", 0)  # cleanup follows each write
    monkeypatch.setattr(writer, "CLEANUP_S", 3_600)
    with raftstate.connect(url, timeout=60) as store:
        store.put("a", b"")
        with closing(sqlite3.connect(path, timeout=60, isolation_level=None)) as reader:
            reader.execute("begin")
            reader.execute("select * from meta").fetchall()
            store.erase("a")
            for _ in range(3):
                store.put("b", b"")
    assert outcomes.count(False) == 1


@pytest.mark.gate
@pytest.mark.usefixtures("_quick_upkeep")
def test_the_wal_is_truncated_although_some_reader_is_always_busy(url, path, monkeypatch):
    monkeypatch.setattr(cleanup, "WAL_BYTES_MAX", 1 << 20, raising=False)
    is_done, sizes = threading.Event(), [0]

    def read_in_relay():
        with (
            closing(sqlite3.connect(path, timeout=60)) as first,
            closing(sqlite3.connect(path, timeout=60)) as second,
        ):
            while not is_done.wait(0.005):
                first.execute("begin").execute("select * from meta").fetchall()
                second.rollback()
                first, second = second, first

    def has_shrunk():
        store.put("a", bytes(10_000))
        sizes.append(os.path.getsize(f"{path}-wal"))
        return sizes[-1] < sizes[-2]

    with raftstate.connect(url, timeout=60) as store, ThreadPoolExecutor() as pool:
        store.put("a", b"")
        reading = pool.submit(read_in_relay)
        try:
            until(has_shrunk, "the WAL is truncated")
        finally:
            is_done.set()
        reading.result()


async def test_an_erased_key_has_no_past(store):
    await store.put("a", b"secret")
    both = (await store.put("b", b"")).revision
    await store.erase("a", keep_other_history=True)
    page = await store.range(revision=both)
    assert ([row.key for row in page.kvs], page.count) == ([b"b"], 1)
    assert await store.get("a", revision=both) is None
    async with store.watch("a", start_revision=1, prev_kv=True) as watch:
        event = await watch.next(60)
    assert (event.kind, event.prev_kv) == ("delete", None)


@pytest.mark.gate
@pytest.mark.usefixtures("_quick_upkeep")
def test_an_erase_is_done_only_when_no_file_has_the_key_or_its_values(url, path):
    with raftstate.connect(url, timeout=60) as store:
        store.put_many((f"other/{n}", bytes(n)) if n % 9 else ("SECRET key", b"SECRET") for n in range(900))
        with closing(sqlite3.connect(path, timeout=60, isolation_level=None)) as reader:
            reader.execute("begin")
            reader.execute("select * from meta").fetchall()
            erased = store.erase("SECRET key")
            store.put("after the first try to clean", b"")
            assert (store.erase_progress(erased)[0].state, b"SECRET" in bytes_of(path)) == ("pending", True)
        until(lambda: store.erase_progress(erased)[0].state == "done", "the files are clean")
        assert (b"SECRET" in bytes_of(path), store.range(prefix="other/").count) == (False, 800)


@pytest.mark.usefixtures("_quick_upkeep")
@pytest.mark.gate
def test_deleted_encryption_keys_leave_no_copy_in_pages_that_sweeps_have_rebuilt(url, path):
    draw = random.Random(1)
    prefixes = [wrapped_keys.PREFIX, *(b"%d/" % n for n in range(7))]
    names = [draw.choice(prefixes) + b"%d" % number for number in range(3_000)]
    keys = [name for name in names if name.startswith(wrapped_keys.PREFIX)]
    with raftstate.connect(url, timeout=60, keys=False) as store:
        store.put_many(
            (name, b"SECRET" * 10 if name in keys else bytes(draw.randrange(900))) for name in names
        )
        for n in range(5):
            revision = store.delete(f"{n}/", prefix=True).revision
            store.compact(revision)
            until(
                lambda to=revision: store.put("a", b"") and sql(path, "select swept from meta") == [(to,)],
                "it is swept",
            )
        store.txn().then(*map(Delete, keys)).commit()
        index = store.status()[0].revision
        until(lambda: store.erase_progress(index)[0].state == "done", "the files are clean")
        assert bytes_of(path).count(b"SECRET") == 0


@pytest.mark.gate
def test_forget_removes_the_owners_key_from_the_files(url, path):
    with (
        raftstate.connect(url, timeout=60, keys=Keyring(lambda name: bytes(32), "k")) as store,
        raftstate.connect(url, timeout=60, keys=False) as raw,
    ):
        store.put("a", b"secret", owner="ann")
        before, files = raw.range(prefix=wrapped_keys.PREFIX).kvs, bytes_of(path)
        index = store.forget("ann").index
        until(lambda: store.erase_progress(index)[0].state == "done", "the files are clean")
        [hers] = [row.value for row in before if raw.get(row.key) is None]
        assert hers in files
        assert (store.get("a"), hers in bytes_of(path), b"secret" in bytes_of(path)) == (None, False, False)
        with pytest.raises(raftstate.FailedPreconditionError, match="is encrypted"):
            raw.put("b", b"clear")
        with pytest.raises(raftstate.FailedPreconditionError, match="holds encryption keys"):
            raw.delete("", prefix=True)
        with pytest.raises(raftstate.NeededKeyMissingError):
            raw.txn().otherwise(Put("b", b"", needs="missing")).commit()


@pytest.mark.gate
def test_old_history_is_deleted_in_parts_and_the_present_stays(url, path, monkeypatch):
    monkeypatch.setattr(cleanup, "SWEEP_ROWS", 5)
    with clock_shifted(-7_200), raftstate.connect(url, timeout=60) as store:
        store.put("stays", b"1")
        for number in range(20):
            store.txn().then(Put(f"job/{number}", b""), Delete(f"job/{number - 1}"), Put("n", b"")).commit()
        before = store.range()
    with raftstate.connect(url, timeout=60) as store:
        store.put("new", b"")
        left = [(b"stays",), (b"job/19",), (b"job/18",), (b"n",), (b"new",)]
        until(lambda: sql(path, "select key from log order by id") == left, "the history is deleted")
        assert sql(path, "select * from replaced") == []
        assert store.range(revision=before.revision).kvs == before.kvs
        with pytest.raises(raftstate.OutOfRangeError, match="is compacted"):
            store.get("stays", revision=before.revision - 1)


@pytest.mark.gate
def test_writes_of_a_clock_that_was_ahead_keep_no_history_for_ever(url, path):
    with clock_shifted(365 * 86_400), raftstate.connect(url, timeout=60) as store:
        for number in range(20):
            store.put("a", b"%d" % number)
    with clock_shifted(-7_200), raftstate.connect(url, timeout=60) as store:
        last = store.put("a", b"last").revision
        assert store.revision_at(time.time_ns() / 1e9 + 1).revision == last
    with raftstate.connect(url, timeout=60) as store:
        store.put("new", b"")
        until(lambda: sql(path, "select key from log order by id") == [(b"a",), (b"new",)])


@pytest.mark.gate
async def test_the_distant_past_and_a_watch_far_behind_are_whole(store):
    await store.put_many([("n/0", b"old"), ("n/deleted", b""), ("n/stays", b"")])
    before = await store.range()
    await store.delete("n/deleted")
    pairs = [(b"n/%d" % number, os.urandom(1_500)) for number in range(2_500)]
    await store.put_many(pairs)
    await store.delete("n/stays")  # only the earlier changes are indexed
    assert (await store.range(revision=before.revision)).kvs == before.kvs
    async with store.watch(prefix="n/", start_revision=before.revision + 2) as behind:
        events = [await behind.next(60) for _ in pairs]
    assert [(event.key, event.value) for event in events] == pairs


async def test_a_commit_of_this_process_wakes_a_watch(url, store, monkeypatch):
    monkeypatch.setattr(watches, "LOOK_S", 3_600)
    monkeypatch.setattr(watches, "POLL_S_MAX", 3_600)
    async with store.watch("a") as watch, raftstate.connect_async(url, timeout=60) as other:
        await other.put("a", b"")
        assert (await watch.next(60)).key == b"a"


@pytest.mark.gate
def test_a_poll_finds_the_commit_of_another_process(url, monkeypatch):
    monkeypatch.setattr(watches, "LOOK_S", 3_600)
    with raftstate.connect(url, timeout=60) as store, store.watch("a") as watch:
        put_elsewhere(url, "a")
        assert watch.next(60).key == b"a"


@pytest.mark.gate
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has inotify")
def test_an_idle_watch_polls_rarely_until_another_process_writes(url, monkeypatch):
    pauses_s = []
    poll_later = watches.WatchStream._poll_later

    def recording(stream):
        pauses_s.append(stream._poll_s)
        poll_later(stream)

    monkeypatch.setattr(watches.WatchStream, "_poll_later", recording)
    monkeypatch.setattr(watches, "EVENTS_AFTER_S", 0)
    with raftstate.connect(url, timeout=60) as store, store.watch("a"):
        until(lambda: watches.LOOK_S in pauses_s, "rare polls")
        pauses_s.clear()
        put_elsewhere(url, "not watched")
        until(lambda: watches.POLL_S_MIN in pauses_s, "quick polls")
        assert max(pauses_s) <= watches.LOOK_S


async def test_mirrors_and_times_of_revisions_work(store):
    start_s = time.time()
    with clock_shifted(-1_800):
        await store.put("config/a", b"1")
    async with store.mirror("config/") as config:
        with clock_shifted(-600):
            await store.put("config/a", b"2")
        await config.sync()
        assert dict(config.items()) == {b"a": b"2"}
    found = await store.revision_at(start_s - 1_200)
    assert (found.revision, found.next.revision, found.oldest.revision) == (2, 3, 1)
    with pytest.raises(raftstate.OutOfRangeError):
        await store.revision_at(start_s - 2_400)
