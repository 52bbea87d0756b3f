"""Leases on a real node: grant, renewal, end, and what their holders learn."""

from __future__ import annotations

import asyncio

import grpc
import pytest

import raftstate
from raftstate.client.coordination.lease import AsyncLease, boot_s
from raftstate.errors import (
    ClosedError,
    FailedPreconditionError,
    InvalidArgumentError,
    LeaseNotFoundError,
    NoLeaderError,
    RaftstateError,
)
from tests.client.coordination.rig import NO_LEADER, Clock, keeper_tasks
from tests.client.fake_cluster import FakeCluster, apply_and_break, hold


async def test_the_end_of_a_lease_deletes_the_keys_that_are_attached_to_it(node, store):
    async with store.lease(10) as lease:
        assert lease.ttl_s == 10
        await store.put("a", b"1", lease=lease)
        await store.put("b", b"2", lease=lease.id)
        await store.txn().then(raftstate.Put("c", b"3", lease=lease)).commit()
        await store.put("b", b"stays")
        assert [pair.lease for pair in await store.range()] == [lease.id, 0, lease.id]
        held = await store.txn().when(raftstate.where("a").lease == lease).commit()
        assert held.succeeded
    assert [pair.key for pair in await store.range()] == [b"b"]
    assert node.machine.lease_count == 0


async def test_the_remaining_time_of_one_lease_and_of_all_leases_can_be_read(node, store):
    lease = await store.lease(10).grant()
    other = await store.lease(2.5, id=42).grant()
    await store.put("b", b"", lease=lease)
    await store.put("a", b"", lease=lease)
    await node.advance(2_000)
    assert await lease.time_to_live() == raftstate.LeaseStatus(lease.id, 10, 8, 2)
    assert (await lease.time_to_live(keys=True)).keys == (b"a", b"b")
    assert await store.leases() == [
        raftstate.LeaseStatus(42, 2.5, 0.5, 0),
        raftstate.LeaseStatus(lease.id, 10, 8, 2),
    ]
    await lease.renew()
    assert (await lease.time_to_live()).remaining_s == 10
    assert await lease.revoke() == 2
    assert await store.leases() == [raftstate.LeaseStatus(other.id, 2.5, 0.5, 0)]


@pytest.mark.parametrize("ttl_s", [30 * 86_400, 9e9])
async def test_a_lease_that_outlasts_the_longest_timeout_is_renewed(node, store, ttl_s):
    clock = Clock()
    lease = await AsyncLease(store, int(ttl_s * 1_000), 0, clock).grant()
    clock.now_s += ttl_s / 2
    lease.keep_alive()
    async with asyncio.timeout(10):
        while lease._renewed_s != clock.now_s:  # noqa: ASYNC110 - a renewal sets no event
            await asyncio.sleep(0.01)
    await lease.close()


async def test_leases_are_listed_over_several_pages(node, store, monkeypatch):
    monkeypatch.setattr("raftstate.server.rpc.lease.LEASES_PAGE_MAX", 2)
    for number in range(5, 0, -1):
        await store.lease(10, id=number).grant()
    assert [status.id for status in await store.leases()] == [1, 2, 3, 4, 5]
    assert len(node.reads) == 3


async def test_an_existing_lease_can_be_used_by_its_id(node, store):
    granted = await store.lease(10).grant()
    found = store.lease(id=granted.id)
    assert found.ttl_s is None
    found.check()
    async with found:
        assert found.ttl_s == 10
        await store.put("k", b"", lease=found)
    assert node.machine.lease_count == 0
    with pytest.raises(LeaseNotFoundError):
        async with store.lease(id=granted.id):
            raise AssertionError("the revoked lease was entered")


async def test_a_grant_whose_answer_is_lost_grants_one_lease(node, store):
    node.faults.extend([apply_and_break, apply_and_break])
    lease = await store.lease(10).grant()
    assert [status.id for status in await store.leases()] == [lease.id]


async def test_a_lease_can_be_granted_only_once(store: raftstate.AsyncClient) -> None:
    lease = store.lease(10)
    for early in (lambda: lease.id, lease.check, lease.keep_alive):
        with pytest.raises(FailedPreconditionError, match="is not granted yet"):
            early()
    await lease.close()
    assert await lease.grant() is lease
    lease.check()
    with pytest.raises(FailedPreconditionError, match="make a new one"):
        await lease.grant()
    with pytest.raises(FailedPreconditionError):
        await store.lease(10, id=lease.id).grant()
    with pytest.raises(FailedPreconditionError, match="not granted yet"):
        await store.put("k", b"", lease=store.lease(10))


