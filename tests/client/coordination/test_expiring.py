"""Puts with a TTL: when their keys end, and how many leases they take."""

import asyncio
import random
import weakref

import pytest

import raftstate
from raftstate.client.api import expiring
from raftstate.pb.v1 import common_pb2
from tests.client.coordination.rig import NO_LEADER, Clock
from tests.client.fake_cluster import refuse

DAY_S = 86_400


@pytest.fixture
def offsets_s(node, monkeypatch):
    """The clients' time moves with the cluster's. Each has an offset here, if its clock is wrong."""
    offsets_s = {}
    monkeypatch.setattr(
        expiring.ExpiringPuts, "_now_s", lambda puts: node.clock_ms / 1_000 + offsets_s.get(puts, 0)
    )
    return offsets_s


async def left_s(store, key):
    pair = await store.get(key)
    return (await store.lease(id=pair.lease).time_to_live()).remaining_s


@pytest.mark.parametrize("ttl_s", [1, 9.9, 20, 39.9, 3_600, DAY_S - 3_000, DAY_S, DAY_S + 1, 30 * DAY_S])
async def test_a_key_ends_neither_early_nor_much_later_whatever_the_clocks(node, store, offsets_s, ttl_s):
    chance = random.Random(1)
    for offset_s in (0, 0.01 * ttl_s, -0.03 * ttl_s, 0.06 * ttl_s, -0.2 * ttl_s):
        async with node.connect() as client:
            offsets_s[client._expiring] = offset_s
            for _ in range(4):
                await node.advance(int(chance.random() * ttl_s * 20))
                await client.put("k", b"", ttl=ttl_s)
                assert ttl_s <= await left_s(client, "k") <= ttl_s + max(1, ttl_s / 10)


@pytest.mark.usefixtures("offsets_s")
async def test_keys_with_many_ttls_take_few_leases(node, store):
    await asyncio.gather(*(store.put(f"k{ttl}", b"", ttl=ttl) for ttl in range(1, DAY_S, 43)))
    assert node.machine.lease_count < 200
    await asyncio.gather(*(store.put(f"k{n}", b"", ttl=DAY_S * 1.01**n) for n in range(1, 1_160)))
    assert node.machine.lease_count < 700


@pytest.mark.usefixtures("offsets_s")
async def test_a_ttl_of_a_day_never_shares_a_lease_with_a_longer_one(node):
    for ttl_s in (DAY_S + 0.001, DAY_S):
        async with node.connect() as client:
            await client.put("k", b"", ttl=ttl_s)
            ttls_s = sorted(lease.ttl_s for lease in await client.leases())
    assert ttls_s[0] == DAY_S < ttls_s[1]


@pytest.mark.usefixtures("offsets_s")
@pytest.mark.parametrize("ttl_s", [20, DAY_S, 365 * DAY_S, 9e9])
async def test_clients_with_one_token_share_a_lease(node, ttl_s):
    for token in "aaabb":
        async with raftstate.connect_async(node.url, token=token) as client:
            await client.put("k", b"", ttl=ttl_s)
    assert node.machine.lease_count == 2


@pytest.mark.usefixtures("offsets_s")
async def test_a_burst_is_spread_over_leases_of_growing_size(store, monkeypatch):
    monkeypatch.setattr(expiring, "PUTS_PER_LEASE", 10)
    await asyncio.gather(*(store.put(f"k{number}", b"", ttl=60) for number in range(60)))
    assert sorted(lease.key_count for lease in await store.leases()) == [10, 20, 30]


@pytest.mark.usefixtures("offsets_s")
async def test_a_full_or_revoked_lease_is_replaced(store, monkeypatch):
    monkeypatch.setattr("raftstate.server.machine.leases.LEASE_KEYS_MAX", 2)
    await asyncio.gather(*(store.put(key, b"", ttl=60) for key in "abcde"))
    leases = await store.leases()
    assert sorted(lease.key_count for lease in leases) == [1, 2, 2]
    for lease in leases:
        await store.lease(id=lease.id).revoke()
    await store.put("a", b"", ttl=60)
    assert await left_s(store, "a") >= 60


@pytest.mark.usefixtures("offsets_s")
async def test_a_put_that_gives_up_does_not_fail_one_that_waits_for_the_same_lease(node, store):
    node.faults.extend([NO_LEADER] * 10_000)
    hasty = asyncio.create_task(store.put("a", b"", ttl=60, timeout=0.05))
    patient = asyncio.create_task(store.put("b", b"", ttl=60, timeout=60))
    with pytest.raises((raftstate.NoLeaderError, raftstate.DeadlineError), match="not sent"):
        await hasty
    node.faults.clear()
    await patient
    assert [pair.key for pair in await store.range()] == [b"b"]


@pytest.mark.parametrize(
    "options", [{"ttl": 0}, {"ttl": 9e9 + 1}, {"ttl": 5, "lease": 7}, {"ttl": 5, "owner": "ann"}]
)
async def test_bad_arguments_take_no_lease(node, store, options):
    with pytest.raises(raftstate.InvalidArgumentError):
        await store.put("k", b"", **options)
    assert node.machine.lease_count == 0


@pytest.mark.usefixtures("offsets_s")
async def test_a_burst_that_outlasts_the_ttl_sends_each_put_once(node, store, monkeypatch):
    monkeypatch.setattr("raftstate.client.connection.connections.EXPIRING_PUTS_MAX", 4)
    put, queue, sent = store._put, asyncio.Lock(), []

    async def slow_put(operation, timeout):
        async with queue:
            await node.advance(100)
            sent.append(operation)
            return await put(operation, timeout)

    monkeypatch.setattr(store, "_put", slow_put)
    await asyncio.gather(*(store.put(f"k{number}", b"", ttl=1, timeout=60) for number in range(40)))
    assert len(sent) == 40
    assert await left_s(store, "k39") >= 0.6


async def test_all_puts_of_a_burst_time_out_together(node, monkeypatch):
    monkeypatch.setattr("raftstate.client.connection.connections.EXPIRING_PUTS_MAX", 1)
    node.faults.extend([NO_LEADER] * 10_000)
    async with raftstate.connect_async(node.url, timeout=0.05) as store:
        patient = asyncio.create_task(store.put("a", b"", ttl=60, timeout=600))
        errors = await asyncio.gather(
            *(store.put("b", b"", ttl=60) for _ in range(9)), return_exceptions=True
        )
        assert all("not sent" in error.message for error in errors)
        patient.cancel()


async def test_a_refused_grant_keeps_no_value(node, store):
    class Upload(bytearray):
        pass

    upload = Upload(9)
    reference = weakref.ref(upload)
    node.faults.extend([refuse(common_pb2.ERROR_CODE_PERMISSION_DENIED)] * 10)
    with pytest.raises(raftstate.PermissionDeniedError):
        await store.put("k", upload, ttl=60)
    del upload
    assert reference() is None


async def test_the_wait_for_a_lease_counts_against_the_timeout(store, monkeypatch):
    clock, timeouts = Clock(), []
    monkeypatch.setattr(expiring, "boot_s", clock)

    async def send(lease_id, timeout):
        timeouts.append(timeout)

    putting = asyncio.create_task(store._expiring.put(store, send, 3_600, None))
    await asyncio.sleep(0)
    clock.now_s += store.timeout_s - 1
    await putting
    assert timeouts == [pytest.approx(1)]
