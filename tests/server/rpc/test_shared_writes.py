"""Writes of all kinds share batches. Each keeps its outcome, rights, deadline and cancellation."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from chaos.sim.world.loop import SimLoop
from chaos.sim.world.members import MemberCluster
from chaos.sim.world.serving import Serving
from raftstate.errors import IndefiniteError
from raftstate.pb.v1 import pipeline_pb2
from raftstate.protocol.limits import SPACE_FIELD
from raftstate.protocol.wrapped_keys import REQUIRED
from raftstate.server.machine.commands import batch, budget
from raftstate.server.machine.limits import BATCH_OPERATIONS_MAX
from raftstate.server.machine.types import plain
from raftstate.server.node.consensus.flow.renewals import renewed_leases
from raftstate.server.node.consensus.writes.gate import UNLIMITED, Writes
from raftstate.server.rpc import access, call_groups, plain_writes
from raftstate.server.rpc.methods import call, methods_of
from raftstate.server.rpc.port.call_queue import FEW_CALLS_MAX
from tests.server.node.members.rig import follower_of
from tests.server.rpc.errors import statuses
from tests.server.rpc.fake_node import FakeNode, Gate, take
from tests.server.rpc.guarded import token_of


def put_if(key):
    one = {"key": key}
    return {"compares": [one | {"version": 0}], "success": [{"put": one}], "failure": [{"range": one}]}


WRITES = {
    "Put": {"key": b"a/1"},
    "Delete": {"key": b"a/1"},
    "Txn": {"txn": put_if(b"a/1")},
    "Grant": {"ttl_ms": 600_000},
    "Renew": {"id": 1},
}
each_kind = pytest.mark.parametrize("kind", WRITES)


class Calls:
    """Starts calls by the last part of a method's name."""

    def __init__(self, node):
        self.node, self._gate = node, access.Gate(node)
        self._methods = {name.partition("/")[2]: method for name, method in methods_of(node).items()}

    def __call__(self, name, *, timeout_s=600.0, token="", address="", **fields):
        method, caller = self._methods[name], access.Caller(self._gate, access.Proof(token, "", address))
        return asyncio.ensure_future(
            call(method, method.request(**fields or WRITES[name]), timeout_s, caller)
        )

    def batch_sizes(self):
        """Return the sizes of the batches since the last call of this."""
        items, self.node.items = self.node.items, []
        return sorted(len(pipeline_pb2.CommandBatch.FromString(plain(each).raw).commands) for each in items)


@pytest.fixture
async def calls():
    calls = Calls(FakeNode())
    await calls("Grant", id=1, ttl_ms=600_000)
    calls.batch_sizes()
    return calls


async def test_writes_of_several_kinds_share_a_batch_and_get_their_own_answers(calls):
    kinds = "Txn", "Txn", "Delete", "Delete", "Put", "Grant", "Grant"
    answers = await asyncio.gather(*(calls(kind, address=f"a:{at}") for at, kind in enumerate(kinds)))
    won, lost, deleted, missed, _, lease, other_lease = answers
    assert calls.batch_sizes() == [7]
    assert [each.header.revision for each in answers] == [2, 2, 3, 3, 4, 4, 4]
    assert (won.result.succeeded, lost.result.succeeded, deleted.deleted, missed.deleted) == (
        True,
        False,
        1,
        0,
    )
    assert lease.id != other_lease.id


async def test_renewals_share_a_batch_that_the_leader_lets_pass(calls):
    renewals = [calls("Renew", id=id, address=f"a:{at}") for at, id in enumerate((1, 9, 0, 1))]
    assert await statuses(*renewals, calls("Put")) == ["OK", "NOT_FOUND", "INVALID_ARGUMENT", "OK", "OK"]
    assert list(map(renewed_leases, calls.node.items)) == [[1, 9, 1], None]
    assert calls.node.clients[-2] == "a:0"


