"""Two stores stay apart in one location, with or without conditional writes and hard links."""

from __future__ import annotations

import asyncio
import errno
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

from raftstate._connect import connect_async
from raftstate.admin.backup import claims
from raftstate.admin.backup.catalog import Catalog
from raftstate.admin.backup.opening import open_location
from raftstate.admin.backup.reader import verify
from raftstate.admin.backup.writer import begin_backup
from raftstate.client import AsyncClient
from raftstate.errors import FailedPreconditionError, WrongClusterError
from tests.admin.backup.clouds import LOCATIONS, Cloud
from tests.admin.backup.conftest import take


@pytest.mark.gate
@pytest.mark.parametrize("conditions", ["kept", "ignored", pytest.param("refused", marks=pytest.mark.slow)])
def test_one_of_two_clusters_gets_an_empty_location(cloud: Cloud, conditions: str) -> None:
    cloud.conditions = conditions
    both, came, winners = threading.Barrier(2, timeout=30), [], []

    def meet_at_the_first_writes(method: str, path: str) -> None:
        if method == "PUT" and len(came) < 2:
            came.append(path)
            both.wait()

    def claim(cluster_id: int) -> None:
        with suppress(WrongClusterError):
            winners.append(Catalog(open_location(LOCATIONS["s3"])).claim(cluster_id))

    cloud.before = meet_at_the_first_writes
    with ThreadPoolExecutor(2) as threads:
        list(threads.map(claim, (7, 8)))
    assert winners == [Catalog(open_location(LOCATIONS["s3"])).location()]
    assert cloud.requests.count(("PUT", "/s3/a/location/backup.json", 201)) == 1
    assert list(cloud.files) == ["/s3/a/location/backup.json"]


@pytest.mark.gate
async def test_a_claim_that_the_bucket_delays_does_not_take_the_location_from_a_finished_backup(
    cloud: Cloud, client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(claims, "CLAIM_S", 0)
    cloud.conditions, files = "ignored", open_location(LOCATIONS["s3"])
    delayed, backed_up = threading.Event(), threading.Event()

    def delay_the_first_note(method: str, path: str) -> None:
        if method == "PUT" and path.endswith("/backup.json") and not delayed.is_set():
            delayed.set()
            backed_up.wait(30)

    cloud.before = delay_the_first_note
    late = asyncio.create_task(asyncio.to_thread(Catalog(open_location(LOCATIONS["s3"])).claim, 7))
    assert await asyncio.to_thread(delayed.wait, 30)
    chain = await take(client, files)
    backed_up.set()
    with pytest.raises(WrongClusterError):
        await late
    assert Catalog(files).location().cluster_id == chain.cluster_id
    assert len((await take(client, files)).points) == 2


def test_the_claim_of_a_killed_process_is_waited_for_and_then_ignored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files, pauses = open_location(str(tmp_path)), []
    files.write("backup.json.dead.claim", b"")

    def let_time_pass(seconds: float) -> bool:
        pauses.append(seconds)
        monkeypatch.setattr(claims, "CLAIM_S", 0)
        return True

    monkeypatch.setattr(claims, "pause_before_retry", let_time_pass)
    catalog = Catalog(files)
    assert catalog.claim(7).cluster_id == 7
    assert pauses
    assert catalog.unreferenced(None) == ["backup.json.dead.claim"]


def test_a_disk_without_hard_links_keeps_the_first_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(source: Path, target: Path) -> None:
        raise PermissionError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr(os, "link", refuse)
    files = open_location(str(tmp_path))
    assert [files.create("a", b"1"), files.create("a", b"2"), files.read("a")] == [True, False, b"1"]
    assert files.list() == ["a"]


def test_foreign_files_in_a_folder_that_is_named_like_a_chain_are_not_taken_over(tmp_path: Path) -> None:
    files = open_location(str(tmp_path))
    files.write(f"{1:020}/photo", b"mine")
    with pytest.raises(FailedPreconditionError, match="holds other files"):
        Catalog(files).claim(7)


@pytest.mark.gate
async def test_a_location_stays_with_its_cluster_after_backup_json_has_expired(
    cloud: Cloud, client: AsyncClient, tmp_path: Path
) -> None:
    files = open_location(LOCATIONS["s3"])
    await take(client, files)
    cloud.expire("backup.json")
    async with connect_async(f"sqlite:///{tmp_path}/other.db") as other:
        with pytest.raises(WrongClusterError):
            await take(other, files)


@pytest.mark.gate
async def test_a_running_backup_stops_if_another_cluster_has_got_its_emptied_location(
    cloud: Cloud, client: AsyncClient, tmp_path: Path
) -> None:
    files = open_location(LOCATIONS["s3"])
    async with (
        begin_backup(client, files) as backup,
        connect_async(f"sqlite:///{tmp_path}/other.db") as other,
    ):
        chain = await backup.take()
        cloud.expire()
        others = await take(other, files)
        await client.put("a", b"1")
        with pytest.raises(WrongClusterError):
            await backup.follow(chain, for_s=60, store_s=0.01)
        with pytest.raises(WrongClusterError):
            await backup.take()
    assert verify(Catalog(files)) == ([others], [])
