"""Real nodes whose disks are full, fail or hang."""

from __future__ import annotations

import asyncio
import os
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from cluster.disks import injected
from raftstate import (
    AsyncClient,
    IndefiniteError,
    Put,
    RaftstateError,
    ResourceExhaustedError,
    connect_async,
)
from raftstate.supervisor import LocalCluster
from tests.support.small_disk import SmallDisk, small_disk
from tests.support.waiting import until_async
from tests.system.processes.load import Ledger, Load, check

VALUE = b"x" * (64 << 10)

pytestmark = [pytest.mark.gate, pytest.mark.processes]

with_strace = pytest.mark.skipif(
    shutil.which("strace") is None and "CI" not in os.environ, reason="strace is not installed"
)


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[SmallDisk]:
    with small_disk(tmp_path, 192 << 20) as disk:
        yield disk


def log_of(cluster: LocalCluster, name: str) -> str:
    return cluster.node(name).log.read_text()


async def fill(client: AsyncClient, prefix: str, values_max: int = 4_000) -> tuple[list[str], RaftstateError]:
    """Put large values, eight at a time, until one is refused; return the stored keys and the refusal."""
    stored: list[str] = []
    for number in range(0, values_max, 8):
        keys = [f"{prefix}/{each:06d}" for each in range(number, number + 8)]
        results = await asyncio.gather(
            *(client.put(key, VALUE, timeout=30) for key in keys), return_exceptions=True
        )
        stored += [
            key for key, result in zip(keys, results, strict=True) if not isinstance(result, BaseException)
        ]
        for result in results:
            if isinstance(result, RaftstateError):
                return stored, result
            if isinstance(result, BaseException):
                raise result
    raise AssertionError(f"{values_max} values of {len(VALUE)} bytes were taken")


async def until_taken(client: AsyncClient, key: str) -> None:
    """Put a value, and repeat that until the cluster accepts it."""
    refusals = []

    async def is_taken() -> bool:
        try:
            await client.put(key, VALUE, timeout=10)
        except (ResourceExhaustedError, IndefiniteError) as error:
            refusals.append(error)
            return False
        return True

    await until_async(is_taken, lambda: refusals[-1:])


async def missing(client: AsyncClient, keys: list[str]) -> list[str]:
    """Return the keys that don't have their value."""
    lost = []
    for key in keys:
        pair = await client.get(key, timeout=20)
        if pair is None or pair.value != VALUE:
            lost.append(key)
    return lost


