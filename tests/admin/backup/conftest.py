"""Fixtures for backups: a cluster, and a location that is a folder or a bucket of moto's S3 server."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from raftstate._connect import connect, connect_async
from raftstate.admin.backup import base_reader, chain_writer
from raftstate.admin.backup.catalog import Catalog
from raftstate.admin.backup.layout import Chain
from raftstate.admin.backup.locations import Files
from raftstate.admin.backup.opening import open_location
from raftstate.admin.backup.reader import select
from raftstate.admin.backup.writer import begin_backup
from raftstate.admin.offline.check import check
from raftstate.admin.offline.restore import check_target, restore
from raftstate.client import AsyncClient, KeyValue
from raftstate.config.settings import ClusterConfig, MemberConfig
from tests.admin.backup.clouds import Cloud, serve

KEYS = {"AWS_ACCESS_KEY_ID": "test", "AWS_SECRET_ACCESS_KEY": "test", "AWS_REGION": "us-east-1"}
"""Tests must always set these: without them, obstore asks the metadata service of the machine's cloud."""


@pytest.fixture(scope="package")
def s3() -> Iterator[str]:
    """The URL of an S3 server."""
    from moto.server import ThreadedMotoServer  # takes long, and most workers need none

    server = ThreadedMotoServer("127.0.0.1", port=0, verbose=False)
    server.start()
    host, port = server.get_host_and_port()
    yield f"http://{host}:{port}"
    server.stop()


@pytest.fixture
def cloud(monkeypatch: pytest.MonkeyPatch) -> Iterator[Cloud]:
    """The stand-in for buckets. All clients in this test reach it, with fake credentials."""
    with serve() as cloud:
        for name, value in cloud.environment.items():
            monkeypatch.setenv(name, value)
        yield cloud


everywhere = pytest.mark.parametrize("location", ["folder", "bucket"], indirect=True)
"""Marks a test that `make test` runs with a bucket, too. `make test-all` runs all tests with both."""


@pytest.fixture(params=["folder", pytest.param("bucket", marks=pytest.mark.slow)])
def location(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """An empty location, as a path or URL for the command line."""
    if request.param == "folder":
        return str(tmp_path / "backup")
    endpoint = request.getfixturevalue("s3")
    for name, value in {**KEYS, "AWS_ENDPOINT_URL": endpoint}.items():
        monkeypatch.setenv(name, value)
    import boto3

    name = tmp_path.name.replace("_", "-").lower()[-60:].strip("-")
    boto3.client(
        "s3",
        endpoint_url=endpoint,
        region_name="us-east-1",
        aws_access_key_id="test",
        aws_secret_access_key="test",
    ).create_bucket(Bucket=name)
    return f"s3://{name}/a/location"


@pytest.fixture
def files(location: str) -> Files:
    return open_location(location)


@pytest.fixture
async def client(tmp_path: Path) -> AsyncIterator[AsyncClient]:
    async with connect_async(f"embedded:{tmp_path / 'store'}") as client:
        yield client


@pytest.fixture
def small_parts(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Make segments and pages so small that a few pairs fill one."""
    monkeypatch.setattr(chain_writer, "SEGMENT_BYTES", 1_500)
    monkeypatch.setattr(base_reader, "PAGE_BYTES", 1_500)
    monkeypatch.setattr(base_reader, "_PAGE_PAIRS_FIRST", 4)


async def take(client: AsyncClient, files: Files, **options: bool) -> Chain:
    async with begin_backup(client, files) as backup:
        return await backup.take(**options)


CONFIG = ClusterConfig(
    cluster_id=7,
    members=(MemberConfig(id=1, name="n1", client_address="127.0.0.1:7001", peer_address="127.0.0.1:7101"),),
)


def restored(files: Files, folder: Path, revision: int | None = None) -> list[KeyValue]:
    """Restore a backup, check the node's folder, and return its pairs."""
    catalog = Catalog(files)
    check_target(folder, CONFIG)
    restore(catalog, select(catalog, revision), folder, CONFIG)
    assert check(folder, lambda what: None).findings == []
    with connect(f"embedded:{folder}") as store:
        return list(store.scan())


async def pairs(client: AsyncClient, revision: int) -> list[KeyValue]:
    return [pair async for pair in client.scan(revision=revision)]
