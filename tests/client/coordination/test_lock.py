"""Locks on a real node: holders, order, and detecting a loss."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Coroutine
from typing import Any

import pytest

import raftstate
from raftstate.client.connection import connections
from raftstate.client.coordination import deletions
from raftstate.client.coordination.lease import AsyncLease, boot_s
from raftstate.client.coordination.lock import AsyncLock
from raftstate.errors import (
    ClosedError,
    DeadlineError,
    FailedPreconditionError,
    InvalidArgumentError,
    LockLostError,
    NoLeaderError,
)
from tests.client.coordination.rig import Clock, advance_clock, is_lost, lose
from tests.client.real_node import RealNode
from tests.support.waiting import until_async


async def in_line(node: RealNode, lock: AsyncLock, place: int) -> asyncio.Task[AsyncLock]:
    """Begin to acquire a lock, and return when its key is at `place` in the queue."""
    task = asyncio.create_task(lock.acquire())
    await until_async(lambda: len(node.keys()) == place + 1 or task.done())
    return task


# ---- holding


async def test_a_lock_is_a_key_under_a_lease_that_ends_with_it(node, store):
    async with store.lock("jobs") as lock:
        [pair] = await store.range(prefix="jobs/")
        assert pair.key == lock.key == b"jobs/%016x" % pair.lease
        assert pair.create_revision == lock.token
        assert (await store.leases())[0].ttl_s == 10
        lock.check()
    assert node.keys() == []
    assert node.machine.lease_count == 0
    with pytest.raises(FailedPreconditionError, match="lock 'jobs' is not held"):
        lock.check()


@pytest.mark.gate
async def test_waiting_clients_get_the_lock_in_order_one_at_a_time_with_growing_tokens(node, store):
    locks = [store.lock("l") for _ in range(5)]
    tasks = [await in_line(node, lock, place) for place, lock in enumerate(locks)]
    line = [pair.key for pair in await store.range(prefix="l/", sort="create")]
    await until_async(lambda: len(node.watched_keys()) == 5)
    # The first holder watches its own key.
    assert sorted(node.watched_keys()) == sorted([line[0], *line[:4]])
    tokens = []
    for position, (lock, task) in enumerate(zip(locks, tasks, strict=True)):
        await task
        assert [each.done() for each in tasks] == [True] * (position + 1) + [False] * (4 - position)
        assert lock.key == line[position]
        tokens.append(lock.token)
        await lock.release()
    assert tokens == sorted(set(tokens))
    assert node.keys() == []


async def test_a_client_that_stops_waiting_is_skipped(node, store):
    first, second, third = (store.lock("l") for _ in range(3))
    await first.acquire()
    waiting = await in_line(node, second, 1)
    last = await in_line(node, third, 2)
    waiting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await waiting
    assert len(node.keys()) == 2
    await until_async(lambda: node.watched_keys() == [first.key] * 2)
    assert not last.done()
    await first.release()
    await last
    await third.release()


async def test_names_with_the_same_beginning_are_different_locks(store: raftstate.AsyncClient) -> None:
    await store.put("a/notes", b"of somebody else")
    async with store.lock("a/b"), store.lock("a", timeout=5) as lock:
        assert lock.key.startswith(b"a/")


@pytest.mark.gate
async def test_of_many_contenders_only_one_holds_the_lock_at_a_time(node, store):
    holders: list[int] = []
    most = 0

    async def contend(number: int) -> None:
        nonlocal most
        async with store.lock("l"):
            holders.append(number)
            most = max(most, len(holders))
            await asyncio.sleep(0)
            holders.remove(number)

    await asyncio.gather(*map(contend, range(30)))
    assert most == 1
    assert node.keys() == []


async def test_a_lock_object_can_be_held_only_once(node, store):
    lock = store.lock("l")
    with pytest.raises(FailedPreconditionError, match="not held"):
        await lock.release()
    async with lock:
        with pytest.raises(FailedPreconditionError, match="this object already holds"):
            await lock.acquire()
        other = store.lock("l")
        waiting = await in_line(node, other, 1)
        with pytest.raises(FailedPreconditionError, match="this object already holds"):
            await other.acquire()
        waiting.cancel()
    async with lock:
        pass


# ---- failing to acquire a lock


@pytest.mark.gate
async def test_a_timeout_leaves_nothing_behind_and_names_the_holder(node, store):
    async def enter() -> None:
        async with store.lock("l", timeout=60):
            pass

    async with store.lock("l") as first:
        holder = rf"lease \d+ holds it \(key '{first.key.decode()}', token {first.token}\)"
        message = f"lock 'l' was not free within 60 s: {holder}"
        for wait in (store.lock("l", timeout=60).acquire, enter):
            await until_async(lambda: node.watched_keys() == [first.key])
            waiting = asyncio.ensure_future(wait())
            await until_async(lambda: node.watched_keys() == [first.key] * 2)
            advance_clock(60)
            with pytest.raises(DeadlineError, match=message):
                await waiting
        assert node.keys() == [first.key]
        assert node.machine.lease_count == 1


async def test_a_timeout_of_zero_takes_a_lock_only_if_it_is_free(node, store):
    async with store.lock("l", timeout=0):
        with pytest.raises(DeadlineError, match=r"lock 'l' was not free: lease \d+ holds it"):
            await store.lock("l").acquire(timeout=0)
        assert node.machine.lease_count == 1
    assert node.keys() == []


@pytest.mark.gate
async def test_a_cancellation_at_any_moment_leaves_nothing_behind(node, store):
    rng = random.Random(1)
    async with store.lock("l"):
        for requests in [0, 1, 2, 3] * 10:  # the grant, the put and the read of the queue
            count = len(node.batches) + len(node.reads) + requests
            waiting = asyncio.create_task(store.lock("l").acquire())
            await until_async(lambda count=count: len(node.batches) + len(node.reads) >= count)
            for _ in range(rng.randrange(60)):
                await asyncio.sleep(0)
            waiting.cancel()
            with pytest.raises(asyncio.CancelledError):
                await waiting
        await until_async(lambda: len(node.keys()) == 1)
    await until_async(lambda: node.keys() == [])
    # A lease whose grant was cancelled on its way has no key, and ends by itself.
    await node.advance(60_000)
    assert node.machine.lease_count == 0


async def test_acquiring_a_lock_without_a_leader_is_an_error(cluster, store):
    cluster.move_leader(None)
    with pytest.raises(NoLeaderError):
        await store.lock("l").acquire(timeout=0.2)


@pytest.mark.parametrize(
    ("name", "options"),
    [("", {}), (7, {}), ("x" * 464, {}), ("l", {"ttl": 0.5}), ("l", {"ttl": "10"}), ("l", {"timeout": -1})],
)
async def test_bad_arguments_are_refused(
    store: raftstate.AsyncClient, name: str, options: dict[str, float]
) -> None:
    with pytest.raises(InvalidArgumentError):
        store.lock(name, **options)


async def test_the_longest_name_gives_the_longest_key(store: raftstate.AsyncClient) -> None:
    async with store.lock("x" * 463) as lock:
        assert len(lock.key) == 480


async def test_a_place_in_line_is_lost_with_its_key(node, store):
    first, second = store.lock("l"), store.lock("l")
    await first.acquire()
    waiting = await in_line(node, second, 1)
    await until_async(lambda: len(node.watched_keys()) == 2)
    await store.delete("l/", prefix=True)
    with pytest.raises(LockLostError, match="its key was deleted"):
        await waiting
    with pytest.raises(LockLostError):
        await first.release()
    await until_async(lambda: node.machine.lease_count == 0)


@pytest.mark.gate
async def test_a_place_in_line_is_lost_with_its_lease(node, store, monkeypatch):
    clock = Clock()
    monkeypatch.setattr(store, "lease", lambda _ttl, **options: AsyncLease(store, 1_000, 0, clock, **options))
    async with node.connect() as other, other.lock("l"):
        waiting = await in_line(node, store.lock("l", ttl=1), 1)
        status = (await store.leases())[-1]
        mine = next(each for each in await store.leases() if each.ttl_s == 1)
        assert status.key_count == 1
        await other.lease(id=mine.id).revoke()
        clock.now_s += 0.34
        with pytest.raises(LockLostError, match="lock 'l' is lost"):
            await waiting


# ---- losing a lock


async def outcome(body: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
    """Run a coroutine that must end by itself, and return its task."""
    task = asyncio.create_task(body)
    await until_async(task.done)
    return task


async def test_the_body_is_cancelled_when_the_key_is_deleted(store: raftstate.AsyncClient) -> None:
    async def hold() -> None:
        async with store.lock("l") as lock:
            await store.delete(lock.key)
            await asyncio.Event().wait()

    task = await outcome(hold())
    with pytest.raises(LockLostError, match="lock 'l' is lost: its key was deleted") as caught:
        await task
    assert isinstance(caught.value.__cause__, asyncio.CancelledError)
    assert task.cancelling() == 0


async def test_the_body_is_cancelled_when_the_lease_is_known_to_have_ended(
    store: raftstate.AsyncClient,
) -> None:
    async def hold() -> None:
        async with store.lock("l") as lock:
            lock._held().lease._end("it has ended")
            await asyncio.Event().wait()

    with pytest.raises(LockLostError, match="it has ended"):
        await (await outcome(hold()))


async def test_a_cancellation_from_outside_is_not_reported_as_a_lost_lock(
    store: raftstate.AsyncClient,
) -> None:
    entered = asyncio.Event()

    async def hold() -> None:
        async with store.lock("l"):
            entered.set()
            await asyncio.Event().wait()

    task = asyncio.create_task(hold())
    await entered.wait()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert task.cancelled()


async def test_a_cancellation_from_outside_counts_more_than_a_lost_lock(store: raftstate.AsyncClient) -> None:
    entered = asyncio.Event()
    lock = store.lock("l")

    async def hold() -> None:
        async with lock:
            entered.set()
            await asyncio.Event().wait()

    task = asyncio.create_task(hold())
    await entered.wait()
    lock._held()._lost = "of this test"
    lock._on_lost()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


async def test_an_error_of_the_body_counts_more_than_a_lost_lock(store: raftstate.AsyncClient) -> None:
    with pytest.raises(ZeroDivisionError):  # noqa: PT012 - the end of the block raises
        async with store.lock("l") as lock:
            lock._held()._lost = "of this test"  # the lock is lost, but the body is not cancelled yet
            raise ZeroDivisionError


async def test_a_loss_after_the_last_await_of_the_body_is_noticed_at_its_end(
    store: raftstate.AsyncClient,
) -> None:
    with pytest.raises(LockLostError):  # noqa: PT012 - the end of the block raises
        async with store.lock("l") as lock:
            lock._held()._stop_guard()  # as if the news of the deletion had not arrived yet
            await store.delete(lock.key)
            lease = lock._held().lease
            await store.lease(id=lease.id).revoke()


async def test_a_process_that_was_stopped_for_longer_than_the_ttl_finds_the_lock_lost_at_once(
    store: raftstate.AsyncClient,
) -> None:
    lock = store.lock("l")
    await lock.acquire()
    lock.check()
    lock._held().lease._now_s = lambda: boot_s() + 10
    # Known without a question to a node: no turn of the loop passes.
    with pytest.raises(LockLostError, match="may have ended"):
        lock.check()
    with pytest.raises(LockLostError):
        await lock.release()
    async with lock:
        lock.check()


@pytest.mark.gate
async def test_a_transaction_of_a_former_holder_does_not_run(node, store):
    lock = store.lock("l")
    await lock.acquire()
    stale = lock.held()
    put = raftstate.Put("k", b"1")
    assert (await store.txn().when(stale).then(put).commit()).succeeded
    async with node.connect() as other:
        await other.delete(lock.key)
        async with other.lock("l") as next_lock:
            assert next_lock.token > lock.token
            assert not (await store.txn().when(stale).then(put).commit()).succeeded


async def test_closing_the_client_ends_waiting_and_held_locks(node):
    store = node.connect()
    holder = store.lock("l")
    await holder.acquire()
    waiting = await in_line(node, store.lock("l"), 1)
    await until_async(lambda: len(node.watched_keys()) == 2)
    await store.close()
    with pytest.raises((ClosedError, LockLostError)):
        await waiting
    with pytest.raises(LockLostError):
        holder.check()


# ---- faults while waiting


@pytest.mark.gate
async def test_waiting_continues_when_the_watch_breaks(node, store):
    first, second = store.lock("l"), store.lock("l")
    await first.acquire()
    waiting = await in_line(node, second, 1)
    await until_async(lambda: len(node.watched_keys()) == 2)
    node.watch_streams[-1].close()
    await first.release()
    await waiting
    await second.release()


@pytest.mark.gate
async def test_waiting_continues_when_the_awaited_deletion_was_compacted(node, store):
    first, second = store.lock("l"), store.lock("l")
    await first.acquire()
    waiting = await in_line(node, second, 1)
    await until_async(lambda: len(node.watched_keys()) == 2)
    node.watch_error = ClosedError
    node.watch_streams[-1].close()
    async with node.connect() as other:
        await other.lease(id=first._held().lease.id).revoke()
        revision = (await other.put("x", b"")).revision
        await other.compact(revision)
    node.watch_error = None
    await waiting
    await second.release()


async def test_without_a_watch_a_waiting_client_asks_again_and_again(node, store, monkeypatch):

    monkeypatch.setattr(deletions, "POLL_S", 0.01)
    first, second = store.lock("l"), store.lock("l")
    await first.acquire()
    node.watch_error = raftstate.ResourceExhaustedError
    waiting = await in_line(node, second, 1)
    await first.release()
    await waiting
    await second.release()


@pytest.mark.gate
async def test_the_locks_of_a_client_share_a_few_watches_and_still_notice_deletions(node, store, monkeypatch):
    monkeypatch.setattr(connections, "HOLDERS_WATCHED_MAX", 2)
    monkeypatch.setattr(connections, "WAITING_WATCHES_MAX", 2)
    monkeypatch.setattr(deletions, "POLL_S", 0.01)
    held = [store.lock(f"l{number}") for number in range(5)]
    for lock in held:
        await lock.acquire()
    waiting = [asyncio.create_task(store.lock(f"l{number}").acquire()) for number in range(5)]
    await until_async(lambda: len(node.keys()) == 10 and len(node.watched_keys()) == 4)
    for lock in held:
        await store.delete(lock.key)
    for task in waiting:
        await (await task).release()
    for lock in held:
        await until_async(lambda lock=lock: is_lost(lock))


# ---- threads


@pytest.mark.gate
async def test_threads_take_turns(node, sync_store):
    count = 0

    def work() -> None:
        nonlocal count
        for _ in range(5):
            with sync_store.lock("l", timeout=20) as lock:
                lock.check()
                seen = count
                assert sync_store.txn().when(lock.held()).then(raftstate.Put("k", b"")).commit().succeeded
                count = seen + 1

    await asyncio.gather(*(asyncio.to_thread(work) for _ in range(4)))
    assert count == 20
    await asyncio.to_thread(sync_store.close)
    assert node.keys() == [b"k"]


@pytest.mark.gate
async def test_a_thread_notices_a_lost_lock_by_check_and_at_the_end_of_the_block(
    sync_store: raftstate.Client,
) -> None:
    def work() -> None:
        with pytest.raises(LockLostError), sync_store.lock("l") as lock:
            lose(sync_store, lock)
        lock = sync_store.lock("l")
        lock.acquire()
        lose(sync_store, lock)
        with pytest.raises(LockLostError):
            lock.release()
        with pytest.raises(ZeroDivisionError), sync_store.lock("l") as lock:  # noqa: PT012 - the end of the block raises
            lose(sync_store, lock)
            raise ZeroDivisionError

    await asyncio.to_thread(work)
    await asyncio.to_thread(sync_store.close)


async def test_a_thread_waits_no_longer_than_its_timeout(node, sync_store):
    def work() -> None:
        with sync_store.lock("l"), pytest.raises(DeadlineError):
            sync_store.lock("l").acquire(timeout=0.1)

    await asyncio.to_thread(work)
    assert node.keys() == []
    await asyncio.to_thread(sync_store.close)
