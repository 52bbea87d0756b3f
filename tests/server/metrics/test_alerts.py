"""The alerts on real nodes: each fires in time, and ends when the operator does what it says."""

from __future__ import annotations

import os
import shutil
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from unittest.mock import patch

import psutil
import pytest

from raftstate import Client, connect
from raftstate.admin.doctor.cluster import Look, judge
from raftstate.errors import RaftstateError, ResourceExhaustedError
from raftstate.server.storage.log.log import LogStore
from raftstate.server.storage.state.checkpoint import Checkpoint
from raftstate.supervisor import LocalCluster
from tests.server.metrics.alerting import (
    MARKS,
    MB,
    RULES,
    Alerts,
    alerts_of,
    before_each,
    evaluate,
    node,
    page_of,
)
from tests.support.commands import Run
from tests.support.waiting import until

pytestmark = MARKS
GB = 1 << 30


def fill(store: Client, is_full: Callable[[], bool]) -> None:
    while not is_full():
        store.put(f"photos/{os.urandom(8).hex()}", os.urandom(200_000))


@pytest.mark.parametrize("settings", [{"quota_bytes": 8 * MB}, {"state_map_bytes": 16 * MB}])
def test_the_quota_warns_before_it_refuses(tmp_path: Path, settings: dict[str, int]) -> None:
    with node(tmp_path, **settings) as (store, alerts):
        assert alerts.firing("StateNearQuota") == set()
        quota = store.status()[0].quota_bytes
        fill(store, lambda: alerts.value("raftstate_mvcc_db_total_size_in_use_in_bytes") > 0.82 * quota)
        assert alerts.firing("StateNearQuota", "Alarm") == {"StateNearQuota"}
        [sizes] = [each for each in judge(Look(store.status(), 0, 0)) if each.check == "file sizes"]
        assert "state 8" in sizes.found
        with pytest.raises(ResourceExhaustedError):
            fill(store, lambda: False)
        alerts.expect("Alarm", fire=True)

        def put() -> None:
            for _ in range(50):
                with suppress(ResourceExhaustedError):
                    store.put("more", b"")

        alerts.expect("ProposalsFailed", fire=True, during=put)
        store.compact(store.delete("photos/", prefix=True).revision)
        alerts.expect("StateNearQuota", "Alarm", "ProposalsFailed", fire=False, during=put)


def test_the_log_warns_before_it_refuses_and_until_it_is_cut(tmp_path: Path) -> None:
    may_sync = threading.Event()
    with node(tmp_path, log_map_bytes=32 * MB, log_margin_bytes=MB) as (store, alerts):
        try:
            with before_each(Checkpoint, "sync", may_sync.wait):
                fill(store, lambda: alerts.value("raftstate_disk_log_size_bytes") > 0.82 * 32 * MB)
                alerts.expect("LogNearLimit", "CheckpointOld", fire=True)
                store.put("still", b"taken")
        finally:
            may_sync.set()
        alerts.expect("LogNearLimit", fire=False, during=lambda: store.put("more", b""))
        alerts.expect("CheckpointOld", fire=False)


def test_the_disk_warns_before_its_floor(tmp_path: Path) -> None:
    usage = shutil.disk_usage(tmp_path)
    with (
        patch.object(shutil, "disk_usage", return_value=usage._replace(free=100 * GB)) as disk,
        node(tmp_path, disk_soft_floor_bytes=20 * GB) as (store, alerts),
    ):
        roomy = alerts.scrape().values
        assert alerts.firing("DiskLow", "DiskFillsUp") == set()
        disk.return_value = usage._replace(free=88 * GB)
        later = alerts.scrape().values
        # At this pace, the floor is less than four hours away, and the end of the disk more.
        series = {
            name: [value + (later[name] - value) * at / 40 for at in range(40)]
            for name, value in roomy.items()
            if name in later
        }
        assert evaluate(("DiskLow", "DiskFillsUp"), series) == {"DiskFillsUp"}
        disk.return_value = usage._replace(free=22 * GB)
        assert alerts.firing("DiskLow") == {"DiskLow"}
        store.put("still", b"taken")
        disk.return_value = usage._replace(free=100 * GB)
        assert alerts.firing("DiskLow", "DiskFillsUp") == set()


def test_a_slow_disk_and_a_hung_one(tmp_path: Path) -> None:
    slow, hung = ("DiskSlow", "SlowLogWrites", "SlowCommits"), ("DiskHung", "LogWriteStuck")
    may_write = threading.Event()
    with node(tmp_path) as (store, alerts):
        put = partial(store.put, "k", b"")
        with before_each(LogStore, "write", partial(time.sleep, 0.9)):
            alerts.expect(*slow, fire=True, during=put)
        alerts.expect(*slow, fire=False, during=lambda: [put() for _ in range(5)])
        writer = threading.Thread(target=put)
        try:
            with before_each(LogStore, "write", may_write.wait):
                writer.start()
                alerts.expect(*hung, fire=True)
        finally:
            may_write.set()
            writer.join()
        alerts.expect(*hung, fire=False)


