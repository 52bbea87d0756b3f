"""Backups contain everything, also after interruptions, damage and a lost lock."""

from __future__ import annotations

import asyncio
import random
import shutil
import threading
import time
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

import pytest

from raftstate._connect import connect, connect_async
from raftstate.admin.backup import chain_writer, writer
from raftstate.admin.backup.catalog import Catalog
from raftstate.admin.backup.layout import Chain, Segment
from raftstate.admin.backup.lease_ends import LeaseEnds
from raftstate.admin.backup.locations import Files
from raftstate.admin.backup.opening import open_location
from raftstate.admin.backup.reader import read_segments, select, verify
from raftstate.admin.backup.writer import Backup, begin_backup
from raftstate.client import AsyncClient, AsyncLock, Put
from raftstate.errors import (
    DataLossError,
    FailedPreconditionError,
    LockLostError,
    OutOfRangeError,
    PermissionDeniedError,
    WrongClusterError,
)
from raftstate.protocol.backup_note import PREFIX
from raftstate.server.node.clock import LoopClock
from tests.admin.backup.clouds import LOCATIONS, Cloud
from tests.admin.backup.conftest import everywhere, pairs, restored, take
from tests.admin.backup.locations import interrupt_backup
from tests.support.seeds import seeds
from tests.support.waiting import until_async

START_MS = 1_700_000_000_000


async def write_at_random(client: AsyncClient, draw: random.Random, count: int) -> None:
    """Put, delete and change keys, some under leases and some in transactions."""
    lease = await client.lease(600).grant()
    for number in range(count):
        key = f"k{draw.randrange(20)}"
        what = draw.randrange(10)
        if what < 6:
            await client.put(key, b"%d" % number * draw.randrange(1, 40), lease=lease if what == 0 else 0)
        elif what < 8:
            await client.delete(key)
        elif what == 8:
            await client.delete("k1", prefix=True)
        else:
            puts = [Put(f"k{each}", b"together %d" % number) for each in range(draw.randrange(1, 20))]
            await client.txn().then(*puts).commit()


@pytest.mark.prove
@pytest.mark.timeout(3_600)
@pytest.mark.usefixtures("small_parts")
async def test_200_restored_revisions_equal_reads_at_these_revisions(
    client: AsyncClient, tmp_path: Path
) -> None:
    draw = random.Random(200)
    files = open_location(str(tmp_path / "backup"))
    first = await take(client, files)
    while (last := await take(client, files)).last < first.last + 2_000:
        await write_at_random(client, draw, 300)
    for revision in draw.sample(range(first.last, last.last + 1), 200):
        found = restored(files, tmp_path / f"restored-{revision}", revision)
        assert found == await pairs(client, revision), f"revision {revision}"


@pytest.mark.gate
@everywhere
@pytest.mark.parametrize("seed", seeds(1, 3))
@pytest.mark.usefixtures("small_parts")
async def test_a_restored_revision_equals_a_read_at_that_revision(
    client: AsyncClient, files: Files, tmp_path: Path, seed: int
) -> None:
    draw = random.Random(seed)
    await write_at_random(client, draw, 100)
    first = await take(client, files)
    for _ in range(3):
        await write_at_random(client, draw, 60)
        last = await take(client, files)
    assert last.base_revision == first.base_revision
    assert len(last.base) > 1
    assert len(last.changes) > 2
    for revision in (first.base_revision, last.last, *draw.sample(range(first.base_revision, last.last), 3)):
        found = restored(files, tmp_path / f"restored-{revision}", revision)
        assert found == await pairs(client, revision), f"seed {seed}, revision {revision}"


@pytest.mark.gate
async def test_a_backup_has_every_write_acknowledged_before(client: AsyncClient, files: Files) -> None:
    await client.put("a", b"1")
    await take(client, files)
    await client.put("a", b"2")
    chain = await take(client, files)
    catalog = Catalog(files)
    records = [record for segment in read_segments(catalog, select(catalog)) for record in segment.records]
    assert [record.value for record in records if record.key == b"a"] == [b"1", b"2"]
    assert [point.revision for point in chain.points] == sorted({point.revision for point in chain.points})


@pytest.mark.gate
async def test_a_restore_by_time_selects_the_last_revision_before_it(
    client: AsyncClient, files: Files
) -> None:
    async with begin_backup(client, files) as backup:
        chain = await backup.take()
        first = (await client.put("a", b"1")).revision
        chain = await backup.follow(chain, for_s=1.2, store_s=0.2)
        await client.put("a", b"2")
        await backup.take()
    catalog = Catalog(files)
    made = await client.revision_at(time.time())
    assert select(catalog, time_ms=round(made.time * 1_000) - 1_000).revision >= first
    assert select(catalog, time_ms=round(time.time() * 1_000) + 5_000).revision == select(catalog).revision
    with pytest.raises(OutOfRangeError, match="the oldest backup"):
        select(catalog, time_ms=1)


