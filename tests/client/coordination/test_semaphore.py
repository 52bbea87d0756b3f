"""Semaphores on a real node: slots, order, the cost of a hold, and objects that many share."""

from __future__ import annotations

import asyncio
import itertools
import random
import threading
from types import SimpleNamespace

import pytest

from raftstate.client.connection import connections
from raftstate.client.coordination import deletions, lock_queue
from raftstate.errors import FailedPreconditionError, InvalidArgumentError, LockLostError, WaitTimeoutError
from tests.support.waiting import HANG_S, until_async


@pytest.fixture(autouse=True)
def _no_polls(monkeypatch):
    """A poll would hide a waiter that nothing has woken."""
    monkeypatch.setattr(deletions, "POLL_S", 10 * HANG_S)


async def line_up(node, semaphore, count):
    """Return the tasks of new contenders, in the order of the queue."""
    tasks = []
    for place in range(len(node.keys()), len(node.keys()) + count):
        tasks.append(asyncio.create_task(semaphore.acquire()))
        await until_async(lambda place=place: len(node.keys()) > place)
    return tasks


async def test_each_holder_has_a_key_a_lease_and_a_token(node, store):
    semaphore = store.semaphore("s", 2, timeout=0)
    async with semaphore as one, semaphore as other:
        pairs = list(await store.range(prefix="s/"))
        assert [(pair.key, pair.create_revision) for pair in pairs] == [
            (one.key, one.token),
            (other.key, other.token),
        ]
        assert one.key.endswith(b"-%016x-of-2" % pairs[0].lease)
        with pytest.raises(WaitTimeoutError, match="'s' was not free: its 2 slots are taken"):
            await semaphore.acquire()
    assert (node.keys(), node.machine.lease_count) == ([], 0)


@pytest.mark.parametrize("limit", [0, -1, 10_001, 2.0, True, "2", None])
async def test_a_limit_is_a_small_positive_integer(store, limit):
    with pytest.raises(InvalidArgumentError, match="limit"):
        store.semaphore("s", limit)


@pytest.mark.gate
@pytest.mark.parametrize(("limit", "is_clock_wrong"), [(1, False), (2, True), (3, False), (5, True)])
async def test_the_oldest_contenders_hold_the_slots_whoever_leaves(
    node, store, monkeypatch, limit, is_clock_wrong
):
    rng = random.Random(limit)
    if is_clock_wrong:
        monkeypatch.setattr(lock_queue, "time", SimpleNamespace(time_ns=lambda: rng.getrandbits(63)))
    monkeypatch.setattr(lock_queue, "TAIL_KEYS", 2)
    semaphore = store.semaphore("s", limit, ttl=600)
    line = await line_up(node, semaphore, 30)
    while line:
        await asyncio.wait_for(asyncio.gather(*line[:limit]), HANG_S)
        assert not any(each.done() for each in line[limit:])
        near = line[1 : 3 * limit] or line  # the first one stays to the end
        leaving = rng.sample(near if limit > 1 else line[:3], rng.randint(1, min(limit, len(near))))
        line = [each for each in line if each not in leaving]
        ends = [each.result().release() for each in leaving if not each.cancel()]
        await asyncio.gather(*ends, asyncio.wait(leaving))
    assert node.keys() == []


async def test_a_dead_waiter_blocks_only_its_own_slot(node, store):
    semaphore = store.semaphore("s", 2, ttl=600)
    first, second = await semaphore.acquire(), await semaphore.acquire()
    dead = await store.lease(5).grant()
    await store.put(lock_queue.LockQueue("semaphore", "s", 2).key(dead.id), b"", lease=dead)
    waiters = await line_up(node, semaphore, 3)
    await first.release()
    await second.release()
    await (await waiters[0]).release()
    await waiters[1]
    assert not waiters[2].done()
    await node.advance(6_000)
    await waiters[2]


@pytest.mark.gate
async def test_a_thousand_cancelled_waiters_leave_no_slot_taken(node, store):
    semaphore = store.semaphore("s", 8, ttl=600)
    holders = [await semaphore.acquire() for _ in range(8)]
    rng = random.Random(1)
    for batch in range(10):
        waiters = [asyncio.create_task(semaphore.acquire()) for _ in range(100)]
        if batch % 2:
            await until_async(lambda: len(node.keys()) == 108)
        for waiter in rng.sample(waiters, 100):
            await asyncio.sleep(0)  # so they are cancelled at each stage of joining
            waiter.cancel()
        await asyncio.wait(waiters)
        assert all(each.cancelled() for each in waiters)
    for holder in holders:
        await holder.release()
    assert node.keys() == []
    for _ in range(8):
        await semaphore.acquire(timeout=0)


