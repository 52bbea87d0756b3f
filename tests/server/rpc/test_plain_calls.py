"""Plain calls that arrive together share their work, and nothing else."""

from __future__ import annotations

import asyncio

import grpc
import pytest

from raftstate.errors import NoLeaderError
from raftstate.pb.v1 import common_pb2, kv_pb2, pipeline_pb2
from raftstate.server.machine.rows.user_records import PutRole, Right
from raftstate.server.machine.types import plain
from raftstate.server.rpc import access, call_groups
from raftstate.server.rpc.methods import call, methods_of
from raftstate.server.rpc.refusals import RefusedError
from tests.server.rpc.errors import statuses
from tests.server.rpc.fake_node import FakeNode, Gate, take
from tests.server.rpc.guarded import token_of


def putter(node):
    method, gate = methods_of(node)["KV/Put"], access.Gate(node)

    def put(key, *, timeout_s=5.0, user=None, address="", **fields):
        caller = access.Caller(gate, access.Proof(token_of(user) if user else "", "", address))
        return asyncio.ensure_future(call(method, kv_pb2.PutRequest(key=key, **fields), timeout_s, caller))

    return put


def batches(items):
    parsed = [pipeline_pb2.CommandBatch.FromString(plain(item).raw) for item in items]
    return sorted([command.put.key for command in batch.commands] for batch in parsed)


async def test_puts_that_arrive_together_share_a_batch_and_get_their_own_revisions():
    node = FakeNode()
    put = putter(node)
    answers = await asyncio.gather(put(b"a"), put(b"b"), put(b"c"))
    assert batches(node.items) == [[b"a", b"b", b"c"]]
    assert [answer.header.revision for answer in answers] == [2, 3, 4]


async def test_no_put_gets_the_error_of_another():
    node = FakeNode()
    put = putter(node)
    told = await statuses(put(b"a"), put(b"b", lease=9), put(b""), put(b"d"))
    assert told == ["OK", "NOT_FOUND", "INVALID_ARGUMENT", "OK"]
    assert batches(node.items) == [[b"a", b"b", b"d"]]


async def test_puts_that_could_affect_each_other_share_no_batch():
    node = FakeNode()
    put = putter(node)
    calls = put(b"a"), put(b"hurried", timeout_s=0.5), put(b"large", value=bytes(1 << 20)), put(b"b")
    await asyncio.gather(*calls)
    assert batches(node.items) == [[b"a", b"b"], [b"hurried"], [b"large"]]


@pytest.mark.case(125)
async def test_puts_of_two_users_share_no_batch(guarded):
    node = guarded.node
    put = putter(node)
    node.items.clear()
    calls = put(b"a/1", user="w a/"), put(b"b/1", user="w b/"), put(b"b/2", user="w a/")
    assert await statuses(*calls, put(b"a/2", user="w a/")) == ["OK", "OK", "PERMISSION_DENIED", "OK"]
    assert {item.user: batches([item]) for item in node.items} == {
        "user1": [[b"a/1", b"a/2"]],
        "user4": [[b"b/1"]],
    }


async def test_a_put_that_waits_for_its_batch_does_not_outlive_its_right(guarded):
    waiting = putter(guarded.node)(b"a/1", user="w a/")
    await asyncio.sleep(0)  # it is let in, and its batch starts in the next turn
    await guarded.change(PutRole("role1", [Right("r", b"a/")]))
    with pytest.raises(RefusedError) as refused:
        await waiting
    assert refused.value.refusal.error.outcome == common_pb2.OUTCOME_NOT_APPLIED
    assert guarded.node.revision == 1


@pytest.mark.parametrize("count", [1, call_groups.MANY_CALLS_MIN])
async def test_a_slow_batch_holds_up_no_later_put(count):
    node, gate = FakeNode(), Gate()
    put, node.on_write = putter(node), gate
    slow = asyncio.gather(*(put(b"slow") for _ in range(count)))
    await take(gate.entered, 1)
    node.on_write = None
    assert (await put(b"quick")).header.revision == 2
    gate.open()
    assert (await slow)[0].header.revision == 3


async def test_a_batch_is_given_up_only_when_all_its_callers_have_gone():
    node, gate = FakeNode(), Gate()
    put, node.on_write = putter(node), gate
    first, second = put(b"a"), put(b"b")
    await take(gate.entered, 1)
    first.cancel()
    await asyncio.wait([first])
    await asyncio.sleep(0)
    assert gate.left.empty()
    second.cancel()
    await take(gate.left, 1)
    assert node.revision == 1


async def test_every_put_of_a_refused_batch_is_told_so():
    async def no_leader(_item):
        raise NoLeaderError("nobody leads")

    node = FakeNode()
    put, node.on_write = putter(node), no_leader
    assert await statuses(put(b"a"), put(b"b")) == [grpc.StatusCode.UNAVAILABLE.name] * 2


async def test_puts_gather_while_many_are_under_way(monkeypatch):
    monkeypatch.setattr(call_groups, "LINGER_S_MAX", 60)
    node, gate = FakeNode(), Gate()
    put, node.on_write = putter(node), gate
    calls = [put(b"a") for _ in range(call_groups.MANY_CALLS_MIN)]
    await take(gate.entered, 1)
    for key in (b"b", b"c"):
        calls.append(put(key, timeout_s=600))
        await asyncio.sleep(0.002)
    gate.open()
    await asyncio.gather(*calls)
    assert batches(node.items)[1:] == [[b"b", b"c"]]


