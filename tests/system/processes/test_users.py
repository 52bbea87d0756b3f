"""Tests users and rights on real nodes: all nodes refuse the same calls, and closing a cluster loses no
write."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import raftstate
from raftstate.errors import (
    DeadlineError,
    NoLeaderError,
    PermissionDeniedError,
    RaftstateError,
    UnauthenticatedError,
)
from raftstate.supervisor import LocalCluster

pytestmark = [pytest.mark.gate, pytest.mark.processes, pytest.mark.timeout(300)]
TIMEOUT_S = 30.0


def owner_of(cluster: LocalCluster) -> str:
    """Return the owner token of the first node, which everybody has who can read the node's folder."""
    return (cluster.nodes[0].data / "data" / "owner-token").read_text().strip()


def owner(cluster: LocalCluster) -> raftstate.Client:
    return raftstate.connect(cluster.endpoints[0], token=owner_of(cluster), timeout=TIMEOUT_S)


@pytest.fixture(scope="module")
def closed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[LocalCluster, str, str]]:
    """Yield a closed cluster, the token of its administrator, and the token of bob, who may use only
    jobs/."""
    cluster = LocalCluster(tmp_path_factory.mktemp("users") / "cluster", nodes=3, port=0)
    with cluster:
        cluster.wait_for_leader()
        with owner(cluster) as client:
            client.put("secret", b"1")
            client.set_role("jobs", ["rw jobs/"])
            bob = client.add_user("bob", ["jobs"])
            admin = client.add_user("root", ["admin"])
        yield cluster, admin, bob


def look(client: raftstate.Client, key: str) -> object:
    return client.txn().when(raftstate.where(key).version > 0).then(raftstate.Get("jobs/1")).commit()


ALLOWED: dict[str, Callable[[raftstate.Client], object]] = {
    "put": lambda c: c.put("jobs/1", b"1"),
    "get": lambda c: c.get("jobs/1"),
    "local get": lambda c: c.get("jobs/1", consistency="local"),
    "range": lambda c: c.range(prefix="jobs/"),
    "scan": lambda c: list(c.scan(prefix="jobs/")),
    "delete": lambda c: c.delete("jobs/2"),
    "txn": lambda c: (
        c.txn().when(raftstate.where("jobs/1").version > 0).then(raftstate.Get("jobs/1")).commit()
    ),
    "lease": lambda c: c.lease(10).grant().revoke(),
    "leases": lambda c: c.leases(),
    "status": lambda c: c.status(),
    "lock": lambda c: c.lock("jobs/lock").acquire().release(),
    "revision_at": lambda c: c.revision_at(time.time() + 60),
}
DENIED: dict[str, Callable[[raftstate.Client], object]] = {
    "put": lambda c: c.put("secret", b"2"),
    "get": lambda c: c.get("secret"),
    "local get": lambda c: c.get("secret", consistency="local"),
    "past get": lambda c: c.get("secret", revision=2),
    "range": lambda c: c.range(),
    "count": lambda c: c.range(count_only=True),
    "scan": lambda c: list(c.scan(prefix="job")),
    "delete": lambda c: c.delete("", prefix=True),
    "txn": lambda c: (
        c.txn().when(raftstate.where("secret").version > 0).then(raftstate.Get("jobs/1")).commit()
    ),
    "watch": lambda c: next(iter(c.watch(prefix="", start_revision=1))),
    "lock": lambda c: c.lock("lock").acquire(),
    "workflow": lambda c: c.workflow("w").checkpoint({"a": 1}),
    "conversation": lambda c: c.conversation("c").messages(),
    "compact": lambda c: c.compact(2),
    "erase": lambda c: c.erase("jobs/1"),
    "members": lambda c: c.members(),
    "add_member": lambda c: c.add_member("n9", peer_address="h:1", client_address="h:2"),
    "remove_members": lambda c: c.remove_members(["n3"]),
    "transfer_leader": lambda c: c.transfer_leader(),
    "defragment": lambda c: c.defragment("n1"),
    "users": lambda c: c.users(),
    "add_user": lambda c: c.add_user("eve", ["admin"]),
}


def test_a_semaphore_needs_only_the_right_to_its_prefix(closed: tuple[LocalCluster, str, str]) -> None:
    cluster, _, bob = closed
    with raftstate.connect(cluster.endpoints[0], token=bob, timeout=TIMEOUT_S) as client:
        semaphore = client.semaphore("jobs/slots", 2)
        with semaphore, semaphore, pytest.raises(raftstate.WaitTimeoutError):
            semaphore.acquire(timeout=0.3)


