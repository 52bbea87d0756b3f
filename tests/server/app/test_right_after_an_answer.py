"""On a real node, backups and erases work on writes that are still in the open transaction."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from raftstate import AsyncClient, connect_async
from raftstate.admin.backup.opening import open_location
from raftstate.server.node.files import checkpoints, erase
from tests.admin.backup.conftest import restored, take
from tests.support.waiting import until_async

pytestmark = pytest.mark.gate

SECRET = b"7Yq-secret"


@pytest.fixture
async def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[AsyncClient]:
    """No checkpoint becomes due, so none commits for the code under test."""
    monkeypatch.setattr(checkpoints, "CHECKPOINT_NS", 10**12)
    monkeypatch.setattr(erase, "POLL_S", 0.001)
    monkeypatch.setattr(erase, "QUIET_NS", 0)
    async with connect_async(f"embedded:{tmp_path / 'store'}", timeout=60) as store:
        yield store


async def test_a_backup_and_its_next_part_have_the_last_write(store: AsyncClient, tmp_path: Path) -> None:
    files = open_location(str(tmp_path / "backup"))
    for value in (b"in the base", b"in a later part"):
        written = await store.put("k", value)
        assert (await take(store, files)).last >= written.revision
        pairs = restored(files, tmp_path / value.decode())
        assert [pair.value for pair in pairs if pair.key == b"k"] == [value]


@pytest.mark.parametrize("keep_other_history", [False, True])
async def test_each_erase_wakes_the_eraser_and_leaves_no_value_in_any_file(
    store: AsyncClient, tmp_path: Path, keep_other_history: bool
) -> None:
    def has_secret() -> bool:
        paths = [path for path in (tmp_path / "store").rglob("*") if path.is_file()]
        return any(SECRET in path.read_bytes() for path in paths)

    async def is_erased() -> bool:
        return [member.state for member in await store.erase_progress(erased)] == ["done"]

    for number in range(2):
        await store.put(f"kept{number}", b"v")
        await store.put("k", SECRET)
        assert has_secret()
        erased = await store.erase("k", keep_other_history=keep_other_history)
        assert (erased.deleted, await store.get("k")) == (True, None)
        await until_async(is_erased)
        assert not has_secret()
    assert [pair.key async for pair in store.scan()] == [b"kept0", b"kept1"]
