"""Which leases outlive an outage, and how their holders hear of a loss."""

import asyncio

import pytest

import raftstate
from raftstate.client.coordination.lease import AsyncLease
from raftstate.errors import LeaseNotFoundError, LockLostError, WaitTimeoutError
from raftstate.pb.v1 import common_pb2
from tests.client.coordination.rig import NO_LEADER, Clock, keeper_tasks
from tests.client.fake_cluster import refuse
from tests.support.waiting import until_async


async def overdue_lease(node, store, caplog, fault=NO_LEADER, **options):
    """Return a lease whose renewals have failed for its whole TTL. The cluster still has it."""
    clock = Clock()
    lease = await AsyncLease(store, 1_000, 0, clock, **options).grant()
    node.faults.extend([fault] * 10_000)
    clock.now_s += 0.99
    lease.keep_alive()
    await asyncio.sleep(0)
    clock.now_s += 5
    await until_async(lambda: caplog.messages)
    return lease


async def test_a_plain_lease_is_renewed_after_an_outage(node, store, caplog):
    lease = await overdue_lease(node, store, caplog)
    assert repr(lease) == f"<AsyncLease {lease.id} ttl=1s may have ended>"
    node.faults.clear()
    await until_async(lambda: "kept alive" in repr(lease))
    lease.check()
    await lease.close()
    assert caplog.messages == [f"a lease was not renewed in time; retrying lease={lease.id} ttl_s=1.0"]


@pytest.mark.parametrize("told_by", ["check", "check in a thread", "wait", "close"])
async def test_a_lease_is_never_renewed_after_its_program_was_told(node, store, caplog, told_by):
    lease = await overdue_lease(node, store, caplog)

    async def tell():
        if told_by == "check":
            lease.check()
        elif told_by == "wait":
            raise await lease.wait_ended(0)
        else:
            await (lease.close() if told_by == "close" else asyncio.to_thread(lease.check))

    with pytest.raises(LeaseNotFoundError, match="may have ended"):
        await tell()
    await until_async(lambda: not keeper_tasks())
    node.faults.clear()
    with pytest.raises(LeaseNotFoundError, match="may have ended"):
        await lease.renew()
    assert sum("a lease is lost" in line for line in caplog.messages) == 1


async def test_a_wait_that_timed_out_or_was_cancelled_tells_nothing(node, store):
    clock = Clock()
    lease = await AsyncLease(store, 1_000, 0, clock).grant()
    lease.keep_alive()
    with pytest.raises(WaitTimeoutError):
        await lease.wait_ended(0)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(lease.wait_ended(), 0.01)
    clock.now_s += 5
    await until_async(lambda: "kept alive" in repr(lease))


@pytest.mark.parametrize(
    "options", [{"give_up": True}, {"fault": refuse(common_pb2.ERROR_CODE_PERMISSION_DENIED)}]
)
async def test_renewals_stop_on_request_and_after_a_lasting_refusal(node, store, caplog, options):
    lease = await overdue_lease(node, store, caplog, **options)
    await until_async(lambda: not keeper_tasks())
    assert repr(lease).endswith("ttl=1s ended>")
    assert "a lease is lost" in caplog.messages[-1]


async def test_a_lease_that_ended_during_an_outage_is_logged(node, store, caplog):
    lease = await overdue_lease(node, store, caplog)
    await node.advance(1_000)
    node.faults.clear()
    await until_async(lambda: not keeper_tasks())
    assert f"a lease is lost reason=there is no lease {lease.id}" in caplog.messages[-1]


async def test_a_lost_lock_wakes_a_waiter_and_is_logged(node, store, caplog):
    lock = await store.lock("a", ttl=600).acquire()
    assert repr(lock) == f"<AsyncLock 'a' held token={lock.token}>"
    with pytest.raises(WaitTimeoutError):
        await lock.wait_lost(0)
    waiting = asyncio.create_task(lock.wait_lost())
    await store.delete(lock.key)
    assert isinstance(await waiting, LockLostError)
    assert repr(lock) == "<AsyncLock 'a' lost>"
    with pytest.raises(LockLostError):
        await lock.release()
    assert caplog.messages == ["lock 'a' is lost: its key was deleted"]


