"""Releases of locks that are cancelled, fail, or happen when the client is closed."""

from __future__ import annotations

import asyncio

import pytest

from raftstate.client.coordination.lock import AsyncLock
from raftstate.errors import (
    FailedPreconditionError,
    LockLostError,
    NoLeaderError,
)
from raftstate.pb.v1 import common_pb2
from tests.client.fake_cluster import hold, lose_leader, refuse
from tests.client.real_node import RealNode
from tests.support.waiting import until_async


def hold_next_write(node: RealNode) -> tuple[asyncio.Event, asyncio.Event]:
    """Hold the next write at the node, and refuse it once it is released. Return the event that says that the
    write has arrived, and the event that releases it."""
    arrived, release = asyncio.Event(), asyncio.Event()
    node.faults.append(hold(arrived, release, refuse(common_pb2.ERROR_CODE_NO_LEADER)))
    return arrived, release


async def cancelled_release(node: RealNode, lock: AsyncLock) -> asyncio.Event:
    """Cancel a release that the node has received. Return the event that lets it continue."""
    arrived, release = hold_next_write(node)
    releasing = asyncio.create_task(lock.release())
    await arrived.wait()
    releasing.cancel()
    with pytest.raises(asyncio.CancelledError):
        await releasing
    return release


async def test_a_cancelled_release_continues_and_the_next_one_waits_for_it(node, store):
    lock = store.lock("l", ttl=60)
    await lock.acquire()
    release = await cancelled_release(node, lock)
    with pytest.raises(LockLostError):
        lock.check()
    again = [asyncio.create_task(lock.release()) for _ in range(2)]
    await asyncio.sleep(0)
    assert not any(task.done() for task in again)
    release.set()
    await asyncio.gather(*again)
    assert node.keys() == []
    assert len({command.serial for command in node.commands("lease_revoke")}) == 1
    with pytest.raises(FailedPreconditionError, match="not held"):
        await lock.release()


async def test_a_release_that_was_cancelled_before_it_was_sent_is_still_done(node, store):
    lock = store.lock("l", ttl=60)
    await lock.acquire()
    releasing = asyncio.create_task(lock.release())
    await asyncio.sleep(0)
    releasing.cancel()
    with pytest.raises(asyncio.CancelledError):
        await releasing
    await until_async(lambda: node.keys() == [])
    await until_async(lambda: lock._turn is not None and lock._turn.is_released)
    with pytest.raises(FailedPreconditionError, match="not held"):
        lock.check()
    async with lock:
        assert node.keys() == [lock.key]
    assert node.keys() == []


async def test_leaving_the_block_releases_the_lock_even_if_it_is_cancelled(node, store):
    leave = asyncio.Event()

    async def work() -> None:
        async with store.lock("l", ttl=60):
            await leave.wait()

    task = asyncio.create_task(work())
    await until_async(node.keys)
    arrived, release = hold_next_write(node)
    leave.set()
    await arrived.wait()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    release.set()
    await until_async(lambda: node.keys() == [])


async def test_closing_the_client_waits_for_a_cancelled_release(node):
    store = node.connect()
    lock = store.lock("l", ttl=60)
    await lock.acquire()
    release = await cancelled_release(node, lock)
    closing = asyncio.create_task(store.close())
    await asyncio.sleep(0)
    release.set()
    await closing
    assert node.keys() == []


async def test_a_release_that_failed_can_be_tried_again(cluster, store):
    lock = store.lock("l", ttl=60)
    await lock.acquire()
    key, leader = lock.key, cluster.leader
    cluster.faults.append(lose_leader)
    with pytest.raises(NoLeaderError):
        await lock.release(timeout=0.2)
    assert cluster.executed == [(key, b"")]
    cluster.move_leader(leader)
    await lock.release()
    assert cluster.executed == [(key, b""), (key, None)]
    with pytest.raises(FailedPreconditionError, match="not held"):
        await lock.release()
