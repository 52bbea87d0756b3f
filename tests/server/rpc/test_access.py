"""Every method of the contract with every right, on each link. Only the rights that a call needs let it
through."""

from __future__ import annotations

import asyncio

import grpc
import pytest
from google.protobuf.message import Message

from raftstate.errors import NoLeaderError
from raftstate.pb.v1 import (
    cluster_pb2,
    common_pb2,
    kv_pb2,
    lease_pb2,
    pipeline_pb2,
    session_pb2,
    txn_pb2,
    users_pb2,
    watch_pb2,
)
from raftstate.protocol.framing import Frames, Kind, opening
from raftstate.server.machine.rows.user_records import PutRole, PutUser, RemoveUser, Right
from raftstate.server.machine.types import Batch, ByUser, Item
from raftstate.server.machine.users import OPERATIONS, OWNER
from raftstate.server.node.service import ReadConsistency
from raftstate.server.rpc.access import hash_of
from raftstate.server.rpc.methods import methods_of
from raftstate.server.rpc.required_rights import COMMANDS, METHODS
from tests.server.rpc.conftest import Served
from tests.server.rpc.fake_node import FakeNode
from tests.server.rpc.guarded import KEY, RIGHTS, SECRET, Guarded, changing, token_of

ALL = frozenset(RIGHTS)
READERS = frozenset({"r a/", "rw a/", "backup"})
WRITERS = frozenset({"w a/", "rw a/"})
BOTH = frozenset({"rw a/"})
ALL_KEYS = frozenset({"backup"})
"""The rights that are enough to read keys outside of a/."""
CREATE = watch_pb2.WatchCreate(watch_id=1, key=KEY)

UNARY: dict[str, list[tuple[Message, frozenset[str]]]] = {
    "KV/Put": [
        (kv_pb2.PutRequest(key=KEY), WRITERS),
        (kv_pb2.PutRequest(key=KEY, prev_kv=True), BOTH),
    ],
    "KV/Get": [(kv_pb2.GetRequest(key=KEY), READERS)],
    "KV/Delete": [
        (kv_pb2.DeleteRequest(key=KEY), BOTH),
        (kv_pb2.DeleteRequest(key=b"a/", range_end=b"a0"), BOTH),
        (kv_pb2.DeleteRequest(key=b"a/", range_end=b"b"), frozenset()),
    ],
    "KV/Range": [
        (kv_pb2.RangeRequest(key=b"a/", range_end=b"a0"), READERS),
        (kv_pb2.RangeRequest(key=b"a/", range_end=b"a0", count_only=True), READERS),
        (kv_pb2.RangeRequest(key=b"a/", range_end=b"a1", count_only=True), ALL_KEYS),
        (kv_pb2.RangeRequest(key=b"a", range_end=b"a0", limit=1), ALL_KEYS),
        (kv_pb2.RangeRequest(key=b"\x00", range_end=b"\x00"), ALL_KEYS),
    ],
    "KV/Txn": [
        (kv_pb2.TxnRequest(txn=txn_pb2.TxnCommand(compares=[{"key": KEY, "version": 0}])), READERS),
        (kv_pb2.TxnRequest(txn=txn_pb2.TxnCommand(success=[{"put": {"key": KEY}}])), WRITERS),
        (kv_pb2.TxnRequest(txn=txn_pb2.TxnCommand(failure=[{"range": {"key": KEY}}])), READERS),
        (kv_pb2.TxnRequest(txn=txn_pb2.TxnCommand(failure=[{"delete": {"key": KEY}}])), BOTH),
    ],
    "KV/Compact": [(kv_pb2.CompactRequest(revision=1), frozenset({"compact"}))],
    "KV/Erase": [(kv_pb2.EraseRequest(key=KEY), frozenset())],
    "KV/RevisionAt": [(kv_pb2.RevisionAtRequest(time_ms=1 << 50), ALL)],
    "Session/Register": [(session_pb2.RegisterRequest(nonce=1), ALL)],
    "Session/Cancel": [(session_pb2.CancelRequest(session={"index": 1}, serial=1), ALL)],
    "Session/Close": [(session_pb2.CloseRequest(session={"index": 1}), ALL)],
    "Lease/Grant": [(lease_pb2.LeaseGrantRequest(ttl_ms=5_000), ALL)],
    "Lease/Revoke": [(lease_pb2.LeaseRevokeRequest(id=1), ALL)],
    "Lease/Renew": [(lease_pb2.LeaseRenewRequest(id=1), ALL)],
    "Lease/TimeToLive": [(lease_pb2.LeaseTimeToLiveRequest(id=1), ALL)],
    "Lease/List": [(lease_pb2.LeaseListRequest(), ALL)],
    "Cluster/Status": [(cluster_pb2.StatusRequest(), ALL)],
    "Cluster/TransferLeader": [(cluster_pb2.TransferLeaderRequest(), frozenset({"transfer-leader"}))],
    "Cluster/MemberList": [(cluster_pb2.MemberListRequest(), frozenset(OPERATIONS))],
    "Cluster/MemberAdd": [(cluster_pb2.MemberAddRequest(name="n9"), frozenset({"members"}))],
    "Cluster/MemberPromote": [(cluster_pb2.MemberPromoteRequest(name="n9"), frozenset({"members"}))],
    "Cluster/MemberRemove": [(cluster_pb2.MemberRemoveRequest(names=["n9"]), frozenset({"members"}))],
    "Cluster/MemberReplace": [(cluster_pb2.MemberReplaceRequest(name="n9"), frozenset({"members"}))],
    "Cluster/Defragment": [(cluster_pb2.DefragmentRequest(), frozenset({"defragment"}))],
    "Users/List": [(users_pb2.UserListRequest(), frozenset({"users"}))],
    "Users/Export": [(users_pb2.UserExportRequest(), frozenset({"backup"}))],
    "Users/Change": [
        (users_pb2.UserChangeRequest(remove={"name": "nobody"}), frozenset({"users"})),
    ],
}
"""By method: requests, each with the rights that are enough on their own. An empty set means that several are
needed."""