# ---- kept alive


async def test_a_lease_that_is_entered_is_renewed_when_a_third_of_it_has_passed(node, store):
    clock = Clock()
    async with AsyncLease(store, 1_000, 0, clock) as lease:
        for _ in range(2):
            arrived, release = asyncio.Event(), asyncio.Event()
            release.set()
            node.faults.append(hold(arrived, release))
            clock.now_s += 0.34
            await arrived.wait()
        lease.check()
        assert {command.lease_renew.id for command in node.commands("lease_renew")} == {lease.id}


@pytest.mark.gate
async def test_renewals_continue_after_refusals_and_lost_answers(node, store):
    clock = Clock()
    async with AsyncLease(store, 1_000, 0, clock) as lease:
        arrived, release = asyncio.Event(), asyncio.Event()
        release.set()
        node.faults.extend([NO_LEADER, apply_and_break, NO_LEADER, hold(arrived, release)])
        clock.now_s += 0.34
        await arrived.wait()
        lease.check()


@pytest.mark.gate
async def test_a_renewal_is_sent_before_the_waiting_writes(node, store):
    lease = await store.lease(10).grant()
    releases = [asyncio.Event(), asyncio.Event()]
    arrivals = [asyncio.Event(), asyncio.Event()]
    node.faults.extend(map(hold, arrivals, releases))
    writes = asyncio.create_task(store.put_many((f"k{number}", b"") for number in range(6_000)))
    await arrivals[0].wait()
    renewal = asyncio.create_task(lease.renew())
    await asyncio.sleep(0)
    for release in releases:
        release.set()
    await asyncio.gather(renewal, writes)
    kinds = [[command.WhichOneof("op") for command in batch.commands] for batch in node.batches]
    [place] = [number for number, batch in enumerate(kinds) if "lease_renew" in batch]
    assert kinds[place][0] == "lease_renew"
    assert place < len(kinds) - 1


async def test_a_renewal_may_take_as_long_as_the_lease_still_lives(node, store, monkeypatch):
    clock = Clock()
    lease = AsyncLease(store, 9_000, 0, clock)
    await lease.grant()
    given: list[float | None] = []
    execute = store._execute

    async def noted(operation: object, timeout: float | None, **options: bool) -> object:
        given.append(timeout)
        clock.now_s += 1
        return await execute(operation, timeout, **options)  # type: ignore[arg-type]

    monkeypatch.setattr(store, "_execute", noted)
    clock.now_s += 3
    lease.keep_alive()
    arrived, release = asyncio.Event(), asyncio.Event()
    release.set()
    node.faults.append(hold(arrived, release))
    await arrived.wait()
    await lease.revoke()
    assert given[0] == pytest.approx(6, abs=0.1)


async def test_a_lease_that_was_not_renewed_in_time_may_have_ended(store: raftstate.AsyncClient) -> None:
    clock = Clock()
    lease = AsyncLease(store, 10_000, 0, clock)
    await lease.grant()
    clock.now_s += 9.9
    lease.check()
    clock.now_s += 0.09
    with pytest.raises(
        LeaseNotFoundError, match="may have ended: it was not renewed for its time to live of 10 s"
    ):
        lease.check()
    await lease.renew()
    lease.check()
    await lease.revoke()


async def test_a_lease_lives_from_the_time_when_its_renewal_was_sent_and_not_answered(node, store):
    clock = Clock()
    lease = AsyncLease(store, 10_000, 0, clock)
    await lease.grant()
    arrived, release = asyncio.Event(), asyncio.Event()
    node.faults.append(hold(arrived, release))
    renewal = asyncio.create_task(lease.renew())
    await arrived.wait()
    clock.now_s += 9
    release.set()
    await renewal
    clock.now_s += 0.98
    lease.check()
    clock.now_s += 0.1
    with pytest.raises(LeaseNotFoundError):
        lease.check()


@pytest.mark.gate
async def test_renewals_stop_when_the_lease_may_have_ended_and_not_before(node, store):
    clock = Clock()
    lease = AsyncLease(store, 1_000, 0, clock)
    await lease.grant()
    clock.now_s += 0.9
    lease.keep_alive()
    arrived, release = asyncio.Event(), asyncio.Event()
    node.faults.extend([NO_LEADER] * 10 + [hold(arrived, release, NO_LEADER)] + [NO_LEADER] * 10_000)
    await arrived.wait()
    lease.check()
    clock.now_s += 0.1
    release.set()
    error = await lease.wait_ended()
    assert "may have ended" in error.message
    with pytest.raises(LeaseNotFoundError, match="may have ended"):
        await lease.renew()
    with pytest.raises(LeaseNotFoundError, match="may have ended"):
        lease.keep_alive()
    with pytest.raises(LeaseNotFoundError, match="may have ended"):
        await lease.close()


