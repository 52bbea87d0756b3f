"""A client that knows only a load balancer leaves bad nodes, and spares slow ones. The clock is virtual."""

import asyncio
import itertools
import math
import random
from contextlib import nullcontext, suppress

import pytest

from raftstate import (
    AsyncClient,
    AsyncLease,
    DeadlineError,
    IndefiniteError,
    NoLeaderError,
    WrongClusterError,
)
from raftstate.client.batching.shared_reads import SharedReads
from raftstate.client.connection import backoff
from raftstate.client.connection.errors import RpcFailure, StatusCode, explain_proxy, not_applied
from raftstate.client.connection.methods import (
    MEMBER_PROMOTE,
    PUT,
    READ,
    TRANSFER_LEADER,
    USER_CHANGE,
    USER_LIST,
    WATCH,
)
from raftstate.pb.v1 import common_pb2, kv_pb2, pipeline_pb2
from tests.client.connection.virtual import ADDRESSES, N1, N2, N3, Nodes, Stream, now_s, virtual_loop

BALANCER, SPARE = "balancer:2", "spare:2"
SEEDS = 5
NO_LEADER = not_applied(common_pb2.ERROR_CODE_NO_LEADER, "no leader")
each_balancer = pytest.mark.parametrize("by_call", [True, False], ids=["by call", "by connection"])


class Balancer:
    """A transport. With seed 0 it takes the nodes in turns, as if it had no other client."""

    def __init__(self, by_call, seed):
        self.nodes, self.by_call, self.connections, self.last_stream = Nodes(), by_call, 1, None
        draw = random.Random(seed)
        self.choices = iter(lambda: draw.choice(ADDRESSES), None) if seed else itertools.cycle((N2, N3, N1))
        self.connected, self.dead, self.commands = next(self.choices), None, []
        self.hides_nodes = True

    def node(self):
        while not self.by_call and self.connected == self.dead:  # gRPC connects again by itself
            self.connected = next(self.choices)
        return next(self.choices) if self.by_call else self.connected

    def require_alive(self, node):
        if node == self.dead:
            raise RpcFailure(BALANCER, StatusCode.UNAVAILABLE, "a proxy answered HTTP 502", None)

    def reconnect(self, address):
        self.connections += address == BALANCER
        if address == BALANCER and not self.by_call:
            self.connected = next(self.choices)

    async def unary(self, address, method, request, timeout_s, silent_s=None):
        if address != BALANCER and not self.hides_nodes:
            return await self.nodes.unary(address, method, request, timeout_s, silent_s)
        if address != BALANCER:
            await asyncio.sleep(timeout_s)
            raise RpcFailure(address, StatusCode.DEADLINE_EXCEEDED, "no answer", None)
        node = self.node()
        if method in (MEMBER_PROMOTE, TRANSFER_LEADER, USER_CHANGE, USER_LIST):
            return self.command(node, method)
        self.require_alive(node)
        if method is PUT:
            error = not_applied(common_pb2.ERROR_CODE_INVALID, "no key")
            raise RpcFailure(address, StatusCode.INVALID_ARGUMENT, error.message, error)
        try:
            return await self.nodes.unary(node, method, request, timeout_s, silent_s)
        except RpcFailure as failure:
            raise RpcFailure(address, failure.status, failure.text, None) from None

    def command(self, node, method):
        if not self.nodes.leader_id(node):
            raise RpcFailure(BALANCER, StatusCode.UNAVAILABLE, NO_LEADER.message, NO_LEADER)
        self.commands.append(node)  # a node may die after it has done the work
        self.require_alive(node)
        return method.response(header=self.nodes.header(node))

    def stream(self, address, method):
        node = self.last_stream = self.node()
        stream = self.nodes.stream(node, method)
        if method is not WATCH:
            stream = (Reads if method is READ else Writes)(self.nodes, node)
            stream.require_alive = self.require_alive
        return stream

    async def close(self):
        pass


