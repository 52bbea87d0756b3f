"""Fixtures: each real server, and a store whose backups go there with the manual's rights."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from raftstate._connect import connect
from raftstate.encryption.keyring import KEYS_VARIABLE, new_master_key
from tests.admin.backup.sites import Site
from tests.real.buckets.servers import BUCKET, REGION, Minio, Seaweed, Server
from tests.support.commands import Run
from tests.support.waiting import until


@pytest.fixture(params=[Minio, Seaweed], ids=lambda kind: kind.program)
def server(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    """A new server for each test, because both remember a bucket's size and settings for a while."""
    with request.param(tmp_path_factory.mktemp("server")).running() as server:
        yield server


@pytest.fixture
def has_object_lock() -> bool:
    return False


@pytest.fixture
def site(
    server: Server, run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_object_lock: bool
) -> Iterator[Site]:
    """An encrypted store, so that its backups have every kind of file."""
    server.s3.create_bucket(Bucket=BUCKET, ObjectLockEnabledForBucket=has_object_lock)
    until(server.takes_writes)
    monkeypatch.setenv("AWS_ENDPOINT_URL", server.url)
    monkeypatch.setenv("AWS_REGION", REGION)
    monkeypatch.setenv("SSL_CERT_FILE", server.authority)
    monkeypatch.setenv(KEYS_VARIABLE, new_master_key("first"))
    server.log_in("writer", monkeypatch)
    with connect(f"sqlite:///{tmp_path}/state.db", timeout=60) as store:
        yield Site(run, tmp_path, store, f"s3://{BUCKET}/app")
