"""Damages the state files of real nodes while the nodes are down. The nodes repair themselves under load, and
never return wrong data.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from raftstate import AsyncClient, RaftstateError, connect_async
from raftstate.server.storage.state.generation import current_generation
from raftstate.supervisor import LocalCluster
from tests.server.storage.state_regions import flip, state_regions
from tests.support.waiting import until_async
from tests.system.processes.load import Load, check
from tests.system.processes.tuning import scrub_fast

pytestmark = pytest.mark.processes

FETCHED = ("checkpoint", "no checkpoint", "CURRENT", "no CURRENT", "no data file", "every row")
"""A node can't start with this damage. It fetches a copy of another node's state before it takes part."""
REBUILT = ("row", "overflow")
"""A node finds this damage while it serves, and then rebuilds its state."""
QUICK = ("row", "leader")
"""The combination that `make test` runs. The others are slow tests."""
FIXED_KEYS = 300
LARGE = bytes(range(256)) * 64


def damage(data: Path, what: str) -> None:
    generation = current_generation(data)
    assert generation is not None
    if what == "checkpoint":
        flip(generation.checkpoint_file, [30])
    elif what == "no checkpoint":
        generation.checkpoint_file.unlink()
    elif what == "CURRENT":
        (data / "CURRENT").write_bytes(b"stat\xe5-1\n")
    elif what == "no CURRENT":
        (data / "CURRENT").unlink()
    elif what == "no data file":
        generation.data_file.unlink()
    elif what == "meta pages":
        flip(generation.data_file, [64, 4096 + 64, 120, 4096 + 120])
    elif what == "row":
        places = state_regions(data)["row"]
        flip(generation.data_file, places[len(places) // 3 : len(places) // 3 + 1])
    elif what == "every row":
        flip(generation.data_file, state_regions(data)["row"])
    else:
        places = state_regions(data)[what]
        assert places
        flip(generation.data_file, places[:: max(1, len(places) // 3)])


async def fill(client: AsyncClient) -> None:
    for number in range(FIXED_KEYS):
        await client.put(f"fixed/{number:04d}", b"%d" % number)
    for number in range(8):
        await client.put(f"large/{number}", LARGE)


async def read_all(url: str, stop: asyncio.Event, wrong: list[str], *, missing_is_wrong: bool) -> None:
    """Read keys that never change from one node's own state, and record wrong answers."""
    async with connect_async(url, timeout=2) as client:
        number = 0
        while not stop.is_set():
            number = (number + 7) % FIXED_KEYS
            for key, value in ((f"fixed/{number:04d}", b"%d" % number), (f"large/{number % 8}", LARGE)):
                try:
                    pair = await client.get(key, consistency="local")
                except RaftstateError:
                    await asyncio.sleep(0.01)
                    continue
                if pair is None and missing_is_wrong:
                    wrong.append(f"{key} is missing")
                elif pair is not None and pair.value != value:
                    wrong.append(f"{key} is {pair.value[:20]!r}")


@contextlib.asynccontextmanager
async def reading(cluster: LocalCluster, name: str, *, missing_is_wrong: bool) -> AsyncIterator[None]:
    """Read from the node `name` within the context, and check that it gives no wrong answer."""
    stop, wrong = asyncio.Event(), []  # type: tuple[asyncio.Event, list[str]]
    url = f"raftstate://{cluster.node(name).endpoint}"
    reader = asyncio.create_task(read_all(url, stop, wrong, missing_is_wrong=missing_is_wrong))
    yield
    stop.set()
    await reader
    assert wrong == []


async def whole_again(cluster: LocalCluster, name: str) -> None:
    """Wait until no node has an alarm, and the node `name` has almost caught up with the others."""

    async def is_whole() -> bool:
        statuses = {status.name: status for status in await client.status()}
        if len(statuses) != 3 or any(status.alarms for status in statuses.values()):
            return False
        return statuses[name].applied_index + 500 >= max(each.applied_index for each in statuses.values())

    async with connect_async(cluster.url, timeout=30) as client:
        await until_async(is_whole)