class TwoBalancers(Balancer):
    """The one at the address `frozen` passes nothing on."""

    frozen = last_address = None

    def reconnect(self, address):
        super().reconnect(BALANCER if address == SPARE else address)

    async def unary(self, address, *call):
        hidden = N1 if address == self.frozen else address
        return await super().unary(BALANCER if hidden == SPARE else hidden, *call)

    def stream(self, address, method):
        stream, self.last_address = super().stream(address, method), address
        read = stream.read

        async def read_unless_frozen():
            reply = await read()
            return await asyncio.Future() if address == self.frozen else reply

        stream.read = read_unless_frozen
        return stream


class Batches(Stream):
    async def read(self):
        batch = await self.requests.get()
        self.require_alive(self.address)
        has_leader = self.nodes.leader_id(self.address)
        if self.address in self.nodes.unheard:
            await asyncio.sleep(batch.timeout_ms / 1_000)
            return self.reply(batch, self.nodes.header(self.address), {"error": NO_LEADER})
        await asyncio.sleep(self.nodes.delay_s[self.address] + (0 if has_leader else 0.5))
        return self.reply(batch, self.nodes.header(self.address), {} if has_leader else {"error": NO_LEADER})


class Reads(Batches):
    def reply(self, batch, header, refusal):
        answer = refusal or {"get": {"header": header}}
        return kv_pb2.ReadReply(answers=[{"serial": each.serial, **answer} for each in batch.reads])


class Writes(Batches):
    def reply(self, batch, header, refusal):
        serials = [each.serial for each in batch.commands]
        if not refusal and not batch.commands[0].HasField("put"):
            answers = [{"serial": each, "lease": {"id": 1, "ttl_ms": 2_000}} for each in serials]
            return pipeline_pb2.BatchReply(header=header, answers=answers)
        if refusal:
            return pipeline_pb2.BatchReply(
                header=header, answers=[{"serial": each, **refusal} for each in serials]
            )
        return pipeline_pb2.BatchReply(header=header, serials=serials, revisions=serials)


@pytest.fixture
def run(monkeypatch, by_call):
    def run(scenario, seed=0, addresses=(BALANCER,)):
        async def main():
            balancer = (TwoBalancers if SPARE in addresses else Balancer)(by_call, seed)
            async with AsyncClient(addresses, transport=lambda: SharedReads(balancer)) as store:
                return await scenario(balancer, store)

        monkeypatch.setattr(backoff, "random", random.Random(seed))
        with asyncio.Runner(loop_factory=virtual_loop) as runner:
            return runner.run(main())

    return run


def get(store, **options):
    return store.get("k", **options)


def put(store, **options):
    return store.put("k", b"", **options)


def break_node(nodes, node, fault):
    if node == nodes.leader:
        nodes.elect(N3)
    if fault == "silent":
        nodes.delay_s[node] = math.inf
    elif fault == "unheard":
        nodes.unheard.add(node)
    elif fault == "begun anew":
        nodes.birth[node] = 2
    else:
        nodes.cut_off.add(node)


@each_balancer
@pytest.mark.parametrize("fault", ["cut off", "silent", "begun anew"])
@pytest.mark.parametrize("call", [get, put])
@pytest.mark.parametrize("timeout_s", [1, 5, 60])
def test_calls_go_on_although_their_node_is_bad(run, call, fault, timeout_s):
    async def scenario(balancer, store):
        await call(store)
        break_node(balancer.nodes, balancer.last_stream, fault)
        began_s = now_s()
        while now_s() < began_s + 100:
            with suppress(DeadlineError, IndefiniteError, NoLeaderError):
                await call(store, timeout=timeout_s)
                break
        return now_s() - began_s

    assert max(run(scenario, seed) for seed in range(SEEDS)) < 15


@each_balancer
@pytest.mark.parametrize("fault", ["cut off", "silent", "begun anew"])
def test_a_watch_leaves_its_bad_node(run, fault):
    async def scenario(balancer, store):
        async with store.watch("k"):
            await asyncio.sleep(10)
            break_node(balancer.nodes, bad := balancer.last_stream, fault)
            began_s = now_s()
            while balancer.last_stream == bad and now_s() < began_s + 100:  # noqa: ASYNC110
                await asyncio.sleep(0.5)
            return now_s() - began_s

    assert max(run(scenario, seed) for seed in range(SEEDS)) < 15