def test_backups_that_are_missing_failed_or_old(tmp_path: Path, run: Run) -> None:
    with node(tmp_path / "node") as (_, alerts):
        backup = partial(run, "backup", tmp_path / "backup", "--url", f"embedded:{tmp_path}/node")
        assert alerts.firing("BackupMissing") == {"BackupMissing"}
        (tmp_path / "backup").touch()
        assert backup().code == 1
        assert alerts.firing("BackupFailed") == {"BackupFailed"}
        (tmp_path / "backup").unlink()
        assert backup().code == 0
        assert alerts.firing("BackupFailed", "BackupOld") == set()
        assert alerts.firing("BackupMissing", "BackupOld") == {"BackupOld"}  # after a day without another


def test_an_erase_that_does_not_reach_the_files(tmp_path: Path) -> None:
    may_sync = threading.Event()
    with node(tmp_path) as (store, alerts):
        try:
            with before_each(Checkpoint, "sync", may_sync.wait):
                store.erase("first")
                assert alerts.firing("ErasePending") == {"ErasePending"}
        finally:
            may_sync.set()
        alerts.expect("ErasePending", fire=False)


def test_a_queue_without_workers(tmp_path: Path, run: Run) -> None:
    url = f"sqlite:///{tmp_path}/store.db"
    alerts = Alerts({"queues": lambda: run("queue", "metrics", "--url", url).out.decode()})
    with connect(url) as store:
        store.queue("mail").add("letter")
        alerts.expect("QueueStuck", fire=True)
        store.queue("mail").work(lambda job: None, until_empty=True)
        assert alerts.firing("QueueStuck", "JobsHeld", "WorkNotUndone") == set()


@pytest.mark.processes
def test_lost_nodes(tmp_path: Path) -> None:
    one = "MemberDown", "PeerUnreachable", "FollowerLag"
    two = "InsufficientMembers", "NoLeader"
    with LocalCluster(tmp_path, nodes=3, port=0) as cluster, connect(cluster.url, timeout=60) as store:
        store.put("first", b"")
        addresses = {each.name: each.metrics_address for each in store.status()}
        alerts = Alerts({name: lambda name=name: page_of(addresses[name]) for name in addresses})
        # The others depend on this machine's disk, or on time alone.
        quiet = RULES.keys() - {"DiskLow", "BackupMissing", "VersionsDiffer", "ErasePending"}
        alerts.expect(*quiet, fire=False)
        leader = cluster.wait_for_leader()
        first, second = (name for name in addresses if name != leader)
        cluster.kill(first)
        store.put("missed", b"")
        alerts.expect(*one, fire=True)
        assert alerts.firing("InsufficientMembers") == set()
        cluster.kill(second)
        alerts.expect(*two, fire=True)
        for name in (first, second):
            cluster.restart(name)
        store.put("again", b"")
        until(lambda: not any(each.error for each in store.status()))
        addresses |= {each.name: each.metrics_address for each in store.status()}
        alerts.expect(*one, *two, fire=False)


@pytest.mark.processes
def test_failing_calls_of_etcds_api_wrong_tokens_and_few_open_files(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path, nodes=1, port=0, etcd="grpc")
    settings = cluster.nodes[0].data / "node.toml"
    settings.write_text(f"quota_bytes = {2 * MB}\n{settings.read_text()}")

    def put(client: Client) -> None:
        with suppress(RaftstateError):
            client.put("more", b"")

    with (
        cluster,
        connect(cluster.url, timeout=60) as store,
        connect(f"etcd://{cluster.etcd_endpoints[0]}", timeout=60) as etcd,
    ):
        alerts = alerts_of(store)
        with pytest.raises(ResourceExhaustedError):
            fill(store, lambda: False)
        alerts.expect("GrpcErrors", fire=True, during=partial(put, etcd))
        store.compact(store.delete("photos/", prefix=True).revision)
        alerts.expect("GrpcErrors", fire=False, during=partial(put, etcd))

        process = psutil.Process(cluster.nodes[0].pid)
        soft, hard = process.rlimit(psutil.RLIMIT_NOFILE)
        process.rlimit(psutil.RLIMIT_NOFILE, (int(process.num_fds() / 0.85), hard))
        alerts.expect("OpenFiles", fire=True)
        process.rlimit(psutil.RLIMIT_NOFILE, (soft, hard))
        alerts.expect("OpenFiles", fire=False)

        with connect(f"embedded:{cluster.nodes[0].data}", timeout=60) as owner:
            token = owner.add_user("ann", roles=["admin"])

        def put_as(token: str) -> None:
            with suppress(RaftstateError), connect(cluster.url, token=token) as client:
                put(client)

        alerts.expect("RefusedUsers", fire=True, during=partial(put_as, token[::-1]))
        alerts.expect("RefusedUsers", fire=False, during=partial(put_as, token))