@pytest.mark.gate
@pytest.mark.parametrize("waiters", [50, 200])
async def test_a_hold_takes_a_bounded_number_of_requests_and_events(node, store, monkeypatch, waiters):
    events, take = itertools.count(), type(store.watch("s"))._take

    def counted(watch):
        event = take(watch)
        if event is not None:
            next(events)
        return event

    monkeypatch.setattr(type(store.watch("s")), "_take", counted)
    semaphore, rng, inside = store.semaphore("s", 8, ttl=600), random.Random(1), set()

    async def hold():
        async with semaphore as slot:
            inside.add(slot)
            assert len(inside) <= 8
            await is_full.wait()
            await asyncio.sleep(rng.random() * 0.02)
            inside.remove(slot)

    is_full = asyncio.Event()
    holds = asyncio.gather(*(hold() for _ in range(waiters)))
    await until_async(lambda: len(node.keys()) == waiters)
    is_full.set()
    await holds
    writes = sum(len(batch.commands) for batch in node.batches)
    watches = sum(len(stream.creates) for stream in node.watch_streams)
    assert writes <= 3 * waiters + 1
    assert len(node.reads) <= 4 * waiters
    assert watches <= 3 * waiters
    assert next(events) <= 2 * 8 * waiters


async def test_the_next_waiters_keep_their_watches_if_a_client_has_too_few(node, monkeypatch):
    monkeypatch.setattr(connections, "WAITING_WATCHES_MAX", 1)
    async with node.connect() as store:
        semaphore = store.semaphore("s", 2, ttl=600)
        line = await line_up(node, semaphore, 8)
        await line.pop(0)  # it keeps its slot
        while line:
            await (await asyncio.wait_for(line.pop(0), HANG_S)).release()


# ---- limits that disagree


async def test_another_limit_a_lock_and_an_election_are_refused_while_somebody_holds_the_name(node, store):
    async with store.semaphore("s", 2):
        for other in store.semaphore("s", 3), store.lock("s"), store.election("s").campaign(b""):
            with pytest.raises(FailedPreconditionError, match=r"semaphore of 2; to change the limit, use"):
                await other.__aenter__()
        assert len(node.keys()) == 1
        assert await store.election("s").leader() is None
    async with store.lock("s"):
        with pytest.raises(FailedPreconditionError, match=r"limit of 3 here, but .* holds it as a lock"):
            await store.semaphore("s", 3).acquire()
        with pytest.raises(WaitTimeoutError):
            await store.semaphore("s", 1).acquire(timeout=0)
    await store.semaphore("s", 3).acquire(timeout=0)


async def test_a_contender_with_a_wrong_limit_makes_nobody_else_fail(node, store):
    semaphore = store.semaphore("s", 3, ttl=600)
    await semaphore.acquire()
    mistaken = lock_queue.LockQueue("semaphore", "s", 9).key(1)
    await store.put(mistaken, b"")
    [waiter] = await line_up(node, semaphore, 1)
    await until_async(lambda: mistaken in node.watched_keys() or waiter.done())
    assert not waiter.done()
    await store.delete(mistaken)
    await waiter


# ---- one object for many


async def test_a_lost_slot_cancels_only_its_own_block_of_a_shared_object(node, store):
    semaphore, slots, may_end = store.semaphore("s", 2), {}, asyncio.Event()

    async def hold(name):
        async with semaphore as slots[name]:
            await may_end.wait()

    loses = asyncio.create_task(hold("loses"))
    await until_async(lambda: slots)
    keeps = asyncio.create_task(hold("keeps"))
    await until_async(lambda: len(slots) == 2)
    await store.delete(slots["loses"].key)
    with pytest.raises(LockLostError, match="semaphore 's' is lost: its key was deleted"):
        await loses
    assert node.keys() == [slots["keeps"].key]
    may_end.set()
    await keeps
    assert node.keys() == []


async def test_a_block_may_end_in_another_task_only_if_it_is_the_only_one(node, store):
    semaphore = store.semaphore("s", 2)
    await asyncio.create_task(semaphore.__aenter__())
    await semaphore.__aexit__(None, None, None)
    assert node.keys() == []
    await asyncio.gather(semaphore.__aenter__(), semaphore.__aenter__())
    with pytest.raises(FailedPreconditionError, match=r"another task .* enter `semaphore.slot\(\)`"):
        await semaphore.__aexit__(None, None, None)


@pytest.mark.gate
async def test_threads_share_an_object(node, sync_store):
    semaphore, both_inside, inside = sync_store.semaphore("s", 2), threading.Barrier(2), set()

    def work():
        with semaphore as slot:
            inside.add(slot)
            assert len(inside) <= 2
            both_inside.wait(HANG_S)
            assert sync_store.txn().when(slot.held()).commit()
            inside.remove(slot)
        assert repr(slot) == "<Slot 's' not held>"

    await asyncio.gather(*(asyncio.to_thread(work) for _ in range(4)))
    assert node.keys() == []
    await asyncio.to_thread(sync_store.close)