@pytest.mark.slow
@pytest.mark.root
@pytest.mark.case(51)
@pytest.mark.case(52)
async def test_a_node_refuses_puts_before_its_disk_is_full_and_accepts_them_after_deletions(
    disk: SmallDisk,
) -> None:
    cluster = LocalCluster(disk.path / "cluster", nodes=1, port=0)
    with cluster:
        name = await asyncio.to_thread(cluster.wait_for_leader)
        pid = cluster.node(name).pid
        async with connect_async(cluster.url) as client:
            stored, refusal = await fill(client, "v")
            assert isinstance(refusal, ResourceExhaustedError), refusal
            assert re.search(r"of room are left, the soft floor is .* Delete keys and compact", str(refusal))
            assert disk.free_bytes() > 8 << 20
            assert await missing(client, stored[::20]) == []
            deleted = stored[: len(stored) // 2]
            for start in range(0, len(deleted), 16):
                await asyncio.gather(*(client.delete(key) for key in deleted[start : start + 16]))
            with pytest.raises(ResourceExhaustedError):
                await client.txn().then(Put("t", VALUE)).commit()
            await client.compact((await client.range("v", "w", limit=1)).revision)
            await until_taken(client, "again")
            assert await missing(client, [*stored[len(deleted) :], "again"]) == []
        assert cluster.node(name).pid == pid
        assert "no room for" not in log_of(cluster, name)


@pytest.mark.slow
@pytest.mark.root
@pytest.mark.case(51)
@pytest.mark.case(52)
async def test_a_disk_filled_by_other_programs_stops_no_node_and_loses_no_write(disk: SmallDisk) -> None:
    cluster = LocalCluster(disk.path / "cluster", nodes=3, port=0)
    with cluster:
        leader = await asyncio.to_thread(cluster.wait_for_leader)
        pids = {node.name: node.pid for node in cluster.nodes}
        async with connect_async(cluster.url) as client:
            load = Load(client, writers=8, prefix="load")
            await load.until(200)
            # The local read below needs this key on its node, which soon may have no space to apply it.
            assert await client.get("load/0/000000", consistency="session") is not None
            # The disk becomes full at once, before the soft floor can stop any writes. All three nodes use
            # it.
            disk.fill()
            stored, refusal = await fill(client, "v")
            assert isinstance(refusal, ResourceExhaustedError | IndefiniteError), refusal
            pair = await client.get("load/0/000000", consistency="local")
            assert pair is not None
            assert await client.get("load/0/000000", timeout=60) == pair
            assert await missing(client, stored) == []
            disk.free()
            await until_taken(client, "again")
            before = load.total
            await load.until(before + 200)
            ledger = await load.stop()
            await check(client, ledger, "load")
            assert await missing(client, [*stored, "again"]) == []
        assert {node.name: node.pid for node in cluster.nodes} == pids
        assert leader in pids


@pytest.mark.slow
@with_strace
@pytest.mark.case(53)
async def test_after_a_failed_sync_of_its_log_a_node_copies_the_log_and_serves_again(
    cluster: LocalCluster,
) -> None:
    leader = await asyncio.to_thread(cluster.wait_for_leader)
    node = cluster.node(leader)
    pid = node.pid
    async with connect_async(cluster.url) as client:
        load = Load(client, writers=8, prefix="load")
        await load.until(100)
        with injected(pid, "fdatasync:error=EIO:when=1"):
            before = load.total
            await load.until(before + 300)
            await until_async(lambda: "copying the log" in log_of(cluster, leader))
        before = load.total
        await load.until(before + 200)
        ledger = await load.stop()
        await check(client, ledger, "load")
        await until_async(lambda: serves(node.endpoint, ledger))
    assert node.pid == pid
    assert "Input/output error" in log_of(cluster, leader)


async def serves(endpoint: str, ledger: Ledger) -> bool:
    """Return whether a node has applied the last acknowledged write."""
    async with connect_async(endpoint) as alone:
        last = max(ledger.acknowledged, key=lambda key: ledger.acknowledged[key])
        try:
            return await alone.get(last, consistency="local", timeout=2) is not None
        except RaftstateError:
            return False


@with_strace
@pytest.mark.case(3)
@pytest.mark.case(53)
@pytest.mark.case(54)
@pytest.mark.parametrize(
    "call",
    [
        pytest.param("fdatasync", id="a sync"),
        pytest.param("pwrite64", id="a page, meta pages among them", marks=pytest.mark.slow),
    ],
)
async def test_a_single_node_acknowledges_no_write_that_its_disk_refused(tmp_path: Path, call: str) -> None:
    cluster = LocalCluster(tmp_path / "one", nodes=1, port=0)
    with cluster:
        name = await asyncio.to_thread(cluster.wait_for_leader)
        async with connect_async(cluster.url) as client:
            await client.put("before", b"1")
            with (
                injected(cluster.node(name).pid, f"{call}:error=EIO"),
                pytest.raises((IndefiniteError, RaftstateError)),
            ):
                await client.put("during", b"1", timeout=3)
            await client.put("after", b"1", timeout=30)
            assert (await client.get("before")) is not None


@with_strace
@pytest.mark.case(54)
async def test_a_single_node_recovers_whichever_page_its_disk_failed_to_write(tmp_path: Path) -> None:
    with LocalCluster(tmp_path / "one", nodes=1, port=0) as cluster:
        name = await asyncio.to_thread(cluster.wait_for_leader)

        def stops_and_starts() -> int:
            # The log leaves out an error that repeats, and then only the next start shows the stop.
            text = log_of(cluster, name)
            return text.count("the disk has stopped this node") + text.count("] serving ")

        async with connect_async(cluster.url) as client:
            for failing in (1, 2, 3):  # data pages of the log, or its meta page
                before = stops_and_starts()
                with injected(cluster.node(name).pid, f"pwrite64:error=EIO:when={failing}"):
                    write = asyncio.create_task(client.put(f"k{failing}", b"1", timeout=60))
                    await until_async(lambda before=before: stops_and_starts() != before)
                await write
            assert (await client.range(prefix="k")).count == 3


@pytest.mark.slow
@with_strace
@pytest.mark.case(68)
async def test_a_leader_whose_sync_hangs_is_replaced_and_comes_back(cluster: LocalCluster) -> None:
    leader = await asyncio.to_thread(cluster.wait_for_leader)
    async with connect_async(cluster.url) as client:
        await client.put("before", b"1")
        with injected(cluster.node(leader).pid, "fdatasync:delay_enter=60000000:when=1"):
            hung = asyncio.ensure_future(client.put("hung", b"1", timeout=20))
            await client.put("other", b"1", timeout=20)  # succeeds while the old leader's sync still hangs
            await hung
        async with connect_async(cluster.node(leader).endpoint) as alone:
            await until_async(lambda: alone.get("other", consistency="local", timeout=20))
