"""Changes the members of real clusters: an embedded store grows to three nodes, and a cluster moves to other
nodes."""

from __future__ import annotations

import json
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

import raftstate
from raftstate.client import Client, MemberList
from raftstate.errors import FailedPreconditionError, RaftstateError
from raftstate.supervisor import SERVE_COMMAND, LocalCluster, free_ports
from tests.support.waiting import until

pytestmark = pytest.mark.processes


def voters(members: MemberList) -> list[str]:
    return [member.name for member in members if not member.learner]


def until_voters(client: Client, names: list[str]) -> None:
    until(lambda: voters(client.members(timeout=20)) == names)


@pytest.mark.slow
@pytest.mark.case(21)
def test_a_single_node_grows_to_four_nodes_and_is_then_removed(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path / "d", nodes=1, port=0)
    with cluster, raftstate.connect(cluster.url, timeout=20) as client:
        for number in range(200):
            client.put(f"k/{number}", b"v" * 100)
        for name in ("n2", "n3", "n4"):
            cluster.add_node(name)
            until_voters(client, ["n1", "n2", "n3", "n4"][: int(name[1])])
            client.put(f"joined/{name}", b"")
        client.remove_members(["n1"], timeout=20)
        until(lambda: [death.name for death in cluster.deaths()] == ["n1"])
        assert "was removed from the cluster" in cluster.log_tail("n1")
        client.put("after", b"")
        assert client.range(prefix="k/", count_only=True).count == 200
        assert voters(client.members()) == ["n2", "n3", "n4"]


@pytest.mark.slow
@pytest.mark.case(19)
def test_a_node_that_lost_its_data_must_be_replaced(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path / "d", nodes=3, port=0)
    with cluster, raftstate.connect(cluster.url, timeout=20) as client:
        client.put("k", b"1")
        cluster.kill("n2")
        folder = cluster.node("n2").data
        shutil.rmtree(folder / "data")
        with pytest.raises(FailedPreconditionError, match=r"raftstate member replace n2 --out DIR"):
            cluster.restart("n2")
        assert not (folder / "data" / "identity").exists()
        until(lambda: client.transfer_leader("n1") == 1)
        replaced = cli("member", "replace", "n2", "--out", str(folder), url=cluster.url)
        assert replaced["member"]["incarnation"] == 2
        cluster.restart("n2")
        until_voters(client, ["n1", "n2", "n3"])
        cluster.kill("n3")  # so n2 is needed for a majority
        client.put("k", b"2")
        found = client.get("k")
        assert found is not None
        assert found.value == b"2"


@pytest.mark.slow
def test_a_node_that_was_started_with_a_wrong_address_can_correct_it(
    tmp_path: Path,
) -> None:
    """While one of two nodes can't reach the other there is no leader, so no command can correct the
    address."""
    cluster = LocalCluster(tmp_path / "d", nodes=1, port=0)
    with cluster, raftstate.connect(cluster.url, timeout=20) as client:
        cluster.add_node("n2")
        until_voters(client, ["n1", "n2"])
        [right] = [member.peer_address for member in client.members() if member.name == "n2"]
        cluster.kill("n2")
        [wrong] = free_ports(1)
        with serving("--data", str(cluster.node("n2").data), "--advertise-peer", f"127.0.0.1:{wrong}"):
            time.sleep(3)
        with serving("--data", str(cluster.node("n2").data), "--advertise-peer", right):
            client.put("k", b"1")
            until(lambda: right in [member.peer_address for member in client.members()])


@pytest.mark.slow
@pytest.mark.parametrize("lost", ["log", "state"])
def test_a_node_that_lost_its_log_or_state_and_moved_gets_its_data_at_the_new_address(
    tmp_path: Path, lost: str
) -> None:
    """The other nodes must connect to the new address, because they send the data on their own
    connections."""
    cluster = LocalCluster(tmp_path / "d", nodes=3, port=0)
    with cluster, raftstate.connect(cluster.url, timeout=20) as client:
        client.put("k", b"1")
        cluster.kill("n2")
        data = cluster.node("n2").data / "data"
        if lost == "log":
            shutil.rmtree(data / "log")
        else:
            (data / "CURRENT").unlink()
        moved = f"127.0.0.1:{free_ports(1)[0]}"
        with serving("--data", str(cluster.node("n2").data), "--peer", moved) as endpoint:
            until_voters(client, ["n1", "n2", "n3"])
            until(lambda: moved in [member.peer_address for member in client.members()])
            with raftstate.connect(endpoint, timeout=20) as itself:
                until(lambda: itself.get("k", consistency="local"))


