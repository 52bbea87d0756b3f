"""Real nodes keep long keys, long leases and a raised revision, whatever happens to their files."""

from __future__ import annotations

import re
import signal
import subprocess
import sys
from pathlib import Path
from urllib.request import urlopen

import pytest

from raftstate import (
    Client,
    KeyValue,
    OutOfRangeError,
    PermissionDeniedError,
    ResourceExhaustedError,
    connect,
)
from raftstate.admin.backup.catalog import Catalog
from raftstate.admin.backup.opening import open_location
from raftstate.admin.backup.reader import select
from raftstate.admin.offline.check import check
from raftstate.server.node.watch.pending import WatchLimits
from raftstate.supervisor import LocalCluster
from tests.admin.backup.sites import serving
from tests.admin.offline.folders import state_file, wipe
from tests.support.commands import Run
from tests.support.long_store import LONG, RAISED, check_pairs, fill, folder_format, raise_revision
from tests.support.waiting import until
from tests.system.processes.erasing import MARK, files_with
from tests.system.processes.tuning import logged, scrub_fast, with_short_logs

pytestmark = [pytest.mark.processes, pytest.mark.slow]


def until_all_agree(store: Client, expected: list[KeyValue]) -> None:
    """Wait until all nodes have the same state, with as many keys as expected, and no alarm."""

    def agree() -> bool:
        found = {(node.keys, node.alarms, node.rebuild, node.digest) for node in store.status()}
        return [each[:3] for each in found] == [(len(expected), (), "")]

    until(agree, store.status)


def check_node(cluster: LocalCluster, name: str, expected: list[KeyValue], run: Run) -> None:
    """Check the pairs in one node's own files."""
    cluster.kill(name, signal.SIGTERM)
    folder = cluster.node(name).data
    assert (check(folder, lambda what: None).findings, folder_format(folder)) == ([], 4)
    assert run("recover", folder, "--accept-loss").code == 0
    with connect(f"embedded:{folder}") as alone:
        check_pairs(alone, expected)
    assert (
        b"%d keys and their values are whole" % len(expected)
        in run("doctor", "--url", f"embedded:{folder}").out
    )


def test_long_keys_survive_kills_a_repair_a_defragmentation_and_a_snapshot(tmp_path: Path, run: Run) -> None:
    cluster = with_short_logs(tmp_path)
    scrub_fast(cluster)
    with cluster, connect(cluster.url, timeout=60) as store:
        with store.watch(prefix="k/") as watch:
            raise_revision(store)
            with pytest.raises(OutOfRangeError, match="compacted"):
                watch.next(60)
        expected = fill(store)
        assert min(pair.create_revision for pair in expected) == RAISED + 1
        for node in cluster.nodes:
            cluster.kill(node.name)
        for node in cluster.nodes:
            cluster.restart(node.name)
        check_pairs(store, expected)
        until_all_agree(store, expected)
        assert not [node.name for node in cluster.nodes if "damage" in logged(cluster, node.name)]

        cluster.kill("n3", signal.SIGTERM)
        wipe(state_file(cluster.node("n3").data), b"value 20 of 0.")
        cluster.restart("n3")
        until(lambda: "state rebuilt" in logged(cluster, "n3"), lambda: cluster.log_tail("n3"))
        until_all_agree(store, expected)
        store.compact(fill(store, seed=1)[0].mod_revision)
        store.defragment("n3")
        expected = fill(store, seed=2)
        until_all_agree(store, expected)

        until(lambda: all(node.first_log_index > 20 for node in store.status()))
        cluster.add_node("n4")
        until(lambda: not any(member.learner for member in store.members().members))
        until_all_agree(store, expected)
        with urlopen(f"http://{store.status()[-1].metrics_address}/metrics") as page:
            [count] = re.findall(rb"^raftstate_debugging_mvcc_keys_total (.*)", page.read(), re.MULTILINE)
        assert float(count) == len(expected)
        assert cluster.deaths() == []
        assert f" {len(expected)} " in run("status", "--all", "--url", cluster.url).out.decode()
        for name in ("n3", "n4"):
            check_node(cluster, name, expected, run)


