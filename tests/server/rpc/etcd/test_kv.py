"""What the comparison with a real etcd can't show: large answers, races, and failures of the node."""

import asyncio
import subprocess
import sys
from functools import partial

import grpc
import pytest

from raftstate import errors
from raftstate.pb.etcd import rpc_pb2 as pb
from raftstate.server.rpc.etcd import answers, ranges
from tests.server.rpc.etcd.doors import OPTIONS, Refused, free_ports, under
from tests.support.waiting import until_async
from tests.system.docs.pages import ROOT


@pytest.fixture
def small_pages(monkeypatch):
    monkeypatch.setattr(ranges, "PAGE_PAIRS", 7)
    monkeypatch.setattr(answers, "SMALL_BYTES_MAX", 500)


async def test_a_range_of_many_pages_is_one_answer(rig, etcd, small_pages):
    keys = await rig.fill(b"a", 60)
    for key in keys[40:9:-2]:
        await rig.grpc.put(key, b"w")
    changed = keys[10:41:2]
    for options, expected, more in [
        ({}, keys, False),
        ({"limit": 60}, keys, False),
        ({"limit": 21}, keys[:21], True),
        ({"sort_order": "DESCEND"}, keys[::-1], False),
        ({"sort_order": "DESCEND", "limit": 20, "revision": 2}, keys[:-21:-1], True),
        ({"min_mod_revision": 3, "limit": 9}, changed[:9], True),
        ({"min_mod_revision": 3, "limit": 16}, changed, False),
        ({"min_mod_revision": 3, "sort_target": "MOD", "limit": 15}, changed[:0:-1], True),
        ({"sort_target": "MOD", "sort_order": "DESCEND", "limit": 16}, changed, True),
    ]:
        request = under(b"a") | options
        nested = await etcd.call(
            "Txn", success=[{"request_txn": {"success": [{"request_range": request}] * 2}}]
        )
        for found in (
            await etcd.range(**request),
            nested.responses[0].response_txn.responses[1].response_range,
        ):
            assert ([pair.key for pair in found.kvs], found.more, found.count) == (expected, more, 60), (
                options
            )


async def test_large_answers_are_whole_or_refused(rig, etcd):
    await rig.fill(b"a", 30, bytes(100_000))
    rig.large_answers.bytes_max = 4 << 20
    rig.server.gate.memory.limit_bytes = 16 << 20  # less than all six would take
    for found in await asyncio.gather(*(etcd.range(**under(b"a")) for _ in range(6))):
        assert [len(pair.value) for pair in found.kvs] == [100_000] * 30
    rig.large_answers.bytes_max = 2 << 20
    for target in "KEY", "MOD":
        with pytest.raises(Refused, match=r"^RESOURCE_EXHAUSTED.*give a range a limit"):
            await etcd.range(**under(b"a"), sort_target=target)
    await until_async(lambda: not rig.server.gate.memory.used_bytes)


async def test_a_transaction_that_reads_for_too_long_times_out(rig, small_pages):
    """It has the only turn to build a large answer, and HTTP has no deadlines."""
    await rig.fill(b"a", 60)
    rig.server._gateway._node.timeout_s = 0.001
    everything = {**under(b"a"), "serializable": True}
    nothing = {**everything, "min_mod_revision": 9}
    with pytest.raises(Refused, match="request timed out"):
        await rig.json.call(
            "Txn", success=[{"request_range": each} for each in [everything, *[nothing] * 200]]
        )


async def test_slow_readers_of_one_large_value_all_get_it(rig):
    await rig.own.put(b"k", bytes(1_100_000))
    rig.large_answers.bytes_max = 1_200_000
    rig.server.gate.memory.limit_bytes = answers.MEMORY_SHARE * rig.large_answers.bytes_max
    small_window = [*OPTIONS, ("grpc.http2.bdp_probe", 0)]
    async with grpc.aio.insecure_channel(f"127.0.0.1:{rig.server.port}", small_window) as channel:
        request, before = pb.RangeRequest(key=b"k").SerializeToString(), rig.server.meter.received_bytes
        calls = [channel.unary_stream("/etcdserverpb.KV/Range")(request) for _ in range(8)]
        await until_async(lambda: rig.server.meter.received_bytes == before + len(calls) * len(request))
        await rig.own.range(key=b"other")  # it is answered after the others have begun
        found = await asyncio.gather(*(call.read() for call in calls), return_exceptions=True)
    assert list(map(type, found)) == [bytes] * len(calls)


