"""backup and restore as an operator uses them, on real nodes."""

from __future__ import annotations

import asyncio
import json
import math
import os
import re
import shlex
import signal
import sys
import time
import tomllib
from pathlib import Path
from types import SimpleNamespace
from urllib.request import urlopen

import msgspec
import pytest

from raftstate._connect import connect, connect_async
from raftstate._util.shell import with_commands
from raftstate.admin.backup import status_notes
from raftstate.admin.backup.bucket import open_bucket
from raftstate.admin.backup.catalog import Catalog
from raftstate.admin.backup.layout import Chain, Segment, SegmentNote
from raftstate.admin.backup.locations import NoRoomError
from raftstate.admin.backup.opening import open_location
from raftstate.admin.doctor import cluster as doctor
from raftstate.admin.doctor.finding import Verdict
from raftstate.cli._shared.remote import ClusterOptions
from raftstate.cli.cluster.backup import _run_backups
from raftstate.client import Client
from raftstate.config.folder import HOST, PEER_PORT_OFFSET
from raftstate.config.settings import ClusterConfig
from raftstate.config.sources import load_settings
from raftstate.errors import ConfigError, NoLeaderError, StorageError
from raftstate.protocol.backup_note import FAILED_PREFIX, FailedBackup, encode, failed_key
from raftstate.supervisor import LocalCluster, free_ports, is_free
from tests.admin.backup.sites import done
from tests.support.commands import Run

WITH_SECRETS = {
    "ftp://user:secret@host/x": "ftp://host/x",
    "s3://key:secret/secret@bucket/x": "s3://bucket/x",
    "s3://key:secret?secret@bucket/x": "s3://***",
    "az://bucket/x?sig=secret@secret": "az://***",
    "gs://bucket/x#secret": "gs://bucket/x",
}
"""Locations that are refused, and how messages name them."""


def new_store(folder: Path) -> str:
    """Make an empty store, and return its URL."""
    url = f"embedded:{folder / 'store'}"
    connect(url).close()
    return url


