"""After a key is erased on real nodes, no file of any node contains the key or its values."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from raftstate import AsyncClient, Delete, EraseResult, Put, Range, connect_async
from raftstate.admin.offline.check import check as check_folder
from raftstate.protocol.wrapped_keys import PREFIX
from raftstate.supervisor import LocalCluster
from tests.support.waiting import until_async
from tests.system.processes.erasing import MARK, VALUE, files_with, secret, until_done, wrapped
from tests.system.processes.load import Load, check

pytestmark = pytest.mark.processes

KEY = b"people/" + MARK * 3
"""The key is so long that the index of its past versions splits it into several parts."""


def data(cluster: LocalCluster, name: str) -> Path:
    return cluster.node(name).data


async def fill(store: AsyncClient) -> None:
    """Write the key many times: with small values, with values that take pages of their own, and with leases.
    Some answers have previous pairs, which the client's session keeps as long as the client waits for a
    write."""
    lease = await store.lease(600).grant()
    for round in range(40):
        await store.put(KEY, VALUE + MARK + b"%d" % round, lease=lease)
        await store.put(KEY, MARK * (1_000 if round % 3 else 100_000 // len(MARK)))
    await store.delete(KEY)
    await store.put(KEY, MARK * 2_000, lease=lease)
    await store.put(KEY, VALUE + MARK, prev_kv=True, lease=lease)
    await store.txn().then(Range(prefix="people/"), Put(KEY, MARK * 500, prev_kv=True)).commit()
    await store.txn().then(Delete(KEY, prev_kv=True), Put("other", b"kept")).commit()
    await store.put(KEY, (VALUE + MARK) * 1_500, lease=lease)
    await store.put("kept", b"as it is")


@asynccontextmanager
async def loaded(cluster: LocalCluster) -> AsyncIterator[tuple[AsyncClient, Load]]:
    async with connect_async(cluster.url, timeout=20) as store, connect_async(cluster.url) as other:
        load = Load(other, writers=8, prefix="load")
        try:
            yield store, load
        finally:
            ledger = await load.stop()
        await check(store, ledger, "load")


@pytest.mark.slow
async def test_no_file_holds_an_erased_key_while_clients_go_on_writing(cluster: LocalCluster) -> None:
    async with loaded(cluster) as (store, load):
        await fill(store)
        names = [node.name for node in cluster.nodes]
        # Each node must have the key in its log and in its state.
        await until_async(
            lambda: all({"log/data.mdb"} < files_with(data(cluster, name)) for name in names),
            lambda: {n: files_with(data(cluster, n)) for n in names},
        )
        before = load.total
        async with store.watch(prefix="people/", prev_kv=True) as watch:
            erased = await store.erase(KEY)
            event = await anext(aiter(watch))
        assert (event.kind, event.key, event.prev_kv) == ("delete", KEY, None)
        assert erased.deleted
        assert await store.get(KEY) is None
        await until_done(store, erased)
        assert {name: files_with(data(cluster, name)) for name in names} == {name: set() for name in names}
        assert load.total > before
        kept = await store.get("kept")
        assert kept is not None
        status = await store.status()
        assert all(node.erased_index >= node.last_erase_index > 0 for node in status)
        assert not any(node.alarms for node in status)
    assert cluster.deaths() == []


@pytest.mark.slow
@pytest.mark.parametrize("alone", [False, True])
async def test_a_node_that_was_down_erases_the_key_when_it_is_back(
    cluster: LocalCluster, alone: bool
) -> None:
    async with loaded(cluster) as (store, load):
        await fill(store)
        leader = cluster.wait_for_leader()
        down = next(node.name for node in cluster.nodes if node.name != leader)
        others = [node.name for node in cluster.nodes if node.name != down]
        await asyncio.sleep(1.5)  # so that a checkpoint writes the key to the disk
        await asyncio.to_thread(cluster.kill, down)
        erased = await store.erase(KEY, keep_other_history=alone)
        wanted = VALUE if alone else MARK
        states = await until_done(store, erased, but=(down,))
        assert states[down] == "unreachable"
        assert {name: files_with(data(cluster, name), wanted) for name in others} == {
            name: set() for name in others
        }
        assert files_with(data(cluster, down), wanted) != set()
        await asyncio.to_thread(cluster.restart, down)
        await until_done(store, erased)
        assert files_with(data(cluster, down), wanted) == set()
        await load.until(load.total + 50)
        # The others still don't have the key, so the node that came back did not send it to them.
        assert {name: files_with(data(cluster, name), wanted) for name in others} == {
            name: set() for name in others
        }


@pytest.mark.slow
async def test_nodes_that_are_killed_during_an_erase_finish_it_after_their_restart(
    cluster: LocalCluster,
) -> None:
    async with loaded(cluster) as (store, _):
        await fill(store)
        erased = await store.erase(KEY)
        for delay_s in (0.3, 1.3, 2.0):
            await asyncio.sleep(delay_s)
            for node in cluster.nodes:
                await asyncio.to_thread(cluster.kill, node.name)
            for node in cluster.nodes:
                await asyncio.to_thread(cluster.restart, node.name)
        await until_done(store, erased)
        for node in cluster.nodes:
            assert files_with(data(cluster, node.name)) == set()


OWNERS = 10_000


@pytest.mark.slow
async def test_keys_erased_among_many_share_one_rewrite_and_all_other_history_stays(
    cluster: LocalCluster,
) -> None:
    async with connect_async(cluster.url, timeout=60) as store:
        firsts = await store.put_many((wrapped(owner), secret(owner) + b" old") for owner in range(OWNERS))
        past = max(each.revision for each in firsts)
        await store.put_many((wrapped(owner), secret(owner) + b" new") for owner in range(OWNERS))
        before = {node.name: generation(cluster, node.name) for node in cluster.nodes}
        gone = range(4_700, 4_720)
        erased = await asyncio.gather(
            *(store.erase(wrapped(owner), keep_other_history=True) for owner in gone)
        )
        await until_done(store, max(erased, key=lambda each: each.index))

        for node in cluster.nodes:
            assert [owner for owner in gone if files_with(node.data, secret(owner))] == []
            assert files_with(node.data, secret(4_720) + b" old") != set()
            assert generation(cluster, node.name) == before[node.name] + 1
        kept = [owner for owner in range(OWNERS) if owner not in gone]
        found = [pair.value async for pair in store.scan(prefix=PREFIX, revision=past)]
        assert found == [secret(owner) + b" old" for owner in kept]
        events = []
        async with store.watch(prefix=PREFIX, start_revision=1, prev_kv=True) as watch:
            async for event in watch:
                events.append(event)
                if len(events) == 2 * len(kept) + len(gone):
                    break
        assert {each.key for each in events if each.kind == "put"} == set(map(wrapped, kept))
        assert [(each.kind, each.prev_kv) for each in events[-len(gone) :]] == [("delete", None)] * len(gone)
        assert {(node.compacted_revision, node.alarms) for node in await store.status()} == {(0, ())}
    await asyncio.to_thread(cluster.stop)
    for node in cluster.nodes:
        assert check_folder(node.data, lambda what: None).findings == []


def generation(cluster: LocalCluster, name: str) -> int:
    return max(int(path.name.removeprefix("state-")) for path in data(cluster, name).rglob("state-*"))


@pytest.mark.slow
async def test_an_erase_whose_leader_is_killed_is_done_or_not_done(cluster: LocalCluster) -> None:
    async with connect_async(cluster.url, timeout=60) as store:
        for round, delay_s in enumerate((0, 0.001, 0.003, 0.01, 1.3)):
            key, value = wrapped(round), secret(round)
            past = (await store.put(key, value + b" old")).revision
            await store.put(key, value + b" new")
            leader = await asyncio.to_thread(cluster.wait_for_leader)
            # This client gives up before there is a new leader, so it doesn't send the erase again.
            async with connect_async(cluster.url, timeout=60) as hasty:
                await hasty.put("other", b"")
                erasing = asyncio.create_task(hasty.erase(key, keep_other_history=True, timeout=0.2))
                await asyncio.sleep(delay_s)
                cluster.kill(leader)
                await asyncio.wait([erasing])
                await asyncio.to_thread(cluster.restart, leader)
            await store.put("other", b"")
            found = [
                pair and pair.value for pair in (await store.get(key, revision=past), await store.get(key))
            ]
            if erasing.exception() is not None and found == [value + b" old", value + b" new"]:
                continue
            assert found == [None, None]
            index = max(node.last_erase_index for node in await store.status())
            await until_done(store, EraseResult(0, True, index))
            assert [files_with(node.data, value) for node in cluster.nodes] == [set()] * 3
