"""A release that begins from a backup: its pods run as processes, each after its init container."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

import raftstate
from raftstate.client import Client
from raftstate.errors import UnauthenticatedError
from tests.system.chart.helm import eventually, needs_helm, pod_of, render
from tests.system.chart.pods import NODES, Pods

pytestmark = [needs_helm, pytest.mark.gate]

FIRST, SECOND, THIRD = NODES
RESTORE = "restore.from=/backup/old,restore.claim=backups"
KEYS = raftstate.Keyring(lambda _name: bytes(range(32)), "test")


class Backup(NamedTuple):
    """A backup of an encrypted store with a user."""

    folder: Path
    token: str
    last_revision: int
    """The old store's last revision, which came after the backup."""


@pytest.fixture(scope="module")
def backup(tmp_path_factory: pytest.TempPathFactory) -> Backup:
    folder = tmp_path_factory.mktemp("old")
    url = f"embedded:{folder / 'store'}"
    with raftstate.connect(url, keys=KEYS) as store:
        store.put("greeting", b"hello")
        token = store.add_user("alice", ["admin"])
        options = ["--url", url]
        subprocess.run([sys.executable, "-m", "raftstate", "backup", folder / "backup", *options], check=True)
        return Backup(folder / "backup", token, store.put("late", b"").revision)


@pytest.fixture
def pods(backup: Backup, tmp_path: Path) -> Iterator[Pods]:
    with Pods(render(RESTORE), tmp_path) as pods:
        shutil.copytree(backup.folder, pods.local(FIRST, "/backup/old"))
        yield pods


def run_init(pods: Pods, pod: str, *, fails: bool = False) -> str:
    """Run a pod's init container to its end, and return its output."""
    init = pods.start_init(pod)
    eventually(lambda: init.poll() is not None, pods.logs)
    assert bool(init.returncode) == fails, pods.logs(pod)
    return pods.logs(pod)


def connect(pods: Pods, token: str | None) -> Client:
    settings = pods.mount(SECOND)
    return raftstate.connect(
        settings["RAFTSTATE_URL"], tls=settings["RAFTSTATE_TLS"], token=token, keys=KEYS, timeout=60
    )


def wait_for_voters(pods: Pods, backup: Backup) -> None:
    pods.wait("readiness", *NODES)
    with connect(pods, backup.token) as store:
        eventually(lambda: not any(member.learner for member in store.members()), pods.logs)


def test_values_become_options_of_the_restore() -> None:
    values = "restore.from=s3://bucket/old,restore.time=2026-05-01T12:30Z,restore.serviceAccount=reader"
    spec = pod_of(render(values, "tls.enabled=false")["StatefulSet", "raftstate"])["spec"]
    [init], [node] = spec["initContainers"], spec["containers"]
    options = ["--if-new", "--time=2026-05-01T12:30Z", "--machine-identity"]
    assert init["args"] == ["restore", "s3://bucket/old", "/data/state", *options]
    assert (init["env"], spec["serviceAccountName"]) == (node["env"], "reader")


@pytest.mark.parametrize("value", ["nodes=3", "restore=null"])  # the latter as with --reuse-values
def test_pods_have_no_init_container_by_default(value: str) -> None:
    spec = pod_of(render(value, "tls.enabled=false")["StatefulSet", "raftstate"])["spec"]
    assert "initContainers" not in spec


@pytest.mark.slow
@pytest.mark.processes
def test_a_cluster_begins_from_a_backup_and_never_restores_again(pods: Pods, backup: Backup) -> None:
    for pod in (SECOND, THIRD):
        assert f"only {FIRST} restores" in run_init(pods, pod)
    pods.start(SECOND, THIRD)
    assert "has 1 user" in run_init(pods, FIRST)
    assert "has begun already" in run_init(pods, FIRST)  # the others are still empty
    pods.start(FIRST)
    wait_for_voters(pods, backup)
    with pytest.raises(UnauthenticatedError), connect(pods, None) as store:
        store.get("greeting")
    with connect(pods, backup.token) as store:
        assert store.get("greeting").value == b"hello"
        assert store.put("greeting", b"newer").revision > backup.last_revision

    pods.kill(FIRST)
    pods.lose_volumes(FIRST)
    assert "has begun already" in run_init(pods, FIRST)
    pods.start(FIRST)
    wait_for_voters(pods, backup)
    with connect(pods, backup.token) as store:
        assert store.get("greeting").value == b"newer"

    # Two empty members are a majority, but the absent one has the data.
    pods.kill(*NODES)
    pods.lose_volumes(FIRST, SECOND)
    pods.start(SECOND)
    init = pods.start_init(FIRST)
    eventually(lambda: init.poll() is not None or json.dumps([THIRD]) in pods.logs(FIRST), pods.logs)
    pods.start(THIRD)
    eventually(lambda: init.poll() is not None, pods.logs)
    assert "has begun already" in pods.logs(FIRST)

    pods.objects = render(RESTORE, "founded=true")
    pods.kill(*NODES)
    pods.lose_volumes(*NODES)
    shutil.rmtree(pods.local(FIRST, "/backup/old"))
    assert "has begun already" in run_init(pods, FIRST)


@pytest.mark.slow
@pytest.mark.processes
def test_a_restore_that_fails_or_is_killed_can_be_repeated(pods: Pods, backup: Backup) -> None:
    location, data = Path(pods.local(FIRST, "/backup/old")), Path(pods.local(FIRST, "/data/state/data"))
    pods.start(SECOND, THIRD)
    (location / "keys").rename(location.with_name("keys"))
    assert "key file" in run_init(pods, FIRST, fails=True)
    location.with_name("keys").rename(location / "keys")
    part = max((each for each in location.rglob("*") if "base" in each.name), key=str)
    part.write_bytes(part.read_bytes()[:-1])
    assert "backup verify" in run_init(pods, FIRST, fails=True)
    shutil.rmtree(location)
    assert "no backup" in run_init(pods, FIRST, fails=True)

    shutil.copytree(backup.folder, location)
    run_init(pods, FIRST)
    (data / "identity").rename(data / "creating")  # as after a kill just before the end
    assert "has 1 user" in run_init(pods, FIRST)
    pods.start(FIRST)
    wait_for_voters(pods, backup)


@pytest.mark.slow
@pytest.mark.processes
def test_members_that_are_founding_an_empty_cluster_refuse_a_restore(pods: Pods) -> None:
    pods.start(FIRST, SECOND)
    eventually(lambda: all(json.dumps([THIRD]) in pods.logs(pod) for pod in (FIRST, SECOND)), pods.logs)
    pods.kill(FIRST)
    pods.start(THIRD)
    assert "founding an empty cluster" in run_init(pods, FIRST, fails=True)
    pods.lose_volumes(FIRST)
    assert "founding an empty cluster" in run_init(pods, FIRST, fails=True)
