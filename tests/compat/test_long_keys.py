"""A store can go back to 0.7.0 until it needs machine version 7. Then 0.7.0 refuses it, and harms nothing."""

from __future__ import annotations

import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path

import pytest

from chaos.live.released import released_command
from raftstate import Client, Delete, Put, Range, connect, where
from raftstate.admin.offline.recover import recover
from raftstate.client.connection.choice import Choice
from raftstate.config.owner_token import read_owner_token
from raftstate.errors import (
    FailedPreconditionError,
    InvalidArgumentError,
    PermissionDeniedError,
    UnimplementedError,
)
from raftstate.server.machine.limits import LEASE_TTL_MS_MAX
from raftstate.supervisor import SERVE_COMMAND, LocalCluster
from tests.admin.backup.sites import serving
from tests.admin.offline.folders import image, state_file, wipe
from tests.compat.stored import versions
from tests.support.commands import Run
from tests.support.long_store import LONG, WEEK_S, check_pairs, fill, folder_format, raise_revision
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.in_clear]

WITHOUT_LONG_KEYS = "708c6cac"
"""The last release that doesn't know machine version 7."""
TOO_NEW = "newer raftstate (format 4, this one knows 3)"


@pytest.fixture(scope="module")
def released(tmp_path_factory: pytest.TempPathFactory) -> Sequence[str]:
    """The command that runs a node of that release."""
    try:
        return released_command(tmp_path_factory.mktemp("released") / "code", WITHOUT_LONG_KEYS)
    except FailedPreconditionError as error:
        pytest.skip(error.message)  # a copy without the git history


