"""Each command on a bucket with quirks. After a backup has exited with 0, it can be restored."""

from __future__ import annotations

import json
import os
import signal
import socket
import threading
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from raftstate._connect import connect
from raftstate.admin.backup import bucket, writer
from raftstate.admin.backup.catalog import Catalog
from raftstate.admin.backup.locations import BucketFullError
from raftstate.admin.backup.opening import open_location
from raftstate.encryption.keyring import KEYS_VARIABLE, new_master_key
from raftstate.errors import DataLossError, StorageError
from tests.admin.backup.clouds import LOCATIONS, READER, Cloud
from tests.admin.backup.sites import Site, done, orders
from tests.support.commands import Run


@pytest.fixture
def is_encrypted() -> bool:
    return False


@pytest.fixture
def site(
    cloud: Cloud, run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_encrypted: bool
) -> Iterator[Site]:
    if is_encrypted:
        monkeypatch.setenv(KEYS_VARIABLE, new_master_key("first"))
    with connect(f"sqlite:///{tmp_path}/state.db") as store:
        yield Site(run, tmp_path, store)


with_and_without_keys = pytest.mark.parametrize("is_encrypted", [False, True])
QUIRKS = {
    "none": {},
    "object lock": {"needs_checksum": True},
    "no checksums": {"refuses_checksum": True},
    "conditions refused": {"conditions": "refused"},
    "conditions ignored": {"conditions": "ignored"},
    "no ranges": {"has_ranges": False},
    "all at once": {"needs_checksum": True, "conditions": "refused", "has_ranges": False, "page": 3},
}


@with_and_without_keys
@pytest.mark.slow
@pytest.mark.parametrize("quirks", QUIRKS)
def test_each_command_works(site: Site, cloud: Cloud, quirks: str, is_encrypted: bool) -> None:
    vars(cloud).update(QUIRKS[quirks])
    told = site.back_up() + site.back_up() + site.back_up("--full")
    assert "raftstate:" not in told
    assert [len(chain["backups"]) for chain in site.chains()] == [2, 1]
    stop_when(cloud, (lambda: sum(points(cloud)) > 4, lambda: None))
    site.back_up("--follow", "--every", "0.1s")
    site.restore()
    site.back_up("--keep", 1)
    assert [chain["readable"] for chain in site.chains()] == [True]
    assert any("/keys/" in path for path in cloud.files) is is_encrypted
    site.verify()
    site.restore()
    done(site.run("restore", site.location, site.folder / "node", "--port", 0))
    with connect(f"embedded:{site.folder / 'node'}") as restored:
        assert orders(restored) == orders(site.store)
    assert not [path for path in cloud.files if "claim" in path or "/reading/" in path]


def test_a_bucket_has_to_ask_for_a_checksum_only_once(cloud: Cloud) -> None:
    cloud.needs_checksum = True
    files = open_location(LOCATIONS["s3"])
    assert files.create("a", b"1")
    files.write("b", b"2")
    assert [status for _, _, status in cloud.requests] == [400, 201, 201]


# ---- files that are archived or expire


@pytest.mark.slow
@with_and_without_keys
@pytest.mark.parametrize(
    ("kind", "loss"), [("s3", "archive"), ("az", "archive"), ("s3", "expire"), ("gs", "expire")]
)
@pytest.mark.parametrize("name", ["/base-", "/changes-", "/chain-", "/backup.json", "/0000"])
def test_the_next_backup_can_be_restored_whichever_file_is_lost(
    site: Site, cloud: Cloud, kind: str, loss: str, name: str
) -> None:
    site.location = LOCATIONS[kind]
    site.back_up()
    site.store.put("large", os.urandom(50_000))  # so that no later backup merges this segment, and reads it
    site.back_up()
    note = cloud.files[f"/{kind}/a/location/backup.json"]
    getattr(cloud, loss)(name)
    site.back_up()
    site.restore()
    assert site.chains()[-1]["readable"]
    assert cloud.files[f"/{kind}/a/location/backup.json"] == note
    assert len(site.chains()[-1]["backups"]) == (3 if name == "/backup.json" else 1)


@pytest.mark.gate
def test_an_archived_copy_is_named_and_replaced(site: Site, cloud: Cloud) -> None:
    site.back_up()
    cloud.archive("/base-")
    assert "is archived" in site.restore(code=1)
    assert "is archived" in site.verify(1)
    assert "is archived" in done(site.run("backup", "list", site.location))
    assert "is archived" in site.back_up()
    assert [chain["readable"] for chain in site.chains()] == [False, True]
    assert "raftstate:" not in site.back_up("--keep", 1)
    site.verify()
    site.restore()


