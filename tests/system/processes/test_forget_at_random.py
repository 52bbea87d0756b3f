"""Random programs on real nodes: keys are put, needed and forgotten, while nodes are killed, compact their
history and rewrite their files.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from random import Random

import pytest

from raftstate import AsyncClient, Delete, EraseResult, NeededKeyMissingError, Put, connect_async, where
from raftstate.admin.offline.check import check as check_folder
from raftstate.supervisor import LocalCluster
from tests.system.processes.erasing import files_with, secret, until_done, wrapped

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(300)]

OWNERS = 12
FAULTS = 3


@dataclass
class Told:
    """What the clients were told, by owner."""

    written: dict[int, int] = field(default_factory=dict)
    """The revision of the last put that needed the key."""
    refused: set[int] = field(default_factory=set)
    forgotten: dict[int, int] = field(default_factory=dict)
    """The revision at which the key was deleted."""


async def write(store: AsyncClient, random: Random, told: Told, stop: asyncio.Event) -> None:
    while not stop.is_set():
        owner = random.randrange(OWNERS)
        try:
            done = await store.put(b"words/%d" % owner, b"sealed", needs=wrapped(owner))
        except NeededKeyMissingError:
            told.refused.add(owner)
        else:
            told.written[owner] = max(done.revision, told.written.get(owner, 0))
        await asyncio.sleep(random.random() / 20)


async def manage(store: AsyncClient, random: Random, told: Told) -> None:
    """Wrap some keys anew, and forget half of them."""
    for owner in random.sample(range(OWNERS), OWNERS // 2):
        key = wrapped(owner)
        for _ in range(random.choice([0, 1, 20])):
            done = await store.put(key, secret(owner) * random.choice([1, 500]), prev_kv=True)
            if random.random() < 0.05:
                await store.compact(done.revision)
        if random.random() < 0.5:
            told.forgotten[owner] = (await store.erase(key, keep_other_history=True)).revision - 1
        else:
            txn = store.txn().when(where(key).version > 0).then(Delete(key), Put(b"gone/%d" % owner, b""))
            told.forgotten[owner] = (await txn.commit()).revision
        await asyncio.sleep(random.choice([0, 0.2, 1.2]))


async def harm(cluster: LocalCluster, random: Random) -> None:
    for _ in range(FAULTS):
        await asyncio.sleep(random.random())
        names = random.sample([node.name for node in cluster.nodes], random.choice([1, 1, 1, 3]))
        for name in names:
            await asyncio.to_thread(cluster.kill, name)
        await asyncio.sleep(random.choice([0, 0, 2.5]))
        await asyncio.gather(*(asyncio.to_thread(cluster.restart, name) for name in names))


@pytest.mark.parametrize("seed", range(2))
async def test_forgotten_keys_leave_all_files_and_nothing_is_written_under_them(
    cluster: LocalCluster, seed: int
) -> None:
    told, stop = Told(), asyncio.Event()
    async with connect_async(cluster.url, timeout=60) as store:
        await store.put_many((wrapped(owner), secret(owner)) for owner in range(OWNERS))
        async with asyncio.TaskGroup() as tasks:
            for number in range(3):
                tasks.create_task(write(store, Random(f"{seed}/{number}"), told, stop))
            await asyncio.gather(manage(store, Random(seed), told), harm(cluster, Random(f"{seed}/harm")))
            stop.set()
        assert told.refused <= told.forgotten.keys()
        assert [owner for owner, at in told.forgotten.items() if told.written.get(owner, 0) > at] == []
        for owner, revision in told.written.items():
            assert (await store.get(b"words/%d" % owner)).mod_revision == revision

        await until_done(store, EraseResult(0, True, max(n.last_erase_index for n in await store.status())))
        for node in cluster.nodes:
            gone = {owner for owner in range(OWNERS) if not files_with(node.data, secret(owner))}
            assert gone == told.forgotten.keys(), node.name
        assert {node.alarms for node in await store.status()} == {()}
    await asyncio.to_thread(cluster.stop)
    for node in cluster.nodes:
        assert check_folder(node.data, lambda what: None).findings == []