@pytest.mark.gate
async def test_a_restore_by_time_finds_revisions_made_while_a_new_copy_was_prepared(
    client: AsyncClient, files: Files, monkeypatch: pytest.MonkeyPatch
) -> None:
    now_ms = [START_MS]
    monkeypatch.setattr(LoopClock, "wall_ns", lambda clock: now_ms[0] * 1_000_000)
    await client.put("a", b"")
    await take(client, files)
    made, update = [], Backup._update_newest

    async def update_slowly(backup: Backup, target) -> Chain | None:
        chain = await update(backup, target)
        for now_ms[0] in range(START_MS + 60_000, START_MS + 300_000, 60_000):
            made.append((now_ms[0], (await client.put("a", b"")).revision))
        now_ms[0] += 60_000  # the backup's own writes come later
        return chain

    monkeypatch.setattr(Backup, "_update_newest", update_slowly)
    await take(client, files, full=True)
    for time_ms, revision in made:
        assert select(Catalog(files), time_ms=time_ms + 1_000).revision == revision


@pytest.mark.gate
async def test_a_restore_by_time_works_after_a_fast_clock_was_corrected(
    client: AsyncClient, files: Files, monkeypatch: pytest.MonkeyPatch
) -> None:
    now_ms = [START_MS + 1_000 * 3_600_000]
    monkeypatch.setattr(LoopClock, "wall_ns", lambda clock: now_ms[0] * 1_000_000)
    made = []
    await client.put("a", b"")
    await take(client, files)
    for now_ms[0] in range(START_MS, START_MS + 600_000, 60_000):
        made.append((now_ms[0], (await client.put("a", b"")).revision))
        if now_ms[0] == START_MS + 240_000:
            await take(client, files)
    await take(client, files)
    catalog = Catalog(files)
    for (time_ms, revision), (_, following) in pairwise(made):
        assert revision <= select(catalog, time_ms=time_ms + 30_000).revision < following


@pytest.mark.parametrize(("given_s", "used_s"), [(20, 30), (90, 90)])
async def test_a_backup_waits_longer_for_a_cluster_that_has_answered(
    client: AsyncClient, files: Files, given_s: float, used_s: float
) -> None:
    client.timeout_s = given_s
    async with begin_backup(client, files):
        assert client.timeout_s == used_s


def end_ms(files: Files, lease: int) -> int:
    """Return when a lease ends, according to the newest backup."""
    catalog = Catalog(files)
    selection = select(catalog)
    ends = LeaseEnds(selection.revision)
    list(read_segments(catalog, selection, leases=ends))
    return ends.end_ms(lease)


@pytest.mark.gate
async def test_a_renewal_is_followed_without_any_write(
    client: AsyncClient, files: Files, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writer, "RENEWALS_S", 0.1)
    renewed, other = [await client.lease(600, give_up=False).grant() for _ in range(2)]
    await client.put("a", b"", lease=renewed.id)
    await client.put("b", b"", lease=other.id)
    async with begin_backup(client, files) as backup:
        chain = await backup.follow(await backup.take(), for_s=3, store_s=0.1)
        others_ms, wanted_ms = end_ms(files, other.id), time.time() * 1_000 + 600_000
        await renewed.renew()
        chain = await backup.follow(chain, for_s=0.5, store_s=0.1)
        assert end_ms(files, renewed.id) >= wanted_ms
        assert await backup.follow(chain, for_s=0.5, store_s=0.1) == chain
        for _ in range(4):  # segments are merged
            await backup.take()
    assert end_ms(files, renewed.id) >= wanted_ms
    assert end_ms(files, other.id) == others_ms < wanted_ms


@pytest.mark.slow
@everywhere
async def test_changes_are_stored_while_they_are_followed(client: AsyncClient, files: Files) -> None:
    async with begin_backup(client, files) as backup:
        chain = await backup.take()
        following = asyncio.create_task(backup.follow(chain, for_s=60, store_s=0.1))
        revision = (await client.put("a", b"1")).revision
        await until_async(lambda: Catalog(files).chains()[-1].last >= revision)
        following.cancel()
        await asyncio.wait([following])
    assert select(Catalog(files), revision).revision == revision