async def until_logged(cluster: LocalCluster, name: str, *words: str) -> None:
    await until_async(lambda: any(word in cluster.node(name).log.read_text() for word in words))


def supervise(cluster: LocalCluster, name: str, *words: str) -> None:
    """Start a node again and again, as a supervisor does, until it has repaired itself."""
    for _ in range(5):
        # The node may end before it serves, or later.
        with contextlib.suppress(RaftstateError):
            cluster.restart(name, timeout_s=60)
        deadline_s = time.monotonic() + 60
        while time.monotonic() < deadline_s and cluster.node(name).pid is not None:
            if any(word in cluster.node(name).log.read_text() for word in words):
                return
            time.sleep(0.05)
        with contextlib.suppress(RaftstateError):
            cluster.kill(name)
    raise AssertionError(f"{name} has not repaired itself: {cluster.log_tail(name)}")


async def damage_one(cluster: LocalCluster, client: AsyncClient, what: str, victim: str) -> tuple[Load, str]:
    """Stop the leader or a follower under load, and damage its state. Return the load and the node's name."""
    scrub_fast(cluster)
    await fill(client)
    load = Load(client, writers=8, prefix="load")
    await load.until(500)
    leader = await asyncio.to_thread(cluster.wait_for_leader)
    name = leader if victim == "leader" else next(n.name for n in cluster.nodes if n.name != leader)
    await asyncio.sleep(1.5)  # for a checkpoint or two, which use the pages that will be damaged
    await asyncio.to_thread(cluster.kill, name)
    damage(cluster.node(name).data / "data", what)
    return load, name


async def rely_on(cluster: LocalCluster, client: AsyncClient, load: Load, name: str) -> None:
    """Stop another node, so that a majority needs the node `name` and its data. Check all writes."""
    other = next(node.name for node in cluster.nodes if node.name != name)
    await asyncio.to_thread(cluster.kill, other)
    await load.until(load.total + 200)
    await check(client, await load.stop(), "load")
    await asyncio.to_thread(cluster.restart, other)


@pytest.mark.slow
@pytest.mark.case(56)
@pytest.mark.parametrize(
    ("what", "victim"),
    [
        pytest.param(what, victim, marks=[] if (what, victim) == QUICK else pytest.mark.slow)
        for what in (*FETCHED, *REBUILT, "meta pages")
        for victim in ("follower", "leader")
    ],
)
async def test_a_node_with_a_damaged_state_repairs_itself_under_load(
    cluster: LocalCluster, what: str, victim: str
) -> None:
    async with connect_async(cluster.url, timeout=30) as client:
        load, name = await damage_one(cluster, client, what, victim)
        await asyncio.to_thread(cluster.restart, name, timeout_s=60)
        async with reading(cluster, name, missing_is_wrong=True):
            if what in REBUILT:
                await until_logged(cluster, name, "state rebuilt")
            await whole_again(cluster, name)
            await load.until(load.total + 300)
        await rely_on(cluster, client, load, name)
    printed = cluster.node(name).log.read_text()
    assert ("the state is lost; fetching a copy" in printed) is (what in FETCHED)
    assert ("state rebuilt" in printed) is (what in REBUILT)
    assert cluster.deaths() == []


TREE = ("leaf", "branch", "free list")
"""Damage to these pages hides rows, or makes LMDB read wrong pages."""


@pytest.mark.case(76)
@pytest.mark.case(82)
@pytest.mark.slow
@pytest.mark.parametrize("what", TREE)
async def test_a_node_with_a_damaged_tree_repairs_itself_under_load(cluster: LocalCluster, what: str) -> None:
    """Until the scrub has found the damage, a key may be "not found". No other wrong answer is allowed."""
    async with connect_async(cluster.url, timeout=30) as client:
        load, name = await damage_one(cluster, client, what, "follower")
        async with reading(cluster, name, missing_is_wrong=False):
            await asyncio.to_thread(supervise, cluster, name, "state rebuilt", "fetching a copy")
            await whole_again(cluster, name)
            await load.until(load.total + 200)
        await rely_on(cluster, client, load, name)