STREAMS: dict[str, list[tuple[Message, frozenset[str]]]] = {
    "Pipeline/Write": [
        (pipeline_pb2.CommandBatch(commands=[{"serial": 1, "put": {"key": KEY}}]), WRITERS),
        (pipeline_pb2.CommandBatch(commands=[{"serial": 1, "put": {"key": KEY, "prev_kv": True}}]), BOTH),
        (pipeline_pb2.CommandBatch(commands=[{"serial": 1, "delete": {"key": KEY}}]), BOTH),
        (
            pipeline_pb2.CommandBatch(
                commands=[{"serial": 1, "txn": {"compares": [{"key": KEY, "version": 0}]}}]
            ),
            READERS,
        ),
        (
            pipeline_pb2.CommandBatch(commands=[{"serial": 1, "compact": {"revision": 1}}]),
            frozenset({"compact"}),
        ),
        (
            pipeline_pb2.CommandBatch(commands=[{"serial": 1, "raise_revision": {"revision": 9}}]),
            frozenset({"compact"}),
        ),
        (pipeline_pb2.CommandBatch(commands=[{"serial": 1, "erase": {"key": KEY}}]), frozenset()),
        (pipeline_pb2.CommandBatch(commands=[{"serial": 1, "lease_grant": {"ttl_ms": 5_000}}]), ALL),
        (pipeline_pb2.CommandBatch(commands=[{"serial": 1, "lease_renew": {"id": 1}}]), ALL),
        (pipeline_pb2.CommandBatch(commands=[{"serial": 1, "lease_revoke": {"id": 1}}]), ALL),
    ],
    "KV/Read": [
        (kv_pb2.ReadBatch(reads=[{"serial": 1, "get": {"key": KEY}}]), READERS),
        (kv_pb2.ReadBatch(reads=[{"serial": 1, "range": {"key": b"a/", "range_end": b"a0"}}]), READERS),
        (kv_pb2.ReadBatch(reads=[{"serial": 1, "range": {"key": b"a/", "range_end": b"z"}}]), ALL_KEYS),
    ],
    "Watch/Watch": [
        (watch_pb2.WatchRequest(create=CREATE), READERS),
        (watch_pb2.WatchRequest(create={"watch_id": 1, "key": b"a/", "range_end": b"z"}), ALL_KEYS),
    ],
}
CASES = [
    pytest.param(name, request, enough, id=f"{name}-{number}")
    for name, cases in {**UNARY, **STREAMS}.items()
    for number, (request, enough) in enumerate(cases)
]