def test_only_an_operator_who_may_read_a_contended_key_is_told_its_name(
    closed: tuple[LocalCluster, str, str],
) -> None:
    cluster, admin, bob = closed
    endpoint = cluster.endpoints[0]
    with owner(cluster) as client:
        client.set_role("ops", ["status"])
        ops = client.add_user("ops", ["ops"])
        for _ in range(3):
            client.txn().when(raftstate.where("jobs/hot").exists()).commit()
        client.get("jobs/hot", consistency="linearizable")
        seen = []
        for token in admin, ops, bob:
            with raftstate.connect(endpoint, token=token, timeout=TIMEOUT_S) as user:
                [status] = user.status(endpoint)
                seen.append((status.recent_failed_txns >= 3, status.contended_key))
        client.remove_user("ops")
        client.remove_role("ops")
    assert seen == [(True, b"jobs/hot"), (True, b""), (False, b"")]


def test_every_node_allows_and_refuses_the_same_calls(closed: tuple[LocalCluster, str, str]) -> None:
    cluster, _, bob = closed
    for endpoint in cluster.endpoints:
        with raftstate.connect(endpoint, token=bob, timeout=TIMEOUT_S) as client:
            for call in ALLOWED.values():
                call(client)
            for name, call in DENIED.items():
                with pytest.raises(PermissionDeniedError, match="lacks the right"):
                    pytest.fail(f"{name} gave {call(client)}")
            [status] = client.status(endpoint)
            assert status.restricted
            assert (status.user, [str(right) for right in status.rights]) == ("bob", ["r jobs/", "w jobs/"])
            assert (status.keys, status.leases, status.sessions, status.digest) == (0, 0, 0, 0)
        for token in (None, "nobody's"):
            with raftstate.connect(endpoint, token=token, timeout=TIMEOUT_S) as client:
                for call in ALLOWED.values():
                    with pytest.raises(UnauthenticatedError):
                        call(client)


def test_a_user_can_not_see_or_use_the_leases_of_others(closed: tuple[LocalCluster, str, str]) -> None:
    cluster, admin, bob = closed
    with (
        raftstate.connect(cluster.url, token=admin, timeout=TIMEOUT_S) as root,
        raftstate.connect(cluster.url, token=bob, timeout=TIMEOUT_S) as client,
    ):
        lease = root.lease(60).grant()
        assert lease.id not in [each.id for each in client.leases()]
        for call in (
            lambda: client.lease(id=lease.id).time_to_live(),
            lambda: client.lease(id=lease.id).revoke(),
            lambda: client.put("jobs/1", b"", lease=lease.id),
        ):
            with pytest.raises(raftstate.LeaseNotFoundError):
                call()
        lease.revoke()


def test_commands_take_a_token_from_a_file(closed: tuple[LocalCluster, str, str], tmp_path: Path) -> None:
    cluster, _, bob = closed
    file = tmp_path / "token"
    file.write_text(bob + "\n")

    def run(*arguments: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "raftstate", *arguments, "--url", cluster.url, "--timeout", "30"]
        return subprocess.run(command, capture_output=True, text=True, check=False)

    done = run("put", "jobs/1", "by-cli", "--token-file", str(file))
    assert (done.returncode, done.stderr) == (0, "")
    refused = run("get", "secret", "--token-file", str(file))
    assert (refused.returncode, refused.stdout) == (1, "")
    assert "lacks the right r to the key b'secret'" in refused.stderr
    unknown = run("get", "jobs/1")
    assert (unknown.returncode, unknown.stdout) == (1, "")
    assert "wants a token: none was given" in unknown.stderr


def test_withdrawn_rights_end_calls_and_watches_on_every_node(closed: tuple[LocalCluster, str, str]) -> None:
    cluster, admin, _ = closed
    with raftstate.connect(cluster.url, token=admin, timeout=TIMEOUT_S) as root:
        root.set_role("temporary", ["rw temporary/"])
        token = root.add_user("eve", ["jobs", "temporary"])
        clients = [raftstate.connect(each, token=token, timeout=TIMEOUT_S) for each in cluster.endpoints]
        watches = [client.watch(prefix="temporary/").__enter__() for client in clients]
        others = [client.watch(prefix="jobs/").__enter__() for client in clients]

        root.set_role("temporary", ["r elsewhere/"])
        for watch in watches:
            with pytest.raises(PermissionDeniedError):
                next(watch)
        for client in clients:
            with pytest.raises(PermissionDeniedError):
                client.get("temporary/1", consistency="local")
        made = root.put("jobs/seen", b"")
        assert [next(watch).kv.mod_revision for watch in others] == [made.revision] * 3

        root.remove_user("eve")
        for watch in others:
            with pytest.raises(UnauthenticatedError):
                next(watch)
        for client in clients:
            for call in ALLOWED.values():
                with pytest.raises(UnauthenticatedError):
                    call(client)
            client.close()