@pytest.mark.gate
def test_a_backup_fails_if_its_new_copy_cant_be_read_either(site: Site, cloud: Cloud) -> None:
    site.back_up()
    cloud.before = lambda method, path: method == "GET" and "/base-" in path and cloud.forbidden.add(path)
    told = site.back_up(code=1)
    assert told.count("AccessDenied") == 2
    assert "stored" not in told


@pytest.mark.gate
@with_and_without_keys
def test_backups_begin_anew_after_everything_has_expired(site: Site, cloud: Cloud) -> None:
    site.back_up()
    cloud.expire(".json")  # a bucket deletes files in any order
    site.back_up()
    site.restore()
    cloud.expire()
    site.back_up()
    site.restore()
    site.verify()


@pytest.mark.gate
@pytest.mark.parametrize("is_encrypted", [True])
def test_backups_begin_anew_beside_a_key_file_that_has_a_forgotten_key(site: Site, cloud: Cloud) -> None:
    site.store.conversation("chat", owner="ann").append("hello")
    site.back_up()
    cloud.expire(".json")
    site.store.forget("ann")
    old_keys = cloud.paths("/keys/")
    site.back_up()
    assert old_keys.isdisjoint(cloud.files)
    site.restore()


@pytest.mark.gate
@pytest.mark.parametrize("is_encrypted", [True])
def test_another_store_does_not_begin_beside_a_key_file(site: Site, cloud: Cloud) -> None:
    site.back_up()
    cloud.expire(".json")
    before, url = dict(cloud.files), f"sqlite:///{site.folder}/other.db"
    with connect(url) as other:
        other.put("a", b"")
    assert "give another location" in done(site.run("backup", site.location, "--url", url), 1)
    assert cloud.files == before


@pytest.mark.gate
def test_keep_spares_the_last_backup_that_can_be_read(site: Site, cloud: Cloud) -> None:
    site.back_up()
    site.back_up("--full")
    truncated = max(cloud.paths("/base-"))
    cloud.files[truncated] = cloud.files[truncated][:-1]  # its first byte can still be read
    site.back_up("--full")
    cloud.archive(max(cloud.paths("/base-")))  # rules may archive only files above some size
    cloud.before = lambda method, path: method == "PUT" and "/base-" in path and cloud.forbidden.add(path)
    site.back_up("--keep", 1, code=1)
    assert min(cloud.paths("/base-")) < truncated
    cloud.before = lambda method, path: None
    site.back_up("--keep", 1)
    assert [chain["readable"] for chain in site.chains()] == [True]


@pytest.mark.gate
def test_a_location_in_which_everything_is_archived_is_not_taken_for_an_empty_one(
    site: Site, cloud: Cloud
) -> None:
    site.back_up()
    cloud.archive()
    before = dict(cloud.files)
    assert "backup.json is archived" in site.back_up(code=1)
    assert cloud.files == before


@pytest.mark.gate
@pytest.mark.parametrize("is_encrypted", [True])
@pytest.mark.parametrize("loss", ["archive", "expire"])
def test_a_lost_key_file_is_written_again(site: Site, cloud: Cloud, loss: str) -> None:
    site.back_up()
    getattr(cloud, loss)("/keys/")
    assert "no copy of the key file" in site.restore(code=1)
    assert "No encrypted value can be restored" in site.verify(1)
    site.back_up()
    site.restore()
    site.verify()


@pytest.mark.gate
@pytest.mark.parametrize("is_encrypted", [True])
def test_an_archived_key_file_stays_unless_the_store_knows_that_it_wrote_it(site: Site, cloud: Cloud) -> None:
    site.back_up()
    cloud.archive("/keys/")
    site.store.delete("raftstate/backup/keys/", prefix=True)
    assert "is archived" in site.back_up(code=1)
    assert cloud.paths("/keys/") == cloud.archived


@pytest.mark.gate
def test_each_backup_writes_backup_json_again_or_warns(site: Site, cloud: Cloud) -> None:
    site.back_up()
    cloud.requests.clear()
    site.back_up()
    assert cloud.requests.count(("PUT", "/s3/a/location/backup.json", 201)) == 1
    cloud.is_fixed = lambda path: path.endswith("backup.json")
    assert "keep backup.json out of rules that expire or archive files" in site.back_up()
    site.restore()


@pytest.mark.gate
@pytest.mark.parametrize("kind", LOCATIONS)
def test_a_bucket_that_replaces_no_file_is_refused_with_the_reason(
    site: Site, cloud: Cloud, kind: str
) -> None:
    site.location, cloud.is_fixed = LOCATIONS[kind], lambda path: True
    last_line = site.back_up(code=1).splitlines()[-1]
    assert "must let a backup write, replace and delete its files" in last_line


@pytest.mark.gate
def test_a_full_copy_is_renewed_at_its_maximum_age(site: Site) -> None:
    site.back_up()
    site.back_up("--full-every", "7d")
    assert len(site.chains()) == 1
    site.back_up("--full-every", "0.001s")
    assert len(site.chains()) == 2
    site.restore()


