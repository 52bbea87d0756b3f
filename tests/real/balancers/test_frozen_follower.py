"""A frozen follower costs its clients no lock with a TTL of 2 s. Run this on a quiet machine."""

import asyncio
from contextlib import closing

import pytest

import raftstate
from cluster.balancer import KINDS
from cluster.local import LocalServices
from tests.real.balancers.support import need

pytestmark = [pytest.mark.processes, pytest.mark.prove]
HOLDERS, TTL_S = 30, 2


async def hold(url, name, held):
    """Raises `LockLostError` as soon as the lock may be lost."""
    async with raftstate.connect_async(url) as store, store.lock(name, ttl=TTL_S) as lock:
        held.set()
        while held.is_set():
            lock.check()
            await asyncio.sleep(0.02)


@pytest.mark.parametrize("kind", [None, *KINDS])
async def test_no_short_lock_is_lost(tmp_path, kind):
    if kind:
        need(kind)
    with closing(LocalServices(tmp_path, behind=kind)) as cluster:
        cluster.start()
        follower = min(set(cluster.names) - {cluster.wait_for_leader()})
        url, holders = cluster.balancer or ",".join(cluster.endpoints.values()), {}
        for number in range(HOLDERS):
            held = asyncio.Event()
            holders[held] = asyncio.create_task(hold(url, f"lock{number}", held))
            await asyncio.wait_for(held.wait(), 60)
        await asyncio.sleep(TTL_S)
        cluster.pause(follower)
        await asyncio.sleep(4 * TTL_S)
        cluster.resume(follower)
        for held in holders:
            held.clear()
        outcomes = await asyncio.gather(*holders.values(), return_exceptions=True)
    lost = list(filter(None, outcomes))
    assert not lost, f"{len(lost)} of {HOLDERS} are lost"
