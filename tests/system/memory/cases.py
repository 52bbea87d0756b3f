"""For each method of a node, the smallest requests that make its largest answers."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from google.protobuf.message import Message

from raftstate.pb.etcd import rpc_pb2 as etcd
from raftstate.pb.v1 import cluster_pb2, kv_pb2, lease_pb2, pipeline_pb2, session_pb2, watch_pb2

VALUE_BYTES = 8_000_000
LARGE, PAIR, ELECTION = b"large", b"pair/", b"election"
"""A key with a large value; a prefix with two that one revision has deleted; an election with one."""
SPARE_KEYS = 24
"""Further large values, for calls that replace or delete theirs."""
LEASE, LEASE_KEYS, LEASES = 1, 6_000, 10_000
"""A lease with 3 MB of keys, and the number of all leases."""


class Caller(NamedTuple):
    """One of many.

    `session`: the index of its own. `answered`: a session whose serial 1 has a large answer. `revision`: the
    store's before it was filled.
    """

    number: int
    session: int
    answered: int
    revision: int

    @property
    def spare(self) -> bytes:
        return b"spare/%d" % (self.number % SPARE_KEYS)


class Case(NamedTuple):
    """Calls of one method.

    `answer_bytes`: a lone call gets at least this much. `uses`: "spare" keys or "sessions", if any.
    """

    path: str
    request: Callable[[Caller], Message]
    answer_bytes: int = 0
    variant: str = ""
    uses: str = ""

    @property
    def name(self) -> str:
        return f"{self.path[1:]} {self.variant}".strip()


def own(name, request, answer_bytes=VALUE_BYTES, **more) -> Case:
    made = request if callable(request) else lambda _: request
    return Case(f"/raftstate.v1.{name}", made, answer_bytes, **more)


def etcds(name, request, answer_bytes=VALUE_BYTES, **more) -> Case:
    package = {"Lock": "v3lockpb", "Election": "v3electionpb"}.get(name.partition("/")[0], "etcdserverpb")
    return own(name, request, answer_bytes, **more)._replace(path=f"/{package}.{name}")


CREATE_OR_READ = {
    "compares": [{"key": LARGE, "result": "RESULT_EQUAL", "version": 0}],
    "success": [{"put": {"key": LARGE}}],
    "failure": [{"range": {"key": LARGE}}],
}
LEASED = {"key": b"leased/", "range_end": b"leased0"}
LEASED_BYTES = LEASE_KEYS * 400
BY_VALUE = {"key": b"spare/", "range_end": b"spare/16", "sort_target": "SORT_TARGET_VALUE", "limit": 1}
"""Eight values, the most that can be sorted."""
READ_LARGE, PUT_SMALL = {"request_range": {"key": LARGE}}, {"request_put": {"key": b"out"}}


def in_session(caller: Caller, **command) -> Message:
    return pipeline_pb2.CommandBatch(
        session={"index": caller.session, "nonce": 1}, commands=[{"serial": 1, **command}]
    )


def read(**command) -> Message:
    return kv_pb2.ReadBatch(reads=[{"serial": 1, **command}])


def watch_from_start(caller: Caller, **fields) -> Message:
    return etcd.WatchRequest(create_request={"start_revision": caller.revision, **fields})


def watch_pair(caller: Caller, **fields) -> Message:
    return watch_from_start(caller, key=PAIR, range_end=b"pair0", prev_kv=True, filters=["NOPUT"], **fields)


LARGE_CASES = [
    own("KV/Get", kv_pb2.GetRequest(key=LARGE)),
    own("KV/Get", lambda caller: kv_pb2.GetRequest(key=caller.spare), variant="many keys", uses="spare"),
    own("KV/Range", kv_pb2.RangeRequest(key=LARGE, range_end=b"m")),
    own("KV/Range", kv_pb2.RangeRequest(**LEASED), LEASED_BYTES, variant="many pairs"),
    own("KV/Range", kv_pb2.RangeRequest(**BY_VALUE), variant="sorted by value", uses="spare"),
    own(
        "KV/Range",
        kv_pb2.RangeRequest(**BY_VALUE | {"range_end": b"spare0"}),
        0,
        variant="too much to sort",
        uses="spare",
    ),
    own("KV/Read", read(get={"key": LARGE})),
    own("KV/Read", read(range={"key": LARGE}), variant="range"),
    own("KV/Put", lambda caller: kv_pb2.PutRequest(key=caller.spare, prev_kv=True), uses="spare"),
    own("KV/Delete", lambda caller: kv_pb2.DeleteRequest(key=caller.spare, prev_kv=True), uses="spare"),
    own("KV/Txn", kv_pb2.TxnRequest(txn=CREATE_OR_READ)),
    own(
        "KV/Txn", kv_pb2.TxnRequest(txn={"success": [{"range": LEASED}]}), LEASED_BYTES, variant="many pairs"
    ),
    own("Pipeline/Write", pipeline_pb2.CommandBatch(commands=[{"serial": 1, "txn": CREATE_OR_READ}])),
    own(
        "Pipeline/Write",
        lambda caller: in_session(caller, txn=CREATE_OR_READ),
        variant="sessions",
        uses="sessions",
    ),
    own(
        "Pipeline/Write",
        lambda caller: in_session(caller._replace(session=caller.answered), put={"key": b"k"}),
        variant="repeated",
    ),
    own(
        "Session/Cancel",
        lambda caller: session_pb2.CancelRequest(session={"index": caller.answered, "nonce": 1}, serial=1),
    ),
    own("Lease/TimeToLive", lease_pb2.LeaseTimeToLiveRequest(id=LEASE, keys=True), LEASED_BYTES),
    own("Lease/List", lease_pb2.LeaseListRequest(), LEASES * 10),
    own(
        "Watch/Watch",
        lambda caller: watch_pb2.WatchRequest(create={"key": LARGE, "start_revision": caller.revision}),
    ),
    etcds("KV/Range", etcd.RangeRequest(key=LARGE)),
    etcds("KV/Range", etcd.RangeRequest(key=LARGE, range_end=b"m"), variant="range"),
    etcds("KV/Range", etcd.RangeRequest(**LEASED, sort_target="MOD"), LEASED_BYTES, variant="many pairs"),
    etcds("KV/Put", lambda caller: etcd.PutRequest(key=caller.spare, prev_kv=True), uses="spare"),
    etcds(
        "KV/Put",
        lambda caller: etcd.PutRequest(key=caller.spare, prev_kv=True, ignore_value=True),
        variant="keeps its value",
        uses="spare",
    ),
    etcds("KV/DeleteRange", lambda caller: etcd.DeleteRequest(key=caller.spare, prev_kv=True), uses="spare"),
    etcds("KV/Txn", etcd.TxnRequest(success=[PUT_SMALL, READ_LARGE])),
    etcds("KV/Txn", etcd.TxnRequest(success=[READ_LARGE] * 2), 2 * VALUE_BYTES, variant="only reads"),
    etcds(
        "KV/Txn",
        etcd.TxnRequest(success=[{"request_txn": {"success": [PUT_SMALL, READ_LARGE]}}]),
        variant="nested",
    ),
    etcds("Watch/Watch", lambda caller: watch_from_start(caller, key=LARGE)),
    etcds("Watch/Watch", watch_pair, 2 * VALUE_BYTES, variant="large revision"),
    etcds(
        "Watch/Watch", lambda caller: watch_pair(caller, fragment=True), 2 * VALUE_BYTES, variant="fragments"
    ),
    etcds("Lease/LeaseTimeToLive", etcd.LeaseRequest(ID=LEASE, keys=True), LEASED_BYTES),
    etcds("Lease/LeaseLeases", etcd.Empty(), LEASES * 4),
    etcds("Election/Leader", etcd.CampaignRequest(name=ELECTION)),
    etcds("Election/Observe", etcd.CampaignRequest(name=ELECTION)),
]

UPLOAD = {"key": b"upload", "value": bytes(VALUE_BYTES)}
UPLOADS = [
    own("KV/Put", kv_pb2.PutRequest(**UPLOAD), 0, variant="upload"),
    own(
        "Pipeline/Write",
        pipeline_pb2.CommandBatch(commands=[{"serial": 1, "put": UPLOAD}]),
        0,
        variant="upload",
    ),
    etcds("KV/Put", etcd.PutRequest(**UPLOAD), 0, variant="upload"),
]
"""Large requests."""

# The answers of the other methods don't grow with keys, values or leases. An empty request is enough, unless
# it would disturb the cluster.
_OWN_SMALL = """KV/Compact KV/Erase KV/RevisionAt Session/Register Session/Close Lease/Grant Lease/Revoke
    Lease/Renew Cluster/Status Cluster/MemberList Cluster/MemberAdd Cluster/MemberPromote Cluster/MemberRemove
    Cluster/MemberReplace Users/List Users/Export Users/Change"""
_ETCDS_SMALL = """KV/Compact Lease/LeaseGrant Lease/LeaseRevoke Lease/LeaseKeepAlive Cluster/MemberList
    Maintenance/Status Maintenance/Alarm Auth/Authenticate Auth/AuthStatus Lock/Unlock Election/Proclaim
    Election/Resign"""
SMALL_CASES = [
    *(own(name, etcd.Empty(), 0) for name in _OWN_SMALL.split()),
    *(etcds(name, etcd.Empty(), 0) for name in _ETCDS_SMALL.split()),
    own("Cluster/TransferLeader", cluster_pb2.TransferLeaderRequest(target_id=99), 0),
    etcds("Maintenance/MoveLeader", etcd.MoveLeaderRequest(targetID=99), 0),
    etcds("Lock/Lock", lambda caller: etcd.CampaignRequest(name=b"lock%d" % caller.number, lease=2), 0),
    etcds(
        "Election/Campaign", lambda caller: etcd.CampaignRequest(name=b"race%d" % caller.number, lease=2), 0
    ),
    # Last, because they rewrite the state.
    own("Cluster/Defragment", etcd.Empty(), 0),
    etcds("Maintenance/Defragment", etcd.Empty(), 0),
]
CASES = [*LARGE_CASES, *SMALL_CASES]