async def test_a_release_wakes_a_waiter_and_logs_nothing(node, store, caplog):
    async with store.lock("a", ttl=600) as lock, store.lease(600):
        waiting = asyncio.create_task(lock.wait_lost())
        await asyncio.sleep(0)
    assert await waiting is None
    assert repr(lock) == "<AsyncLock 'a' not held>"
    assert caplog.messages == []


@pytest.mark.parametrize(
    ("url", "options", "shown"),
    [
        ("127.0.0.1:1,127.0.0.1:2", {"token": "secret"}, "127.0.0.1:1,127.0.0.1:2"),
        ("postgresql://ann:secret@127.0.0.1:1/db?sslpassword=secret", {}, "postgresql://ann@127.0.0.1:1/db"),
    ],
)
def test_a_repr_shows_no_secret(url, options, shown):
    store = raftstate.connect(url, **options)
    assert repr(store) == f"<Client {shown}>"
    assert repr(store.lease(5)) == "<Lease ttl=5s not granted>"
    assert repr(store.lock("a")) == "<Lock 'a' not held>"
    assert repr(store.register("k", b"secret")) == "<Registration b'k' ttl=10s not registered>"
    with pytest.raises(raftstate.FailedPreconditionError, match="call its grant"):
        store.lease(5).check()


@pytest.mark.parametrize("give_up", [False, True])
async def test_a_lease_whose_grant_has_waited_out_an_outage_is_not_lost_on_arrival(store, give_up):
    clock = Clock()
    granting = asyncio.create_task(AsyncLease(store, 2_000, 0, clock, give_up=give_up).grant(timeout=60))
    await asyncio.sleep(0)
    clock.now_s += 3
    (await granting).check()


@pytest.mark.parametrize("waits_first", [True, False])
async def test_a_failed_revoke_ends_the_wait_for_a_loss(node, store, waits_first):
    lease = await store.lease(600).__aenter__()
    waiting = asyncio.create_task(lease.wait_ended()) if waits_first else lease.wait_ended()
    await asyncio.sleep(0)
    node.faults.append(refuse(common_pb2.ERROR_CODE_PERMISSION_DENIED))
    with pytest.raises(raftstate.PermissionDeniedError):
        await lease.close()
    assert "a revoke was sent" in (await waiting).message
    await lease.close()
    assert not await store.leases()


async def test_closing_an_ended_lease_spares_a_new_one_with_its_id(store):
    ended = await store.lease(600, id=7).grant()
    await store.lease(id=7).revoke()
    with pytest.raises(LeaseNotFoundError):
        await ended.revoke()
    await store.lease(600, id=7).grant()
    with pytest.raises(LeaseNotFoundError):
        await ended.close()
    assert [lease.id for lease in await store.leases()] == [7]


async def test_a_check_is_final_although_a_renewal_arrives_in_the_middle_of_it(store):
    late_s = []
    lease = await AsyncLease(store, 600_000, 0, lambda: late_s.pop() if late_s else 0.0).__aenter__()
    late_s.append(601)  # overdue at the first look only, as if the loop's thread had just renewed it
    for _ in range(2):
        with pytest.raises(LeaseNotFoundError, match="may have ended"):
            lease.check()
    await until_async(lambda: not keeper_tasks())


async def test_a_lock_stays_lost_after_its_waiter_was_told(store):
    lock = await store.lock("a", ttl=600).acquire()
    lease = lock._turn.lease
    now_s = lease._now_s
    lease._now_s = lambda: now_s() + 601
    assert isinstance(await lock.wait_lost(0), LockLostError)
    lease._now_s = now_s  # as if the answer to a renewal had waited for a blocked loop
    with pytest.raises(LockLostError):
        lock.check()
    await until_async(lambda: not keeper_tasks())
