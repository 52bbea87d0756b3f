"""`raftstate recover` makes a new cluster from the data of one node. The new cluster never mixes with the old
one."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from raftstate import connect
from raftstate.admin.joiner_folder import write_joiner
from raftstate.admin.offline import recover as module
from raftstate.admin.offline.check import check
from raftstate.admin.offline.recover import look, recover
from raftstate.config.sources import load_settings
from raftstate.errors import DataLossError, FailedPreconditionError, RaftstateError
from raftstate.migrations.data_directory import GIVEN_UP
from raftstate.server.app.stores import make_data
from raftstate.server.machine.machine import Machine
from raftstate.server.storage import replacement
from raftstate.server.storage.directory import DataDirectory
from raftstate.server.storage.state import buffer
from raftstate.server.storage.state.state import StateStore
from raftstate.supervisor import LocalCluster, free_ports
from tests.admin.offline.folders import KEYS, cut_power, image, killed, stopped, wipe
from tests.support.commands import Run
from tests.support.waiting import until


def keys_of(folder: Path) -> set[str]:
    with connect(f"embedded:{folder}") as client:
        return {pair.key.decode() for pair in client.range(b"k", b"l", limit=1_000).kvs}


@pytest.mark.gate
def test_without_accept_loss_the_command_only_lists_possible_losses(tmp_path: Path, run: Run) -> None:
    folder = killed(tmp_path / "node")
    before = image(folder)
    told = run("recover", str(folder))
    assert told.code == 1
    assert "Nothing was changed." in told.out.decode()
    assert "clients must connect again" in told.out.decode()
    assert image(folder) == before


@pytest.mark.slow
@pytest.mark.parametrize("make", [stopped, killed])
def test_the_new_cluster_has_everything_up_to_the_end_of_the_log(
    tmp_path: Path, make: Callable[[Path], Path], run: Run
) -> None:
    folder = make(tmp_path / "node")
    old = load_settings(folder / "node.toml")
    done = run("recover", str(folder), "--accept-loss", "--json")
    assert done.code == 0, done.err
    told = json.loads(done.out.decode())
    new = load_settings(folder / "node.toml")
    assert new.cluster.cluster_id == int(told["cluster_id"]) != old.cluster.cluster_id
    assert (new.member.id, new.member.incarnation) == (old.member.id, old.member.incarnation + 1)
    assert check(folder) == check(folder / "data")
    assert check(folder).findings == []
    assert keys_of(folder) == {f"key{number}" for number in range(KEYS)}
    with connect(f"embedded:{folder}") as client:
        client.put("more", b"of it")


@pytest.mark.gate
def test_a_node_with_a_damaged_identity_keeps_its_data(tmp_path: Path) -> None:
    folder = stopped(tmp_path / "node")
    (folder / "data" / "identity").write_bytes(b"\xe1")
    with pytest.raises(DataLossError, match=r"identity is damaged.*raftstate recover DIR"):
        keys_of(folder)
    recover(folder)
    assert keys_of(folder) == {f"key{number}" for number in range(KEYS)}
    assert check(folder).findings == []


@pytest.mark.gate
@pytest.mark.case(50)
def test_entries_after_a_damaged_record_are_lost(tmp_path: Path) -> None:
    folder = killed(tmp_path / "damaged")
    log = folder / "data" / "log" / "data.mdb"
    wipe(log, b"key%d" % (KEYS - 3))
    cut_power(folder)
    with pytest.raises(RaftstateError, match="recover DIR --accept-loss"):
        keys_of(folder)
    assert re.match(r"the last writes, entries \d+ to \d+ of the log, are lost", look(folder).losses[0])
    recover(folder)
    kept = keys_of(folder)
    assert kept == {f"key{number}" for number in range(KEYS - 3)}


@pytest.mark.gate
def test_without_the_log_the_writes_that_have_reached_the_state_s_file_are_saved(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(buffer, "BYTES_MAX", 8_000)
    folder = killed(tmp_path / "lost")
    shutil.rmtree(folder / "data" / "log")
    with pytest.raises(RaftstateError, match="recover DIR --accept-loss"):
        keys_of(folder)
    assert "the log can't be read" in look(folder).losses[0]
    recover(folder)
    kept = keys_of(folder)
    assert KEYS // 2 < len(kept) < KEYS
    assert kept == {f"key{number}" for number in range(len(kept))}


@pytest.mark.slow
@pytest.mark.case(59)
@pytest.mark.parametrize("step", range(40))
def test_after_a_crash_at_any_step_the_recovery_can_be_repeated(
    tmp_path: Path, step: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = killed(tmp_path / "node", 20)
    before = image(folder)

    class Crash(BaseException):
        pass

    left = step

    def counted(real: Callable[..., object]) -> Callable[..., object]:
        def step_or_crash(*args: object, **kwargs: object) -> object:
            nonlocal left
            if left == 0:
                raise Crash
            left -= 1
            return real(*args, **kwargs)

        return step_or_crash

    for name in ("replace", "fsync", "rename"):
        monkeypatch.setattr(os, name, counted(getattr(os, name)))
    monkeypatch.setattr(shutil, "rmtree", counted(shutil.rmtree))
    crashed = False
    try:
        recover(folder)
    except Crash:
        crashed = True
    monkeypatch.undo()
    if not (folder / "data" / "recovering").exists() and crashed and image(folder).keys() == before.keys():
        # The crash came before the first change, or after the last one.
        pass
    elif (folder / "data" / "recovering").exists():
        with pytest.raises(FailedPreconditionError, match=r"a recovery of .* was interrupted"):
            DataDirectory.open(folder / "data")
        recover(folder)
    assert check(folder).findings == []
    assert keys_of(folder) == {f"key{number}" for number in range(20)}
    assert crashed or step > 10


@pytest.mark.slow
@pytest.mark.case(78)
@pytest.mark.processes
def test_a_recovered_node_serves_and_does_not_mix_with_the_other_old_nodes(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path / "cluster", nodes=3, port=0)
    with cluster:
        cluster.wait_for_leader()
        with connect(cluster.url) as client:
            for number in range(50):
                client.put(f"key{number}", b"value")
            survivor = cluster.nodes[2]
            for node in cluster.nodes:
                cluster.kill(node.name)
            before = load_settings(survivor.data / "node.toml")
            recover(survivor.data)
            after = load_settings(survivor.data / "node.toml")
            assert [member.name for member in after.cluster.members] == [survivor.name]
            assert after.cluster.cluster_id != before.cluster.cluster_id
            cluster.restart(survivor.name)
            # The client still has its session of the old cluster. The new cluster must not accept it.
            with pytest.raises(RaftstateError):
                client.put("stranger", b"value", timeout=3)
        # The other nodes come back after all. They belong to the old cluster.
        for node in cluster.nodes:
            if node.name != survivor.name:
                cluster.restart(node.name)
        with connect(survivor.endpoint, timeout=20) as client:
            client.put("fresh", b"value")
            assert client.get("stranger") is None
            assert client.get("key49") is not None
            statuses = [status for status in client.status() if status.name == survivor.name]
            assert [member.name for member in statuses[0].members] == [survivor.name]


@pytest.mark.gate
@pytest.mark.case(73)
def test_the_data_of_a_node_that_gave_up_as_a_second_cluster_can_be_recovered(tmp_path: Path) -> None:
    folder = stopped(tmp_path / "node")
    (folder / "data" / GIVEN_UP).write_text("there are two clusters")
    with pytest.raises(FailedPreconditionError, match="there are two clusters"):
        keys_of(folder)
    recover(folder)
    assert keys_of(folder) == {f"key{number}" for number in range(KEYS)}


@pytest.mark.gate
def test_data_that_a_replacement_was_about_to_discard_can_be_recovered(tmp_path: Path) -> None:
    """The cluster had replaced this node, and the node was killed before it moved its old data away."""
    folder = stopped(tmp_path / "node")
    directory = DataDirectory.open(folder / "data")
    replacement.begin(directory, 2)
    directory.close()
    recover(folder)
    assert keys_of(folder) == {f"key{number}" for number in range(KEYS)}


@pytest.mark.gate
def test_a_replaced_node_that_has_received_no_data_yet_can_not_be_recovered(tmp_path: Path) -> None:
    folder = stopped(tmp_path / "node")
    directory = DataDirectory.open(folder / "data")
    replacement.begin(directory, 2)
    settings = load_settings(folder / "node.toml")
    replacement.finish(directory, lambda path: make_data(settings, path))
    directory.close()
    with pytest.raises(DataLossError, match="never held any data"):
        recover(folder)


@pytest.mark.gate
def test_a_quarantined_state_can_be_recovered(tmp_path: Path) -> None:
    folder = stopped(tmp_path / "node")
    state = StateStore.open(folder / "data")
    state.distrust("this node's state differs from that of nodes 2/3, a majority, at log index 64")
    state.close(clean=True)
    recover(folder)
    assert keys_of(folder) == {f"key{number}" for number in range(KEYS)}


def test_ids_of_former_members_are_not_used_again(tmp_path: Path) -> None:
    folder = stopped(tmp_path / "node", 3)
    recover(folder)
    state = StateStore.open(folder / "data")
    with state.read() as tables:
        machine = Machine(tables)
    state.close(clean=False)
    assert machine.conf_state().voters == (1,)
    assert [(member.id, member.incarnation) for member in machine.members] == [(1, 2)]
    assert machine.last_member_id == 1
    assert load_settings(folder / "node.toml").log_map_bytes == module.LOG_MAP_BYTES


@pytest.mark.slow
def test_a_learner_says_that_a_voter_may_have_more(tmp_path: Path, run: Run) -> None:
    folder = tmp_path / "learner"
    with LocalCluster(tmp_path / "cluster", nodes=1, port=0) as cluster, connect(cluster.url) as client:
        peer, address = (f"127.0.0.1:{port}" for port in free_ports(2))
        write_joiner(folder, client.add_member("n2", peer_address=peer, client_address=address, learner=True))
        with subprocess.Popen([sys.executable, "-m", "raftstate", "serve", "--data", folder]) as learner:
            try:
                until(lambda: any(node.role == "learner" and node.last_log_term for node in client.status()))
                cluster.kill("n1")
                said = " ".join(run("status", "--url", address, "--timeout", "2").out.decode().split())
            finally:
                learner.terminate()
    assert "DIR` on n2: it has the most of the nodes that answer, but it is a learner" in said
    assert look(folder).losses[0].startswith("this node is a learner")
    assert not any("learner" in loss for loss in look(cluster.nodes[0].data).losses)
