"""Cuts the power of real nodes during writes. Everything in the page cache that is not synced is lost."""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from cluster.power import PowerCutDisk
from raftstate import FailedPreconditionError, connect, connect_async
from raftstate.supervisor import LocalCluster
from tests.support.long_store import check_pairs, fill, raise_revision
from tests.system.processes.load import Ledger, Load, check

WRITES = 200

pytestmark = [
    pytest.mark.gate,
    pytest.mark.processes,
    pytest.mark.root,
    pytest.mark.skipif(
        os.geteuid() == 0 and "CI" not in os.environ and shutil.which("mkfs.ext4") is None,
        reason="mkfs.ext4 is not installed (e2fsprogs)",
    ),
]


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[PowerCutDisk]:
    with ExitStack() as stack:
        try:
            disk = stack.enter_context(PowerCutDisk(tmp_path, megabytes=2048))
        except subprocess.CalledProcessError as error:
            if "CI" in os.environ:
                raise
            pytest.skip(f"no loop device can be mounted here: {error}")
        yield disk


def cut_power(cluster: LocalCluster, disk: PowerCutDisk) -> None:
    """Cut the power of all nodes at once, and start them again when it is back."""
    disk.cut()
    for node in cluster.nodes:
        with suppress(FailedPreconditionError):  # a node may have ended because its disk failed
            cluster.kill(node.name)
    cluster.stop()  # releases the cluster's lock file on that disk
    disk.restore()
    cluster.start()


def test_the_disk_can_be_restored_while_another_process_has_a_copy_of_the_mount(disk: PowerCutDisk) -> None:
    command = ["unshare", "--mount", "sh", "-c", "echo; exec cat"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        holder.stdout.readline()  # the process has its copy now
        disk.cut()
        disk.restore()
        (disk.folder / "after").write_bytes(b"a")


@pytest.mark.slow
@pytest.mark.case(47)
@pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=pytest.mark.prove)])
async def test_every_acknowledged_write_survives_power_cuts_of_all_nodes(
    disk: PowerCutDisk, nodes: int
) -> None:
    cluster = LocalCluster(disk.folder / "cluster", nodes=nodes, port=0)
    ledgers: dict[str, Ledger] = {}
    with cluster:
        await asyncio.to_thread(cluster.wait_for_leader)
        async with connect_async(cluster.url) as client:
            for prefix in ("first", "second", "third"):
                load = Load(client, writers=8, prefix=prefix)
                await load.until(WRITES)
                await asyncio.to_thread(cut_power, cluster, disk)
                await asyncio.to_thread(cluster.wait_for_leader)
                # The client sends unanswered writes again within its session, so they are applied once.
                ledgers[prefix] = await load.stop()
                for earlier, ledger in ledgers.items():
                    await check(client, ledger, earlier)


@pytest.mark.slow
def test_long_keys_and_a_raised_revision_survive_power_cuts(disk: PowerCutDisk) -> None:
    cluster = LocalCluster(disk.folder / "cluster", nodes=1, port=0)
    with cluster, connect(cluster.url, timeout=60) as store:
        raise_revision(store)
        for seed in range(2):
            expected = fill(store, seed)
            cut_power(cluster, disk)
            check_pairs(store, expected)
