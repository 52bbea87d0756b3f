"""Restores from complete and damaged backups."""

from __future__ import annotations

import errno
import io
import os
import random
import shutil
import tempfile
import time
import tracemalloc
from functools import partial
from itertools import pairwise
from pathlib import Path

import msgspec
import pytest

from raftstate._connect import connect, connect_async
from raftstate.admin.backup import chain_writer
from raftstate.admin.backup.catalog import Catalog
from raftstate.admin.backup.into.restore_into import RestoredKeys, restore_into
from raftstate.admin.backup.into.row_writer import RowWriter
from raftstate.admin.backup.locations import Files
from raftstate.admin.backup.opening import open_location
from raftstate.admin.backup.reader import select, verify
from raftstate.admin.offline import row_sorter
from raftstate.admin.offline.restore import check_target, restore
from raftstate.client import AsyncClient
from raftstate.errors import (
    DataLossError,
    FailedPreconditionError,
    StorageError,
)
from raftstate.server.machine.new_cluster import REVISION_STEP
from tests.admin.backup.conftest import CONFIG, everywhere, pairs, restored, take


@pytest.mark.gate
@everywhere
@pytest.mark.usefixtures("small_parts")
async def test_damage_is_found_before_anything_is_written(
    client: AsyncClient, files: Files, tmp_path: Path
) -> None:
    await client.put_many((f"k{number}", b"x" * 100) for number in range(50))
    chain = await take(client, files)
    path = chain.path(chain.base[1])
    content = files.read(path)
    assert content is not None
    for damaged in (content[:-1], content[:-1] + bytes((content[-1] ^ 1,)), None):
        files.remove(path) if damaged is None else files.write(path, damaged)
        _, problems = verify(Catalog(files))
        assert len(problems) == 1
        assert path in problems[0]
        assert problems[0].endswith("these can be restored: none")
        with pytest.raises(DataLossError, match=path):
            restored(files, tmp_path / "restored")
        assert not (tmp_path / "restored").exists()


@pytest.mark.gate
@pytest.mark.usefixtures("small_parts")
async def test_damaged_changes_leave_the_revisions_before_them(
    client: AsyncClient, files: Files, tmp_path: Path
) -> None:
    await take(client, files)
    for _ in range(3):
        await client.put("a", b"x" * 1_500)
        chain = await take(client, files)
    files.write(chain.path(chain.changes[1]), b"damaged")
    _, (problem,) = verify(Catalog(files))
    whole = chain.changes[0].last
    assert problem.endswith(f"these can be restored: {chain.base_revision} to {whole}")
    assert restored(files, tmp_path / "restored", whole) == await pairs(client, whole)


@pytest.mark.gate
async def test_a_restore_refuses_a_folder_that_another_restore_has_filled(
    client: AsyncClient, files: Files, tmp_path: Path
) -> None:
    await client.put("a", b"1")
    await take(client, files)
    folder, catalog = tmp_path / "restored", Catalog(files)
    check_target(folder, CONFIG)  # the second restore checks the folder before the first one has filled it
    pairs = restored(files, folder)
    with pytest.raises(FailedPreconditionError, match="is not empty"):
        restore(catalog, select(catalog), folder, CONFIG)
    with connect(f"embedded:{folder}") as store:
        assert list(store.scan()) == pairs


