"""Changes are stored while everything is copied again, and stay if the copy is interrupted."""

from __future__ import annotations

import asyncio
import itertools
import os
import random
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import msgspec
import pytest

from raftstate.admin.backup import writer
from raftstate.admin.backup.catalog import Catalog
from raftstate.admin.backup.layout import Chain
from raftstate.admin.backup.locations import Files, NoRoomError
from raftstate.admin.backup.opening import open_location
from raftstate.admin.backup.reader import Selection, read_segments, select, verify
from raftstate.admin.backup.writer import Backup, begin_backup
from raftstate.client import AsyncClient
from raftstate.errors import OutOfRangeError, StorageError
from tests.admin.backup.conftest import everywhere, pairs, restored, take
from tests.support.seeds import seeds
from tests.support.waiting import until_async


class HaltedWrites:
    """Blocks writes of files whose path contains `at`, until `go_on` is called."""

    def __init__(self, files: Files, at: str) -> None:
        self.came, self._may_go_on = asyncio.Event(), threading.Event()
        self._at, self._write, self._loop = at, files.write, asyncio.get_running_loop()

    def write(self, path: str, content: bytes) -> None:
        if self._at in path:
            self._loop.call_soon_threadsafe(self.came.set)
            self._may_go_on.wait()
        self._write(path, content)

    def go_on(self) -> None:
        self._may_go_on.set()


@asynccontextmanager
async def copying(
    client: AsyncClient,
    files: Files,
    at: str,
    warn: Callable[[str], None] = lambda what: None,
    *,
    full: bool = True,
) -> AsyncIterator[asyncio.Task[Chain]]:
    """Start a full copy, and block it within this context where it writes a path that contains `at`."""
    with pytest.MonkeyPatch.context() as patch:
        halted = HaltedWrites(files, at)
        async with begin_backup(client, files, warn=warn) as backup:
            patch.setattr(files, "write", halted.write)
            task = asyncio.create_task(backup.take(full=full, store_s=0.05))
            try:
                await halted.came.wait()
                yield task
            finally:
                halted.go_on()
                await asyncio.wait([task])


async def until_stored(files: Files, revision: int) -> None:
    await until_async(lambda: select(Catalog(files)).revision >= revision)


@pytest.mark.gate
@everywhere
async def test_changes_are_stored_while_everything_is_copied_again(
    client: AsyncClient, files: Files, tmp_path: Path
) -> None:
    await take(client, files)
    async with copying(client, files, "/base-") as task:
        first = (await client.put("a", b"1")).revision
        await until_stored(files, first)
        second = (await client.put("a", b"2")).revision
        await until_stored(files, second)
        whole = Catalog(files).chains()
    new = task.result()
    assert len(whole) == 1
    assert new.base_revision > whole[0].base_revision
    assert select(Catalog(files)).chain == new
    for revision in {first, second, new.last}:
        assert restored(files, tmp_path / f"restored-{revision}", revision) == await pairs(client, revision)


