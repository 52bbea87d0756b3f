"""A slow cluster gets few requests from a client, and a lost node is left in time. The clock is virtual."""

import asyncio
import math
from collections import Counter
from contextlib import suppress

import pytest

from raftstate import RaftstateError
from raftstate.client.connection.choice import BUSY_CALLS
from raftstate.protocol.operations import RenewLease
from tests.client.connection.virtual import (
    ADDRESSES,
    N1,
    N2,
    N3,
    now_s,
    renew,
    run,
    same_jitter,  # noqa: F401 (a fixture)
)


async def connect(nodes, store):
    await store.put("k", b"")
    nodes.asked.clear()


@pytest.mark.parametrize("delay_s", [0.001, 0.4, 1.5])
@pytest.mark.usefixtures("busy")
def test_a_busy_start_asks_each_node_once_however_slow_they_are(delay_s):
    async def scenario(nodes, store):
        nodes.delay_s = {N1: 1.3 * delay_s, N2: delay_s, N3: delay_s}
        await store.put("k", b"")
        assert (nodes.asked, nodes.streams) == (Counter(ADDRESSES), [N1])

    run(scenario)


@pytest.mark.parametrize("delay_s", [0.3, 0.6, 1.5])
def test_a_leader_that_becomes_slow_causes_checks_only_at_first(delay_s):
    async def scenario(nodes, store):
        await connect(nodes, store)
        nodes.delay_s[N1] = delay_s
        await store.put("k", b"")
        assert nodes.asked[N1] == (delay_s > 1)
        assert 1 <= nodes.asked[N2] + nodes.asked[N3] <= 3
        nodes.asked.clear()
        for _ in range(20):
            await store.put("k", b"")
        assert (nodes.asked.total(), nodes.streams) == (0, [N1])

    run(scenario)


def test_rare_renewals_keep_their_stream_and_do_not_suspect_a_slow_leader():
    async def scenario(nodes, store):
        await connect(nodes, store)
        nodes.delay_s[N1] = 0.8
        for _ in range(10):
            await renew(store)
            await asyncio.sleep(20)
        assert (nodes.asked.total(), nodes.streams) == (0, [N1])

    run(scenario)


@pytest.mark.parametrize("beside_a_renewal", [False, True])
@pytest.mark.parametrize("election_s", [0.6, 0.7, 0.8, 0.9])
@pytest.mark.parametrize("is_busy", [False, True])
def test_a_write_follows_an_election_at_once(beside_a_renewal, election_s, is_busy):
    async def scenario(nodes, store):
        await connect(nodes, store)
        for _ in range(is_busy * BUSY_CALLS):
            await store.put("k", b"")
        nodes.delay_s[N1], nodes.leader, began_s = math.inf, None, now_s()
        asyncio.get_running_loop().call_later(election_s, nodes.elect, N2)
        await asyncio.gather(*([renew(store)] if beside_a_renewal else []), store.put("k", b""))
        assert nodes.streams == [N1, N2] or (nodes.streams, is_busy) == ([N1, N3], False)
        assert now_s() - began_s < election_s + 0.05

    run(scenario)


@pytest.mark.parametrize(("write", "limit_s"), [(lambda store: store.put("k", b""), 4.5), (renew, 5.2)])
def test_a_client_that_is_cut_off_from_the_leader_writes_through_another_node(write, limit_s):
    async def scenario(nodes, store):
        await connect(nodes, store)
        nodes.delay_s[N1], began_s = math.inf, now_s()
        await write(store)
        assert nodes.streams in ([N1, N2], [N1, N3])
        assert now_s() - began_s < limit_s

    run(scenario)


@pytest.mark.parametrize(("timeout_s", "pause_s"), [(0.2, 0.5), (1, 0), (1, 0.1), (2, 0.1), (3, 1), (1, 20)])
def test_it_does_so_also_if_each_write_gives_up_before(timeout_s, pause_s):
    async def scenario(nodes, store):
        await connect(nodes, store)
        nodes.delay_s[N1], began_s = math.inf, now_s()
        while now_s() - began_s < 5:
            with suppress(RaftstateError):
                await store.put("k", b"", timeout=timeout_s)
            await asyncio.sleep(pause_s)
        await store.put("k", b"", timeout=timeout_s)

    run(scenario)