@each_balancer
def test_a_write_leaves_a_node_that_the_leader_does_not_hear(run):
    async def scenario(balancer, store):
        await put(store)
        break_node(balancer.nodes, balancer.last_stream, "unheard")
        await put(store, timeout=60)
        return now_s()

    assert max(run(scenario, seed) for seed in range(SEEDS)) < 15


@each_balancer
@pytest.mark.parametrize("fault", ["cut off", "silent"])
def test_a_short_lease_outlives_its_bad_node_and_the_copies_end(run, fault):
    async def scenario(balancer, store):
        async with AsyncLease(store, 2_000, 0, now_s, give_up=True) as lease:
            await asyncio.sleep(3)
            assert balancer.connections == 1
            break_node(balancer.nodes, balancer.last_stream, fault)
            await asyncio.sleep(30)
            connections = balancer.connections
            await asyncio.sleep(10)
            lease.check()
            assert balancer.connections == connections < 40

    for seed in range(10 * SEEDS):
        run(scenario, seed)


@each_balancer
@pytest.mark.parametrize("count", [1, 10])
def test_short_leases_outlive_one_of_two_balancers_and_leave_it(run, count):
    async def scenario(balancer, store):
        balancer.nodes.delay_s = dict.fromkeys(ADDRESSES, 0.04)
        leases = [AsyncLease(store, 2_000, 0, now_s, give_up=True) for _ in range(count)]
        for lease in leases:
            (await lease.grant()).keep_alive()
            await asyncio.sleep(0.02)
        await asyncio.sleep(3)
        balancer.frozen = balancer.last_address
        await asyncio.sleep(5)
        connections = balancer.connections
        await asyncio.sleep(10)
        for lease in leases:
            lease.check()
        assert (balancer.connections, balancer.last_address == balancer.frozen) == (connections, False)

    for seed in range(4 * SEEDS):
        run(scenario, seed, (BALANCER, SPARE))


@each_balancer
@pytest.mark.parametrize("pause_s", [0, 0.013], ids=["together", "spread"])
@pytest.mark.parametrize("fault", ["silent", "no leader"])
def test_the_copies_of_many_leases_share_their_connections(run, fault, pause_s):
    async def scenario(balancer, store):
        leases = [AsyncLease(store, 2_000, 0, now_s, give_up=True) for _ in range(50)]
        for lease in leases:
            (await lease.grant()).keep_alive()
            await asyncio.sleep(pause_s)
        await asyncio.sleep(1)
        if fault == "silent":
            break_node(balancer.nodes, balancer.last_stream, fault)
        else:
            balancer.nodes.leader = None
        await asyncio.sleep(4)
        assert balancer.connections < 40
        for lease in leases if fault == "silent" else ():
            lease.check()

    for seed in range(SEEDS):
        run(scenario, seed)


@each_balancer
@pytest.mark.parametrize("delay_s", [0.4, 0.6, 0.9])
def test_slow_nodes_get_no_copies_of_renewals_once_that_is_known(run, delay_s):
    async def scenario(balancer, store):
        async with AsyncLease(store, 2_000, 0, now_s, give_up=True):
            balancer.nodes.delay_s = dict.fromkeys(ADDRESSES, delay_s)
            await asyncio.sleep(5)
            connections = balancer.connections
            await asyncio.sleep(20)
            assert balancer.connections == connections < 12

    run(scenario)


@pytest.mark.parametrize("by_call", [False])
def test_a_slow_write_through_a_forwarded_port_is_sent_once(run):
    async def scenario(balancer, store):
        balancer.choices = itertools.repeat(balancer.connected)
        await put(store)
        break_node(balancer.nodes, balancer.last_stream, "unheard")
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(put(store, timeout=60), 15)
        assert (len(balancer.nodes.streams), balancer.connections < 6) == (1, True)

    run(scenario)