async def test_a_renewal_does_not_wait_for_those_of_other_connections(calls, monkeypatch):
    monkeypatch.setattr(call_groups, "LINGER_S_MAX", 600)
    gate = calls.node.on_write = Gate()
    busy = [calls("Renew", address="a:1") for _ in range(FEW_CALLS_MAX)]
    await take(gate.entered, 1)
    later = calls("Renew", address="a:1"), calls("Renew", id=9, address="b:1")
    await take(gate.entered, 1)
    assert list(map(renewed_leases, calls.node.items[1:])) == [[9]]
    gate.open()
    await statuses(*busy, *later)


@each_kind
async def test_a_batch_with_an_unknown_outcome_is_not_sent_again(calls, kind):
    async def lose(_item):
        raise IndefiniteError("the leader is gone")

    calls.node.on_write = lose
    invalid = calls("Renew", id=0) if kind == "Renew" else calls("Txn", txn=put_if(b""))
    assert await statuses(invalid, calls(kind), calls(kind)) == ["INVALID_ARGUMENT", "UNKNOWN", "UNKNOWN"]
    assert calls.batch_sizes() == [2]


@each_kind
async def test_a_call_in_a_hurry_takes_no_time_from_others(calls, kind):
    await asyncio.gather(calls(kind), calls(kind, timeout_s=5), calls(kind))
    assert calls.node.commands[1:] == [2, 1]
    assert [each > 5 for each in calls.node.timeouts_s[1:]] == [True, False]


@each_kind
async def test_a_cancelled_call_ends_alone_and_is_left_out_if_its_batch_has_not_gone(calls, kind):
    gate = calls.node.on_write = Gate()
    early, late, kept = calls(kind), calls(kind), calls(kind)
    await asyncio.sleep(0)
    early.cancel()
    await take(gate.entered, 1)
    late.cancel()
    await asyncio.wait([early, late])
    gate.open()
    await kept
    assert calls.batch_sizes() == [2]


async def test_no_call_gets_the_rights_of_another(guarded):
    calls, root, other = Calls(guarded.node), "root's", token_of("w b/")
    await calls("Grant", id=1, ttl_ms=600_000, token=root)
    guarded.node.items.clear()
    made = [
        calls(kind, token=token) for token in (root, other) for kind in ("Txn", "Delete", "Grant", "Renew")
    ]
    told = await statuses(*made)
    assert [each == "OK" for each in told] == [True, True, True, True, False, False, True, False]
    assert [item.user for item in guarded.node.items] == ["root", "root", "user4", "user4"]


def with_range(key):
    return {"key": key, "range_end": key + b"~"}


GREEDY = {
    "put with prev_kv": lambda key: ("Put", {"key": key, "prev_kv": True}),
    "delete with prev_kv": lambda key: ("Delete", {"key": key, "prev_kv": True}),
    "range delete": lambda key: ("Delete", with_range(key)),
    "revoke": lambda key: ("Revoke", {"id": key[0]}),
    "range compare": lambda key: ("Txn", {"txn": {"compares": [{"version": 1, **with_range(key)}]}}),
    "get on failure": lambda key: ("Txn", {"txn": put_if(key)}),
    "inner prev_kv": lambda key: ("Txn", {"txn": {"success": [{"put": {"key": key, "prev_kv": True}}]}}),
    "inner range delete": lambda key: ("Txn", {"txn": {"success": [{"delete": with_range(key)}]}}),
    "count": lambda key: ("Txn", {"txn": {"success": [{"range": {"count_only": True, **with_range(key)}}]}}),
}


@pytest.mark.case(125)
@pytest.mark.parametrize("greedy", GREEDY)
async def test_no_call_is_refused_because_another_has_used_up_a_limit(calls, monkeypatch, greedy):
    monkeypatch.setattr(batch, "BATCH_ANSWERS_BYTES_MAX", 1_000)
    monkeypatch.setattr(budget, "RANGE_DELETE_KEYS_MAX", 1)
    monkeypatch.setattr(budget, "TXN_READ_KEYS_MAX", 1)
    keys = b"x", b"y"
    for key in keys:
        await calls("Grant", id=key[0], ttl_ms=600_000)
        await calls("Put", key=key, value=bytes(1_000), lease=key[0])
    made = [calls(name, **fields) for name, fields in map(GREEDY[greedy], keys)]
    assert await statuses(*made, calls("Put")) == ["OK"] * 3
    assert (await calls("Get", key=b"a/1")).kv.version == 1