async def test_a_lease_that_has_ended_at_the_cluster_is_reported(node, store):
    clock = Clock()
    lease = AsyncLease(store, 1_000, 0, clock)
    await lease.__aenter__()
    await store.put("k", b"", lease=lease)
    await node.advance(1_000)
    lease.check()
    clock.now_s += 0.34
    error = await lease.wait_ended()
    assert str(lease.id) in error.message
    assert await store.get("k") is None
    with pytest.raises(LeaseNotFoundError):
        lease.check()
    with pytest.raises(LeaseNotFoundError):
        await lease.__aexit__(None, None, None)


@pytest.mark.parametrize(
    "ask",
    [lambda lease: lease.renew(), lambda lease: lease.revoke(), lambda lease: lease.time_to_live()],
)
async def test_any_call_shows_that_a_lease_has_ended(node, store, ask):
    lease = await store.lease(10).grant()
    lease.keep_alive()
    await node.advance(10_000)
    lease.check()
    with pytest.raises(LeaseNotFoundError):
        await ask(lease)
    with pytest.raises(LeaseNotFoundError):
        lease.check()
    with pytest.raises(LeaseNotFoundError):
        await store.put("k", b"", lease=lease)
    with pytest.raises(LeaseNotFoundError):
        await lease.close()
    await asyncio.sleep(0)
    assert not keeper_tasks()


# ---- leaving the block of a lease


async def test_an_error_of_the_body_is_raised_and_not_that_of_its_lease(node, store):
    async def fail_over_a_lease_that_ended() -> None:
        async with store.lease(10):
            await node.advance(10_000)
            raise KeyError

    with pytest.raises(KeyError):
        await fail_over_a_lease_that_ended()


async def test_a_lease_that_its_body_has_revoked_is_left_without_an_error(node, store):
    async with store.lease(10) as lease:
        await lease.revoke()
        with pytest.raises(LeaseNotFoundError, match="was revoked"):
            lease.check()
    assert len(node.commands("lease_revoke")) == 1


async def test_a_lease_whose_revoke_was_cancelled_is_not_valid_until_it_is_renewed(node, store):
    lease = await store.lease(10).grant()
    arrived, release = asyncio.Event(), asyncio.Event()
    node.faults.append(hold(arrived, release, NO_LEADER))
    revoking = asyncio.create_task(lease.revoke())
    await arrived.wait()
    with pytest.raises(LeaseNotFoundError, match="may have ended: a revoke was sent"):
        lease.check()
    revoking.cancel()
    with pytest.raises(asyncio.CancelledError):
        await revoking
    with pytest.raises(LeaseNotFoundError, match="may have ended: a revoke was sent"):
        lease.check()
    release.set()
    await lease.renew()
    lease.check()
    await lease.close()
    assert node.machine.lease_count == 0


async def test_a_renewal_from_before_a_revoke_does_not_make_the_lease_valid_again(node, store):
    lease = await store.lease(10).grant()
    arrived, release = asyncio.Event(), asyncio.Event()
    node.faults.append(hold(arrived, release))
    renewal = asyncio.create_task(lease.renew())
    await arrived.wait()
    node.faults.append(NO_LEADER)
    revoking = asyncio.create_task(lease.revoke())
    await asyncio.sleep(0)
    revoking.cancel()
    release.set()
    await renewal
    with pytest.raises(LeaseNotFoundError, match="may have ended"):
        lease.check()


async def test_a_cancelled_body_still_revokes_its_lease(node, store):
    entered = asyncio.Event()

    async def work() -> None:
        async with store.lease(10):
            entered.set()
            await asyncio.Event().wait()

    task = asyncio.create_task(work())
    await entered.wait()
    assert node.machine.lease_count == 1
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert node.machine.lease_count == 0
    assert not keeper_tasks()


@pytest.mark.gate
async def test_a_cancelled_grant_leaves_no_task_that_renews_the_lease(node, store):
    arrived, release = asyncio.Event(), asyncio.Event()
    node.faults.append(hold(arrived, release))
    lease = store.lease(10)
    entering = asyncio.create_task(lease.__aenter__())
    await arrived.wait()
    entering.cancel()
    with pytest.raises(asyncio.CancelledError):
        await entering
    release.set()
    assert not keeper_tasks()
    await store.put("k", b"")
    await node.advance(10_000)
    assert node.machine.lease_count == 0


