"""Backups go on in locations whose chains lack a birth, a mark or the key file. `make_backups` wrote them."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from raftstate import connect_async
from raftstate.admin.backup.catalog import Catalog
from raftstate.admin.backup.locations import Files
from raftstate.admin.backup.opening import open_location
from raftstate.admin.backup.writer import begin_backup
from raftstate.protocol.wrapped_keys import PREFIX
from tests.admin.backup.conftest import restored
from tests.compat import held
from tests.compat.make_backups import ANN, BOB
from tests.compat.releases import FOLDER

pytestmark = pytest.mark.gate


def unpack(name: str, tmp_path: Path) -> tuple[str, Files]:
    """Return the URL of a stored node, and the location of its backups."""
    folder = held.unpack(FOLDER / "backups" / f"{name}.tar.xz", tmp_path)
    return held.with_history(folder / "store"), open_location(str(folder / "backup"))


async def back_up(url: str, files: Files, *, erase: bytes = b"") -> list[str]:
    """Write once more, and take a backup. Return its warnings."""
    warnings: list[str] = []
    async with connect_async(url, keys=False, timeout=60) as client:
        await client.put("third", b"")
        if erase:
            await client.erase(erase, keep_other_history=True)
        async with begin_backup(client, files, warn=warnings.append) as backup:
            await backup.take()
    return warnings


async def restored_keys(files: Files, folder: Path, revision: int | None = None) -> list[bytes]:
    pairs = await asyncio.to_thread(restored, files, folder, revision)
    return [pair.key for pair in pairs if pair.key.startswith(PREFIX) or b"/" not in pair.key]


async def test_a_chain_without_a_birth_goes_on_and_gets_one(tmp_path: Path) -> None:
    url, files = unpack("no-birth", tmp_path)
    [before] = Catalog(files).chains()
    assert before.birth == Catalog(files).location().birth == 0
    assert await back_up(url, files) == []
    [after] = Catalog(files).chains()
    assert (after.folder, len(after.points)) == (before.folder, 3)
    assert after.birth == Catalog(files).location().birth != 0
    assert await restored_keys(files, tmp_path / "new") == [b"first", b"second", b"third"]


async def test_a_chain_without_a_mark_is_followed_by_a_full_copy_and_can_be_restored(tmp_path: Path) -> None:
    url, files = unpack("no-mark", tmp_path)
    [warning] = await back_up(url, files)
    assert "does not record whether it is of this store's past" in warning
    old, _ = Catalog(files).chains()
    assert await restored_keys(files, tmp_path / "old", old.last) == [b"first", b"second"]
    assert await restored_keys(files, tmp_path / "new") == [b"first", b"second", b"third"]


async def test_a_key_that_was_copied_like_other_rows_is_not_restored_after_its_erase(tmp_path: Path) -> None:
    url, files = unpack("keys-in-parts", tmp_path)
    assert await restored_keys(files, tmp_path / "before") == sorted([ANN, BOB, b"first", b"second"])
    [warning] = await back_up(url, files, erase=ANN)
    assert "Remove the old backups with --keep 1" in warning
    old, _ = Catalog(files).chains()
    assert await restored_keys(files, tmp_path / "old", old.last) == sorted([BOB, b"first", b"second"])
    assert await restored_keys(files, tmp_path / "new") == sorted([BOB, b"first", b"second", b"third"])
