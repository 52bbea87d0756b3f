"""During a rolling upgrade, nodes of an earlier release and of this code serve together. Afterwards the
earlier release refuses the data.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import raftstate
from chaos.fleet.play import ROLLING, play
from chaos.fleet.verdict import judge, summary
from chaos.live.released import released_command
from raftstate.admin import local_directory
from raftstate.encryption import managing, migration
from raftstate.errors import (
    FailedPreconditionError,
    IndefiniteError,
    InvalidArgumentError,
    UnimplementedError,
)
from raftstate.server.machine.types import USUAL_MACHINE_VERSION
from raftstate.supervisor import SERVE_COMMAND, LocalCluster
from tests.compat.releases import NEWEST
from tests.compat.stored import versions
from tests.encryption.conftest import keyring
from tests.support.waiting import until


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(600)
@pytest.mark.case(60)
@pytest.mark.parametrize(("release", "version"), [("591387e", 3), ("316fe7e", 4), ("ec38c40", 5)])
def test_new_features_work_only_after_the_last_node_is_upgraded(
    tmp_path: Path, release: str, version: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    try:
        released = released_command(tmp_path / "released", release)
    except FailedPreconditionError as error:
        pytest.skip(error.message)  # a copy without the git history
    upgraded = SERVE_COMMAND
    if release == "591387e":  # it refuses a file with this setting
        write = local_directory.write_node_file
        monkeypatch.setattr(
            local_directory, "write_node_file", lambda *args, listen_streams, **named: write(*args, **named)
        )
        upgraded = ("env", "RAFTSTATE_LISTEN_STREAMS=127.0.0.1:0", *SERVE_COMMAND)
    cluster = LocalCluster(tmp_path / "cluster", command=released, port=0)
    with cluster, raftstate.connect(cluster.url, timeout=30) as client:
        client.put("k", b"old")
        until(lambda: versions(client) == {version})  # a new cluster begins with an older one
        for name in ("n1", "n2"):
            cluster.kill(name)
            cluster.restart(name, command=upgraded)
            client.put("k", name.encode())
        until(lambda: versions(client) == {version})  # a restarted node may still replay its log
        if version == 3:
            with pytest.raises(UnimplementedError):
                client.revision_at(time.time())
        # An upgraded node says the first, and the other one the second. If the write stalls at a node that
        # has just restarted, the client sends it again, and can't know that the first copy was refused, too.
        errors = UnimplementedError, InvalidArgumentError, IndefiniteError
        says = "version 6|upgrade the nodes"
        with pytest.raises(errors, match=says):
            client.put("sealed", b"", needs="k")
        with pytest.raises(errors, match=says):
            client.erase("k", keep_other_history=True)
        assert (client.get("k").value, client.get("sealed")) == (b"n2", None)
        with raftstate.connect(cluster.url, timeout=30, keys=keyring()) as with_keys:
            with_keys._run(managing.init(with_keys._async.encryption))
            with pytest.raises(errors, match=says):
                with_keys._run(migration.move(with_keys._async, lambda _: None))
            with_keys._run(with_keys._async.encryption.outlast_trust())
            with_keys.put("k", b"still in clear")

        cluster.kill("n3")
        cluster.restart("n3", command=upgraded)
        deadline = time.monotonic() + 60
        while versions(client) != {USUAL_MACHINE_VERSION}:
            assert time.monotonic() < deadline
        made = client.put("k", b"new")
        found = client.revision_at(time.time() + 60)
        assert (found.revision, found.next) == (made.revision, None)
        client.put("sealed", b"", needs="k")
        assert client.erase("k", keep_other_history=True).deleted

        cluster.kill("n3")
        with pytest.raises(
            FailedPreconditionError, match=r"newer raftstate \(format 3, this one knows [12]\)"
        ):
            cluster.restart("n3", command=released)
        cluster.restart("n3", command=upgraded)
        client.put("k", b"newer")


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(600)
def test_nodes_of_two_releases_found_a_cluster_and_add_members_of_the_older_one(tmp_path: Path) -> None:
    try:
        released = released_command(tmp_path / "released", "316fe7e")
    except FailedPreconditionError as error:
        pytest.skip(error.message)  # a copy without the git history
    cluster = LocalCluster(tmp_path / "cluster", port=0)
    commands: dict[str, Sequence[str]] = {"n1": SERVE_COMMAND, "n2": released, "n3": SERVE_COMMAND}
    try:
        with ThreadPoolExecutor() as threads:  # each waits for the others
            list(threads.map(lambda name: cluster.restart(name, command=commands[name]), commands))
        with raftstate.connect(cluster.url, timeout=30) as client:
            client.put("k", b"old")
            assert versions(client) == {4}
            cluster.kill("n2")
            cluster.restart("n2")
            until(lambda: versions(client) == {USUAL_MACHINE_VERSION})
            # It gets no data that it would misread, and takes part once it is upgraded.
            cluster.add_node("n4", start=False)
            cluster.restart("n4", command=released)
            time.sleep(5)
            cluster.kill("n4")
            cluster.restart("n4")
            until(lambda: all(not member.learner for member in client.members().members))
            cluster.kill("n1")
            client.put("k", b"new")
            assert [node.alarms for node in client.status() if node.name == "n4"] == [()]
    finally:
        cluster.stop()


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(600)
def test_a_fleet_loses_nothing_while_the_newest_release_is_upgraded(tmp_path: Path) -> None:
    try:
        released = released_command(tmp_path / "released", NEWEST)
    except FailedPreconditionError as error:
        pytest.skip(error.message)
    faults = (ROLLING, 0.0), ("kill the leader", 2.0), ("kill all nodes", 0.0)
    run = play(tmp_path, seed=1, seconds=0, tell=print, services=22, faults=faults, command=released)
    verdict = judge(run)
    assert verdict.valid, summary(verdict)