async def test_clients_that_read_nothing_dont_keep_large_answers_from_others(rig, monkeypatch):
    monkeypatch.setattr("raftstate.server.rpc.budgets.reservations.TRANSFER_S_MAX", 0.05)
    await rig.fill(b"a", 15, bytes(100_000))
    rig.large_answers.bytes_max = 2 << 20
    rig.server.gate.memory.limit_bytes = answers.MEMORY_SHARE * rig.large_answers.bytes_max
    tiny_window = [*OPTIONS, ("grpc.http2.bdp_probe", 0), ("grpc.http2.lookahead_bytes", 1_024)]
    async with grpc.aio.insecure_channel(f"127.0.0.1:{rig.server.port}", tiny_window) as channel:
        request = pb.RangeRequest(**under(b"a")).SerializeToString()
        stalled = channel.unary_stream("/etcdserverpb.KV/Range")(request)
        await until_async(lambda: 4_500_000 < rig.server.gate.memory.used_bytes < 4_600_000)
        assert (await rig.grpc.range(**under(b"a"))).count == 15
        await until_async(lambda: not rig.server.gate.memory.used_bytes)
        del stalled


@pytest.mark.parametrize("result", ["EQUAL", "NOT_EQUAL", "LESS", "GREATER"])
async def test_a_nested_transaction_decides_by_the_state_at_its_commit(rig, monkeypatch, result):
    write, intruders = rig.service.write, []

    async def set_to(value):
        await (rig.own.put(b"a/1", value) if value else rig.own.delete(key=b"a/1"))

    async def write_late(*arguments, **options):
        if intruders:
            await set_to(intruders.pop())
        return await write(*arguments, **options)

    monkeypatch.setattr(rig.service, "write", write_late)
    values = None, b"1", b"2", b"3"
    for keys in {"key": b"a/1"}, under(b"a"):
        flat = {"compare": [{**keys, "target": "VALUE", "result": result, "value": b"2"}]}
        flat["success"] = [{"request_put": {"key": b"out"}}]
        for before, after in [(one, other) for one in values for other in values if one != other]:
            await set_to(before)
            intruders.append(after)
            [nested] = (await rig.grpc.call("Txn", success=[{"request_txn": flat}])).responses
            assert nested.response_txn.succeeded == (await rig.grpc.call("Txn", **flat)).succeeded
    intruders.append(b"newer")
    await rig.grpc.put(b"a/1", b"", ignore_value=True)
    assert (await rig.grpc.range(key=b"a/1")).kvs[0].value == b"newer"


@pytest.mark.parametrize(
    ("step", "failure"),
    [
        ("write", errors.IndefiniteError("lost")),
        ("write", errors.DataLossError("damaged")),
        ("wait_until_applied", errors.ClosedError("stopping")),
    ],
)
async def test_a_write_that_may_be_applied_times_out_and_is_not_sent_again(rig, monkeypatch, step, failure):
    real = getattr(rig.service, step)

    async def fail(*arguments, **options):
        await real(*arguments, **options)
        raise failure

    monkeypatch.setattr(rig.service, step, fail)
    monkeypatch.setattr(rig.service.driver, "can_apply_at_once", lambda _: False)  # as on a slow follower
    for call in rig.grpc.put(b"k"), rig.json.put(b"k", ignore_lease=True), rig.grpc.delete(key=b"k"):
        with pytest.raises(Refused, match=r"^UNAVAILABLE: etcdserver: request timed out$"):
            await call
    assert rig.service.revision == 4


async def test_a_write_waits_for_a_leader(rig):
    rig.service.driver.health.limit("test", "not now", may_write=False)
    put = asyncio.create_task(rig.grpc.put(b"k"))
    await until_async(lambda: rig.service.driver.requests.tally.refused > 1)
    rig.service.driver.health.lift("test")
    assert (await put).header.revision == 2


async def test_a_leader_in_doubt_takes_no_write_that_requires_a_leader(rig, monkeypatch):
    put = partial(rig.channel.unary_unary("/etcdserverpb.KV/Put"), metadata=(("hasleader", "true"),))
    request = pb.PutRequest(key=b"k").SerializeToString()
    assert not rig.service.driver.stalls.doubts_leader()
    await put(request)

    def doubts():
        yield True
        monkeypatch.setattr(type(rig.service), "leader_id", 0)
        yield True

    monkeypatch.setattr(rig.service.driver.stalls, "doubts_leader", doubts().__next__)
    with pytest.raises(grpc.aio.AioRpcError, match="etcdserver: no leader"):
        await put(request)
    assert rig.service.revision == 2