@pytest.mark.gate
async def test_a_new_full_copy_leaves_no_gap_between_revisions(
    client: AsyncClient, files: Files, tmp_path: Path
) -> None:
    await take(client, files)
    revision = (await client.put("a", b"1")).revision
    await client.put("a", b"2")
    chain = await take(client, files, full=True)
    assert restored(files, tmp_path / "restored", revision) == await pairs(client, revision)
    assert Catalog(files).chains()[-1] == chain


@pytest.mark.gate
async def test_everything_is_copied_again_if_changes_were_compacted(
    client: AsyncClient, files: Files
) -> None:
    first = await take(client, files)
    await client.put("a", b"1")
    await client.compact((await client.put("a", b"2")).revision)
    told: list[str] = []
    async with begin_backup(client, files, warn=told.append) as backup:
        second = await backup.take()
    assert second.base_revision > first.last
    assert "history_retention_s" in told[0]
    with pytest.raises(OutOfRangeError, match="is not in"):
        select(Catalog(files), second.base_revision - 1)


@pytest.mark.gate
async def test_backups_continue_after_the_last_part_was_damaged(
    client: AsyncClient, files: Files, tmp_path: Path
) -> None:
    await take(client, files)
    chain = await take(client, files)
    files.write(chain.path(chain.changes[-1]), b"x" * chain.changes[-1].bytes)
    await client.put("a", b"1")
    told: list[str] = []
    async with begin_backup(client, files, warn=told.append) as backup:
        chain = await backup.take()
    assert "is damaged" in told[0]
    assert restored(files, tmp_path / "restored") == await pairs(client, chain.last)


@pytest.mark.gate
async def test_backups_continue_beside_a_chain_whose_list_is_damaged(
    client: AsyncClient, files: Files, tmp_path: Path
) -> None:
    await take(client, files)
    chain = await take(client, files)
    content, left = files.read(chain.file("chain")), files.list(chain.folder)
    files.write(chain.file("chain"), content[:100])
    with pytest.raises(DataLossError, match=f"Move {chain.folder} away"):
        select(Catalog(files))
    told: list[str] = []
    async with begin_backup(client, files, warn=told.append) as backup:
        assert await backup.prune(1) == []
        new = await backup.take()
    assert len(told) == 1
    assert f"Move {chain.folder} away" in told[0]
    assert files.list(chain.folder) == left
    catalog = Catalog(files)
    assert select(catalog).chain == new
    assert catalog.skipped == {chain.folder: told[0]}
    assert restored(files, tmp_path / "restored") == await pairs(client, new.last)


def lose(files: Files, path: str, *, is_cut: bool) -> None:
    """Truncate or remove a file."""
    files.write(path, files.read(path)[:-1]) if is_cut else files.remove(path)


@pytest.mark.gate
@pytest.mark.parametrize("is_cut", [False, True])
async def test_a_chain_with_a_missing_or_truncated_part_is_not_extended(
    client: AsyncClient, files: Files, tmp_path: Path, is_cut: bool
) -> None:
    await client.put("a", b"1")
    chain = await take(client, files)
    lose(files, chain.path(chain.base[0]), is_cut=is_cut)
    told: list[str] = []
    async with begin_backup(client, files, warn=told.append) as backup:
        chain = await backup.take()
    assert "is missing or truncated; everything is copied again" in told[0]
    assert restored(files, tmp_path / "restored") == await pairs(client, chain.last)


@pytest.mark.gate
@pytest.mark.usefixtures("small_parts")
async def test_progress_has_the_total_of_keys(client: AsyncClient, files: Files) -> None:
    await client.put_many((f"k{number}", b"x" * 100) for number in range(20))
    told: list[chain_writer.Progress] = []
    async with begin_backup(client, files, progress=told.append) as backup:
        chain = await backup.take()
    assert {each.keys_total for each in told} == {chain.base_keys}
    assert told[0].keys < told[-1].keys == chain.base_keys


@pytest.mark.gate
@pytest.mark.usefixtures("small_parts")
async def test_an_unfinished_copy_with_an_archived_part_is_not_continued(
    client: AsyncClient, cloud: Cloud, tmp_path: Path
) -> None:
    files = open_location(LOCATIONS["s3"])
    await client.put_many((f"k{number}", b"x" * 100) for number in range(20))
    await interrupt_backup(client, files, "/base-00002")
    cloud.archive("/base-00000")
    chain = await take(client, files)
    assert restored(files, tmp_path / "restored") == await pairs(client, chain.last)


@pytest.mark.gate
@pytest.mark.usefixtures("small_parts")
async def test_an_unfinished_copy_with_a_missing_part_is_not_continued(
    client: AsyncClient, files: Files, tmp_path: Path
) -> None:
    await client.put_many((f"k{number}", b"x" * 100) for number in range(50))
    await interrupt_backup(client, files, "/base-00002")
    files.remove(next(path for path in files.list() if "/base-00000" in path))
    chain = await take(client, files)
    assert restored(files, tmp_path / "restored") == await pairs(client, chain.last)