# ---- services


def stop_when(cloud: Cloud, *steps: tuple[Callable[[], object], Callable[[], object]]) -> None:
    """Do each step's action once its condition holds at a request. After the last one, stop the service."""
    left, lock = [*steps, (lambda: True, partial(os.kill, os.getpid(), signal.SIGTERM))], threading.Lock()

    def before(method: str, path: str) -> None:
        with lock:
            while left and left[0][0]():
                left.pop(0)[1]()

    cloud.before = before


def points(cloud: Cloud) -> list[int]:
    """Return the number of restore points of each chain."""
    lists = [file for path, file in sorted(cloud.files.copy().items()) if "/chain-" in path]
    return [len(json.loads(file)["content"]["points"]) for file in lists]


@pytest.mark.gate
@pytest.mark.parametrize("loss", ["archive", "expire"])
def test_a_service_copies_everything_again_long_before_its_next_backup(
    site: Site, cloud: Cloud, monkeypatch: pytest.MonkeyPatch, loss: str
) -> None:
    monkeypatch.setattr(writer, "PROBE_S", 0.0)
    lose = partial(getattr(cloud, loss), "/base-")
    renewed = threading.Event()
    stop_when(cloud, (lambda: points(cloud) == [1], lose), (lambda: points(cloud) == [1, 1], renewed.set))
    assert "everything is copied again" in site.back_up("--follow", "--every", "30d")
    assert renewed.is_set()
    site.restore()


@pytest.mark.gate
def test_a_service_renews_its_full_copy_although_its_next_backup_is_far_away(
    site: Site, cloud: Cloud
) -> None:
    stop_when(cloud, (lambda: points(cloud) == [1, 1], lambda: None))
    site.back_up("--follow", "--every", "30d", "--full-every", "0.1s")
    site.restore()


@pytest.mark.gate
def test_a_service_that_is_stopped_early_says_what_can_be_restored(site: Site, cloud: Cloud) -> None:
    def stop_at_next_segment() -> None:
        cloud.before = lambda method, path: (
            method == "PUT" and "/base-" in path and os.kill(os.getpid(), signal.SIGTERM)
        )

    stop_at_next_segment()
    assert "nothing can be restored" in site.back_up("--follow")
    assert site.chains() == []
    stop_when(cloud, (lambda: points(cloud) == [2], lambda: None))
    assert "stopped" not in site.back_up("--every", "0.1s")
    stop_at_next_segment()
    assert "stopped before this run had finished a backup" in site.back_up("--follow", "--full")


# ---- keys that may only read