@each_balancer
@pytest.mark.parametrize("timeout_s", [4, 60])
def test_a_new_watch_leaves_a_node_that_the_leader_does_not_hear(run, timeout_s):
    async def scenario(balancer, store):
        async with store.watch("k"):
            break_node(balancer.nodes, balancer.last_stream, "unheard")
        store.timeout_s = timeout_s
        while now_s() < 100:
            with suppress(DeadlineError, NoLeaderError):
                async with store.watch("k"):
                    break
        return now_s()

    assert run(scenario) < 15


@each_balancer
@pytest.mark.parametrize("fault", ["cut off", "silent"])
def test_a_new_client_finds_a_good_node(run, fault):
    async def scenario(balancer, store):
        break_node(balancer.nodes, N2, fault)
        await put(store, timeout=100)
        return now_s()

    assert max(run(scenario, seed) for seed in range(SEEDS)) < 15


@each_balancer
@pytest.mark.parametrize("delay_s", [0.001, 0.4, 1.5, 3])
def test_slow_nodes_get_no_more_connections_and_streams_once_that_is_known(run, delay_s):
    async def scenario(balancer, store):
        # A watch takes a node for lost after two seconds without an answer, also without a balancer.
        async with store.watch("k") if delay_s < 2 else nullcontext():
            await put(store)
            balancer.nodes.delay_s = dict.fromkeys(ADDRESSES, delay_s)
            for count in (5, 20):
                before = balancer.connections, len(balancer.nodes.streams)
                for _ in range(count):
                    await put(store, timeout=60)
            assert (balancer.connections, len(balancer.nodes.streams)) == before

    run(scenario)


@each_balancer
@pytest.mark.parametrize("size_bytes", [1, 100_000])
def test_attempts_do_not_keep_step_with_the_turns_of_a_dead_node(run, size_bytes):
    async def scenario(balancer, store):
        for dead in ADDRESSES * 2:
            balancer.dead = dead
            await store.put("k", bytes(size_bytes))
            await get(store)
        assert now_s() < 10

    run(scenario)


@pytest.mark.parametrize("by_call", [True])
@pytest.mark.parametrize("call", [get, put])
def test_attempts_do_not_keep_step_with_the_turns_of_two_nodes(run, call):
    async def scenario(balancer, store):
        balancer.choices, balancer.dead = itertools.cycle((N1, N2)), N2
        await call(store, timeout=100)
        return now_s()

    assert max(run(scenario, seed) for seed in range(SEEDS)) < 15


@each_balancer
def test_the_first_call_of_a_model_leaves_a_silent_node(run):
    async def scenario(balancer, store):
        await get(store)
        break_node(balancer.nodes, balancer.last_stream, "silent")
        assert await store.get(b"\x07memory\x00k", timeout=15) is None

    run(scenario)


@each_balancer
@pytest.mark.parametrize("bad", ADDRESSES)
@pytest.mark.parametrize("command", ["users", "add_user ann", "promote_member n4", "transfer_leader"])
def test_a_command_gets_past_a_node_that_is_cut_off(run, bad, command):
    name, *arguments = command.split()

    async def scenario(balancer, store):
        await get(store)
        break_node(balancer.nodes, bad, "cut off")
        for _ in range(3):
            await getattr(store, name)(*arguments)
        assert len(balancer.commands) == 3
        balancer.nodes.leader = None
        with pytest.raises(NoLeaderError):
            await getattr(store, name)(*arguments)

    run(scenario)


@pytest.mark.parametrize("by_call", [True])
def test_a_lost_answer_repeats_a_command_only_if_it_changes_nothing(run):
    async def scenario(balancer, store):
        await get(store)
        balancer.choices, balancer.dead = itertools.chain([N2], itertools.repeat(N1)), N2
        await store.users()
        balancer.choices = itertools.chain([N2], itertools.repeat(N1))
        with pytest.raises(IndefiniteError):
            await store.add_user("ann")
        assert balancer.commands == [N2, N1, N2]

    run(scenario)