def test_the_tables_have_each_method_command_and_operation() -> None:
    contract = {
        f"{service.name}/{method.name}"
        for file in (cluster_pb2, kv_pb2, lease_pb2, pipeline_pb2, session_pb2, users_pb2, watch_pb2)
        for service in file.DESCRIPTOR.services_by_name.values()
        for method in service.methods
    }
    assert set(METHODS) == set(methods_of(FakeNode())) == contract == {*UNARY, *STREAMS}
    assert set(COMMANDS) == {
        field.name for field in pipeline_pb2.Command.DESCRIPTOR.oneofs_by_name["op"].fields
    }
    tried = {each.WhichOneof("op") for batch, _ in STREAMS["Pipeline/Write"] for each in batch.commands}  # type: ignore[attr-defined]
    assert tried == set(COMMANDS)


@pytest.mark.gate
@pytest.mark.parametrize(
    ("name", "request_", "enough"), [case.values for case in CASES], ids=[c.id for c in CASES]
)
async def test_only_the_rights_that_a_call_needs_let_it_through(
    guarded: Guarded, name: str, request_: Message, enough: frozenset[str]
) -> None:
    links = [guarded.ask, *([guarded.ask_stream] if name in STREAMS else [])]
    for ask in links:
        allowed = set()
        for right in RIGHTS:
            error = await ask(name, request_, token_of(right))
            if error is None or error.code != common_pb2.ERROR_CODE_PERMISSION_DENIED:
                allowed.add(right)
            else:
                assert "lacks the right" in error.message
                assert error.outcome == common_pb2.OUTCOME_NOT_APPLIED
        assert allowed == enough
        for token in ("", "nobody's"):
            error = await ask(name, request_, token)
            assert error is not None
            assert error.code == common_pb2.ERROR_CODE_UNAUTHENTICATED
        for token in ("root's", SECRET):
            error = await ask(name, request_, token)
            assert error is None or error.code not in (
                common_pb2.ERROR_CODE_UNAUTHENTICATED,
                common_pb2.ERROR_CODE_PERMISSION_DENIED,
            )


@pytest.mark.gate
async def test_the_request_of_a_stranger_is_not_even_read(guarded: Guarded) -> None:
    put = kv_pb2.PutRequest(key=KEY, value=bytes(8 << 20))
    error = await guarded.ask("KV/Put", put, "unknown")
    assert error is not None
    assert error.code == common_pb2.ERROR_CODE_UNAUTHENTICATED
    assert guarded.server.meter.received_bytes == 0
    assert await guarded.ask("KV/Put", put, token_of("rw a/")) is None
    assert guarded.server.meter.received_bytes > 8 << 20


@pytest.mark.gate
async def test_the_connection_of_a_refused_stranger_who_sends_much_is_not_reset(guarded: Guarded) -> None:
    """A reset could discard the refusal before the client has read it."""
    _, frames = await asyncio.get_running_loop().create_connection(
        lambda: Frames(1 << 20), "127.0.0.1", guarded.stream_port
    )
    frames.send(Kind.OPEN, opening(guarded.server.streams.token, "KV/Read", "unknown"))
    frames.send(Kind.MESSAGE, bytes(16 << 20))
    await frames.drain()
    assert frames.is_open
    assert [frame and frame.kind for frame in (await frames.receive(), await frames.receive())] == [
        Kind.OPENED,
        Kind.REFUSED,
    ]
    frames.abort()