@pytest.mark.gate
@with_and_without_keys
def test_keys_that_may_only_read_list_verify_and_restore(
    site: Site, cloud: Cloud, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.back_up()
    before = dict(cloud.files)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", READER)
    assert len(site.chains()) == 1
    site.verify()
    assert "is not writable" in site.restore()
    assert "AccessDenied" in site.back_up(code=1)
    assert cloud.files == before


# ---- full buckets

MINIO_QUOTA = (400, "XMinioAdminBucketQuotaExceeded")


@pytest.mark.parametrize(
    "answer", [MINIO_QUOTA, (403, "QuotaExceeded"), (507, "XMinioStorageFull"), (500, "InternalError")]
)
def test_a_full_bucket_is_known_by_its_answer(
    cloud: Cloud, monkeypatch: pytest.MonkeyPatch, answer: tuple[int, str]
) -> None:
    monkeypatch.setattr(bucket, "_RETRY_S", 0)
    cloud.full = answer
    with pytest.raises(BucketFullError, match="a lower --keep"):
        open_location(LOCATIONS["s3"]).write("a", b"1")
    assert len(cloud.requests) == 1


@pytest.mark.gate
@pytest.mark.parametrize("is_asked_for", [True, False])
def test_a_backup_drops_the_copy_that_has_filled_a_bucket_and_waits_for_the_room(
    site: Site, cloud: Cloud, monkeypatch: pytest.MonkeyPatch, is_asked_for: bool
) -> None:
    def count_late(method: str, path: str) -> None:
        if method == "PUT":
            copies.append(len(cloud.paths("/base-")))
            cloud.full = MINIO_QUOTA if max(copies[-4:]) > 1 else None

    monkeypatch.setattr(writer, "_RECOUNT_POLL_S", 0)
    site.back_up()
    copies, cloud.before = [], count_late
    if is_asked_for:
        assert "The bucket is full" in site.back_up("--full", code=1)
    else:
        monkeypatch.setattr(writer, "_needs_new_base", lambda chain: True)
    assert site.back_up().count("waiting up to 300 s") == 1
    assert len(cloud.paths("/base-")) == 1
    site.restore()


@with_and_without_keys
@pytest.mark.gate
def test_a_backup_that_tries_again_does_not_take_its_own_list_for_a_rollback(
    site: Site, cloud: Cloud, monkeypatch: pytest.MonkeyPatch
) -> None:
    def write_and_fail_once(files: bucket.Bucket, path: str, content: bytes) -> None:
        write(files, path, content)
        if "/chain-" in path and set(cloud.paths("/changes")) - earlier and not failed:
            failed.append(path)
            raise BucketFullError("a write that is answered with 500 may have succeeded")

    site.back_up()
    site.back_up("--full")
    write, failed, earlier = bucket.Bucket.write, [], set(cloud.paths("/changes"))
    monkeypatch.setattr(bucket.Bucket, "write", write_and_fail_once)
    monkeypatch.setattr(writer, "_RECOUNT_POLL_S", 0)
    assert "raftstate:" not in site.back_up("--keep", 1)
    assert failed
    site.restore()


@pytest.mark.gate
def test_a_backup_fails_if_a_bucket_stays_full(
    site: Site, cloud: Cloud, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.back_up()
    site.back_up("--full")
    cloud.full = MINIO_QUOTA
    assert "waiting" not in site.back_up(code=1)  # it has removed no data
    monkeypatch.setattr(writer, "RECOUNT_S", 0.1)
    monkeypatch.setattr(writer, "_RECOUNT_POLL_S", 0)
    assert "If it keeps old versions" in site.back_up("--keep", 1, code=1)
    assert [chain["readable"] for chain in site.chains()] == [True]


@pytest.mark.parametrize("kind", ["folder", *LOCATIONS])
def test_a_probe_calls_an_emptied_file_damaged(cloud: Cloud, tmp_path: Path, kind: str) -> None:
    files = open_location(LOCATIONS.get(kind, str(tmp_path)))
    files.write("a", b"")
    with pytest.raises(DataLossError, match="a is damaged: it is empty"):
        files.probe("a")


# ---- throttling

OBSTORE_ATTEMPTS = 11


@pytest.mark.slow
@pytest.mark.parametrize("status", [429, 503])
@pytest.mark.parametrize("request_to", ["write", "read", "probe", "list", "remove"])
def test_a_throttled_request_is_sent_until_it_succeeds(cloud: Cloud, status: int, request_to: str) -> None:
    files = open_location(LOCATIONS["s3"])
    files.write("a", b"1")
    cloud.throttled = [status] * (OBSTORE_ATTEMPTS + 1)
    getattr(files, request_to)(*(("a", b"2") if request_to == "write" else ("a",)))
    assert not cloud.throttled
    assert cloud.requests[-1][2] < 300


def test_throttling_fails_a_request_after_the_stated_time(
    cloud: Cloud, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bucket, "_RETRY_S", 0)
    cloud.throttled = [503] * 100
    with pytest.raises(StorageError, match=r"SlowDown\. The bucket was busy for 0 s"):
        open_location(LOCATIONS["s3"]).read("a")


@pytest.mark.slow
@pytest.mark.parametrize("request_to", ["write", "remove"])
def test_a_backup_that_waits_for_a_throttled_request_can_be_stopped(
    site: Site, cloud: Cloud, request_to: str
) -> None:
    stopped = threading.Event()

    def throttle_and_stop(method: str, path: str) -> None:
        if ("/base-" in path if request_to == "write" else method == "DELETE") and not stopped.is_set():
            stopped.set()
            cloud.throttled = [503] * (OBSTORE_ATTEMPTS + 1)
            os.kill(os.getpid(), signal.SIGTERM)

    if request_to == "remove":
        site.back_up()
        cloud.expire("/begun-")  # so that the next backup has only one file to remove: the old list
    cloud.before = throttle_and_stop
    site.back_up(code=130)
    assert len(cloud.throttled) == 1


@pytest.mark.slow
def test_a_refused_connection_is_not_waited_for(cloud: Cloud, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bucket, "pause_before_retry", lambda seconds: pytest.fail("it waits"))
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{closed.getsockname()[1]}")
        with pytest.raises(StorageError, match="error sending request: Connection refused"):
            Catalog(open_location(LOCATIONS["s3"])).location()


def test_an_error_says_that_the_server_has_no_tls(cloud: Cloud, monkeypatch: pytest.MonkeyPatch) -> None:
    def answer() -> None:
        with listener.accept()[0] as connection:
            connection.recv(1 << 16)
            connection.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")

    monkeypatch.setattr(bucket, "_RETRY_S", 0)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"https://127.0.0.1:{listener.getsockname()[1]}")
        server = threading.Thread(target=answer, daemon=True)
        server.start()
        with pytest.raises(StorageError, match="doesn't speak TLS"):
            open_location(LOCATIONS["s3"]).read("a")
        server.join()
