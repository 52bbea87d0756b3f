"""When a client compares clocks, whom it believes, and what that costs."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

import raftstate
from raftstate.client.connection import methods
from raftstate.client.connection.connections import to_nodes
from raftstate.client.connection.errors import RpcFailure, StatusCode
from raftstate.protocol import clocks
from raftstate.supervisor import LocalCluster
from tests.support.clocks import YEAR_S
from tests.support.waiting import until_async

pytestmark = [pytest.mark.processes, pytest.mark.gate]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("cluster"), nodes=3, port=0) as cluster:
        cluster.wait_for_leader()
        yield cluster


class Nodes:
    """Makes transports that change the time in each node's status, and count the requests for it."""

    def __init__(self):
        self.ahead_s, self.silent, self.asked = Counter(), set(), 0
        self.late, self.may_answer = set(), asyncio.Event()

    def __call__(self):
        transport = to_nodes()
        unary = transport.unary

        async def changed(address, method, *arguments):
            if method is not methods.STATUS:
                return await unary(address, method, *arguments)
            self.asked += 1
            if address in self.silent:
                raise RpcFailure(address, StatusCode.UNAVAILABLE, "is down", None)
            if address in self.late:
                await self.may_answer.wait()
            reply = await unary(address, method, *arguments)
            reply.wall_clock_ms += 1_000 * self.ahead_s[address]
            return reply

        transport.unary = changed
        return transport


@pytest.fixture
def nodes():
    return Nodes()


def client_of(nodes, *endpoints):
    return raftstate.AsyncClient(endpoints, timeout=60, transport=nodes)


async def is_refused(store):
    try:
        await store.conversation("c").append("hello")
    except raftstate.ClockOffsetError:
        return True
    return False


@pytest.mark.parametrize(
    ("ahead", "refuses"),
    [((0, 0, 0), False), ((1, 0, 0), False), ((0, 1, -1), False), ((0, 1, 1), True), ((-1, -1, -1), True)],
)
async def test_most_nodes_decide_even_if_the_url_names_one(cluster, nodes, monkeypatch, ahead, refuses):
    nodes.ahead_s.update({each: YEAR_S * sign for each, sign in zip(cluster.endpoints, ahead, strict=True)})
    monkeypatch.setattr("raftstate.client.connection.clock_check._OTHERS_S", 60)
    async with client_of(nodes, cluster.endpoints[0]) as store:
        assert await is_refused(store) == refuses


async def test_a_late_majority_counts_and_a_later_minority_does_not_replace_it(cluster, nodes, monkeypatch):
    monkeypatch.setattr("raftstate.client.connection.clock_check._OTHERS_S", 0)
    nodes.ahead_s.update(dict.fromkeys(cluster.endpoints[1:], YEAR_S))
    async with client_of(nodes, cluster.endpoints[0]) as store:
        await store.put("plain", b"")
        nodes.late = set(cluster.endpoints[1:])
        await store.conversation("c").length()
        nodes.may_answer.set()
        await until_async(lambda: store._clocks.is_over_limit)
        nodes.may_answer.clear()
        boot_s, system_time_s = clocks.boot_s, clocks.system_time_s  # the client is idle for an hour
        monkeypatch.setattr(clocks, "boot_s", lambda: boot_s() + 3_600)
        monkeypatch.setattr(clocks, "system_time_s", lambda: system_time_s() + 3_600)
        monkeypatch.setattr("raftstate.client.connection.clock_check.boot_s", clocks.boot_s)
        nodes.ahead_s[cluster.endpoints[0]] = 3_600
        assert await is_refused(store)  # only the first node answers this comparison


async def test_a_tie_keeps_data_and_refuses_nothing(cluster, nodes):
    async with client_of(nodes, *cluster.endpoints) as store:
        await store.put("plain", b"")
        nodes.silent, nodes.ahead_s[cluster.endpoints[1]] = {cluster.endpoints[0]}, -YEAR_S
        assert not await is_refused(store)
        assert store._clocks.apart_ms < 0


@pytest.mark.usefixtures("busy")
async def test_only_the_first_call_of_a_model_asks_for_the_time(cluster, nodes, monkeypatch):
    monkeypatch.setattr("raftstate.client.connection.known_nodes.REFRESH_S", 3_600)
    async with client_of(nodes, *cluster.endpoints) as store:
        await store.put("plain", b"")
        assert not store._clocks.is_compared
        before = nodes.asked
        await asyncio.gather(*(store.conversation(f"c{number}").append("hello") for number in range(20)))
        for _ in range(20):
            await store.conversation("c").append("hello")
        assert nodes.asked - before == 3


async def test_a_client_that_starts_before_the_store_compares_before_it_writes(cluster, nodes):
    nodes.ahead_s.update(dict.fromkeys(cluster.endpoints, YEAR_S))
    async with client_of(nodes, *cluster.endpoints) as store:
        await store.put("plain", b"")
        nodes.silent, before = set(cluster.endpoints), nodes.asked
        with pytest.raises(raftstate.NoLeaderError, match="nothing was sent"):
            await store.conversation("c").append("hello", timeout=0.05)
        writing = asyncio.create_task(is_refused(store))
        await until_async(lambda: nodes.asked > before + 12)
        nodes.silent = set()
        assert await writing


async def test_a_pause_of_this_machine_refuses_nothing(cluster, nodes, monkeypatch):
    async with client_of(nodes, *cluster.endpoints) as store:
        assert not await is_refused(store)
        boot_s = clocks.boot_s  # it stood still for an hour, and a time service has set the time of day since
        monkeypatch.setattr(clocks, "boot_s", lambda: boot_s() - 3_600)
        monkeypatch.setattr("raftstate.client.connection.clock_check.boot_s", clocks.boot_s)
        assert store._clocks.is_over_limit
        assert not await is_refused(store)


async def test_a_write_with_a_wrong_time_is_refused_even_if_the_clock_is_right_by_then(
    cluster, nodes, wrong_clock
):
    async with client_of(nodes, *cluster.endpoints) as store:
        queue = store.queue("q")
        await queue.add(delay=1)
        nodes.silent, before = set(cluster.endpoints), nodes.asked
        with wrong_clock.shifted(YEAR_S):
            adding = asyncio.create_task(queue.add(delay=1))
            await until_async(lambda: nodes.asked > before + 6)
        nodes.silent = set()
        with pytest.raises(raftstate.ClockOffsetError):
            await adding


@pytest.mark.parametrize("reason", ["a minute", "a new leader"])
async def test_a_change_of_the_store_s_clock_is_noticed(cluster, nodes, monkeypatch, reason):
    async with client_of(nodes, *cluster.endpoints) as store:
        assert not await is_refused(store)
        nodes.ahead_s.update(dict.fromkeys(cluster.endpoints, YEAR_S))
        if reason == "a minute":
            monkeypatch.setattr(clocks, "VALID_S", 0)
        else:
            follower = next(each for each in await store.status() if each.role != "leader")
            await store.transfer_leader(follower.name)
        await until_async(lambda: is_refused(store))
        nodes.ahead_s.clear()
        assert not await is_refused(store)


def test_the_c_library_tells_the_system_s_time_where_linux_s_coarse_clock_is_missing():
    before_s = clocks.system_time_s()
    assert before_s <= clocks._time_from_library_s() <= clocks.system_time_s() + 1
