"""A backup notices a store that went back, and a copy that lacks keys."""

from __future__ import annotations

import asyncio
import shutil
import sqlite3
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

import pytest
from msgspec.structs import replace

from raftstate._connect import connect_async
from raftstate.admin.backup.base_reader import BaseReader
from raftstate.admin.backup.catalog import Catalog
from raftstate.admin.backup.locations import Files
from raftstate.admin.backup.opening import open_location
from raftstate.admin.backup.proof import Markers
from raftstate.admin.backup.reader import select, verify
from raftstate.admin.backup.writer import begin_backup
from raftstate.client import AsyncClient, AsyncWatch
from raftstate.errors import DataLossError, OutOfRangeError, RaftstateError
from raftstate.protocol import wrapped_keys
from raftstate.protocol.backup_note import PREFIX
from tests.admin.backup.conftest import take
from tests.admin.backup.locations import interrupt_backup, saved
from tests.support.postgres_server import ON_POSTGRES

Store = tuple[str, Callable[[], None], Callable[[], None]]
"""A store's URL, a function that copies its data, and one that puts the copy back."""


@pytest.fixture
def files(tmp_path: Path) -> Files:
    return open_location(str(tmp_path / "backup"))


def copy_sqlite(source: Path, target: Path) -> None:
    with closing(sqlite3.connect(source)) as old, closing(sqlite3.connect(target)) as new:
        old.backup(new)


def copy_folder(source: Path, target: Path) -> None:
    shutil.rmtree(target, ignore_errors=True)
    shutil.copytree(source, target)


@pytest.fixture(
    params=[
        "sqlite",
        pytest.param("embedded", marks=pytest.mark.gate),
        pytest.param("postgres", marks=ON_POSTGRES),
    ]
)
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Store:
    if request.param == "postgres":
        server = request.getfixturevalue("postgres")
        url, database = server.new_url(), f"--dbname={server.database_url}"
        schema = url.rpartition("=")[2]
        dump = f"{server.folder}/{schema}.dump"
        save = partial(server.run, "pg_dump", database, f"--schema={schema}", "-Fc", f"--file={dump}")
        return url, save, partial(server.run, "pg_restore", database, "--clean", dump)
    live, old = tmp_path / "live", tmp_path / "old"
    scheme, copy = ("sqlite:///", copy_sqlite) if request.param == "sqlite" else ("embedded:", copy_folder)
    return f"{scheme}{live}", partial(copy, live, old), partial(copy, old, live)


async def warnings_of_backup(client: AsyncClient, files: Files) -> str:
    told: list[str] = []
    async with begin_backup(client, files, warn=told.append) as backup:
        await backup.take()
    return "\n".join(told)


async def put_often(client: AsyncClient, count: int) -> None:
    for _ in range(count):
        await client.put("same", b"")


@pytest.mark.gate
@pytest.mark.parametrize("is_compacted", [False, True])
async def test_a_store_that_went_back_and_repeated_nearly_the_same_writes_is_copied_again(
    store: Store, files: Files, tmp_path: Path, is_compacted: bool
) -> None:
    url, save, go_back = store
    async with connect_async(url, keys=False) as client:
        await take(client, files)
    save()
    async with connect_async(url, keys=False) as client:
        await client.put("a", b"lost")
        await put_often(client, 5)
        assert await warnings_of_backup(client, files) == ""
    go_back()
    async with connect_async(url, keys=False) as client:
        await client.put("a", b"kept")
        await put_often(client, 5)
        # Even the writes of a backup come again, at the same revisions.
        other = open_location(str(tmp_path / "other"))
        other.write("backup.json", files.read("backup.json"))
        assert (await take(client, other)).last == select(Catalog(files)).revision
        if is_compacted:
            await client.compact((await client.put("same", b"")).revision)
        told = await warnings_of_backup(client, files)
        assert ("compacted" if is_compacted else "the store went back") in told
        assert saved(files) == {b"a": b"kept", b"same": b""}
        assert await warnings_of_backup(client, files) == ""
    chains, problems = verify(Catalog(files))
    assert (len(chains), problems) == (2, [])


@pytest.mark.gate
@pytest.mark.usefixtures("small_parts")
async def test_an_unfinished_copy_of_a_lost_past_is_not_continued(store: Store, files: Files) -> None:
    url, save, go_back = store
    async with connect_async(url, keys=False) as client:
        await client.put_many((f"k{number}", b"x" * 100) for number in range(20))
    save()
    async with connect_async(url, keys=False) as client:
        await client.put("a", b"lost")
        await interrupt_backup(client, files, "/base-00002")
    go_back()
    async with connect_async(url, keys=False) as client:
        await client.put("a", b"kept")
        await put_often(client, 5)
        assert "the store went back" in await warnings_of_backup(client, files)
    assert saved(files)[b"a"] == b"kept"


