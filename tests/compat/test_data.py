"""The data directories of earlier releases open with all their contents, and can be used."""

from __future__ import annotations

import fcntl
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import grpc
import pytest

import raftstate
from raftstate.pb.v1 import kv_pb2
from tests.compat import held, offer, runs, with_keys
from tests.compat.broken import check_offer
from tests.compat.releases import NEWEST, each_with
from tests.compat.stored import TIMEOUT_S, contents, releases
from tests.support.etcd_server import EtcdServer, needs_etcd

# A test may have to wait until another run of these tests ends: see `one_at_a_time`.
pytestmark = pytest.mark.timeout(600)


def topics(found: dict[str, Any], before: dict[str, Any]) -> dict[str, Any]:
    """Return the part of `found` that the release has also read. Later releases read more."""
    return {topic: found[topic] for topic in before}


def failed_runs(found: dict[str, Any]) -> set[str]:
    return {name for name, run in found.items() if isinstance(run, dict) and run.get("exit code")}


def goes_on(client: raftstate.Client, revision: int) -> None:
    """Check that new revisions and lock tokens are higher than all earlier ones."""
    assert client.put("new", b"1").revision > revision
    with client.lock("new") as lock:
        assert lock.token > revision


@releases
@pytest.mark.parametrize("name", ["embedded", "killed"])
def test_an_embedded_store_opens_with_all_its_contents(release: Path, name: str, tmp_path: Path) -> None:
    folder = held.unpack(release / f"{name}.tar.xz", tmp_path)
    before = contents(release, name)
    with raftstate.connect(held.with_history(folder), timeout=TIMEOUT_S) as client:
        assert topics(held.read(client), before) == before
        goes_on(client, before["revision"])
    # 591387e created folders that only root can enter. Now their owner must be able to enter them.
    assert {path.stat().st_mode & 0o777 for path in (folder / "data").rglob("*/")} == {0o700}


@pytest.mark.gate
@pytest.mark.parametrize("release", each_with("backup.tar.xz"))
def test_a_backup_can_be_restored(release: Path, tmp_path: Path) -> None:
    assert held.restored(release / "backup.tar.xz", tmp_path) == contents(release, "backup")


@pytest.mark.parametrize("release", each_with("keys.json"))
def test_a_store_and_a_backup_with_wrapped_keys_keep_their_contents(release: Path, tmp_path: Path) -> None:
    before, found = json.loads((release / "keys.json").read_text()), with_keys.read(release, tmp_path)
    assert (topics(found["store"], before["store"]), found["backup"]) == (before["store"], before["backup"])


@pytest.mark.gate
@needs_etcd
@pytest.mark.parametrize("release", each_with("etcd.json"))
def test_workflows_and_conversations_on_an_etcd_are_kept(release: Path, tmp_path: Path) -> None:
    with EtcdServer(tmp_path) as server, raftstate.connect(server.url, timeout=TIMEOUT_S) as client:
        for key, value in json.loads((release / "etcd.json").read_text()):
            client.put(bytes.fromhex(key), bytes.fromhex(value))
        assert held.read_state(client) == contents(release, "etcd")


class Cluster(NamedTuple):
    release: Path
    folder: Path
    announced: dict[str, Any]
    endpoints: list[str]
    seen: dict[str, Any]
    """Endpoint of each node -> its content right after the start."""


@pytest.fixture(scope="module", params=each_with("held.json"))
def cluster(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Run the three stored nodes of a release with their original settings."""
    folder = held.unpack(request.param / "cluster.tar.xz", tmp_path_factory.mktemp("cluster"))
    with one_at_a_time(), runs.started("dev", "--data", str(folder)) as announced:
        seen = {}
        for number, endpoint in enumerate(announced["endpoints"], 1):
            with held.as_owner(endpoint, folder / f"n{number}", timeout=TIMEOUT_S) as client:
                seen[endpoint] = held.read(client)
        yield Cluster(request.param, folder, announced, announced["endpoints"], seen)


@contextmanager
def one_at_a_time() -> Iterator[None]:
    """Wait until other runs of these tests on this machine end, because their clusters use the same ports."""
    # Lock the folder /tmp itself: a lock file would belong to one user, and others might not be able to open
    # it.
    shared = os.open("/tmp", os.O_RDONLY)
    try:
        fcntl.flock(shared, fcntl.LOCK_EX)
        yield
    finally:
        os.close(shared)


@pytest.mark.gate
@pytest.mark.processes
def test_each_node_of_a_cluster_opens_with_all_its_contents(cluster: Cluster) -> None:
    before = contents(cluster.release, "cluster")
    assert {endpoint: topics(found, before) for endpoint, found in cluster.seen.items()} == dict.fromkeys(
        cluster.endpoints, before
    )
    with raftstate.connect(",".join(cluster.endpoints), timeout=TIMEOUT_S) as client:
        goes_on(client, before["revision"])


@pytest.mark.gate
@pytest.mark.processes
def test_a_write_that_is_sent_again_after_the_upgrade_is_not_applied_again(cluster: Cluster) -> None:
    with raftstate.connect(",".join(cluster.endpoints), timeout=TIMEOUT_S) as client:
        before, request = client.get("in-session"), client.get("in-session/request")
        assert before is not None
        assert request is not None
        # Send the stored bytes unchanged, as a client of that release would.
        with grpc.insecure_channel(cluster.endpoints[0]) as channel:
            put = channel.unary_unary(
                "/raftstate.v1.KV/Put", response_deserializer=kv_pb2.PutResponse.FromString
            )
            assert put(request.value, timeout=TIMEOUT_S).header.revision == before.mod_revision
        assert client.get("in-session") == before


@pytest.mark.gate
@pytest.mark.processes
def test_commands_and_http_paths_give_the_same_fields_and_codes(cluster: Cluster, tmp_path: Path) -> None:
    """`check`, `recover` and `serve` get the folder of a stopped member."""
    folder = held.unpack(cluster.release / "cluster.tar.xz", tmp_path) / "n1"
    # 591387e made this folder with a mode that lets only root enter it. `check` does not change modes.
    (folder / "data" / "log").chmod(0o700)
    command = [sys.executable, runs.__file__, ",".join(cluster.endpoints), cluster.folder / "n1", folder]
    now = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)
    now["dev"] = runs.shape([cluster.announced])
    before = offer.recorded()["runs"]
    if cluster.release.name == NEWEST:
        check_offer("runs", before, now)
    else:  # its store has fewer kinds of things, so the outputs have fewer fields
        assert failed_runs(now) - {"conversation show"} == failed_runs(before)

    recovered = contents(cluster.release, "cluster")
    with raftstate.connect(f"embedded:{folder}", timeout=TIMEOUT_S) as client:
        assert held.pairs(client) == recovered["pairs"]  # the history before a recovery is compacted
        goes_on(client, recovered["revision"])


@pytest.mark.slow
@pytest.mark.processes
def test_the_demo_s_json_has_all_earlier_fields() -> None:
    check_offer("demo", offer.recorded()["demo"], runs.demo())
