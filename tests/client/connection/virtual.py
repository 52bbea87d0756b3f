"""Three imitated nodes on an event loop with a virtual clock."""

import asyncio
import math
import random
import selectors
from collections import Counter

import pytest

from raftstate import AsyncClient
from raftstate.client.connection import backoff, leader
from raftstate.client.connection.errors import RpcFailure, StatusCode
from raftstate.client.connection.methods import GET, MEMBER_LIST, REGISTER, RENEW, STATUS, WRITE
from raftstate.pb.v1 import cluster_pb2, common_pb2, kv_pb2, pipeline_pb2, session_pb2, watch_pb2
from raftstate.protocol.operations import RenewLease
from raftstate.server.rpc.watch import HEARTBEAT_S

ADDRESSES = N1, N2, N3 = "n1:1", "n2:1", "n3:1"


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
        self.cluster_ids, self.cut_off_at_s = dict.fromkeys(ADDRESSES, 1), -5
        self.joining, self.behind = set(), set()
        """These nodes hear the leader. They lack the members, or only its last entries."""
        self.write_s = 0
        """How much longer a write takes."""
        self.followers_give_up_s = math.inf
        """After this time, a follower says that the outcome of a slow write is unknown."""
        self.unheard = set()
        """These nodes hear the leader, but it doesn't hear them."""
        self.refuses_streams = self.are_down = False
        self.down, self.closed, self.confirmation_ms = set(), set(), 0
        self.applied_index, self.birth = dict.fromkeys(ADDRESSES, 1), dict.fromkeys(ADDRESSES, 1)

    def leader_id(self, address):
        return 0 if self.leader is None or address in self.cut_off else int(self.leader[1])

    def header(self, address):
        return common_pb2.ResponseHeader(
            cluster_id=self.cluster_ids[address],
            node_id=int(address[1]),
            term=self.term,
            members_checksum=self.members_checksum,
            applied_index=self.applied_index[address],
            birth=self.birth[address],
        )

    def elect(self, address):
        self.leader, self.term = address, self.term + 1

    async def unary(self, address, method, request, timeout_s, silent_s=None):
        self.asked[address] += method is STATUS
        timeout_s = silent_s or timeout_s
        self.closed.discard(address)
        if self.are_down or address in self.down:
            raise RpcFailure(address, StatusCode.UNAVAILABLE, "connection refused", None)
        is_stuck = method in (GET, RENEW) and address in self.behind | self.joining | self.cut_off
        is_stuck |= method is RENEW and self.leader is None
        delay_s = math.inf if is_stuck else self.delay_s[address]
        await asyncio.sleep(min(timeout_s, delay_s))
        if timeout_s < delay_s:
            raise RpcFailure(address, StatusCode.DEADLINE_EXCEEDED, "no answer", None)
        if method is GET:
            return kv_pb2.GetResponse(header=self.header(address))
        if method is MEMBER_LIST:
            return cluster_pb2.MemberListResponse(header=self.header(address), commit_index=int(address[1]))
        if method is RENEW:
            return RENEW.response(header=self.header(address), id=request.id, ttl_ms=2_000)
        if method is REGISTER:
            return session_pb2.RegisterResponse(header=self.header(address), session={"index": 1})
        for _ in range(getattr(request, "wait_for_leader_ms", 0) // 10):
            if not self.leader_id(address):
                await asyncio.sleep(0.01)
        leads = f"{address[:2]}:1" == self.leader  # another port is another name of the same node
        return cluster_pb2.StatusResponse(
            header=self.header(address),
            role=cluster_pb2.ROLE_LEADER if leads else cluster_pb2.ROLE_FOLLOWER,
            leader_id=self.leader_id(address),
            members=[
                {"id": int(each[1]), "client_address": each}
                for each in ADDRESSES
                if address not in self.joining
            ],
            can_wait_for_leader=True,
            confirmation_ms=self.confirmation_ms,
            leader_silent_ms=int(1_000 * (now_s() - self.cut_off_at_s)) * (address in self.cut_off),
        )

    def stream(self, address, method):
        self.streams.append(address)
        return (Writes if method is WRITE else Watches)(self, address)

    def reconnect(self, address):
        self.closed.add(address)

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
        if self.address in self.nodes.down:
            raise RpcFailure(self.address, StatusCode.UNAVAILABLE, "the connection broke", None)
        if self.nodes.write_s > self.nodes.followers_give_up_s and self.address != self.nodes.leader:
            await asyncio.sleep(self.nodes.followers_give_up_s)
            error = {"code": common_pb2.ERROR_CODE_UNKNOWN_OUTCOME, "outcome": common_pb2.OUTCOME_UNKNOWN}
            answers = [{"serial": each.serial, "error": error} for each in batch.commands]
            return pipeline_pb2.BatchReply(header=self.nodes.header(self.address), answers=answers)
        await asyncio.sleep(self.nodes.write_s + self.nodes.delay_s[self.address])
        while not self.nodes.leader_id(self.address) or self.address in self.nodes.unheard:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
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
        if request.HasField("create") and self.address in nodes.unheard:
            await asyncio.sleep(5)
            ended = {"watch_id": request.create.watch_id, "error": {"code": common_pb2.ERROR_CODE_NO_LEADER}}
            return watch_pb2.WatchResponse(
                header=nodes.header(self.address), canceled=[ended], hears_leader=True
            )
        if request.HasField("create"):
            created.append({"watch_id": request.create.watch_id, "start_revision": 1})
        await asyncio.sleep(nodes.delay_s[self.address])
        return watch_pb2.WatchResponse(
            header=nodes.header(self.address), created=created, hears_leader=nodes.leader_id(self.address) > 0
        )


@pytest.fixture(autouse=True)
def same_jitter(monkeypatch):
    for module in (backoff, leader):
        monkeypatch.setattr(module, "random", random.Random(1))


def run(scenario):
    async def main():
        nodes = Nodes()
        async with AsyncClient(ADDRESSES, timeout=60, transport=lambda: nodes) as store:
            await scenario(nodes, store)

    with asyncio.Runner(loop_factory=virtual_loop) as runner:
        runner.run(main())


def renew(store):
    return store._execute(RenewLease(1, slack_s=1.0), 6.6, first=True)