async def test_a_node_that_can_t_confirm_rights_refuses_all_users(guarded: Guarded) -> None:
    """The node is cut off or behind, so some rights may have ended."""
    guarded.node.confirm_error = NoLeaderError("no leader was heard of")
    request, token = kv_pb2.GetRequest(key=KEY, consistency="CONSISTENCY_LOCAL"), token_of("rw a/")
    error = await guarded.ask("KV/Get", request, token)
    assert error is not None
    assert error.code == common_pb2.ERROR_CODE_NO_LEADER
    batch = pipeline_pb2.CommandBatch(commands=[{"serial": 1, "put": {"key": KEY}}])
    for ask in (guarded.ask, guarded.ask_stream):
        error = await ask("Pipeline/Write", batch, token)
        assert error is not None
        assert error.code == common_pb2.ERROR_CODE_NO_LEADER
    # Clients need the status to find the leader.
    assert await guarded.ask("Cluster/Status", cluster_pb2.StatusRequest(), token) is None
    assert await guarded.ask("KV/Get", request, SECRET) is None


@pytest.mark.parametrize("name", STREAMS)
@pytest.mark.parametrize("leads", [True, False])
async def test_only_the_leader_lets_a_new_stream_wait_for_a_slow_confirmation(
    guarded: Guarded, monkeypatch: pytest.MonkeyPatch, name: str, leads: bool
) -> None:
    """A follower's client may find a better node. The leader's client would connect again and again."""
    needed_s = 2

    async def confirm_users(max_age_ms: int, *, timeout_s: float) -> None:
        nonlocal needed_s
        if timeout_s < needed_s:
            raise NoLeaderError("the leader answers too late")
        needed_s = 0

    monkeypatch.setattr(guarded.node, "confirm_users", confirm_users)
    guarded.node.leader_id = guarded.node.node_id if leads else guarded.node.node_id + 1
    request, _ = STREAMS[name][0]
    error = await guarded.ask_stream(name, request, token_of("rw a/"))
    assert (error and error.code) == (None if leads else common_pb2.ERROR_CODE_NO_LEADER)


async def test_rights_are_still_checked_for_a_watch_whose_id_a_refused_watch_has_used(
    guarded: Guarded,
) -> None:
    await guarded.change(PutUser("both", ["role0", "role3"], is_new=True, token_hash=hash_of("both")))
    call = guarded.channel.stream_stream(
        "/raftstate.v1.Watch/Watch",
        request_serializer=watch_pb2.WatchRequest.SerializeToString,
        response_deserializer=watch_pb2.WatchResponse.FromString,
    )(metadata=(("authorization", "Bearer both"),))
    await call.write(watch_pb2.WatchRequest(create=CREATE))
    assert (await call.read()).created
    await call.write(watch_pb2.WatchRequest(create={"watch_id": 1, "key": b"b/1"}))
    assert (await call.read()).canceled[0].error.code == common_pb2.ERROR_CODE_INVALID
    await guarded.change(PutUser("both", ["role3"], is_new=False))  # r b/
    put = pipeline_pb2.CommandBatch(commands=[{"serial": 1, "put": {"key": KEY}}])
    await guarded.node.write(ByUser(OWNER, 0, Batch(put.SerializeToString())), commands=1, timeout_s=1)
    with pytest.raises(grpc.aio.AioRpcError, match="rights have changed"):
        assert await call.read() is None


async def test_a_refused_command_does_not_stop_the_others_of_its_batch(guarded: Guarded) -> None:
    commands = [{"serial": 1, "put": {"key": KEY}}, {"serial": 2, "put": {"key": b"b/1"}}]
    call = guarded.channel.stream_stream(
        "/raftstate.v1.Pipeline/Write",
        request_serializer=pipeline_pb2.CommandBatch.SerializeToString,
        response_deserializer=pipeline_pb2.BatchReply.FromString,
    )(metadata=(("authorization", f"Bearer {token_of('rw a/')}"),))
    await call.write(pipeline_pb2.CommandBatch(commands=commands))
    reply = await call.read()
    call.cancel()
    assert list(reply.serials) == [1]
    [refused] = reply.answers
    assert (refused.serial, refused.error.code) == (2, common_pb2.ERROR_CODE_PERMISSION_DENIED)
    assert "user user2 lacks the right w to the key b'b/1'" in refused.error.message