@pytest.mark.parametrize("by_call", [False])
def test_a_refused_change_does_not_go_on_to_another_cluster(run):
    async def scenario(balancer, store):
        await get(store)
        break_node(balancer.nodes, N2, "cut off")
        break_node(balancer.nodes, N3, "begun anew")
        with suppress(IndefiniteError):
            await store.promote_member("n4")
        assert balancer.commands == [N1]

    run(scenario)


@pytest.mark.parametrize("by_call", [True])
def test_a_refusal_stays_definite_if_the_node_at_a_forwarded_port_stops(run):
    async def scenario(balancer, store):
        await get(store)
        break_node(balancer.nodes, N3, "cut off")
        balancer.choices, balancer.dead = itertools.chain([N3], itertools.repeat(N2)), N2
        with pytest.raises(NoLeaderError):
            await store.add_user("ann")

    run(scenario)


@pytest.mark.parametrize("by_call", [True])
def test_a_change_does_not_keep_step_with_the_turns_of_two_nodes(run):
    async def scenario(balancer, store):
        await get(store)
        break_node(balancer.nodes, N2, "cut off")
        balancer.choices = itertools.cycle((N2, N1))
        await store.add_user("ann")
        assert balancer.commands == [N1]

    run(scenario)


@each_balancer
def test_status_gets_past_a_node_that_hangs(run):
    async def scenario(balancer, store):
        break_node(balancer.nodes, N3 if balancer.by_call else N2, "silent")
        assert (await store.status())[0].leader_id == 1
        balancer.nodes.delay_s, began_s = dict.fromkeys(ADDRESSES, math.inf), now_s()
        with pytest.raises(NoLeaderError):
            await store.status()
        assert now_s() - began_s == pytest.approx(2, abs=0.01)

    run(scenario)


@pytest.mark.parametrize("by_call", [False])
def test_no_status_is_passed_on_if_the_members_are_in_reach(run):
    async def scenario(balancer, store):
        balancer.hides_nodes = False
        assert [node.node_id for node in await store.status()] == [2, 1, 3]
        assert balancer.nodes.asked == dict.fromkeys(ADDRESSES, 1)

    run(scenario)


@each_balancer
def test_status_finds_a_leader_whose_status_no_node_passes_on(run):
    async def scenario(balancer, store):
        return [node.node_id for node in await store.status() if node.role == "leader"]

    assert [run(scenario, seed) for seed in range(SEEDS)] == [[1]] * SEEDS


@each_balancer
def test_connections_get_rare_while_no_node_has_a_leader(run):
    async def scenario(balancer, store):
        async with store.watch("k"):
            balancer.nodes.leader = None
            asyncio.get_running_loop().call_later(100, balancer.nodes.elect, N2)
            await asyncio.gather(put(store, timeout=110), *(get(store, timeout=110) for _ in range(5)))
            assert 20 < balancer.connections < 55
            assert balancer.nodes.asked.total() < 110

    run(scenario)


@each_balancer
def test_another_cluster_behind_the_balancer_is_an_error(run):
    async def scenario(balancer, store):
        await get(store)
        balancer.nodes.birth = dict.fromkeys(ADDRESSES, 2)
        with pytest.raises(WrongClusterError):
            await get(store)

    run(scenario)


@pytest.mark.parametrize(
    ("status", "text", "is_passing"),
    [
        ("INTERNAL", "Stream removed (RST_STREAM (Received RST_STREAM with error code 2))", True),
        ("UNKNOWN", "Stream removed", True),
        *(("UNKNOWN", f"Received http2 header with status: {each}", True) for each in (500, 502, 503, 504)),
        ("UNIMPLEMENTED", "Received http2 header with status: 404", True),
        ("UNIMPLEMENTED", "Method not found!", False),
        ("UNKNOWN", "Received :status = '500'", True),
        ("UNKNOWN", "Received http2 header with status: 413", False),
        ("PERMISSION_DENIED", "Received http2 header with status: 403", False),
        ("INTERNAL", "a defect", False),
    ],
)
def test_only_a_reset_and_an_outage_of_a_proxy_are_passing(status, text, is_passing):
    assert explain_proxy(RpcFailure(BALANCER, StatusCode[status], text, None)).is_down == is_passing