@pytest.mark.gate
async def test_a_restore_that_was_killed_twice_can_be_run_again(
    client: AsyncClient, files: Files, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = tmp_path / "restored"
    chain = await take(client, files)
    rename, rmtree = os.rename, shutil.rmtree

    def die_before_the_settings(old: Path, new: Path) -> None:
        if new.name == "node.toml":
            raise KeyboardInterrupt
        rename(old, new)

    def die_after_the_first(leftover: Path) -> None:
        rmtree(leftover)
        raise KeyboardInterrupt

    for module, name, dying in (
        (os, "rename", die_before_the_settings),
        (shutil, "rmtree", die_after_the_first),
    ):
        with monkeypatch.context() as patch:
            patch.setattr(module, name, dying)
            with pytest.raises(KeyboardInterrupt):
                restored(files, folder)
    assert restored(files, folder) == await pairs(client, chain.last)


@pytest.mark.gate
async def test_a_lease_that_ended_before_a_backup_keeps_its_time_to_live(
    client: AsyncClient, files: Files, tmp_path: Path
) -> None:
    lease = await client.lease(600).grant()
    await client.put("a", b"1", lease=lease)
    await take(client, files)
    revision = (await client.put("a", b"2", lease=lease)).revision
    await lease.revoke()
    await take(client, files)
    restored(files, tmp_path / "restored", revision)
    with connect(f"embedded:{tmp_path / 'restored'}") as store:
        assert [each.ttl_s for each in store.leases() if each.id == lease.id] == [600]


@pytest.mark.gate
async def test_a_store_larger_than_the_default_is_restored(
    client: AsyncClient, files: Files, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await client.put_many((f"k{number}", b"x" * 2_100) for number in range(400))
    await take(client, files)
    monkeypatch.setattr("raftstate.admin.offline.restore._STATE_MAP_BYTES", 1 << 20)
    assert len(restored(files, tmp_path / "restored")) >= 400


@pytest.mark.gate
async def test_revisions_go_on_above_those_of_earlier_restores(
    client: AsyncClient, files: Files, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    now_s = time.time()
    old = await take(client, files)
    catalog = Catalog(files)
    old_ms = round((now_s - 1e6) * 1_000)
    base = [msgspec.structs.replace(segment, time_ms=old_ms) for segment in old.base]
    catalog.save(msgspec.structs.replace(old, base_time_ms=old_ms, base=base))
    new = await take(client, files, full=True)
    given_out = []
    for later_s, revision in ((0, old.last), (1_000, new.last), (2_000, new.last), (3_000, old.last)):
        monkeypatch.setattr(time, "time", partial(float, now_s + later_s))
        restored(files, tmp_path / f"restored-{later_s}", revision)
        async with connect_async(f"embedded:{tmp_path / f'restored-{later_s}'}") as store:
            given_out.append((await store.put("a", b"2")).revision)
    assert given_out[0] > REVISION_STEP
    assert all(later - earlier > 1_000 * 200_000 for earlier, later in pairwise(given_out))


@pytest.mark.gate
async def test_revisions_go_on_above_those_of_a_cluster_that_was_restored_twice(
    client: AsyncClient, files: Files, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    now_s, source, given_out = time.time(), files, []
    await take(client, files)
    for later_s in range(3):
        monkeypatch.setattr(time, "time", partial(float, now_s + later_s))
        restored(source, tmp_path / f"restored-{later_s}")
        async with connect_async(f"embedded:{tmp_path / f'restored-{later_s}'}") as store:
            given_out.append((await store.put("a", b"1")).revision)
            source = open_location(str(tmp_path / "its own"))
            if later_s == 0:
                await take(store, source)
            else:
                source = files  # go back to the first backup
    assert given_out == sorted(given_out)


async def test_keys_are_copied_into_a_running_cluster(client: AsyncClient, files: Files) -> None:
    lease = await client.lease(600).grant()
    await client.put("jobs/1", b"old")
    await client.put("jobs/2", b"old")
    await client.put("jobs/leased", b"old", lease=lease)
    await client.put("other", b"old")
    await take(client, files)
    await client.put("jobs/1", b"new")
    await client.delete("jobs/2")
    await client.delete("other")
    catalog = Catalog(files)
    done = await restore_into(client, catalog, select(catalog), b"jobs/", overwrite=False)
    assert done == RestoredKeys(written=1, present=2)
    assert [pair.value async for pair in client.scan(prefix="jobs/")] == [b"new", b"old", b"old"]
    await restore_into(client, catalog, select(catalog), b"jobs/", overwrite=True)
    assert [pair.value async for pair in client.scan(prefix="jobs/")] == [b"old", b"old", b"old"]
    assert await client.get("other") is None
    whole = await restore_into(client, catalog, select(catalog), b"", overwrite=False)
    assert whole.leased == 0  # the backup's own lock doesn't count


@pytest.mark.gate
async def test_a_restore_into_a_cluster_does_not_keep_the_changed_keys_in_memory(
    client: AsyncClient, files: Files, monkeypatch: pytest.MonkeyPatch
) -> None:
    await take(client, files)
    keys = [b"k%0400d" % number for number in range(3_000)]
    monkeypatch.setattr(chain_writer, "SEGMENT_BYTES", 50_000)
    for at in range(0, len(keys), 100):
        await client.put_many((key, b"") for key in keys[at : at + 100])
        await take(client, files)
    catalog, held = Catalog(files), []

    async def note_memory(*_: object) -> None:
        # pathlib interns names. Now and then, Python rebuilds its table of those, which takes megabytes.
        snapshot = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(False, "*pathlib*")])
        held.append(sum(trace.size for trace in snapshot.traces))

    monkeypatch.setattr(RowWriter, "write_each", note_memory)
    tracemalloc.start()
    try:
        await restore_into(client, catalog, select(catalog), b"k", overwrite=False)
    finally:
        tracemalloc.stop()
    assert held[0] < sum(map(len, keys)) / 2


async def test_only_the_last_change_of_a_key_is_copied_into_a_cluster(
    client: AsyncClient, files: Files
) -> None:
    lease = await client.lease(600).grant()
    for key in ("k/freed", "k/ended"):
        await client.put(key, b"old", lease=lease)
    await client.put_many([("k/leased", b"old"), ("k/deleted", b"old"), ("k/again", b"old")])
    await take(client, files)
    await client.put("k/leased", b"new", lease=lease)
    for key in ("k/ended", "k/deleted", "k/again"):
        await client.delete(key)
    await client.put_many([("k/freed", b"new"), ("k/again", b"new")])
    await take(client, files)
    await client.delete("k/", prefix=True)
    catalog = Catalog(files)
    done = await restore_into(client, catalog, select(catalog), b"k/", overwrite=False)
    assert done == RestoredKeys(written=3)
    found = {pair.key: pair.value async for pair in client.scan(prefix="k/")}
    assert found == {b"k/again": b"new", b"k/freed": b"new", b"k/leased": b"new"}


@pytest.mark.gate
async def test_a_restore_fills_the_pages_of_the_state(
    client: AsyncClient, files: Files, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(chain_writer, "SEGMENT_BYTES", 100_000)
    monkeypatch.setattr(row_sorter, "BATCH_BYTES", 100_000)
    draw = random.Random(1)
    await client.put_many((draw.randbytes(8).hex(), bytes(256)) for _ in range(5_000))
    chain = await take(client, files)
    assert restored(files, tmp_path / "restored") == await pairs(client, chain.last)
    state = tmp_path / "restored/data/state-1/data.mdb"
    assert state.stat().st_size < 5_000 * 700  # the rows of a pair have 420 bytes


@pytest.mark.gate
@pytest.mark.usefixtures("small_parts")
async def test_a_restore_that_fills_the_disk_leaves_nothing_behind(
    client: AsyncClient, files: Files, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await client.put_many((f"k{number}", b"x" * 100) for number in range(8))
    chain = await take(client, files)
    folder, writes_left = tmp_path / "restored", 1_000

    class Filling(io.FileIO):
        def write(self, content) -> int:
            nonlocal writes_left
            writes_left -= 1
            if writes_left < 0:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            return super().write(content)

    def open_scratch(dir: Path) -> io.BufferedRandom:
        with tempfile.TemporaryFile(dir=dir) as file:
            return io.BufferedRandom(Filling(os.dup(file.fileno()), "r+"))

    monkeypatch.setattr(row_sorter, "BATCH_BYTES", 1_000)
    monkeypatch.setattr(row_sorter, "TemporaryFile", open_scratch)
    assert restored(files, tmp_path / "with room") == await pairs(client, chain.last)
    for room in range(1_000 - writes_left):
        writes_left = room
        with pytest.raises(StorageError, match=r"No space left on device\. Free or add space, and run the"):
            restored(files, folder)
        assert list(folder.iterdir()) == []
