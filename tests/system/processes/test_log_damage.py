"""Damages the log files of real nodes while the nodes are down. The nodes repair themselves under load, and
no write is lost.
"""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest

from raftstate import connect_async
from raftstate.supervisor import LocalCluster
from tests.server.storage.log_regions import flip, regions
from tests.support.waiting import until_async
from tests.system.processes.load import Load, check

pytestmark = pytest.mark.processes

REPLACED = (
    "meta row",
    "hard state",
    "newest meta page",
    "older meta page",
    "leaf page",
    "overflow page",
    "missing",
)
"""After this damage, the node can't use its log and is replaced by an empty one. The damaged overflow page
belongs to a record that the durable state includes. So the node does not read it at its start, but notices it
later."""
MENDED = ("last record", "last records", "old records")
"""After this damage, the node fetches the damaged records from its peers."""

SLOW = {
    ("meta row", "leader"),
    ("last records", "follower"),
    ("old records", "leader"),
    ("overflow page", "leader"),
}
"""The remaining combinations run only with `make prove`, because each takes as long as killing four nodes."""


def marks(kind: tuple[str, str]) -> list[pytest.MarkDecorator]:
    return [pytest.mark.slow if kind in SLOW else pytest.mark.prove]


def damage(log: Path, what: str) -> None:
    data_file = log / "data.mdb"
    if what == "missing":
        shutil.rmtree(log)
        return
    places = regions(data_file)
    if what in places:
        flip(data_file, places[what][0])
        return
    records = places["record"]
    chosen = {
        "last record": records[-1:],
        "last records": records[-40:-1:3],
        "old records": records[len(records) // 4 : len(records) // 2 : 7],
    }[what]
    assert chosen
    flip(data_file, *chosen)


async def whole_again(cluster: LocalCluster, url: str) -> None:
    """Wait until all three nodes are voters without alarms."""

    async def is_whole() -> bool:
        statuses = await client.status()
        if len(statuses) != 3 or any(status.alarms for status in statuses):
            return False
        return sum(not member.learner for member in statuses[0].members) == 3

    async with connect_async(url, timeout=30) as client:
        await until_async(is_whole)


async def replaced(cluster: LocalCluster, name: str) -> None:
    """Wait until a running node has noticed that its log is lost, and was replaced."""
    await until_async(lambda: "starting without data" in cluster.node(name).log.read_text())


@pytest.mark.case(50)
@pytest.mark.case(85)
@pytest.mark.case(19)
@pytest.mark.parametrize(
    ("what", "victim"),
    [
        pytest.param(what, victim, marks=marks((what, victim)))
        for what in (*MENDED, *REPLACED)
        for victim in ("follower", "leader")
    ],
)
async def test_a_node_with_a_damaged_log_repairs_itself_under_load(
    cluster: LocalCluster, what: str, victim: str
) -> None:
    async with connect_async(cluster.url, timeout=30) as client:
        await client.put("large", b"x" * 20_000)
        await asyncio.sleep(1.5)  # a checkpoint is taken once a second
        load = Load(client, writers=8, prefix="load")
        await load.until(500)
        leader = await asyncio.to_thread(cluster.wait_for_leader)
        name = leader if victim == "leader" else next(n.name for n in cluster.nodes if n.name != leader)
        await asyncio.to_thread(cluster.kill, name)
        damage(cluster.node(name).data / "data" / "log", what)
        await asyncio.to_thread(cluster.restart, name, timeout_s=60)
        if what == "overflow page":
            await replaced(cluster, name)
        await whole_again(cluster, cluster.url)
        await load.until(load.total + 300)
        # Stop the other nodes in turn. A majority then needs the repaired node and its data.
        others = [node.name for node in cluster.nodes if node.name != name]
        await asyncio.to_thread(cluster.kill, others[0])
        await load.until(load.total + 200)
        await asyncio.to_thread(cluster.restart, others[0])
        await asyncio.to_thread(cluster.kill, others[1])
        await load.until(load.total + 200)
        await check(client, await load.stop(), "load")
        await asyncio.to_thread(cluster.restart, others[1])
    printed = cluster.node(name).log.read_text()
    assert ("the log is lost; asking to be replaced" in printed) is (what in REPLACED)
    assert ("the disk has stopped this node" in printed) is (what == "overflow page")
    assert cluster.deaths() == []
