"""A delete over the limit is refused, or runs in portions if the operator has allowed that."""

import asyncio

import pytest
import pytest_asyncio

from raftstate.errors import ResourceExhaustedError
from raftstate.pb.etcd import rpc_pb2 as pb
from raftstate.server.machine.commands import budget
from raftstate.server.rpc.etcd import deletes
from raftstate.server.rpc.etcd.node import Node
from tests.server.rpc.etcd.doors import Refused, running, under
from tests.support.waiting import until_async

LIMIT = 20


@pytest_asyncio.fixture
async def rig(tmp_path, monkeypatch, request):
    monkeypatch.setattr(budget, "RANGE_DELETE_KEYS_MAX", LIMIT)
    monkeypatch.setattr(deletes, "PORTION_BYTES", 1_000)
    settings = getattr(request, "param", {"etcd_delete_in_portions": True})
    async with running(tmp_path, **settings) as rig:
        for prefix, count in (b"0", 1), (b"a", 50), (b"b", 1):
            await rig.fill(prefix, count)
        yield rig


async def count_of(rig):
    return (await rig.grpc.range(key=b"\0", range_end=b"\0", count_only=True)).count


@pytest.mark.parametrize("rig", [{}], indirect=True)
async def test_by_default_the_refusal_names_the_setting(rig, etcd):
    with pytest.raises(Refused, match=r"^RESOURCE_EXHAUSTED.*nothing was deleted.*etcd_delete_in_portions"):
        await etcd.delete(**under(b"a"))
    assert await count_of(rig) == 52


@pytest.mark.parametrize(("range_end", "deleted"), [(b"b", 50), (b"\0", 51), (b"a/000030", 30)])
async def test_a_large_range_is_deleted_in_portions(rig, etcd, range_end, deleted):
    done = await etcd.delete(key=b"a", range_end=range_end)
    after = await etcd.range(key=b"\0", range_end=b"\0", count_only=True, serializable=True)
    assert (done.deleted, after.count) == (deleted, 52 - deleted)
    assert done.header.revision == after.header.revision > 5


async def test_a_range_within_the_limit_stays_one_revision(rig):
    done = await rig.grpc.delete(key=b"a", range_end=b"a/%06d" % LIMIT)
    assert (done.deleted, done.header.revision) == (LIMIT, 5)


async def test_a_transaction_and_a_delete_with_previous_pairs_stay_atomic(rig):
    with pytest.raises(Refused, match=r"^RESOURCE_EXHAUSTED"):
        await rig.grpc.delete(**under(b"a"), prev_kv=True)
    with pytest.raises(Refused, match=r"^RESOURCE_EXHAUSTED"):
        await rig.grpc.call("Txn", success=[pb.RequestOp(request_delete_range=under(b"a"))])
    assert await count_of(rig) == 52


async def test_a_user_deletes_only_with_the_right_to_the_whole_range(rig):
    await rig.add_users()
    rig.grpc.token = "app"
    with pytest.raises(Refused, match="permission denied"):
        await rig.grpc.delete(key=b"a/", range_end=b"c")
    assert (await rig.grpc.delete(**under(b"a"))).deleted == 50


async def test_the_log_says_that_a_cancelled_delete_has_ended_halfway(rig, monkeypatch, caplog):
    write, commands = Node.write, []

    async def hanging(node, command, timeout_s):
        commands.append(command)
        if len(commands) == 3:
            deleting.cancel()
            await asyncio.Event().wait()
        return await write(node, command, timeout_s)

    monkeypatch.setattr(Node, "write", hanging)
    deleting = asyncio.create_task(rig.grpc.delete(**under(b"a")))
    await until_async(lambda: "a delete in portions has ended halfway" in caplog.text)
    assert 2 < await count_of(rig) < 52


@pytest.mark.parametrize(("failing", "error"), [(2, "^RESOURCE_EXHAUSTED"), (3, "^UNAVAILABLE.*timed out$")])
async def test_a_refusal_after_the_first_portion_has_an_unknown_outcome(rig, monkeypatch, failing, error):
    write, commands = Node.write, []

    async def refusing(node, command, timeout_s):
        commands.append(command)
        if len(commands) == failing:
            raise ResourceExhaustedError("no room")
        return await write(node, command, timeout_s)

    monkeypatch.setattr(Node, "write", refusing)
    with pytest.raises(Refused, match=error):
        await rig.grpc.delete(**under(b"a"))
    assert (await count_of(rig) == 52) == (failing == 2)