@pytest.mark.gate
@pytest.mark.usefixtures("small_parts")
async def test_a_copy_that_is_completed_late_does_not_hide_newer_changes(
    client: AsyncClient, files: Files
) -> None:
    await client.put_many((f"k{number}", b"x" * 100) for number in range(50))
    await take(client, files)
    await interrupt_backup(client, files, "/base-00002", full=True)
    chain = await take(client, files)
    await interrupt_backup(client, files, "/changes", full=True)  # after the base
    assert select(Catalog(files)).revision == chain.last


@pytest.mark.gate
@everywhere
async def test_parts_that_a_restore_reads_are_not_removed_when_changes_are_merged(
    client: AsyncClient, files: Files
) -> None:
    catalog = Catalog(files)
    async with begin_backup(client, files) as backup:
        await backup.take()
        await client.put("a", b"1")
        await backup.take()
        with catalog.reading():
            selection = select(catalog)
            await client.put("a", b"2")
            chain = await backup.take()  # merges the last segment with the new change
            assert chain.changes[0].name != selection.chain.changes[0].name
            assert len(list(read_segments(catalog, selection))) == 2
        await backup.take()
        assert files.read(selection.chain.path(selection.chain.changes[0])) is None


@pytest.mark.gate
@everywhere
async def test_old_backups_are_removed_unless_there_are_readers(client: AsyncClient, files: Files) -> None:
    catalog = Catalog(files)
    told: list[str] = []
    async with begin_backup(client, files, warn=told.append) as backup:
        chains = [await backup.take(full=True) for _ in range(3)]
        with catalog.reading():
            assert await backup.prune(1) == []
        assert "is reading there" in told.pop()
        for year_s in (0, 4e9):  # marks of killed readers: an old one, and one from a wrong clock
            files.write(f"reading/{year_s * 1_000:.0f}-killed", b"")
        assert [chain.base for chain in await backup.prune(2)] == [chains[0].base]
    assert told == []
    whole = catalog.chains()
    assert [chain.base for chain in whole] == [chain.base for chain in chains[1:]]
    assert not [path for path in files.list() if path.startswith(chains[0].folder)]
    assert verify(catalog) == (whole, [])


@pytest.mark.gate
@pytest.mark.parametrize("is_cut", [False, True])
async def test_damaged_backups_do_not_count_when_old_ones_are_removed(
    client: AsyncClient, files: Files, is_cut: bool
) -> None:
    async with begin_backup(client, files) as backup:
        older = await backup.take()
        damaged = await backup.take(full=True)
        lose(files, damaged.path(damaged.base[0]), is_cut=is_cut)
        assert await backup.prune(1) == []
        await backup.take()
        assert [chain.base for chain in await backup.prune(1)] == [older.base, damaged.base]