async def test_closing_the_client_ends_renewals_and_gives_the_reason(node):
    store = node.connect()
    lease = await store.lease(10).grant()
    lease.keep_alive()
    lease.keep_alive()
    assert len(keeper_tasks()) == 1
    await store.close()
    assert not keeper_tasks()
    assert "the client was closed" in (await lease.wait_ended()).message
    with pytest.raises(LeaseNotFoundError):
        lease.check()
    with pytest.raises(ClosedError):
        await store.lease(10).grant()
    assert node.machine.lease_count == 1


@pytest.mark.gate
async def test_a_failed_revoke_is_reported_unless_the_body_failed(
    cluster: FakeCluster,
) -> None:
    async with raftstate.connect_async(cluster.url, timeout=0.5) as store:

        async def lose_the_leader(error: Exception | None) -> None:
            async with store.lease(10):
                cluster.faults.extend([NO_LEADER] * 1_000)
                if error is not None:
                    raise error

        with pytest.raises(NoLeaderError):
            await lose_the_leader(None)
        cluster.faults.clear()
        with pytest.raises(KeyError):
            await lose_the_leader(KeyError())


# ---- arguments, errors, threads


@pytest.mark.parametrize(
    ("arguments", "field", "says"),
    [
        ({}, "ttl", "give a ttl in seconds for a new lease, or the id of an existing one; got neither"),
        ({"ttl": 0.9}, "ttl", "ttl must be a number of seconds from 1 to 9000000000 (285 years), got 0.9"),
        ({"ttl": 9e9 + 1}, "ttl", "got 9000000001"),
        ({"ttl": float("nan")}, "ttl", "got nan"),
        ({"ttl": "10"}, "ttl", "got '10'"),
        ({"ttl": True}, "ttl", "got True"),
        ({"ttl": 10, "id": 0}, "id", "id must be a whole number from 1"),
        ({"id": -1}, "id", "id must be a whole number from 1"),
    ],
)
def test_a_lease_with_bad_arguments_is_refused_at_once(
    arguments: dict[str, float], field: str, says: str
) -> None:
    for store in (raftstate.connect_async("127.0.0.1:1"), raftstate.connect("127.0.0.1:1")):
        with pytest.raises(InvalidArgumentError) as caught:
            store.lease(**arguments)  # type: ignore[arg-type]
        assert says in caught.value.message
        assert caught.value.field == field


async def test_a_read_that_a_node_refuses_without_details_is_still_an_error(
    cluster: FakeCluster, store: raftstate.AsyncClient
) -> None:
    lease = await store.lease(10).grant()
    cluster.read_faults.append((grpc.StatusCode.NOT_FOUND, None))
    with pytest.raises(RaftstateError):
        await lease.time_to_live()
    with pytest.raises(InvalidArgumentError, match="keys must be True or False"):
        await lease.time_to_live(keys="all")  # type: ignore[arg-type]
    lease.check()


def test_the_clock_of_leases_does_not_go_back() -> None:
    assert boot_s() <= boot_s()


async def test_a_sync_client_has_leases_too(node):
    def use() -> None:
        with raftstate.connect(node.url, timeout=60) as store:
            with store.lease(600) as lease:
                store.put("k", b"", lease=lease)
                assert lease.ttl_s == 600
                assert lease.time_to_live(keys=True).keys == (b"k",)
                assert [status.id for status in store.leases()] == [lease.id]
                lease.check()
            assert store.get("k") is None
            with pytest.raises(LeaseNotFoundError):
                lease.check()
            kept = store.lease(600)
            kept.grant().keep_alive()
            kept.renew()
            kept.close()
            assert store.lease(10).grant().revoke() == 0

    await asyncio.to_thread(use)
    assert node.machine.lease_count == 0


@pytest.mark.gate
async def test_other_tasks_run_while_very_many_writes_are_submitted(
    store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    turns = 0

    async def count_turns() -> None:
        nonlocal turns
        while True:
            turns += 1
            await asyncio.sleep(0)

    pipeline = store._connected().pipeline
    submit = pipeline.submit
    submitted_at: list[int] = []

    def noted(*arguments: object, **options: object) -> object:
        submitted_at.append(turns)
        return submit(*arguments, **options)  # type: ignore[arg-type]

    monkeypatch.setattr(pipeline, "submit", noted)
    counting = asyncio.create_task(count_turns())
    await store.put_many((f"k/{number}", b"v") for number in range(10_000))
    counting.cancel()
    assert submitted_at[-1] - submitted_at[0] >= 4