async def test_an_interrupted_copy_is_continued_by_the_next_backup(
    client: AsyncClient, files: Files, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, write = await take(client, files), files.write

    def fail(path: str, content: bytes) -> None:
        if "/changes" in path and not path.startswith(old.folder):
            raise StorageError("cut short")
        write(path, content)

    with monkeypatch.context() as patch:
        patch.setattr(files, "write", fail)
        async with copying(client, files, "/base-") as task:
            await client.put("a", b"1")
    assert "cut short" in str(task.exception())
    catalog = Catalog(files)
    begun = catalog.begun()
    assert [chain.folder for chain in catalog.chains()] == [old.folder]
    assert (await take(client, files, full=True)).base == begun.base


@pytest.mark.gate
async def test_an_unfinished_copy_is_continued_if_its_changes_are_damaged(
    client: AsyncClient, files: Files, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await take(client, files)

    async def fail(backup: Backup, chain: Chain, *_: object) -> Chain:
        raise StorageError("cut short")

    with monkeypatch.context() as patch:
        patch.setattr(Backup, "_add_restore_point", fail)
        async with copying(client, files, "/base-") as task:
            await client.put("a", b"1")
    assert "cut short" in str(task.exception())
    begun = Catalog(files).begun()
    files.write(begun.path(begun.changes[-1]), b"x" * begun.changes[-1].bytes)
    await client.put("a", b"2")
    chain = await take(client, files, full=True)
    assert chain.base == begun.base
    assert restored(files, tmp_path / "restored") == await pairs(client, chain.last)


@pytest.mark.gate
async def test_a_new_copy_continues_if_the_old_chain_is_damaged(
    client: AsyncClient, files: Files, tmp_path: Path
) -> None:
    told: list[str] = []
    await take(client, files)
    async with copying(client, files, "/base-", told.append) as task:
        (old,) = Catalog(files).chains()
        files.write(old.path(old.changes[-1]), b"damaged")
        revision = (
            await client.put("a", b"x" * 5_000)
        ).revision  # large enough to be merged with that segment
        await until_async(lambda: told)
    assert "later changes can't be restored until everything is copied" in told[0]
    assert task.result().last >= revision
    assert restored(files, tmp_path / "restored") == await pairs(client, task.result().last)


@pytest.mark.gate
@pytest.mark.usefixtures("small_parts")
@pytest.mark.parametrize("full", [False, True])
async def test_the_old_chain_stays_if_history_is_compacted_during_a_new_copy(
    client: AsyncClient, files: Files, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, full: bool
) -> None:
    await client.put_many((f"k{number}", b"x" * 100) for number in range(50))
    old, told = await take(client, files), []
    monkeypatch.setattr(writer, "_needs_new_base", lambda chain: True)
    async with copying(client, files, "/base-00001", told.append, full=full) as task:
        revision = (await client.put("a", b"1")).revision
        await until_stored(files, revision)
        await client.compact(revision)
    if full:
        with pytest.raises(OutOfRangeError, match="raise history_retention_s"):
            task.result()
    else:
        assert "raise history_retention_s" in told[0]
        assert task.result().folder == old.folder
        assert task.result().points[-1].revision >= revision
    assert restored(files, tmp_path / "restored", revision) == await pairs(client, revision)


@pytest.mark.gate
@pytest.mark.usefixtures("small_parts")
@pytest.mark.parametrize("left", ["nothing", "a copy", "a segment"])
async def test_the_old_chain_gets_the_changes_if_there_is_no_room_for_a_new_copy(
    client: AsyncClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, left: str
) -> None:
    files, told = open_location(str(tmp_path / "backup")), []
    await client.put_many((f"k{number}", os.urandom(100)) for number in range(50))
    old = await take(client, files)
    used, write = sum(len(files.read(path)) for path in files.list()), files.write

    def write_if_there_is_room(path: str, content: bytes) -> None:
        if sum(len(files.read(each) or b"") for each in files.list()) + len(content) > 1.5 * used:
            raise NoRoomError("can't write: No space left on device")
        write(path, content)

    monkeypatch.setattr(files, "write", write_if_there_is_room)
    if left == "nothing":
        monkeypatch.setattr(writer, "_needs_new_base", lambda chain: True)
    elif left == "a copy":
        with pytest.raises(NoRoomError):
            await take(client, files, full=True)
    else:
        write(f"{old.folder}/changes-of-a-backup-that-was-killed", b"x" * used)
    revision = (await client.put("a", os.urandom(1_000))).revision
    async with begin_backup(client, files, warn=told.append) as backup:
        chain = await backup.take()
    assert left != "nothing" or "No space left on device. Until a new full copy succeeds" in told[0]
    assert Catalog(files).chains() == [chain]
    assert restored(files, tmp_path / "restored", revision) == await pairs(client, revision)


@pytest.mark.gate
@pytest.mark.usefixtures("small_parts")
async def test_the_first_copy_is_continued_when_there_is_room_again(
    client: AsyncClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = open_location(str(tmp_path / "backup"))
    await client.put_many((f"k{number}", b"x" * 100) for number in range(50))
    begun = []
    with monkeypatch.context() as patch:
        write = files.write

        def write_while_there_is_room(path: str, content: bytes) -> None:
            if len(files.list()) > 4:
                raise NoRoomError("can't write: No space left on device")
            write(path, content)

        patch.setattr(files, "write", write_while_there_is_room)
        for _ in range(2):
            with pytest.raises(NoRoomError):
                await take(client, files)
            begun.append(Catalog(files).begun())
    chain = await take(client, files)
    assert begun[0].base == begun[1].base == chain.base[: len(begun[0].base)]


class DyingFiles:
    """Files of a process that dies at its nth write or removal: after it if `is_done`, else before it.

    After each change, it checks that the last revision that can be restored has not gone back.
    """

    def __init__(self, files: Files, dies_at: int, *, is_done: bool) -> None:
        self.changes, self._dies_at, self._is_done = 0, dies_at, is_done
        self._lock, self._catalog, self._last = threading.Lock(), Catalog(open_location(files.name)), 0
        self._write, self._remove = files.write, files.remove

    def write(self, path: str, content: bytes) -> None:
        self._change(lambda: self._write(path, content))

    def remove(self, path: str) -> None:
        self._change(lambda: self._remove(path))

    def _change(self, change: Callable[[], None]) -> None:
        with self._lock:
            self.changes += 1
            if self.changes < self._dies_at or (self.changes == self._dies_at and self._is_done):
                change()
                last = max((chain.last for chain in self._catalog.chains()), default=0)
                assert last >= self._last
                self._last = last
            if self.changes >= self._dies_at:
                raise StorageError("the process died")


async def check(client: AsyncClient, files: Files, draw: random.Random) -> None:
    """Compare some revisions of each chain with reads of the cluster at these revisions."""
    chains, problems = verify(Catalog(files))
    assert problems == []
    for chain in chains:
        for revision in {chain.last, *(draw.randint(chain.base_revision, chain.last) for _ in range(3))}:
            found = {}
            for segment in read_segments(Catalog(files), Selection(chain, revision)):
                found |= {record.key: record for record in segment.records}
            held = [msgspec.structs.astuple(found[key])[:5] for key in sorted(found) if found[key].version]
            read = [
                (pair.key, pair.value, pair.create_revision, pair.mod_revision, pair.version)
                for pair in await pairs(client, revision)
            ]
            assert held == read, f"revision {revision}"


async def replace_and_die(client: AsyncClient, files: Files, dies_at: int, *, is_done: bool) -> int:
    """Copy everything again while clients write, and die. Return how many changes to files were tried."""

    async def write() -> None:
        for number in itertools.count():
            await client.put(f"k{number % 7}", b"x" * 300)
            await asyncio.sleep(0.003)

    with pytest.MonkeyPatch.context() as patch:
        location = open_location(files.name)
        dying = DyingFiles(location, dies_at, is_done=is_done)
        patch.setattr(location, "write", dying.write)
        patch.setattr(location, "remove", dying.remove)
        writing = asyncio.create_task(write())
        with suppress(StorageError):
            async with begin_backup(client, location) as backup:
                await backup.take(full=True, store_s=0.01)
        writing.cancel()
        await asyncio.wait([writing])
    return dying.changes


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(1, 10))
@pytest.mark.usefixtures("small_parts")
async def test_no_stored_revision_is_lost_if_a_copy_is_interrupted_anywhere(
    client: AsyncClient, tmp_path: Path, seed: int
) -> None:
    draw, files = random.Random(seed), open_location(str(tmp_path / "backup"))
    await client.put_many((f"k{number}", b"x" * 100) for number in range(50))
    await take(client, files)
    changes = await replace_and_die(client, files, 1_000_000, is_done=False)
    for _ in range(3):
        await replace_and_die(client, files, draw.randrange(1, changes + 1), is_done=draw.random() < 0.5)
        await check(client, files, draw)
    last = await take(client, files, full=True)
    assert select(Catalog(files)).chain == last
    await check(client, files, draw)