@pytest.mark.parametrize(("size_bytes", "ahead"), [(1, 64), (16_000, 4)])
async def test_a_flood_of_puts_takes_turns_with_those_of_other_connections(size_bytes, ahead):
    node = FakeNode()
    put = putter(node)
    for _ in range(2):  # puts that have ended don't count
        node.items, node.clients = [], []
        flood = [put(b"flood", value=bytes(size_bytes), address="a:1") for _ in range(100)]
        await asyncio.gather(*flood, put(b"other", address="b:1"))
        lines = {}
        for client, item in zip(node.clients, node.items, strict=True):
            lines.setdefault(client, []).extend(*batches([item]))
        assert [line.count(b"flood") for line in lines.values() if b"other" in line] == [ahead]


def getter(node):
    method, gate = methods_of(node)["KV/Get"], access.Gate(node)

    def get(key, *, user=None, **fields):
        caller = access.Caller(gate, access.Proof(token_of(user) if user else ""))
        return asyncio.ensure_future(call(method, kv_pb2.GetRequest(key=key, **fields), 60, caller))

    return get


async def test_gets_share_a_reader_but_no_value_or_error():
    node = FakeNode()
    await putter(node)(b"a", value=b"1")
    get = getter(node)
    calls = get(b"a"), get(b"b"), get(b""), get(b"a", revision=9)
    assert await statuses(*calls) == ["OK", "OK", "INVALID_ARGUMENT", "OUT_OF_RANGE"]
    assert (calls[0].result().kv.value, calls[1].result().HasField("kv")) == (b"1", False)
    assert len(node.min_applied) == 2


async def test_gets_share_a_reader_only_if_they_want_the_same_state():
    node = FakeNode()
    for value in (b"old", b"new"):
        await putter(node)(b"a", value=value)
    bounded = {"consistency": common_pb2.CONSISTENCY_BOUNDED}
    states = [{"consistency": common_pb2.CONSISTENCY_LOCAL}, {}, {"revision": 2}, {"min_applied_index": 1}]
    states += [bounded, bounded | {"max_staleness_ms": 5}, bounded | {"fail_if_stale": True}]
    get = getter(node)
    answers = await asyncio.gather(*(get(b"a", **state) for state in states * 2))
    assert [each.kv.value == b"old" for each in answers] == ["revision" in state for state in states * 2]
    assert len(node.min_applied) == len(states)


async def test_a_get_joins_no_read_that_has_begun():
    node, gate = FakeNode(), Gate()
    get, node.on_read = getter(node), lambda *_: gate(None)
    first = get(b"a")
    await take(gate.entered, 1)
    second = get(b"a")
    await take(gate.entered, 1)
    gate.open()
    assert await statuses(first, second) == ["OK", "OK"]
    assert len(node.min_applied) == 2


@pytest.mark.parametrize("state", [{"min_applied_index": 9}, {"consistency": common_pb2.CONSISTENCY_BOUNDED}])
async def test_a_get_does_not_wait_for_those_that_wait_for_another_state(monkeypatch, state):
    monkeypatch.setattr(call_groups, "LINGER_S_MAX", 60)
    monkeypatch.setattr(call_groups, "DEADLINE_FRACTION", 0.1)
    node, gate = FakeNode(), Gate()
    get, node.on_read = getter(node), lambda *_: gate(None)
    waiting = [get(b"a", **state) for _ in range(call_groups.MANY_CALLS_MIN)]
    await take(gate.entered, 1)
    usual = get(b"a")
    await take(gate.entered, 1)
    gate.open()
    assert set(await statuses(usual, *waiting)) == {"OK"}


async def test_a_get_has_only_its_own_rights(guarded):
    get = getter(guarded.node)
    assert await statuses(get(b"a/1", user="r a/"), get(b"a/1", user="w b/")) == ["OK", "PERMISSION_DENIED"]


@pytest.mark.parametrize(
    ("name", "asked"),
    [
        ("KV/Get", kv_pb2.GetRequest(key=b"large")),
        ("KV/Get", kv_pb2.GetRequest(key=b"large", revision=2)),
        ("KV/Range", kv_pb2.RangeRequest(key=b"large")),
    ],
    ids=["get", "get of the past", "range"],
)
async def test_large_values_are_answered_one_in_a_turn_and_small_ones_pass(name, asked):
    node = FakeNode()
    await putter(node)(b"large", value=bytes(2 << 20))
    method, caller = methods_of(node)[name], access.Caller(access.Gate(node), access.Proof(""))
    large = [asyncio.ensure_future(call(method, asked, 60, caller)) for _ in range(10)]
    await call(method, type(asked)(key=b"small"), 60, caller)
    answered = set()
    while len(large) not in answered:
        answered.add(sum(each.done() for each in large))
        await asyncio.sleep(0)
    assert answered >= set(range(3, 11))
    assert {each.result().ByteSize() >> 20 for each in large} == {2}
