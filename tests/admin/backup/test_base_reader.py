"""A full copy reads each pair once, and reads ahead while it stores, but not far."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from raftstate._connect import connect_async
from raftstate.admin.backup import base_reader
from raftstate.admin.backup.base_reader import BaseReader
from raftstate.admin.backup.locations import Files
from raftstate.client import AsyncClient, LeaseStatus
from raftstate.errors import OutOfRangeError
from raftstate.protocol.limits import KEY_BYTES_MAX
from raftstate.server.machine.reader import RangePage, Reader
from tests.admin.backup.conftest import take


@pytest.fixture
def keys_read(monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """The keys in the pages of an embedded node."""
    keys: list[bytes] = []
    read = Reader.range

    def note(*arguments, **named) -> RangePage:
        page = read(*arguments, **named)
        keys.extend(pair.key for pair in page.kvs)
        return page

    monkeypatch.setattr(Reader, "range", note)
    return keys


@pytest.fixture
def small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(base_reader, "PAGE_BYTES", 1)
    monkeypatch.setattr(base_reader, "_PAGE_PAIRS_FIRST", 1)


@pytest.mark.usefixtures("small_parts")
async def test_a_pair_is_read_once_though_parts_end_within_pages(
    client: AsyncClient, files: Files, keys_read: list[bytes]
) -> None:
    keys = [b"k%02d" % number for number in range(30)]
    await client.put_many((key, b"") for key in keys)
    await take(client, files)
    assert [key for key in keys_read if key.startswith(b"k")] == keys


@pytest.mark.usefixtures("small_parts")
async def test_leases_that_have_ended_are_not_looked_for_in_each_part(
    client: AsyncClient, files: Files, monkeypatch: pytest.MonkeyPatch
) -> None:
    lease = await client.lease(600).grant()
    for number in range(30):
        await client.put(f"k{number}", b"", lease=lease)
    listings, leases = [], client.leases

    async def end_and_list() -> list[LeaseStatus]:
        if not listings:
            await lease.revoke()
        listings.append(True)
        return await leases()

    monkeypatch.setattr(client, "leases", end_and_list)
    assert len((await take(client, files)).base) > 3
    assert len(listings) == 1


@pytest.mark.usefixtures("small_pages")
async def test_one_part_and_one_page_are_read_ahead(client: AsyncClient, keys_read: list[bytes]) -> None:
    await client.put_many((b"k%d" % number, b"") for number in range(9))
    async with BaseReader(client, (await client.put("z", b"")).revision, b"", 1) as reader:
        assert [record.key for record in await reader.next_segment()] == [b"k0"]
        for _ in range(200):
            await client.get("z")  # lets the reader go as far as it will
            if len(keys_read) > 3:
                break
        assert keys_read == [b"k0", b"k1", b"k2"]


@pytest.mark.usefixtures("small_pages")
@pytest.mark.parametrize("url", ["embedded:{}", "sqlite:///{}.db"])
async def test_pages_may_end_at_the_lowest_and_the_longest_keys(url: str, tmp_path: Path) -> None:
    keys = [b"\0", b"\0\0", b"a" * KEY_BYTES_MAX, b"b", b"\xff" * KEY_BYTES_MAX]
    async with connect_async(url.format(tmp_path / "store")) as client:
        revision = max(each.revision for each in await client.put_many((key, b"") for key in keys))
        for done, after in enumerate([b"", *keys]):
            async with BaseReader(client, revision, after, 1 << 20) as reader:
                assert [record.key for record in await reader.next_segment()] == keys[done:]


async def test_an_error_reaches_the_caller_and_no_task_is_left(client: AsyncClient) -> None:
    revision = (await client.put("a", b"")).revision
    await client.compact((await client.put("a", b"")).revision)
    async with BaseReader(client, revision, b"", 1) as reader:
        with pytest.raises(OutOfRangeError):
            await reader.next_segment()
    assert not [task for task in asyncio.all_tasks() if "BaseReader" in repr(task)]
