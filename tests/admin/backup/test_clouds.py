"""Backups in buckets with Google's and Azure's protocols."""

from __future__ import annotations

from pathlib import Path
from urllib.request import Request, urlopen

import pytest

from raftstate._connect import connect_async
from raftstate.admin.backup import bucket
from raftstate.admin.backup.catalog import Catalog
from raftstate.admin.backup.opening import open_location
from raftstate.admin.backup.reader import read_segments, select, verify
from raftstate.admin.backup.writer import begin_backup
from raftstate.errors import StorageError
from tests.admin.backup.clouds import PAGE, Cloud


@pytest.fixture(autouse=True)
def server(cloud: Cloud) -> str:
    """Return the URL of a server whose listings have several pages."""
    cloud.page = PAGE
    return cloud.url


@pytest.mark.gate
@pytest.mark.parametrize("location", ["gs://gs/a/location", "az://az/a/location"])
async def test_a_backup_in_a_bucket_of_google_or_azure_is_complete(location: str, tmp_path: Path) -> None:
    files = open_location(location)
    catalog = Catalog(files)
    async with connect_async(f"embedded:{tmp_path}") as client, begin_backup(client, files) as backup:
        await client.put("a", b"1")
        first = await backup.take()
        await client.put("a", b"2")
        await backup.take()
        last = await backup.take(full=True)
        assert len(files.list()) > PAGE
        assert [chain.folder for chain in await backup.prune(1)] == [first.folder]
    assert verify(catalog) == ([last], [])
    assert not files.list(first.folder)
    records = [record for segment in read_segments(catalog, select(catalog)) for record in segment.records]
    assert [record.value for record in records if record.key == b"a"] == [b"2"]


@pytest.mark.parametrize("location", ["gs://gs/a/location", "az://az/a/location"])
def test_files_in_buckets_of_google_and_azure(location: str) -> None:
    files = open_location(location)
    assert files.read("x/y") is None
    assert files.create("x/y", b"1")
    assert not files.create("x/y", b"2")
    assert files.read("x/y") == b"1"
    files.write("x/y", b"3")
    assert files.read("x/y") == b"3"
    assert files.list() == files.list("x") == ["x/y"]
    files.remove("x/y")
    files.remove("x/y")
    assert files.list() == []


def put_empty(url: str) -> None:
    """Store an empty file under a name that raftstate never uses."""
    with urlopen(Request(url, b"", {"Authorization": "console"}, method="PUT")):
        pass


@pytest.mark.parametrize("folder", ["a/location/", "a/location/2026/"])
def test_a_folder_that_was_made_in_a_web_console_is_an_empty_location(server: str, folder: str) -> None:
    put_empty(f"{server}/gs/{folder}")
    catalog = Catalog(open_location("gs://gs/a/location"))
    assert catalog.claim(7).cluster_id == 7
    assert catalog.chains() == []


def test_errors_of_obstore_that_are_no_errors_of_a_service_are_reported(
    server: str,
) -> None:
    put_empty(f"{server}/gs/a/location/x//y")
    with pytest.raises(StorageError, match=r"can't list gs://gs/a/location/: .*empty path segment"):
        open_location("gs://gs/a/location").list()


def test_a_file_is_created_although_conditional_writes_are_switched_off(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("AWS_CONDITIONAL_PUT", "disabled")
    files = open_location("s3://s3/x")
    assert [files.create("y", b"1"), files.create("y", b"2"), files.read("y")] == [True, False, b"1"]


@pytest.mark.parametrize("location", ["s3://s3/x", "gs://gs/x", "az://az/x"])
def test_a_slow_connection_has_minutes_for_a_file(location: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Within obstore's default of 30 s, a file of 16 MiB needs 4.5 Mbit/s."""
    assert bucket._REQUEST_S >= 24 * 8
    monkeypatch.setattr(bucket, "_REQUEST_S", 0)
    monkeypatch.setattr(bucket, "_RETRY_S", 0)
    with pytest.raises(StorageError, match=r"HTTP error: (error sending|request or response)"):
        [
            open_location(location).read("y") for _ in range(100)
        ]  # on a busy machine, an answer can beat the timer