async def test_an_open_cluster_asks_for_no_token_but_only_the_owner_can_make_users(served: Served) -> None:
    for token in ("", "anything"):
        metadata = (("authorization", f"Bearer {token}"),)
        await served.kv.Put(kv_pb2.PutRequest(key=KEY), metadata=metadata)
        for method in ("List", "Export"):
            with pytest.raises(grpc.aio.AioRpcError, match="only the owner of a node can see"):
                await served.channel.unary_unary(f"/raftstate.v1.Users/{method}")(b"", metadata=metadata)


@pytest.mark.parametrize("name", ["KV/Get", "KV/Range", "KV/Read"])
async def test_a_node_that_is_behind_shows_a_stranger_nothing_of_a_closed_cluster(
    served: Served, name: str
) -> None:
    """The node hears of the first administrator only when it asks the leader how fresh its state is."""

    async def hear(_consistency: ReadConsistency, _staleness_ms: int) -> None:
        served.node.on_read = None
        root = PutUser("root", ["admin"], is_new=True)
        await served.node.write(changing(root), commands=1, timeout_s=1)

    served.node.on_read = hear
    request, _ = {**UNARY, **STREAMS}[name][0]
    error = await Guarded(served.node, served.server, served.channel, 0).ask(name, request, "")
    assert error is not None
    assert error.code in (common_pb2.ERROR_CODE_UNAUTHENTICATED, common_pb2.ERROR_CODE_NO_LEADER)


async def test_a_lease_from_an_open_cluster_is_shown_to_users_with_rights_to_all_its_keys(
    served: Served,
) -> None:
    node = served.node
    await served.lease.Grant(lease_pb2.LeaseGrantRequest(id=7, ttl_ms=60_000))
    await served.lease.Grant(lease_pb2.LeaseGrantRequest(id=8, ttl_ms=60_000))
    for key in (b"a/1", b"b/1"):
        await served.kv.Put(kv_pb2.PutRequest(key=key, lease=7))
    for name, rights in {
        "reader": [Right("r", b"a/"), Right("r", b"b/")],
        "writer": [Right("w", b"a/"), Right("w", b"b/")],
        "one": [Right("rw", b"a/"), Right("r", b"b/2")],
    }.items():
        await node.write(changing(PutRole(name, rights)), commands=1, timeout_s=1)
        user = PutUser(name, [name], is_new=True, token_hash=hash_of(name))
        await node.write(changing(user), commands=1, timeout_s=1)
    await node.write(changing(PutUser("root", ["admin"], is_new=True)), commands=1, timeout_s=1)
    cluster = Guarded(node, served.server, served.channel, 0)
    for keys in (False, True):
        request = lease_pb2.LeaseTimeToLiveRequest(id=7, keys=keys)
        assert await cluster.ask("Lease/TimeToLive", request, "reader") is None
        refused = await cluster.ask("Lease/TimeToLive", request, "one")
        assert refused is not None
        assert refused.code == common_pb2.ERROR_CODE_LEASE_NOT_FOUND
    for user, lease in (("writer", 7), ("one", 8)):  # a renewal would make the lease theirs
        request = lease_pb2.LeaseTimeToLiveRequest(id=lease)
        assert await cluster.ask("Lease/TimeToLive", request, user) is None