async def test_errors_have_etcds_texts(rig):
    etcd, put = rig.grpc, {"request_put": {"key": b"k"}}
    for _ in range(3):
        await etcd.put(b"k")
    await etcd.compact(3)
    await etcd.call("LeaseGrant", ID=-5, TTL=600)
    deep = pb.TxnRequest()
    inner = deep
    for _ in range(60):
        inner = inner.success.add().request_txn
    for call, text in [
        (etcd.compact(3), "has been compacted"),
        (etcd.compact(5), "future revision"),
        (etcd.range(key=b"k", revision=2), "has been compacted"),
        (
            etcd.call("Txn", success=[put, {"request_range": {"key": b"k", "revision": 2}}]),
            "has been compacted",
        ),
        (etcd.call("Txn", success=[put, {"request_range": {"key": b"k", "revision": 9}}]), "future revision"),
        (
            etcd.call("Txn", failure=[put, {"request_txn": {"failure": [put]}}]),
            "duplicate key given in txn request",
        ),
        (etcd.call("Txn", compare=[{"key": b"k"}] * 1_025), "too many operations in txn request"),
        (etcd.call("LeaseGrant", ID=-5, TTL=5), "lease already exists"),
        (etcd.put(b"k", lease=5), "requested lease not found"),
    ]:
        with pytest.raises(Refused, match=f": etcdserver: .*{text}$"):
            await call
    with pytest.raises(grpc.aio.AioRpcError, match="nested too deeply"):
        await rig.channel.unary_unary("/etcdserverpb.KV/Txn")(deep.SerializeToString())
    assert rig.service.revision == 4


async def test_a_lease_keeps_its_signed_id(etcd):
    assert (await etcd.call("LeaseGrant", ID=-5, TTL=600)).ID == -5
    await etcd.put(b"k", lease=-5)
    assert (await etcd.range(key=b"k")).kvs[0].lease == -5
    assert [lease.ID for lease in (await etcd.call("LeaseLeases")).leases] == [-5]
    assert (await etcd.call("LeaseTimeToLive", ID=-5, keys=True)).keys == [b"k"]
    assert [each.TTL async for each in etcd.stream("LeaseKeepAlive", {"ID": -5})] == [600]
    await etcd.call("LeaseRevoke", ID=-5)
    assert [each.TTL async for each in etcd.stream("LeaseKeepAlive", {"ID": -5})] == [0]
    assert (await etcd.call("LeaseTimeToLive", ID=-5)).TTL == -1


async def test_a_joining_node_doesnt_say_that_there_are_no_members(rig, monkeypatch):
    """Clients replace their endpoints with this list."""
    status = rig.service.status()
    status.ClearField("members")  # as until its first snapshot
    monkeypatch.setattr(rig.service, "status", lambda: status)
    with pytest.raises(Refused, match=r"^UNAVAILABLE"):
        await rig.grpc.call("MemberList")


async def test_administration_is_refused_with_our_command(rig):
    for name, command in (
        ("Snapshot", "backup"),
        ("HashKV", "doctor"),
        ("MemberAdd", "member"),
        ("UserAdd", "user"),
    ):
        with pytest.raises(Refused, match=f"^UNIMPLEMENTED.*`raftstate {command}`"):
            await rig.grpc.call(name)


async def test_range_stream_is_unimplemented(rig):
    """Kubernetes falls back to `Range` on this status."""
    request = pb.RangeRequest(key=b"a").SerializeToString()
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await rig.channel.unary_stream("/etcdserverpb.KV/RangeStream")(request).read()
    assert caught.value.code() is grpc.StatusCode.UNIMPLEMENTED


async def test_a_node_without_the_setting_names_it(served):
    with pytest.raises(grpc.aio.AioRpcError, match="only with etcd_api = true"):
        await served.channel.unary_unary("/etcdserverpb.KV/Range")(b"")


@pytest.mark.gate
def test_a_node_without_the_setting_loads_none_of_this(tmp_path):
    program = f"""
import sys, raftstate
with raftstate.connect("embedded:{tmp_path}/store?listen=127.0.0.1:{free_ports(1)[0]}") as store:
    store.put("k", b"v")
    assert "raftstate.server.rpc.server" in sys.modules
print([name for name in sys.modules if "etcd" in name or name == "h11"])
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "[]\n"


async def test_the_manuals_limits_are_those_of_the_code(rig):
    page = (ROOT / "docs/keys/etcd-api.md").read_text()
    assert f"version {(await rig.grpc.call('Status')).version}." in page
    assert f"| answers | have at most {rig.large_answers.bytes_max >> 20} MiB" in page


async def test_a_leases_keys_are_a_large_answer_like_any_other(rig, etcd, monkeypatch):
    monkeypatch.setattr("raftstate.server.rpc.lease.KEYS_BYTES_MAX", 1_000)
    monkeypatch.setattr("raftstate.server.rpc.etcd.lease.PAIRS_A_TURN", 7)
    await rig.add_users()
    etcd.token = "app"
    lease, keys = (await etcd.call("LeaseGrant", TTL=600, ID=-5)).ID, [b"a/%098d" % at for at in range(30)]
    await etcd.call("Txn", success=[{"request_put": {"key": key, "lease": lease}} for key in keys])
    answer = await etcd.call("LeaseTimeToLive", ID=lease, keys=True)
    assert (answer.ID, answer.grantedTTL, answer.keys) == (-5, 600, keys)
    rig.large_answers.bytes_max = 2_000
    with pytest.raises(Refused, match=r"^RESOURCE_EXHAUSTED.*2,000 bytes.*ask without"):
        await etcd.call("LeaseTimeToLive", ID=lease, keys=True)