@pytest.mark.parametrize(
    ("meanwhile", "told", "sizes"),
    [
        ("nothing", "OK", [1, 2]),
        ("the leader dies", "UNKNOWN", [1, 2]),
        ("its time ends", "DEADLINE_EXCEEDED", [2]),
        ("its caller leaves", None, [2]),
    ],
)
async def test_a_command_that_was_not_run_is_sent_once_more(calls, monkeypatch, meanwhile, told, sizes):
    async def on_write(_item):
        if meanwhile == "its caller leaves":
            second.cancel()
        elif meanwhile == "its time ends":
            times_s.append(600)
        elif meanwhile == "the leader dies" and len(calls.node.items) == 2:
            raise IndefiniteError("the leader is gone")

    times_s = [0]
    loop = SimpleNamespace(time=lambda: times_s[-1])
    monkeypatch.setattr(plain_writes, "asyncio", SimpleNamespace(get_running_loop=lambda: loop))
    await calls("Put", key=b"large", value=bytes(1_000))
    monkeypatch.setattr(batch, "BATCH_ANSWERS_BYTES_MAX", 1_000)
    calls.node.on_write, calls.node.items = on_write, []
    first, second = calls("Txn", txn=put_if(b"large")), calls("Put")
    outcomes = await statuses(first, second)
    assert (outcomes[0], None if second.cancelled() else outcomes[1]) == ("OK", told)
    assert calls.batch_sizes() == sizes
    assert calls.node.revision == 2 + (told == "OK")


async def test_invalid_transactions_dont_use_up_the_operations_of_a_batch(calls):
    wrong = [calls("Txn", txn={"compares": [{}] * 1_000}) for _ in range(BATCH_OPERATIONS_MAX // 1_000 + 1)]
    assert await statuses(calls("Put"), *wrong) == ["OK"] + ["INVALID_ARGUMENT"] * len(wrong)


async def test_no_clear_text_follows_the_start_of_encryption_in_its_batch(calls):
    assert await statuses(calls("Txn", txn=put_if(REQUIRED)), calls("Put")) == ["OK", "FAILED_PRECONDITION"]


def test_calls_at_a_follower_share_one_forward_and_one_question():
    cluster = MemberCluster(3, 1)
    follower, loop = follower_of(cluster), SimLoop(cluster.time)
    cluster.run_for(1)
    driver = follower.driver
    with loop.running():
        calls = Calls(Serving(follower, driver.world.clock, loop).service)

        def messages_for(*made):
            forwards, questions = driver.requests.tally.forwarded, driver.reads._sequence
            cluster.run_until(lambda: all(each.done() for each in made))
            assert [each.exception() for each in made] == [None] * len(made)
            return driver.requests.tally.forwarded - forwards, driver.reads._sequence - questions

        assert messages_for(*map(calls, ("Put", "Delete", "Txn")), calls("Grant", id=1, ttl_ms=60_000)) == (
            1,
            0,
        )
        assert messages_for(calls("Renew"), calls("Renew")) == (1, 0)
        assert messages_for(*(calls(name, key=b"a/1") for name in ("Get", "Get", "Range", "Range"))) == (0, 1)


def test_a_full_disk_refuses_only_the_calls_of_a_batch_that_need_space():
    cluster = MemberCluster(3, 1)
    follower, loop = follower_of(cluster), SimLoop(cluster.time)
    cluster.run_for(1)
    cluster.leader().driver.gate.set(Writes.FREEING, "the disk is full", UNLIMITED)
    with loop.running():
        calls = Calls(Serving(follower, follower.driver.world.clock, loop).service)
        put, delete, txn, grant = made = [calls(kind) for kind in ("Put", "Delete", "Txn", "Grant")]
        cluster.run_until(lambda: all(each.done() for each in made))
    assert delete.exception() is None
    assert {each.exception().field for each in (put, txn, grant)} == {SPACE_FIELD}