async def test_the_keys_of_an_own_lease_are_not_listed_without_the_right_to_read_them(
    guarded: Guarded,
) -> None:
    token = token_of("rw a/")
    await guarded.ask("Lease/Grant", lease_pb2.LeaseGrantRequest(id=7, ttl_ms=60_000), token)
    await guarded.ask("KV/Put", kv_pb2.PutRequest(key=b"secret", lease=7), "root's")
    assert await guarded.ask("Lease/TimeToLive", lease_pb2.LeaseTimeToLiveRequest(id=7), token) is None
    refused = await guarded.ask("Lease/TimeToLive", lease_pb2.LeaseTimeToLiveRequest(id=7, keys=True), token)
    assert refused is not None
    assert refused.code == common_pb2.ERROR_CODE_PERMISSION_DENIED
    assert "secret" not in refused.message


async def test_a_node_that_forwards_a_change_of_users_knows_of_it_before_it_answers(guarded: Guarded) -> None:
    guarded.node.behind = [changing(RemoveUser("user3"))]
    request = users_pb2.UserChangeRequest(remove={"name": "user2"})
    assert await guarded.ask("Users/Change", request, "root's") is None
    assert guarded.node.behind == []


@pytest.mark.parametrize("name", ["KV/Get", "Pipeline/Write", "KV/Read", "Watch/Watch"])
async def test_a_new_right_counts_even_at_a_node_that_does_not_know_it_yet(
    guarded: Guarded, name: str
) -> None:
    request, _ = {**UNARY, **STREAMS}[name][0]
    guarded.node.behind = [changing(PutUser("new", [], is_new=True, token_hash=hash_of("new")))]
    error = await guarded.ask(name, request, "new")
    assert error is not None
    assert error.code == common_pb2.ERROR_CODE_PERMISSION_DENIED
    guarded.node.behind = [changing(PutUser("new", ["role2"], is_new=False))]  # rw a/
    assert await guarded.ask(name, request, "new") is None
    assert guarded.node.behind == []


@pytest.mark.parametrize(
    ("name", "right"), [("Users/Change", "users"), ("Cluster/MemberAdd", "members"), ("Users/List", "users")]
)
async def test_a_withdrawn_right_to_manage_no_longer_counts_at_a_node_that_has_not_heard_of_it(
    guarded: Guarded, name: str, right: str
) -> None:
    """Otherwise the user could take the right back, or add a node of his own to the cluster."""
    user = f"user{list(RIGHTS).index(right)}"
    guarded.node.behind = [changing(PutUser(user, [], is_new=False))]
    error = await guarded.ask(name, UNARY[name][0][0], token_of(right))
    assert error is not None
    assert error.code == common_pb2.ERROR_CODE_PERMISSION_DENIED


@pytest.mark.parametrize("name", ["KV/Get", "KV/Range", "KV/Read"])
async def test_a_waiting_read_returns_nothing_once_its_right_was_withdrawn(
    guarded: Guarded, name: str
) -> None:
    async def withdraw(_consistency: ReadConsistency, _staleness_ms: int) -> None:
        guarded.node.on_read = None
        await guarded.change(PutUser("user2", [], is_new=False))

    guarded.node.on_read = withdraw
    request, _ = {**UNARY, **STREAMS}[name][0]
    error = await guarded.ask(name, request, token_of("rw a/"))
    assert error is not None
    assert error.code in (common_pb2.ERROR_CODE_PERMISSION_DENIED, common_pb2.ERROR_CODE_NO_LEADER)


async def test_a_waiting_write_is_not_run_once_its_right_was_withdrawn(guarded: Guarded) -> None:
    async def withdraw(_item: Item) -> None:
        guarded.node.on_write = None
        await guarded.change(PutUser("user2", [], is_new=False))

    for name in ("KV/Put", "Pipeline/Write"):
        await guarded.change(PutUser("user2", ["role2"], is_new=False))
        guarded.node.on_write = withdraw
        request, _ = {**UNARY, **STREAMS}[name][0]
        error = await guarded.ask(name, request, token_of("rw a/"))
        assert error is not None
        assert error.code == common_pb2.ERROR_CODE_NO_LEADER  # the client tries again, and is refused then
    assert guarded.node.revision == 1