@pytest.mark.gate
@pytest.mark.parametrize("has_latest_mark", [False, True])
async def test_a_store_that_goes_back_while_it_is_followed_never_joins_two_histories(
    files: Files, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_latest_mark: bool
) -> None:
    live, old, put = tmp_path / "live", tmp_path / "old", Markers.put

    async def go_back_and_put(markers: Markers):
        """By now the backup's watch has delivered the write that gets lost."""
        copy_sqlite(old, live)
        async with connect_async(f"sqlite:///{live}", keys=False) as other:
            await other.put("a", b"kept")
            await put_often(other, 5)
        return await put(markers)

    # The backup may fail, and the engine itself may notice it first.
    with suppress(RaftstateError), monkeypatch.context() as patch:
        async with (
            connect_async(f"sqlite:///{live}", keys=False) as client,
            begin_backup(client, files) as backup,
        ):
            chain = await backup.take()
            copy_sqlite(live, old)
            await client.put("a", b"lost")
            if not has_latest_mark:
                await backup.take()
                chain = select(Catalog(files)).chain
            patch.setattr(Markers, "put", go_back_and_put)
            while True:
                if (await backup.follow(chain, for_s=0.05, store_s=0.05)).last > chain.last:
                    break
    assert saved(files) in ({}, {b"a": b"lost"}, {b"a": b"kept", b"same": b""})
    async with connect_async(f"sqlite:///{live}", keys=False) as client:
        await client.put("a", b"kept")
        await put_often(client, 10)
        await client.delete(PREFIX + b"lock/", prefix=True)  # the copy has the lock of the last backup
        await take(client, files)
    assert saved(files) == {b"a": b"kept", b"same": b""}


@pytest.mark.gate
@pytest.mark.parametrize("was_resumed", [False, True])
async def test_following_outlasts_an_erase_unless_its_watch_has_lost_the_connection(
    client: AsyncClient, files: Files, monkeypatch: pytest.MonkeyPatch, was_resumed: bool
) -> None:
    put = Markers.put

    async def erase_and_put(markers: Markers):
        await client.put("a", b"1")
        await client.erase("other")
        return await put(markers)

    async with begin_backup(client, files) as backup:
        chain = await backup.take()
        monkeypatch.setattr(Markers, "put", erase_and_put)
        if was_resumed:
            monkeypatch.setattr(AsyncWatch, "_was_resumed", lambda watch: True)
        with suppress(*[OutOfRangeError] * was_resumed):
            while (await backup.follow(chain, for_s=0.05, store_s=0.05)).last == chain.last:
                pass
    assert saved(files) == ({} if was_resumed else {b"a": b"1"})


@pytest.mark.gate
async def test_backups_that_follow_an_idle_store_stop_writing_to_it(
    client: AsyncClient, files: Files, tmp_path: Path
) -> None:
    async def revision() -> int:
        return (await client.range(limit=1)).revision

    async with (
        begin_backup(client, files) as first,
        begin_backup(client, open_location(str(tmp_path / "other"))) as second,
    ):
        chains = {backup: await backup.take() for backup in (first, second)}
        await client.put("a", b"1")
        before = await revision()
        while min(chain.last for chain in chains.values()) < before:
            chains = {each: await each.follow(chains[each], for_s=0.05, store_s=0.01) for each in chains}
        await asyncio.gather(*(each.follow(chains[each], for_s=0.2, store_s=0.01) for each in chains))
        assert await revision() == before + 2


@pytest.mark.gate
async def test_a_chain_without_a_mark_is_replaced_and_stays_readable(
    client: AsyncClient, files: Files
) -> None:
    old = replace(await take(client, files), mark=None, base_keys=0)
    Catalog(files).save(old)
    assert "does not record whether" in await warnings_of_backup(client, files)
    assert await warnings_of_backup(client, files) == ""
    chains, problems = verify(Catalog(files))
    assert (chains[0].base, len(chains), problems) == (old.base, 2, [])


async def test_a_full_copy_that_lacks_a_key_does_not_replace_the_older_one(
    store: Store, files: Files, monkeypatch: pytest.MonkeyPatch
) -> None:
    next_segment = BaseReader.next_segment

    async def read_too_few(*arguments):
        return [record for record in await next_segment(*arguments) if record.key != b"b"]

    async with connect_async(store[0], keys=False) as client:
        await client.put_many([("a", b""), ("b", b"")])
        old = await take(client, files)
        monkeypatch.setattr(BaseReader, "next_segment", read_too_few)
        async with begin_backup(client, files) as backup:
            with pytest.raises(DataLossError, match="the full copy had 3 keys, and the store counts 4"):
                await backup.take(full=True)
            assert await backup.prune(1) == []
    assert {path.partition("/")[0] for path in files.list()} == {old.folder, "backup.json"}
    assert saved(files) == {b"a": b"", b"b": b""}


@pytest.mark.gate
@pytest.mark.parametrize("key", [b"b", wrapped_keys.PREFIX + b"b"])
async def test_a_sqlite_file_that_has_lost_a_row_fails_the_backup(
    files: Files, tmp_path: Path, key: bytes
) -> None:
    async with connect_async(f"sqlite:///{tmp_path}/live", keys=False) as client:
        await client.put_many([("a", b""), (key, b""), (wrapped_keys.PREFIX + b"a", b"")])
        old, keys = await take(client, files), select(Catalog(files)).keys
        with closing(sqlite3.connect(tmp_path / "live")) as db, db:
            db.execute("delete from keys where key = ?", (key,))
        with pytest.raises(DataLossError, match="the store is damaged"):
            await take(client, files, full=True)
    after = select(Catalog(files))
    assert (after.chain.points, after.keys) == (old.points, keys)


@pytest.mark.parametrize("value", [b"created", b"changed"])
async def test_changes_that_have_vanished_from_the_history_are_not_passed_over(
    files: Files, tmp_path: Path, value: bytes
) -> None:
    async with connect_async(f"sqlite:///{tmp_path}/live", keys=False) as client:
        await client.put("changed", b"")
        await take(client, files)
        await client.put(value, value)
        await client.put("later", b"")
        with closing(sqlite3.connect(tmp_path / "live")) as db, db:
            db.execute("delete from log where value = ?", (value,))
        with pytest.raises(DataLossError):
            await take(client, files)