def read_on(client: raftstate.Client) -> None:
    while True:
        client.get("jobs/1", consistency="local", timeout=2)


def test_a_node_that_is_cut_off_soon_refuses_local_reads(
    closed: tuple[LocalCluster, str, str],
) -> None:
    """Such a node would not learn that a right was withdrawn."""
    cluster, _, bob = closed
    alone, *others = cluster.nodes
    with raftstate.connect(alone.endpoint, token=bob, timeout=TIMEOUT_S) as client:
        client.put("jobs/1", b"1")
        pids = [node.pid for node in others if node.pid is not None]
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        try:
            with pytest.raises((NoLeaderError, DeadlineError)):  # the client looks for other nodes, too
                read_on(client)
        finally:
            for pid in pids:
                os.kill(pid, signal.SIGCONT)
        assert client.get("jobs/1") is not None


def test_a_closed_cluster_can_be_started_without_a_token(tmp_path: Path) -> None:
    """`raftstate dev` does that. If all tokens are lost, a new one can be made only while nodes run."""
    cluster = LocalCluster(tmp_path / "cluster", nodes=1, port=0)
    with cluster:
        cluster.wait_for_leader()
        with owner(cluster) as client:
            client.add_user("root", ["admin"])
    with cluster:
        leader = cluster.wait_for_leader()
        assert cluster.wants_token
        with owner(cluster) as client:
            token = client.rotate_token("root")
        with raftstate.connect(cluster.url, token=token) as root:
            assert leader in [node.name for node in root.status() if node.role == "leader"]


def test_a_node_of_an_open_cluster_serves_local_reads_even_if_it_starts_alone(tmp_path: Path) -> None:
    """So the data can still be read after all other nodes are lost."""
    cluster = LocalCluster(tmp_path / "cluster", nodes=2, port=0)
    with cluster:
        cluster.wait_for_leader()
        alone, other = cluster.nodes
        with owner(cluster) as client:
            client.put("k", b"1")
        while read_here(alone.endpoint, None) is None:
            pass  # the node has not applied the write yet
        for node in (alone, other):
            cluster.kill(node.name)
        cluster.restart(alone.name)
        assert read_here(alone.endpoint, None) == b"1"


def read_here(endpoint: str, token: str | None) -> bytes | None:
    with raftstate.connect(endpoint, token=token, timeout=5) as client:
        pair = client.get("k", consistency="local")
        return None if pair is None else pair.value


def test_closing_a_cluster_under_load_loses_no_write(tmp_path: Path) -> None:
    """The clients use their tokens already before the cluster is closed."""
    cluster = LocalCluster(tmp_path / "cluster", nodes=3, port=0)
    with cluster, owner(cluster) as client:
        client.set_role("load", ["rw load/"])
        token = client.add_user("load", ["load"])
        acknowledged: list[dict[str, bytes]] = [{} for _ in cluster.endpoints]
        failures: list[RaftstateError] = []
        is_closed, stop = threading.Event(), threading.Event()

        def write(number: int) -> None:
            url = cluster.endpoints[number]
            with raftstate.connect(url, token=token, timeout=TIMEOUT_S) as own, own.lease(5) as lease:
                count = 0
                try:
                    while not stop.is_set() or count % 20:
                        key, value = f"load/{number}/{count}", b"%d" % count
                        own.put(key, value, lease=lease)
                        found = own.get(key)
                        assert found is not None
                        acknowledged[number][key] = found.value
                        count += 1
                    lease_ids.append(lease.id)
                    kept.wait(TIMEOUT_S)
                except RaftstateError as error:
                    failures.append(error)

        lease_ids: list[int] = []
        kept = threading.Event()
        writers = [threading.Thread(target=write, args=(number,)) for number in range(3)]
        for writer in writers:
            writer.start()
        while min(map(len, acknowledged)) < 20:
            assert not failures
            time.sleep(0.01)
        admin = client.add_user("root", ["admin"])
        is_closed.set()
        before = [len(each) for each in acknowledged]
        while any(len(now) < then + 20 for now, then in zip(acknowledged, before, strict=True)):
            assert not failures
            time.sleep(0.01)
        stop.set()
        while len(lease_ids) < 3:
            assert not failures
            time.sleep(0.01)
        with raftstate.connect(cluster.url, token=admin, timeout=TIMEOUT_S) as root:
            stored = {pair.key.decode(): pair.value for pair in root.scan(prefix="load/")}
        kept.set()
        for writer in writers:
            writer.join()
        assert failures == []
        assert stored == {key: value for each in acknowledged for key, value in each.items()}
        with pytest.raises(UnauthenticatedError), raftstate.connect(cluster.url) as stranger:
            stranger.get("load/0/0")