def run_released(released: Sequence[str], *arguments: object) -> subprocess.CompletedProcess[str]:
    command = [*released[:-1], *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def use_without_storing(store: Client) -> None:
    """Name long keys in each way that stores none."""
    store.put(LONG[:480], b"before the range")
    store.put(LONG[:479] + b"y", b"in the range")
    assert store.get(LONG) is None
    assert [pair.value for pair in store.range(LONG, "k0").kvs] == [b"in the range"]
    with store.watch(LONG), store.watch(prefix=LONG):
        assert store.delete(LONG).deleted == 0
    assert not store.erase(LONG).deleted
    assert store.txn().when(where(LONG).version == 0).then(Range(LONG), Delete(LONG)).commit().succeeded
    assert store.delete(LONG, range_end="k0").deleted == 1
    assert store.get(LONG[:480]).value == b"before the range"


def stored(folder: Path) -> dict[str, str]:
    """Return the `image` of a node's data, without the files that each start writes."""
    return {name: digest for name, digest in image(folder / "data").items() if name not in ("lock", "crash")}


def until_digests_agree(store: Client) -> None:
    until(lambda: len({(node.digest, node.alarms) for node in store.status()}) == 1, store.status)


def test_a_store_that_stores_nothing_long_can_go_back(
    released: Sequence[str], tmp_path: Path, run: Run
) -> None:
    folder, place = tmp_path / "node", tmp_path / "backup"
    with serving(folder) as (store, address):
        use_without_storing(store)
        with pytest.raises(InvalidArgumentError):
            store.txn().then(Put(LONG, b""), Put(LONG, b"")).commit()
        with pytest.raises(FailedPreconditionError):
            raise_revision(store)
        store.set_role("short", ["rw short"])
        token = store.add_user("ann", ["short"])
        store.add_user("root", ["admin"])
        with connect(address, token=token) as ann, pytest.raises(PermissionDeniedError):
            ann.put(LONG, b"")
        store.put("short", b"kept")
        store.put("other", b"hit here")
        assert versions(store) == {6}
    assert run("backup", place, "--url", f"embedded:{folder}", "--with-users").code == 0
    assert run("restore", place, tmp_path / "restored", "--port", 0).code == 0
    assert run_released(released, "restore", place, tmp_path / "by release", "--port", 0).returncode == 0

    def check_goes_back(folder: Path) -> None:
        assert folder_format(folder) == 3
        assert run_released(released, "get", "short", "--url", f"embedded:{folder}").stdout.strip() == "kept"

    for each in (folder, tmp_path / "restored", tmp_path / "by release"):
        check_goes_back(each)
    recover(folder)
    check_goes_back(folder)
    wipe(state_file(folder), b"hit here")
    recover(folder)
    check_goes_back(folder)


@pytest.mark.timeout(600)
def test_a_cluster_takes_long_keys_once_its_last_node_is_upgraded(
    released: Sequence[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Choice, "is_busy", lambda *_: False)  # a busy client would go to the leader
    cluster = LocalCluster(tmp_path / "cluster", command=released, port=0)
    with cluster, connect(cluster.url, timeout=60) as store:
        until(lambda: versions(store) == {6})
        for name in ("n1", "n2"):
            cluster.kill(name)
            cluster.restart(name, command=SERVE_COMMAND)
        until_digests_agree(store)
        for leader in ("n3", "n2"):
            store.transfer_leader(leader)
            with only(cluster, "n1") as follower:
                for write in (
                    lambda: follower.put(LONG, b""),
                    lambda: follower.lease(WEEK_S).grant(),
                    lambda: follower.set_role("long", ["rw " + LONG.decode()]),
                ):
                    with pytest.raises(UnimplementedError, match="n3 runs an older release"):
                        write()
                use_without_storing(follower)
            until_digests_agree(store)

        cluster.kill("n3")
        cluster.restart("n3", command=SERVE_COMMAND)
        cluster.add_node("n4")  # the release can still join
        until(lambda: not any(member.learner for member in store.members().members))
        store.remove_members(["n4"])
        assert versions(store) == {6}
        store.transfer_leader("n2")
        with only(cluster, "n1") as follower:
            expected = fill(follower)
        until(lambda: versions(store) == {7})

        folder = cluster.node("n3").data
        cluster.kill("n3", signal.SIGTERM)
        before = stored(folder)
        with pytest.raises(FailedPreconditionError) as refused:
            cluster.restart("n3", command=released)
        assert (TOO_NEW in refused.value.message, stored(folder)) == (True, before)
        cluster.restart("n3", command=SERVE_COMMAND)

        # A new member of the release gets no data until it is upgraded.
        cluster.add_node("n5")
        until(
            lambda: any(
                "older release: start it with this one" in each.log.read_text() for each in cluster.nodes
            )
        )
        [joiner] = store.status(cluster.node("n5").endpoint)
        assert (joiner.applied_index, folder_format(cluster.node("n5").data)) == (0, 1)
        cluster.kill("n5")
        cluster.restart("n5", command=SERVE_COMMAND)
        until(lambda: not any(member.learner for member in store.members().members))
        until_digests_agree(store)
        check_pairs(store, expected)


def only(cluster: LocalCluster, name: str) -> Client:
    """Return a client that sends everything to one node."""
    node = cluster.node(name)
    return connect(node.endpoint, timeout=60, token=read_owner_token(node.data / "data"))


def test_a_long_lease_and_a_long_prefix_go_back_through_a_backup(
    released: Sequence[str], tmp_path: Path, run: Run
) -> None:
    """They need machine version 7 only to be made. The release can keep them."""
    folder, place = tmp_path / "node", tmp_path / "backup"
    with connect(f"embedded:{folder}") as store:
        lease = store.lease(LEASE_TTL_MS_MAX // 1_000).grant()
        store.put("short", b"", lease=lease)
        store.set_role("long", ["rw " + LONG.decode()])
        token = store.add_user("ann", ["long"])
        store.add_user("root", ["admin"])
    assert run("backup", place, "--url", f"embedded:{folder}", "--with-users").code == 0
    assert run("restore", place, tmp_path / "new", "--port", 0).code == 0
    url = f"embedded:{tmp_path / 'new'}"
    assert run_released(released, "lease", "renew", lease.id, "--url", url).returncode == 0
    assert run_released(released, "check", tmp_path / "new").returncode == 0
    with serving(tmp_path / "new") as (owner, address), connect(address, token=token) as ann:
        assert owner.lease(id=lease.id).time_to_live().ttl_s == LEASE_TTL_MS_MAX // 1_000
        assert (ann.delete(LONG).deleted, versions(owner)) == (0, {6})
        ann.put(LONG, b"")
        assert versions(owner) == {7}


_GUEST = """
import sys, raftstate
with raftstate.connect(sys.argv[1], timeout=60) as store:
    print(len(list(store.scan(prefix="k/"))), flush=True)
    input()
    while True:
        try:
            store.put("short", b"", timeout=1)
            break
        except (raftstate.NoLeaderError, raftstate.DeadlineError) as error:
            if "newer" in error.message:
                raise
"""


def test_a_released_guest_reads_long_keys_but_does_not_take_over(
    released: Sequence[str], tmp_path: Path
) -> None:
    folder = tmp_path / "node"
    command = [*released[: released.index("-m")], "-c", _GUEST, f"embedded:{folder}"]
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with connect(f"embedded:{folder}") as host:
        expected = fill(host)
        guest = subprocess.Popen(command, text=True, **pipes)
        count = guest.stdout.readline()
    before = stored(folder)
    _, error = guest.communicate("\n")
    assert (int(count), TOO_NEW in error, stored(folder)) == (len(expected), True, before)


def test_released_backups_and_exports_have_long_keys_or_fail(
    released: Sequence[str], tmp_path: Path, run: Run
) -> None:
    old, new, file = tmp_path / "old backup", tmp_path / "new backup", tmp_path / "export.jsonl"
    with serving(tmp_path / "node") as (store, address):
        for seed in (0, 1):  # a full copy, and changes
            expected = fill(store, seed)
            done = run_released(released, "backup", old, "--url", address)
            assert done.returncode == 0, done
        assert run_released(released, "export", file, "--url", address).returncode == 0
        assert file.read_text().count('{"type": "key"') == sum(not each.lease for each in expected)
        assert run("backup", new, "--url", address).code == 0
        before = image(new)
        for arguments in (
            ("backup", new, "--url", address, "--keep", 1),
            ("backup", new, "--url", address, "--full", "--keep", 1),
            ("backup", "verify", new),
            ("restore", new, tmp_path / "refused", "--port", 0),
        ):
            refused = run_released(released, *arguments)
            assert (refused.returncode, TOO_NEW in refused.stderr) == (1, True)
        assert (image(new), (tmp_path / "refused").exists()) == (before, False)
    failed = run_released(released, "restore", old, tmp_path / "failed", "--port", 0)
    assert (failed.returncode, image(tmp_path / "failed")) == (1, {})
    for place in (old, new):
        assert run("restore", place, place.with_suffix(".node"), "--port", 0).code == 0
        with connect(f"embedded:{place.with_suffix('.node')}") as store:
            check_pairs(store, expected)


def test_a_long_key_that_the_release_has_restored_can_leave_its_lease(
    released: Sequence[str], tmp_path: Path
) -> None:
    """From its own backups, the release restores keys of up to 511 bytes, at machine version 6."""
    with serving(tmp_path / "node") as (store, address):
        lease = store.lease(600).grant()
        store.put(LONG[:501], b"", lease=lease)
        assert run_released(released, "backup", tmp_path / "backup", "--url", address).returncode == 0
    assert (
        run_released(released, "restore", tmp_path / "backup", tmp_path / "new", "--port", 0).returncode == 0
    )
    with connect(f"embedded:{tmp_path / 'new'}", timeout=60) as store:
        store.put("short", b"", lease=lease.id)
        assert store.delete("k/", prefix=True).deleted == 1
        store.lease(id=lease.id).revoke()
        assert store.get("short") is None
