"""Changes the members while clients write and nodes are killed: three nodes become five, each of the first
three is replaced by an empty one, and two are removed. No acknowledged write is lost or applied twice, and
finally all nodes know the same members. A watch and a client session continue throughout.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import shutil
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from raftstate import AsyncClient, connect_async
from raftstate.admin.joiner_folder import write_joiner
from raftstate.client import MemberAdded
from raftstate.errors import RaftstateError
from raftstate.supervisor import LocalCluster
from tests.support.waiting import until_async
from tests.system.processes.load import Load, check

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(600)]

STEP_S = 90.0
KILLS_MIN = 3


async def replace(client: AsyncClient, name: str) -> MemberAdded:
    """Replace a member, and repeat that until an answer arrives, because kills interrupt it. If only the
    answer was lost, the member is replaced twice."""
    deadline = time.monotonic() + STEP_S
    while True:
        try:
            return await client.replace_member(name, timeout=10)
        except RaftstateError:
            assert time.monotonic() < deadline
            await asyncio.sleep(0.2)


async def remove(client: AsyncClient, names: list[str]) -> None:
    """Remove members, and repeat that until the remaining nodes no longer list them."""
    deadline = time.monotonic() + STEP_S
    while True:
        with contextlib.suppress(RaftstateError):
            await client.remove_members(names, timeout=10)
        with contextlib.suppress(RaftstateError):
            if not {member.name for member in await client.members(timeout=5)} & set(names):
                return
        assert time.monotonic() < deadline
        await asyncio.sleep(0.2)


async def until_voters(client: AsyncClient, names: list[str]) -> None:
    async def are_the_voters() -> bool:
        with contextlib.suppress(RaftstateError):
            members = await client.members(timeout=5)
            return sorted(member.name for member in members if not member.learner) == names
        return False

    await until_async(are_the_voters, f"the voters are not {names}")


class Spared:
    """The nodes that must not be killed at present."""

    def __init__(self) -> None:
        self.names: set[str] = set()
        self.killing = asyncio.Lock()
        """The killer holds this lock from a kill until the node runs again."""

    async def add(self, *names: str) -> None:
        """Protect these nodes. When this returns, none of them is down or starting because of a kill."""
        async with self.killing:
            self.names.update(names)

    def discard(self, name: str) -> None:
        self.names.discard(name)


@contextlib.asynccontextmanager
async def kills(cluster: LocalCluster, seed: int, spared: Spared) -> AsyncIterator[list[str]]:
    """Kill a random node with SIGKILL every few seconds, and start it again."""
    rng = random.Random(seed)
    killed: list[str] = []
    over = asyncio.Event()

    async def work() -> None:
        while not over.is_set():
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(over.wait(), rng.uniform(1.0, 4.0))
            async with spared.killing:
                running = [node.name for node in cluster.nodes if node.pid is not None]
                names = [name for name in running if name not in spared.names]
                if names and not over.is_set():
                    name = rng.choice(names)
                    await asyncio.to_thread(cluster.kill, name)
                    await asyncio.to_thread(cluster.restart, name, timeout_s=STEP_S)
                    killed.append(name)

    killer = asyncio.create_task(work())
    try:
        yield killed
    finally:
        over.set()
        await killer


async def test_no_write_is_lost_while_members_are_added_replaced_and_removed(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path / "d", nodes=3, port=0)
    with cluster:
        await asyncio.to_thread(cluster.wait_for_leader)
        async with connect_async(cluster.url, timeout=30) as client:
            seen: list[tuple[bytes, int]] = []

            async def watch() -> None:
                # Start at revision 1: on a slow machine the watch may begin after many writes.
                async with client.watch(prefix="load/", start_revision=1) as events:
                    async for event in events:
                        seen.append((event.key, event.revision))  # noqa: PERF401 - read while it grows

            watching = asyncio.create_task(watch())
            load = Load(client, writers=16, prefix="load")
            await load.until(200)
            spared = Spared()
            async with kills(cluster, seed=5, spared=spared) as killed:
                for name in ("n4", "n5"):
                    await spared.add(name)
                    await asyncio.to_thread(add, cluster, name)
                    spared.discard(name)
                names = ["n1", "n2", "n3", "n4", "n5"]
                await until_voters(client, names)
                for name in ("n1", "n2", "n3"):
                    await spared.add(name)
                    await asyncio.to_thread(lose_data, cluster, name)
                    replaced = await replace(client, name)
                    await asyncio.to_thread(come_back, cluster, name, replaced)
                    await until_voters(client, names)
                    spared.discard(name)
                    await load.until(load.total + 200)
                await spared.add("n1", "n2")
                await remove(client, ["n1", "n2"])
                await until_voters(client, ["n3", "n4", "n5"])
                await load.until(load.total + 500)
                await until_async(lambda: len(killed) >= KILLS_MIN)  # needed on a fast machine only
            ledger = await load.stop()
            await check(client, ledger, "load")
            last = max(ledger.acknowledged.values())
            async with asyncio.timeout(600):
                while not seen or seen[-1][1] < last:  # noqa: ASYNC110
                    await asyncio.sleep(0.05)
            watching.cancel()
            await asyncio.gather(watching, return_exceptions=True)
            # The watch got every change once and in order.
            assert [revision for _, revision in seen] == sorted({revision for _, revision in seen})
            assert set(ledger.acknowledged.items()) <= set(seen)
            # A new client, because the old one may still wait to reconnect to a node that was just killed.
            async with connect_async(cluster.url, timeout=30) as fresh:
                statuses = [node for node in await fresh.status() if not node.error]
            assert sorted(node.name for node in statuses) == ["n3", "n4", "n5"]
            known = {tuple((member.id, member.incarnation) for member in node.members) for node in statuses}
            assert len(known) == 1


def add(cluster: LocalCluster, name: str) -> None:
    """Add a member, and repeat that while kills interrupt it. A start that fails can't be repeated so."""
    deadline = time.monotonic() + STEP_S
    while True:
        try:
            cluster.add_node(name, start=False)
        except RaftstateError:
            assert time.monotonic() < deadline
            time.sleep(0.2)
        else:
            cluster.restart(name, timeout_s=STEP_S)
            return


def lose_data(cluster: LocalCluster, name: str) -> None:
    if cluster.node(name).pid is not None:
        cluster.kill(name)
    shutil.rmtree(cluster.node(name).data / "data")


def come_back(cluster: LocalCluster, name: str, replaced: MemberAdded) -> None:
    write_joiner(cluster.node(name).data, replaced)
    cluster.restart(name, timeout_s=STEP_S)
