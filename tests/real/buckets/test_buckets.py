"""Backups on real MinIO and SeaweedFS servers: rights, certificates, versions and quotas."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from raftstate.admin.backup.catalog import Catalog
from raftstate.admin.backup.layout import Chain
from raftstate.admin.backup.locations import RefusedError
from raftstate.admin.backup.opening import open_location
from raftstate.errors import StorageError
from tests.admin.backup.sites import Site
from tests.real.buckets.servers import ACTIONS, BUCKET, LIFECYCLE, Minio, Seaweed, Server
from tests.support.waiting import until

pytestmark = pytest.mark.processes


@contextmanager
def backing_up(site: Site, *options: str) -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, "-m", "raftstate", "backup", site.location, "--url", site.url, *options]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def back_up_and_prune(site: Site, server: Server) -> None:
    assert "raftstate:" not in site.back_up() + site.back_up() + site.back_up("--full")
    assert [len(chain["backups"]) for chain in site.chains()] == [2, 1]
    assert "raftstate:" not in site.back_up("--keep", 1) + site.verify() + site.restore()
    [chain] = Catalog(open_location(site.location)).chains()
    keys = [f"keys/{chain.writer:020}-{copy}" for copy in "ab"]
    needed = ["backup.json", chain.file("chain"), *map(chain.path, chain.segments), *keys]
    assert set(server.sizes()) == {f"app/{path}" for path in needed}


@pytest.mark.parametrize(
    "server",
    [pytest.param(Minio, marks=pytest.mark.gate), pytest.param(Seaweed, marks=pytest.mark.slow)],
    ids=["minio", "weed"],
    indirect=True,
)
def test_the_manuals_policy_is_enough_and_ends_at_its_folder(
    site: Site, server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    back_up_and_prune(site, server)
    outside = open_location(f"s3://{BUCKET}")
    for request in (outside.read, outside.remove, lambda path: outside.write(path, b"")):
        with pytest.raises(RefusedError):
            request("probe")
    before = server.sizes()
    server.log_in("reader", monkeypatch)
    assert [chain["readable"] for chain in site.chains()] == [True]
    site.verify()
    assert "is not writable" in site.restore()
    assert "must let a backup write" in site.back_up(code=1)
    assert server.sizes() == before


@pytest.mark.slow
def test_each_right_is_needed_and_its_lack_does_no_damage(
    site: Site, server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.back_up()
    for action, verb in zip(ACTIONS, ("list", "read", "write", "remove"), strict=True):
        server.log_in(action.replace("s3:", "no"), monkeypatch)
        last_line = site.back_up("--keep", 1, code=1).splitlines()[-1]
        assert f"can't {verb} {site.location}/" in last_line
        assert "Access Denied" in last_line
        server.log_in("writer", monkeypatch)
        assert "raftstate:" not in site.verify() + site.back_up() + site.restore()


@pytest.mark.slow
def test_an_error_says_why_a_certificate_is_refused(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("SSL_CERT_FILE")
    told = site.back_up(code=1)
    assert "certificate was refused (UnknownIssuer)" in told
    assert "SSL_CERT_FILE" in told


@pytest.mark.slow
def test_a_part_that_was_emptied_is_named_and_replaced(site: Site, server: Server) -> None:
    site.back_up()
    [base] = (path for path in server.sizes() if "/base-" in path)
    server.s3.put_object(Bucket=BUCKET, Key=base, Body=b"")
    assert [chain["readable"] for chain in site.chains()] == [False]
    assert "everything is copied again" in site.back_up()
    site.restore()


@pytest.mark.slow
@pytest.mark.parametrize("has_object_lock", [True])
def test_backups_work_under_object_lock(site: Site, server: Server) -> None:
    rule = {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 1}}
    server.s3.put_object_lock_configuration(
        Bucket=BUCKET, ObjectLockConfiguration={"ObjectLockEnabled": "Enabled", "Rule": rule}
    )
    back_up_and_prune(site, server)


@pytest.mark.slow
def test_a_service_works_with_versions_and_the_manuals_lifecycle_rule(site: Site, server: Server) -> None:
    s3, catalog = server.s3, Catalog(open_location(site.location))
    s3.put_bucket_versioning(Bucket=BUCKET, VersioningConfiguration={"Status": "Enabled"})
    s3.put_bucket_lifecycle_configuration(Bucket=BUCKET, LifecycleConfiguration=LIFECYCLE)
    assert s3.get_bucket_lifecycle_configuration(Bucket=BUCKET)["Rules"] == LIFECYCLE["Rules"]
    back_up_and_prune(site, server)
    with backing_up(site, "--follow") as service:
        assert service.stdout.readline().startswith("stored revision")
        for number in range(3):
            revision = site.store.put("order/latest", b"%d" % number).revision
            until(lambda revision=revision: catalog.chains()[-1].last >= revision)
        service.terminate()
        assert (service.stdout.read(), service.wait()) == ("", 0)

    versions = s3.list_object_versions(Bucket=BUCKET, Prefix="app/")["Versions"]
    assert len(versions) > 2 * len(server.sizes())
    for version in versions:
        name = {"Bucket": BUCKET, "Key": version["Key"], "VersionId": version["VersionId"]}
        if isinstance(server, Minio):  # SeaweedFS doesn't say what will expire
            assert ("Expiration" in s3.head_object(**name)) is not version["IsLatest"]
        if not version["IsLatest"]:
            s3.delete_object(**name)  # as the rule would do tomorrow
    assert "raftstate:" not in site.verify() + site.restore() + site.back_up()


@pytest.mark.slow
@pytest.mark.parametrize("filler", ["an unfinished copy", "an old backup"])
def test_a_backup_makes_room_in_a_full_bucket_and_goes_on(
    site: Site, server: Server, monkeypatch: pytest.MonkeyPatch, filler: str
) -> None:
    def interrupt(catalog: Catalog, chain: Chain) -> None:
        save_begun(catalog, chain)
        raise StorageError("interrupted")

    save_begun = Catalog.save_begun
    site.store.put_many((f"order/large-{number}", os.urandom(1 << 17)) for number in range(16))
    site.back_up()
    with monkeypatch.context() as patch:
        is_unfinished = filler == "an unfinished copy"
        if is_unfinished:
            patch.setattr(Catalog, "save_begun", interrupt)
        site.back_up("--full", code=int(is_unfinished))
    server.set_quota(3)
    until(lambda: server.check_quota() or not server.takes_writes())
    site.restore()
    if not is_unfinished:
        assert "a lower --keep" in site.back_up(code=1)
    site.store.put("order/latest", b"paid")
    with backing_up(site, "--keep", "1") as backup:
        until(lambda: server.check_quota() or backup.poll() is not None)
        assert backup.returncode == 0, backup.stdout.read()
    assert sum(server.sizes().values()) < 3 << 20
    assert "raftstate:" not in site.verify() + site.restore()