@pytest.mark.parametrize(("store", "is_lowered"), [("cluster", True), ("folder", False), ("sqlite", False)])
def test_only_the_backup_of_a_cluster_lowers_its_priority(
    store: str, is_lowered: bool, run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    urls = {"cluster": "127.0.0.1:1", "folder": "embedded:store", "sqlite": "sqlite:///store.db"}
    lowered: list[int] = []
    monkeypatch.setattr(os, "nice", lowered.append)
    monkeypatch.setattr("raftstate.cli.cluster.backup.require_store", lambda _: None)
    monkeypatch.setattr("raftstate.cli.cluster.backup._run_backups", lambda *_, **__: None)
    done(run("backup", tmp_path / "backup", "--url", urls[store]))
    assert bool(lowered) == is_lowered


def metric(store: Client, name: str) -> float:
    """Return a metric of a node."""
    with urlopen(f"http://{store.status()[0].metrics_address}/metrics") as answer:
        found = re.search(rf"(?m)^{name} (\S+)$", answer.read().decode())
    assert found is not None
    return float(found[1])


def backup_age_s(store: Client) -> float:
    """Return the age of the last backup."""
    return metric(store, "raftstate_server_backup_age_seconds")


@pytest.mark.gate
@pytest.mark.processes
def test_a_cluster_is_restored_from_its_backup(tmp_path: Path, run: Run) -> None:
    location, folder = tmp_path / "backup", tmp_path / "restored"
    with LocalCluster(tmp_path / "cluster", nodes=1, port=0) as cluster:
        cluster.wait_for_leader()
        with connect(cluster.url) as store:
            assert doctor._check_backup(store).verdict is Verdict.NOTE
            store.put("jobs/1", b"queued")
            location.touch()
            done(run("backup", location, "--url", cluster.url), 1)
            assert metric(store, "raftstate_server_backups_failed") == 1
            location.unlink()
            done(run("backup", location, "--url", cluster.url))
            assert metric(store, "raftstate_server_backups_failed") == 0
            assert doctor._check_backup(store).verdict is Verdict.OK
            assert 0 <= backup_age_s(store) < 3_600
            store.delete("jobs/1")
            told = json.loads(
                done(run("restore", location, "--into", cluster.url, "--prefix", "jobs/", "--json"))
            )
            assert (told["written"], told["present"], told["leased"]) == (1, 0, 0)
            assert store.get("jobs/1").value == b"queued"
            done(run("backup", location, "--url", cluster.url))
        listed = json.loads(done(run("backup", "list", location, "--json")))
        assert [len(chain["backups"]) for chain in listed["chains"]] == [2]
        assert json.loads(done(run("backup", "verify", location, "--json")))["ok"]
        ports = [port for port in free_ports(50) if is_free(HOST, port + PEER_PORT_OFFSET)]
        nodes = [f"--node=n{id}={HOST}:{port}" for id, port in enumerate(ports[:3], 1)]
        told = json.loads(done(run("restore", location, folder, *nodes, "--json")))
    with LocalCluster(folder) as cluster:  # as `raftstate dev --data` does
        assert cluster.wait_for_leader() == "n1"
        assert cluster.endpoints == [node["endpoint"] for node in told["nodes"]]
        with connect(cluster.url) as store:
            while any(member.learner for member in store.members()):
                store.get("jobs/1")  # the other nodes are about to get the data, and then a vote
            assert store.get("jobs/1").value == b"queued"
            assert doctor._check_backup(store).verdict is Verdict.WARNING
            assert backup_age_s(store) == math.inf
            done(run("backup", tmp_path / "its own", "--url", cluster.url))
            while doctor._check_backup(store).verdict is not Verdict.OK:
                store.get("jobs/1")  # the doctor asks any node, and a follower is a moment behind
            assert 0 <= backup_age_s(store) < 3_600
    assert "is not empty" in done(run("restore", location, folder), 1)


def test_a_backup_and_the_note_of_its_failure_share_an_event_loop(
    tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    loops = []

    def unreachable(*_: object, **__: object) -> None:
        loops.append(asyncio.get_running_loop())
        raise NoLeaderError("nobody answers")

    monkeypatch.setattr("raftstate.cli.cluster.backup.connect_async", unreachable)
    done(run("backup", tmp_path / "backup"), 4)
    assert loops == [loops[0]] * 2


@pytest.mark.gate
@pytest.mark.parametrize("location", ["file", "gs://bucket/x", *WITH_SECRETS])
def test_a_failed_backup_is_noted_until_one_into_the_same_location_succeeds(
    tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch, location: str
) -> None:
    monkeypatch.chdir(tmp_path)
    url = new_store(tmp_path)
    Path("file").touch()
    told = done(run("backup", location, "--url", url), 2 if "://" in location else 1)
    done(run("backup", "other", "--url", url))
    with connect(url) as store:
        found = doctor._check_backup(store)
        (note,) = store.range(prefix=FAILED_PREFIX)
    assert found.verdict is Verdict.WARNING
    name = WITH_SECRETS.get(location, location) if "://" in location else tmp_path / location
    assert found.found.removeprefix(f"the last one into {name} failed: ") in " ".join(told.split())
    assert "secret" not in note.value.decode() + told
    if location == "file":
        Path("file").unlink()
        done(run("backup", tmp_path / "file", "--url", url))
    else:
        (command,) = with_commands(found.advice)[1::2]
        done(run(*shlex.split(command)[1:], "--url", url))
    with connect(url) as store:
        assert doctor._check_backup(store).verdict is Verdict.OK


@pytest.mark.parametrize("location", ["backup", "ftp://host/x"], ids=["succeeds", "fails"])
def test_any_backup_removes_the_notes_that_no_longer_count(
    tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch, location: str
) -> None:
    monkeypatch.chdir(tmp_path)
    url, now_ms, hour_ms = f"sqlite:///{tmp_path}/state.db", time.time_ns() // 1_000_000, 3_600_000
    with connect(url) as store:
        id = store.status()[0].cluster_id
        for name, age_h, of in (("recent", 25, id), ("old", 27, id), ("restored", 0, id + 1)):
            store.put(failed_key(name), encode(FailedBackup(now_ms - age_h * hour_ms, "full", of)))
        assert doctor._check_backup(store).found == "the last one failed: full"  # a note without a location
        run("backup", location, "--url", url)
        left = {pair.key for pair in store.range(prefix=FAILED_PREFIX)}
    assert left == {failed_key("recent"), *([failed_key(location)] if "://" in location else [])}


async def test_a_backup_with_a_clock_that_is_ahead_removes_no_recent_note(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with connect_async(f"sqlite:///{tmp_path}/state.db") as client:
        await status_notes.note_failure(client, "s3://first", StorageError("full"))
        next_year_ns = time.time_ns() + 365 * 86_400 * 10**9
        monkeypatch.setattr(status_notes, "time", SimpleNamespace(time_ns=lambda: next_year_ns))
        await status_notes.note_failure(client, "not UTF-8: \udcff", StorageError("full"))
        assert len((await client.range(prefix=FAILED_PREFIX)).kvs) == 2


def test_only_recent_failures_of_the_same_cluster_count() -> None:
    failure = FailedBackup(time_ms=0, why="", cluster_id=7)
    hour_ms = 3_600_000
    assert [failure.counts(id, age_h * hour_ms) for id, age_h in ((7, 25), (7, 26), (8, 1))] == [
        True,
        False,
        False,
    ]


@pytest.mark.gate
def test_old_backups_are_removed_before_the_next_one_is_stored(
    tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    url, files = new_store(tmp_path), open_location(str(tmp_path / "backup"))
    for _ in range(2):
        done(run("backup", files.name, "--full", "--url", url))
    old, write = Catalog(files).chains()[0].folder, files.write

    def write_if_there_is_room(path: str, content: bytes) -> None:
        if files.list(old):
            raise StorageError("no space left on device")
        write(path, content)

    monkeypatch.setattr(files, "write", write_if_there_is_room)
    _run_backups(files, ClusterOptions(url, 30), None, follow=False, keep=1, full=False)
    assert len(Catalog(files).chains()[0].points) == 2


@pytest.mark.gate
def test_a_backup_that_follows_changes_continues_after_a_part_was_damaged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = open_location(str(tmp_path / "backup"))
    write, segments = files.write, []

    def write_damaged(path: str, content: bytes) -> None:
        if "/changes" in path:
            segments.append(path)
        write(path, b"x" * len(content) if segments == [path] else content)
        if len(Catalog(files).chains()) == 2:
            os.kill(os.getpid(), signal.SIGTERM)

    monkeypatch.setattr(files, "write", write_damaged)
    _run_backups(files, ClusterOptions(new_store(tmp_path), 30), 0.2, follow=True, keep=None, full=False)
    assert len(Catalog(files).chains()) == 2


@pytest.mark.gate
def test_a_backup_that_follows_changes_removes_an_unfinished_copy_if_there_is_no_room(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    url, files = new_store(tmp_path), open_location(str(tmp_path / "backup"))
    _run_backups(files, ClusterOptions(url, 30), None, follow=False, keep=None, full=False)
    (chain,) = Catalog(files).chains()
    begun = msgspec.structs.replace(chain, base_revision=chain.last + 1, base=())
    Catalog(files).save_begun(begun)
    write, segments = files.write, []

    def write_if_there_is_room(path: str, content: bytes) -> None:
        if "/changes" in path:
            segments.append(path)
            if len(segments) > 1 and files.list(begun.folder):
                raise NoRoomError("no space left on device")
        write(path, content)
        if not files.list(begun.folder):
            os.kill(os.getpid(), signal.SIGTERM)

    monkeypatch.setattr(files, "write", write_if_there_is_room)
    _run_backups(files, ClusterOptions(url, 30), 0.2, follow=True, keep=None, full=False)
    assert len(segments) > 2


@pytest.mark.gate
def test_a_restore_says_what_belongs_into_the_settings_files(tmp_path: Path, run: Run) -> None:
    location, folder = tmp_path / "backup", tmp_path / "restored"
    done(run("backup", location, "--url", new_store(tmp_path)))
    nodes = [f"--node=n{id}=10.0.0.{id}:7001" for id in (1, 2, 3)]
    told = done(run("restore", location, folder, *nodes))
    settings = ClusterConfig(**tomllib.loads(told[told.index("[cluster]\ncluster_id") :])["cluster"])
    written = [load_settings(folder / name / "node.toml", {"insecure": True}) for name in ("n1", "n2", "n3")]
    assert [each.cluster for each in written] == [settings] * 3
    assert [each.join for each in written] == [False, True, True]
    assert settings.members[2].peer_address == "10.0.0.3:7101"
    assert "is not empty" in done(run("restore", location, folder, *nodes), 1)


@pytest.mark.gate
def test_a_restored_node_leaves_its_port_to_a_cluster_whose_first_node_is_down(
    tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    location = tmp_path / "backup"
    done(run("backup", location, "--url", new_store(tmp_path)))
    monkeypatch.setattr("raftstate.cli.cluster.restore.is_free", lambda host, port: port != 7002)
    told = json.loads(done(run("restore", location, tmp_path / "restored", "--json")))
    assert told["endpoint"] != f"{HOST}:7001"


@pytest.mark.gate
@pytest.mark.parametrize(("letter", "is_named"), [("n", True), ("r", False)])
def test_a_restore_names_raftstate_dev_only_where_it_can_start_the_nodes(
    letter: str, is_named: bool, tmp_path: Path, run: Run
) -> None:
    location, folder = tmp_path / "backup", tmp_path / "restored"
    done(run("backup", location, "--url", new_store(tmp_path)))
    nodes = [f"--node={letter}{id}={HOST}:{7000 + id}" for id in (1, 2, 3)]
    assert (f"dev --data {folder}" in done(run("restore", location, folder, *nodes))) is is_named


@pytest.mark.gate
def test_a_restore_by_time_prints_the_time_of_the_revision(tmp_path: Path, run: Run) -> None:
    location = tmp_path / "backup"
    done(run("backup", location, "--url", new_store(tmp_path)))
    told = done(run("restore", location, tmp_path / "restored", "--port", 0, "--time", "2999-01-01T00:00Z"))
    assert re.search(r"before 2999-01-01 00:00:00 UTC is \d+, of 20\d\d-", told)


@pytest.mark.gate
def test_a_restore_from_a_damaged_backup_advises_to_verify_it(tmp_path: Path, run: Run) -> None:
    location = tmp_path / "backup"
    done(run("backup", location, "--url", new_store(tmp_path)))
    (base,) = location.glob("*/base-*")
    base.write_bytes(b"")
    told = done(run("restore", location, tmp_path / "restored"), 1)
    assert "is damaged" in told
    assert f"backup verify {location}" in told


@pytest.mark.gate
def test_verify_says_where_a_new_backup_can_go(tmp_path: Path, run: Run) -> None:
    location = tmp_path / "backup"
    done(run("backup", location, "--url", new_store(tmp_path)))
    (base,) = location.glob("*/base-*")
    base.write_bytes(b"")
    assert f"backup {location} --full" in done(run("backup", "verify", location), 1)
    (location / "backup.json").write_bytes(b"\xff")
    told = done(run("backup", "verify", location), 1)
    assert "backup.json is damaged" in told
    assert "The next backup writes it again" in told
    (chain,) = location.glob("*/chain-*")
    chain.write_bytes(b"")
    told = done(run("backup", "verify", location), 1)
    assert "new backups need another location" in told
    assert "--full" not in told


@pytest.mark.gate
def test_the_advice_of_verify_leads_to_a_location_without_damage(tmp_path: Path, run: Run) -> None:
    location, url = tmp_path / "backup", new_store(tmp_path)
    done(run("backup", location, "--url", url))
    (base,) = location.glob("*/base-*")
    base.unlink()
    told = done(run("backup", "verify", location), 1)
    assert (f"backup {location} --full" in told, "is whole" in told) == (True, False)
    done(run("backup", location, "--full", "--url", url))
    told = done(run("backup", "verify", location), 1)
    assert "The newest backup is whole" in told
    assert (f"backup {location} --keep 1" in told, "--full" in told) == (True, False)
    done(run("backup", location, "--keep", 1, "--url", url))
    done(run("backup", "verify", location))
    (location / "backup.json").unlink()
    told = done(run("backup", "verify", location), 1)
    assert ("--keep" in told, "--full" in told) == (False, False)
    done(run("backup", location, "--url", url))
    done(run("backup", "verify", location))


@pytest.mark.gate
@pytest.mark.parametrize(("later_backups", "code"), [(1, 1), (0, 0)])
def test_each_reader_names_the_newest_backup_if_it_has_lost_its_list(
    tmp_path: Path, run: Run, later_backups: int, code: int
) -> None:
    """Until a later backup has removed its `begun` file, the folder looks like an interrupted copy."""
    location, url = tmp_path / "backup", new_store(tmp_path)
    for options in ([], ["--full"], *[[]] * later_backups):
        done(run("backup", location, *options, "--url", url))
    newest = max(location.glob("*/chain-*"))
    newest.unlink()
    into = ["--into", f"sqlite:///{tmp_path / 'new.db'}", "--prefix", ""]
    for command in (
        ["backup", "list", location],
        ["backup", "verify", location],
        ["restore", location, *into],
    ):
        assert f"{newest.parent} has no list" in done(run(*command), code)
    done(run("backup", location, "--url", url))
    assert "has no list" not in done(run("backup", "verify", location))


@pytest.mark.gate
@pytest.mark.parametrize("command", [["backup", "verify"], ["restore"]])
def test_a_terminated_reader_removes_its_mark(
    tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch, command: list[str]
) -> None:
    location = tmp_path / "backup"
    done(run("backup", location, "--url", new_store(tmp_path)))
    read, before = Catalog.read, signal.signal(signal.SIGTERM, lambda number, frame: None)

    def end_while_reading(catalog: Catalog, chain: Chain, note: SegmentNote) -> Segment:
        assert list(location.glob("reading/*"))
        os.kill(os.getpid(), signal.SIGTERM)
        return read(catalog, chain, note)

    monkeypatch.setattr(Catalog, "read", end_while_reading)
    folder = [tmp_path / "restored"] if command == ["restore"] else []
    try:
        done(run(*command, location, *folder), 130)
    finally:
        signal.signal(signal.SIGTERM, before)
    assert not list(location.glob("reading/*"))


@pytest.mark.parametrize(
    ("url", "given", "told"),
    [
        ("s3://bucket/x", {"AWS_ACCESS_KEY_ID": "key"}, "no credentials for s3://bucket/x: set AWS_ACCESS"),
        ("s3://bucket/x", {"AWS_SKIP_SIGNATURE": "false"}, "no credentials"),
        ("gs://bucket/x", {}, "set GOOGLE_APPLICATION_CREDENTIALS"),
        ("az://bucket/x", {"AZURE_STORAGE_ACCOUNT_NAME": "name"}, "set AZURE_STORAGE_ACCOUNT_NAME and"),
        ("ftp://user:secret@host/x", {}, "ftp://host/x is no location"),
        ("s3:///x", {}, "is no location for a backup"),
    ],
)
def test_a_bucket_without_credentials_is_refused_before_anything_is_sent(
    url: str, given: dict[str, str], told: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "obstore", None)  # so that any request would fail
    with pytest.raises(ConfigError, match=re.escape(told)):
        open_bucket(url, given, machine_identity=False)


@pytest.mark.parametrize(
    "arguments",
    [
        ["backup", "list", "x", "--keep", "1"],
        ["backup", "verify", "--url", "embedded:store"],  # must not back up into a folder `verify`
        ["backup", "x", "y"],
        ["backup", "x", "--full-every", "0d"],
        ["backup", "list", "x", "--full-every", "7d"],
        ["backup", "x", "--every", "soon"],
        ["restore", "x"],
        ["restore", "x", "y", "--prefix", "z"],
        ["restore", "x", "y", "--time", "noon"],
        ["restore", "x", "y", "--node", "n1"],
        ["restore", "x", "y", "--node", "n1=a:7001", "--node", "n1=b:7001"],
        ["restore", "x", "y", "--node", "n1=a:7001", "--port", "7002"],
    ],
)
def test_wrong_arguments_are_refused(
    arguments: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, run: Run
) -> None:
    monkeypatch.chdir(tmp_path)
    done(run(*arguments), 2)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.gate
def test_a_restore_says_that_logouts_are_undone(tmp_path: Path, run: Run) -> None:
    done(run("backup", tmp_path / "backup", "--url", new_store(tmp_path)))
    told = done(run("restore", tmp_path / "backup", tmp_path / "restored"))
    assert "logouts since the last backup are undone" in told
    assert "session end --all" in told


@pytest.mark.slow
def test_a_restore_into_a_folder_that_is_named_like_a_sqlite_file_says_how_to_get_one(
    tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    done(run("backup", "location", "--url", new_store(tmp_path)))
    advice = 'restore location --prefix "" --into'
    assert f"{advice} URL" in done(run("restore", "location", "sqlite:///new.db"), 2)
    assert sorted(os.listdir()) == ["location", "store"]
    assert f"{advice} sqlite:///FILE" in done(run("restore", "location", "new.db", "--port", 0))


@pytest.mark.parametrize("member_count", [0, 1])
def test_if_new_refuses_a_lone_node(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, member_count: int
) -> None:
    member = {"id": 1, "name": "n1", "client_address": "127.0.0.1:1", "peer_address": "127.0.0.1:2"}
    if member_count:
        monkeypatch.setenv("RAFTSTATE_CLUSTER__CLUSTER_ID", "0x1")
        monkeypatch.setenv("RAFTSTATE_CLUSTER__MEMBERS", json.dumps([member]))
    assert "needs several members" in done(run("restore", tmp_path / "old", tmp_path / "new", "--if-new"), 2)
    assert not (tmp_path / "new").exists()