@pytest.mark.slow
def test_a_node_can_join_at_another_address_than_it_was_added_with(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path / "d", nodes=1, port=0)
    with cluster, raftstate.connect(cluster.url, timeout=20) as client:
        address, wrong, right = (f"127.0.0.1:{port}" for port in free_ports(3))
        cli(
            *("member", "add", "n2", "--address", address, "--peer-address", wrong),
            *("--out", str(tmp_path / "n2")),
            url=cluster.url,
        )
        with serving("--data", str(tmp_path / "n2"), "--peer", right):
            until_voters(client, ["n1", "n2"])
            assert right in [member.peer_address for member in client.members()]
            client.remove_members(["n2"], timeout=20)


@pytest.mark.slow
def test_an_embedded_store_becomes_a_cluster_of_three_nodes_under_writes(tmp_path: Path) -> None:
    """The embedded store has recorded addresses that were never used. Its first start as a server replaces
    them."""
    with raftstate.connect(f"embedded:{tmp_path / 'n1'}") as store:
        store.put("embedded", b"1")
        with pytest.raises(FailedPreconditionError, match=r"`raftstate serve --data DIR`"):
            store.add_member("n2", peer_address="127.0.0.1:2", client_address="127.0.0.1:1")
    ports = [f"127.0.0.1:{port}" for port in free_ports(6)]
    with (
        serving("--data", str(tmp_path / "n1"), "--listen", ports[0], "--peer", ports[1]) as first,
        raftstate.connect(first, timeout=20) as client,
    ):
        until(lambda: client.members().members[0].peer_address == ports[1])
        assert client.members().members[0].client_address == ports[0]
        with Writer(client) as writer:
            added = [
                cli(
                    *("member", "add", name, "--address", client_port, "--peer-address", peer_port),
                    *("--out", str(tmp_path / name)),
                    url=first,
                )
                for name, client_port, peer_port in (("n2", *ports[2:4]), ("n3", *ports[4:6]))
            ]
            assert [each["member"]["id"] for each in added] == [2, 3]
            with (
                serving("--data", str(tmp_path / "n2")) as second,
                serving("--data", str(tmp_path / "n3")),
            ):
                until_voters(client, ["n1", "n2", "n3"])
                written = len(writer.acknowledged)
                until(lambda: len(writer.acknowledged) > written + 20)
                writer.stop()
                with raftstate.connect(second, timeout=20) as other:
                    keys = {pair.key.decode() for pair in other.scan(keys_only=True)}
                assert {"embedded", *writer.acknowledged} <= keys
                assert writer.errors == []


class Writer:
    """Writes one key after the other until it is stopped."""

    def __init__(self, client: Client) -> None:
        self.acknowledged: list[str] = []
        self.errors: list[RaftstateError] = []
        self._client = client
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._write)

    def _write(self) -> None:
        number = 0
        while not self._over.wait(0.005):
            key = f"w/{number:06d}"
            number += 1
            try:
                self._client.put(key, b"v")
            except RaftstateError as error:
                self.errors.append(error)
            else:
                self.acknowledged.append(key)

    def stop(self) -> None:
        self._over.set()
        self._thread.join()

    def __enter__(self) -> Writer:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()


def cli(*arguments: str, url: str) -> dict[str, Any]:
    """Run a `raftstate` command, and return the JSON that it prints."""
    command = [sys.executable, "-m", "raftstate", *arguments, "--url", url, "--json", "--timeout", "20"]
    done = subprocess.run(command, capture_output=True, timeout=60)
    assert done.returncode == 0, done.stderr.decode()
    found: dict[str, Any] = json.loads(done.stdout)
    return found


@contextmanager
def serving(*arguments: str) -> Iterator[str]:
    """Run a node as a process, and yield its endpoint."""
    with subprocess.Popen([*SERVE_COMMAND, *arguments, "--json"], stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            line = process.stdout.readline()
            assert line, "the node ended at its start"
            yield json.loads(line)["endpoint"]
        finally:
            process.send_signal(signal.SIGTERM)
            try:
                process.wait(20)
            except subprocess.TimeoutExpired:
                process.kill()