@pytest.mark.parametrize(
    "call",
    [
        lambda store: store.put("k", b"", timeout=1),
        lambda store: store.get("k", timeout=2),
        lambda store: store._execute(RenewLease(1, slack_s=0.3), 2, first=True),
    ],
)
def test_a_slow_answer_leaves_a_short_call_time_for_the_next_leader(call):
    async def scenario(nodes, store):
        await connect(nodes, store)
        nodes.delay_s[N1] = 0.7
        await store.put("k", b"")
        nodes.delay_s[N1], nodes.leader = math.inf, None
        asyncio.get_running_loop().call_later(0.6, nodes.elect, N2)
        await call(store)
        assert store._connected().tracker.choice.node == N2

    run(scenario)


def test_the_late_answer_of_a_former_leader_does_not_delay_the_next_failover():
    async def scenario(nodes, store):
        await connect(nodes, store)
        for old, new in ((N1, N2), (N2, N3)):
            nodes.delay_s[old], nodes.leader, began_s = 2, None, now_s()
            asyncio.get_running_loop().call_later(0.6, nodes.elect, new)
            await store.put("k", b"")
            assert now_s() - began_s < 0.65
            nodes.delay_s[old] = 0.001
            await asyncio.sleep(3)

    run(scenario)


def test_a_long_election_costs_a_call_every_few_seconds():
    async def scenario(nodes, store):
        nodes.leader = None
        asyncio.get_running_loop().call_later(10, nodes.elect, N3)
        await store.put("k", b"")
        assert now_s() < 10.25
        assert max(nodes.asked.values()) <= 6

    run(scenario)


def test_searches_become_rare_while_all_nodes_are_down():
    async def scenario(nodes, store):
        await connect(nodes, store)
        nodes.are_down, tracker = True, store._connected().tracker
        tracker.forget(N1)
        asyncio.get_running_loop().call_later(30, setattr, nodes, "are_down", False)
        assert await tracker.find(60, 60) in ADDRESSES
        assert nodes.asked[N1] < 80
        assert now_s() < 31

    run(scenario)


def test_an_idle_watcher_asks_only_when_the_members_change():
    async def scenario(nodes, store):
        async with store.watch("k"):
            await asyncio.sleep(100)
            assert nodes.asked.total() == 1
            nodes.members_checksum += 1
            await asyncio.sleep(100)
            assert (nodes.asked.total(), len(nodes.streams)) == (2, 1)

    run(scenario)


def test_an_idle_watcher_makes_a_call_before_grpc_would_close_its_connection():
    async def scenario(nodes, store):
        async with store.watch("k"):
            for _ in range(3):
                nodes.asked.clear()
                await asyncio.sleep(25 * 60)
                assert 1 <= nodes.asked[N1] <= 3

    run(scenario)


@pytest.mark.parametrize("after_s", [10, 10.7, 11.1, 12])
@pytest.mark.parametrize(("fault", "limit_s", "calls"), [("silent", 5.6, 1), ("cut off", 6.6, 0)])
def test_a_watcher_leaves_a_bad_node_in_time(fault, limit_s, calls, after_s):
    async def scenario(nodes, store):
        async with store.watch("k"):
            await asyncio.sleep(after_s)
            [first] = nodes.streams
            if fault == "silent":
                nodes.delay_s[first] = math.inf
            nodes.cut_off.add(first)
            await asyncio.sleep(limit_s)
            assert (len(set(nodes.streams)), nodes.asked.total()) == (2, 2 + calls)

    run(scenario)


@pytest.mark.parametrize("is_stuck", [False, True])
def test_a_watcher_leaves_a_node_that_is_behind_only_if_it_applies_nothing(is_stuck):
    async def scenario(nodes, store):
        store.read_from(N2)
        async with store.watch("k"):
            for _ in range(15):
                nodes.applied_index[N1] += 10
                nodes.applied_index[N3] += 10
                nodes.applied_index[N2] += not is_stuck
                await store.get("k")
                await asyncio.sleep(1)
            assert nodes.streams == ([N2, N3] if is_stuck else [N2])

    run(scenario)


def test_a_watcher_connects_less_and_less_often_during_an_outage():
    async def scenario(nodes, store):
        async with store.watch("k"):
            nodes.refuses_streams = True
            await asyncio.sleep(20)
            nodes.streams.clear()
            await asyncio.sleep(20)
            assert 9 <= len(nodes.streams) <= 20
            nodes.refuses_streams, began_s = False, now_s()
            async with store.watch("other"):
                assert now_s() - began_s < 0.25

    run(scenario)
