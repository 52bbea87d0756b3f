"""A slow cluster gets few requests from a client, and a lost node is left in time. The clock is virtual."""

import asyncio
import math
import random
import selectors
from collections import Counter
from contextlib import suppress

import pytest

from raftstate import AsyncClient, RaftstateError
from raftstate.client.connection import backoff, leader
from raftstate.client.connection.errors import RpcFailure, StatusCode
from raftstate.client.connection.methods import GET, REGISTER, STATUS, WRITE
from raftstate.pb.v1 import cluster_pb2, common_pb2, kv_pb2, pipeline_pb2, session_pb2, watch_pb2
from raftstate.protocol.operations import RenewLease
from raftstate.server.rpc.watch import HEARTBEAT_S

ADDRESSES = N1, N2, N3 = "n1:1", "n2:1", "n3:1"


@pytest.fixture(autouse=True)
def same_jitter(monkeypatch):
    for module in (backoff, leader):
        monkeypatch.setattr(module, "random", random.Random(1))


class Skipping(selectors.DefaultSelector):
    now_s = 0.0

    def select(self, timeout=None):
        assert timeout is not None, "all tasks wait for ever"
        self.now_s += timeout + 1e-6
        return super().select(0)


def virtual_loop():
    selector = Skipping()
    loop = asyncio.SelectorEventLoop(selector)
    loop.time = lambda: selector.now_s
    return loop


def now_s():
    return asyncio.get_running_loop().time()


class Nodes:
    """A transport to three nodes. `delay_s`: how long each takes for any answer."""

    def __init__(self):
        self.leader, self.term, self.members_checksum = N1, 1, 5
        self.delay_s = dict.fromkeys(ADDRESSES, 0.001)
        self.cut_off, self.asked, self.streams = set(), Counter(), []
        self.refuses_streams = self.are_down = False

    def leader_id(self, address):
        return 0 if self.leader is None or address in self.cut_off else int(self.leader[1])

    def header(self, address):
        return common_pb2.ResponseHeader(
            cluster_id=1, node_id=int(address[1]), term=self.term, members_checksum=self.members_checksum
        )

    def elect(self, address):
        self.leader, self.term = address, self.term + 1

    async def unary(self, address, method, request, timeout_s, silent_s=None):
        self.asked[address] += method is STATUS
        timeout_s = silent_s or timeout_s
        if self.are_down:
            raise RpcFailure(address, StatusCode.UNAVAILABLE, "connection refused", None)
        await asyncio.sleep(min(timeout_s, self.delay_s[address]))
        if timeout_s < self.delay_s[address]:
            raise RpcFailure(address, StatusCode.DEADLINE_EXCEEDED, "no answer", None)
        if method is GET:
            return kv_pb2.GetResponse(header=self.header(address))
        if method is REGISTER:
            return session_pb2.RegisterResponse(header=self.header(address), session={"index": 1})
        for _ in range(getattr(request, "wait_for_leader_ms", 0) // 10):
            if not self.leader_id(address):
                await asyncio.sleep(0.01)
        return cluster_pb2.StatusResponse(
            header=self.header(address),
            role=cluster_pb2.ROLE_LEADER if address == self.leader else cluster_pb2.ROLE_FOLLOWER,
            leader_id=self.leader_id(address),
            members=[{"id": int(each[1]), "client_address": each} for each in ADDRESSES],
            can_wait_for_leader=True,
        )

    def stream(self, address, method):
        self.streams.append(address)
        return (Writes if method is WRITE else Watches)(self, address)

    async def close(self):
        pass


class Stream:
    def __init__(self, nodes, address):
        self.nodes, self.address, self.requests = nodes, address, asyncio.Queue()
        self.write = self.requests.put

    def cancel(self):
        pass


class Writes(Stream):
    async def read(self):
        batch = await self.requests.get()
        await asyncio.sleep(self.nodes.delay_s[self.address])
        answers = [{"serial": each.serial, "lease": {"id": 1, "ttl_ms": 10_000}} for each in batch.commands]
        return pipeline_pb2.BatchReply(header=self.nodes.header(self.address), answers=answers)


class Watches(Stream):
    silence_s = None

    async def read(self):
        nodes, created = self.nodes, []
        if nodes.refuses_streams:
            raise RpcFailure(self.address, StatusCode.UNAVAILABLE, "no leader", None)
        try:
            async with asyncio.timeout(self.silence_s):
                request = await self.requests.get()
        except TimeoutError:
            request = watch_pb2.WatchRequest()
        if request.progress.repeat:
            self.silence_s = HEARTBEAT_S
        if request.HasField("create"):
            created.append({"watch_id": request.create.watch_id, "start_revision": 1})
        await asyncio.sleep(nodes.delay_s[self.address])
        return watch_pb2.WatchResponse(
            header=nodes.header(self.address), created=created, hears_leader=nodes.leader_id(self.address) > 0
        )


def run(scenario):
    async def main():
        nodes = Nodes()
        async with AsyncClient(ADDRESSES, timeout=60, transport=lambda: nodes) as store:
            await scenario(nodes, store)

    with asyncio.Runner(loop_factory=virtual_loop) as runner:
        runner.run(main())


def renew(store):
    return store._execute(RenewLease(1, slack_s=1.0), 6.6, first=True)


async def connect(nodes, store):
    await store.put("k", b"")
    nodes.asked.clear()


@pytest.mark.parametrize("delay_s", [0.001, 0.4, 1.5])
def test_a_start_asks_each_node_once_however_slow_they_are(delay_s):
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
def test_a_write_follows_an_election_at_once(beside_a_renewal, election_s):
    async def scenario(nodes, store):
        await connect(nodes, store)
        nodes.delay_s[N1], nodes.leader, began_s = math.inf, None, now_s()
        asyncio.get_running_loop().call_later(election_s, nodes.elect, N2)
        await asyncio.gather(*([renew(store)] if beside_a_renewal else []), store.put("k", b""))
        assert nodes.streams == [N1, N2]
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
        assert store._connected().tracker.leader == N2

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
        assert await tracker.find(60, 60) == N1
        assert nodes.asked[N1] < 80
        assert now_s() < 31

    run(scenario)


def test_an_idle_watcher_asks_only_when_the_members_change():
    async def scenario(nodes, store):
        async with store.watch("k"):
            await asyncio.sleep(100)
            assert nodes.asked.total() == 3
            nodes.members_checksum += 1
            await asyncio.sleep(100)
            assert (nodes.asked.total(), len(nodes.streams)) == (4, 1)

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
            assert (len(set(nodes.streams)), nodes.asked.total()) == (2, 3 + calls)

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