@pytest.mark.gate
@everywhere
async def test_a_second_backup_into_a_location_is_refused(
    client: AsyncClient, files: Files, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with begin_backup(client, files) as backup:
        monkeypatch.setattr(writer, "LOCK_WAIT_S", 2.0)
        with pytest.raises(FailedPreconditionError, match="another backup"):
            await take(client, files)
        await backup.take()


async def test_a_backup_writes_nothing_after_losing_its_lock(client: AsyncClient, files: Files) -> None:
    before: list[str] = []

    async def go_on_without_the_lock() -> None:
        async with begin_backup(client, files) as backup:
            chain = await backup.take()
            before.extend(files.list())
            (key,) = await client.range(prefix=PREFIX + b"lock/", keys_only=True)
            await client.delete(key.key)
            with suppress(LockLostError):
                while True:  # no event tells when the lock is lost
                    backup._lock.check()
                    await asyncio.sleep(0.01)
            await backup.follow(chain, for_s=0.1, store_s=0.1)

    with pytest.raises(LockLostError, match="its key was deleted"):
        await go_on_without_the_lock()
    assert files.list() == before


@pytest.mark.gate
@pytest.mark.parametrize("is_saved", [False, True])
async def test_a_backup_asks_the_cluster_for_its_lock_because_its_clock_may_have_stopped(
    client: AsyncClient, files: Files, monkeypatch: pytest.MonkeyPatch, is_saved: bool
) -> None:
    before: list[Chain] = []

    async def go_on_without_the_lock() -> None:
        async with begin_backup(client, files) as backup:
            await backup.take()
            before.append(await backup.take())
            save = backup._chains.save

            async def save_and_lose(chain: Chain) -> None:
                if is_saved:
                    await save(chain)
                await client.delete(backup._lock.key)
                monkeypatch.setattr(backup._lock, "check", lambda: None)
                if not is_saved:
                    await save(chain)

            monkeypatch.setattr(backup._chains, "save", save_and_lose)
            await backup.take()  # merges the last segment with the new change

    with pytest.raises(LockLostError):
        await go_on_without_the_lock()
    catalog = Catalog(files)
    assert catalog.incomplete_segments(before[0]) == []
    assert (catalog.chains() == before) is not is_saved


@pytest.mark.gate
async def test_a_stalled_write_does_not_change_the_next_backup(
    client: AsyncClient, location: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = open_location(location)
    await take(client, files)
    await client.put("a", b"1")
    stalled, may_go_on, write = asyncio.Event(), threading.Event(), files.write
    loop, written = asyncio.get_running_loop(), [""]

    def write_late(path: str, content: bytes) -> None:
        if "/chain" in path and "/changes" in written[-1]:
            loop.call_soon_threadsafe(stalled.set)
            may_go_on.wait()
        write(path, content)
        written.append(path)

    monkeypatch.setattr(files, "write", write_late)
    late = asyncio.create_task(take(client, files))
    await stalled.wait()
    (key,) = await client.range(prefix=PREFIX + b"lock/", keys_only=True)
    await client.delete(key.key)
    await client.put("a", b"2")
    chain = await take(client, open_location(location))
    may_go_on.set()
    with pytest.raises(LockLostError):
        await late
    assert verify(Catalog(files)) == ([chain], [])
    assert restored(files, tmp_path / "restored") == await pairs(client, chain.last)


@pytest.mark.slow
async def test_a_change_is_rewritten_only_a_few_times_if_changes_are_stored_often(
    client: AsyncClient, files: Files, monkeypatch: pytest.MonkeyPatch
) -> None:
    written, pack = [], chain_writer.pack

    def count(segment: Segment) -> bytes:
        written.append(len(segment.records))
        return pack(segment)

    async with begin_backup(client, files) as backup:
        await backup.take()
        monkeypatch.setattr(chain_writer, "pack", count)
        for _ in range(64):
            chain = await backup.take()  # each has two changes: the previous one's note, and its own mark
    assert sum(segment.records for segment in chain.changes) == 128
    assert len(chain.changes) <= 8
    assert sum(written) <= 128 * 8


async def test_a_cancelled_backup_waits_for_its_write_to_end(
    client: AsyncClient, files: Files, monkeypatch: pytest.MonkeyPatch
) -> None:
    begun, ended, write = asyncio.Event(), threading.Event(), files.write
    loop = asyncio.get_running_loop()

    def write_slowly(path: str, content: bytes) -> None:
        loop.call_soon_threadsafe(begun.set)
        time.sleep(0.3)
        write(path, content)
        ended.set()

    monkeypatch.setattr(files, "write", write_slowly)
    backup = asyncio.create_task(take(client, files))
    await begun.wait()
    backup.cancel()
    await asyncio.wait([backup])
    assert ended.is_set()


async def test_a_backup_raises_its_first_error_and_not_that_of_the_lock(
    client: AsyncClient, files: Files, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(lock: AsyncLock) -> None:
        raise PermissionDeniedError("this user may not release a lock any more")

    async def go_on_without_rights() -> None:
        async with begin_backup(client, files):
            monkeypatch.setattr(AsyncLock, "release", refuse)
            raise PermissionDeniedError("this user may take no backups any more")

    with pytest.raises(PermissionDeniedError, match="may take no backups"):
        await go_on_without_rights()


@pytest.mark.gate
async def test_a_cluster_that_went_back_to_an_old_copy_needs_another_location(
    files: Files, tmp_path: Path
) -> None:
    folder, copy = tmp_path / "store", tmp_path / "copy"
    with connect(f"embedded:{folder}") as store:
        store.put("a", b"1")
    shutil.copytree(folder, copy)
    async with connect_async(f"embedded:{folder}") as client:
        await client.put_many((f"k{number}", b"") for number in range(20))
        await take(client, files)
    async with connect_async(f"embedded:{copy}") as client:
        with pytest.raises(FailedPreconditionError, match="went back to an old copy"):
            await take(client, files)


async def test_a_location_belongs_to_one_cluster(client: AsyncClient, files: Files, tmp_path: Path) -> None:
    await take(client, files)
    async with connect_async(f"embedded:{tmp_path / 'other'}") as other:
        with pytest.raises(WrongClusterError, match="holds backups of cluster"):
            await take(other, files)