def test_a_backup_follows_long_keys_and_restores_them(tmp_path: Path, run: Run) -> None:
    place = tmp_path / "backup"

    def chain():
        return select(Catalog(open_location(str(place)))).chain

    with (
        LocalCluster(tmp_path / "old", nodes=1, port=0) as cluster,
        connect(cluster.url, timeout=60) as store,
    ):
        raise_revision(store)
        assert run("backup", place, "--url", cluster.url).code == 0
        assert chain().format_version == 1
        fill(store)
        assert run("backup", place, "--url", cluster.url).code == 0
        assert (chain().format_version, bool(chain().changes)) == (4, True)
        command = [sys.executable, "-m", "raftstate", "backup", str(place), "--url", cluster.url]
        first = chain().base_revision
        with subprocess.Popen([*command, "--full", "--follow"]) as following:
            try:
                until(lambda: chain().base_revision > first)
                expected = fill(store, seed=1)
                last = store.put("last", b"").revision
                until(lambda: chain().last >= last)
            finally:
                following.terminate()
    assert run("backup", "verify", place).code == 0
    assert run("restore", place, tmp_path / "new", "--port", 0).code == 0
    assert check(tmp_path / "new", lambda what: None).findings == []
    with connect(f"embedded:{tmp_path / 'new'}") as store:
        check_pairs(store, expected)
        assert store.put(LONG, b"").revision > last


def test_a_right_with_a_long_prefix_ends_at_its_last_byte(tmp_path: Path) -> None:
    prefix = LONG[:-1]
    with serving(tmp_path / "node") as (owner, address):
        owner.set_role("long", [f"rw {prefix.decode()}*"])
        token = owner.add_user("ann", ["long"])
        owner.add_user("root", ["admin"])
        with connect(address, timeout=60, token=token) as ann:
            ann.put(LONG, b"")
            assert [pair.key for pair in ann.scan(prefix=prefix)] == [LONG]
            with pytest.raises(PermissionDeniedError):
                ann.put(prefix[:-1] + b"y", b"")
            with pytest.raises(PermissionDeniedError):
                ann.range(prefix=prefix[:-1])
            assert ann.delete(prefix, prefix=True).deleted == 1


def test_a_watch_of_a_long_key_counts_five_times_until_it_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(WatchLimits, "within", lambda memory_bytes: WatchLimits(watches=10))
    with serving(tmp_path / "node") as (owner, address):
        for _ in range(2):
            with connect(address, timeout=60) as store, store.watch(LONG) as watch:
                for _ in range(2):
                    with store.watch(prefix=LONG), pytest.raises(ResourceExhaustedError, match="long key"):
                        store.watch("short").__enter__()
                    until(lambda: owner.status()[0].watches == 1)
                assert store.put(LONG, b"").revision == watch.next(60).kv.mod_revision
                store.watch(prefix=LONG).__enter__()  # this one ends with its stream
            until(lambda: owner.status()[0].watches == 0)


@pytest.mark.parametrize("keep_other_history", [False, True])
def test_an_erased_long_key_leaves_the_files(tmp_path: Path, keep_other_history: bool) -> None:
    key, value = (LONG[:600] + MARK * 200)[:2_048], b"Vx3w-value"
    with (
        LocalCluster(tmp_path / "one", nodes=1, port=0) as cluster,
        connect(cluster.url, timeout=60) as store,
    ):
        lease = store.lease(600).grant()
        for _ in range(20):
            store.put(key, value, lease=lease)
        store.put(LONG, b"kept")
        assert files_with(tmp_path)
        erased = store.erase(key, keep_other_history=keep_other_history)
        until(lambda: [each.state for each in store.erase_progress(erased)] == ["done"])
        # If the history of others is kept, so is the name of the key.
        assert files_with(tmp_path, value if keep_other_history else MARK) == set()
        assert ([pair.key for pair in store.scan()], store.status()[0].alarms) == ([LONG], ())
