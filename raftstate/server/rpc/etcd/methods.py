"""The table of etcd's methods."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from enum import Enum, auto
from functools import partial
from typing import Any, NamedTuple, NoReturn

from google.protobuf.message import Message

from raftstate.errors import UnimplementedError
from raftstate.pb.etcd import rpc_pb2 as pb
from raftstate.server.rpc.etcd.cluster import Cluster
from raftstate.server.rpc.etcd.kv import KV
from raftstate.server.rpc.etcd.lease import Leases
from raftstate.server.rpc.etcd.locks import Locks
from raftstate.server.rpc.etcd.node import Node
from raftstate.server.rpc.etcd.stream import EtcdStream
from raftstate.server.rpc.etcd.watch import WatchStream


class Form(Enum):
    """How a method is called. A stream's handler takes the stream; others take a request and a timeout."""

    UNARY = auto()
    LOGIN = auto()
    """Unary, and open to callers without a token."""
    WAITING = auto()
    """Unary, but it may last for ever. So it counts as a stream."""
    STREAM = auto()


class Method(NamedTuple):
    """A method, with its paths in gRPC and in the JSON gateway."""

    path: str
    json_path: str
    request: type[Message]
    response: type[Message]
    handler: Callable[..., Coroutine[None, None, Any]]
    form: Form = Form.UNARY


REFUSED = {
    "raftstate backup": {"Maintenance/Snapshot": "maintenance/snapshot"},
    "raftstate doctor": {"Maintenance/Hash": "maintenance/hash", "Maintenance/HashKV": "maintenance/hashkv"},
    "raftstate member": {
        "Cluster/MemberAdd": "cluster/member/add",
        "Cluster/MemberPromote": "cluster/member/promote",
        "Cluster/MemberRemove": "cluster/member/remove",
        "Cluster/MemberUpdate": "cluster/member/update",
    },
    "raftstate user": {
        "Auth/AuthDisable": "auth/disable",
        "Auth/AuthEnable": "auth/enable",
        "Auth/UserAdd": "auth/user/add",
        "Auth/UserChangePassword": "auth/user/changepw",
        "Auth/UserDelete": "auth/user/delete",
        "Auth/UserGet": "auth/user/get",
        "Auth/UserGrantRole": "auth/user/grant",
        "Auth/UserList": "auth/user/list",
        "Auth/UserRevokeRole": "auth/user/revoke",
    },
    "raftstate role": {
        "Auth/RoleAdd": "auth/role/add",
        "Auth/RoleDelete": "auth/role/delete",
        "Auth/RoleGet": "auth/role/get",
        "Auth/RoleGrantPermission": "auth/role/grant",
        "Auth/RoleList": "auth/role/list",
        "Auth/RoleRevokePermission": "auth/role/revoke",
    },
}
"""Our command -> the methods of etcd's administration that it replaces, each with its path in the gateway."""


def methods_of(node: Node) -> list[Method]:
    """Return the methods that a node serves."""
    kv = KV(node)
    leases = Leases(node)
    cluster = Cluster(node)
    locks = Locks(node, kv, leases)
    lease = pb.LeaseRequest
    contender = pb.CampaignRequest
    login = pb.AuthenticateRequest, pb.AuthenticateResponse
    services: dict[str, dict[str, tuple[Any, ...]]] = {
        "etcdserverpb.KV": {
            "Range": ("kv/range", pb.RangeRequest, pb.RangeResponse, kv.range),
            "Put": ("kv/put", pb.PutRequest, pb.PutResponse, kv.put),
            "DeleteRange": ("kv/deleterange", pb.DeleteRequest, pb.DeleteResponse, kv.delete),
            "Txn": ("kv/txn", pb.TxnRequest, pb.TxnResponse, kv.txn),
            "Compact": ("kv/compaction", pb.CompactRequest, pb.Done, kv.compact),
        },
        "etcdserverpb.Watch": {
            "Watch": ("watch", pb.WatchRequest, pb.WatchResponse, partial(_watch, node), Form.STREAM),
        },
        "etcdserverpb.Lease": {
            "LeaseGrant": ("lease/grant", pb.GrantRequest, pb.LeaseResponse, leases.grant),
            "LeaseRevoke": ("lease/revoke", lease, pb.Done, leases.revoke),
            "LeaseKeepAlive": ("lease/keepalive", lease, pb.LeaseResponse, leases.keep_alive, Form.STREAM),
            "LeaseTimeToLive": ("lease/timetolive", lease, pb.LeaseResponse, leases.time_to_live),
            "LeaseLeases": ("lease/leases", pb.Empty, pb.LeasesResponse, leases.list),
        },
        "etcdserverpb.Cluster": {
            "MemberList": ("cluster/member/list", pb.MembersRequest, pb.MembersResponse, cluster.members),
        },
        "etcdserverpb.Maintenance": {
            "Status": ("maintenance/status", pb.Empty, pb.StatusResponse, cluster.status),
            "Alarm": ("maintenance/alarm", pb.AlarmRequest, pb.AlarmResponse, cluster.alarms),
            "Defragment": ("maintenance/defragment", pb.Empty, pb.Done, cluster.defragment),
            "MoveLeader": (
                "maintenance/transfer-leadership",
                pb.MoveLeaderRequest,
                pb.Done,
                cluster.move_leader,
            ),
        },
        "etcdserverpb.Auth": {
            "Authenticate": ("auth/authenticate", *login, cluster.log_in, Form.LOGIN),
            "AuthStatus": ("auth/status", pb.Empty, pb.AuthStatusResponse, cluster.auth_status),
        },
        "v3lockpb.Lock": {
            "Lock": ("lock/lock", contender, pb.LockResponse, locks.lock, Form.WAITING),
            "Unlock": ("lock/unlock", pb.UnlockRequest, pb.Done, locks.unlock),
        },
        "v3electionpb.Election": {
            "Campaign": ("election/campaign", contender, pb.CampaignResponse, locks.campaign, Form.WAITING),
            "Proclaim": ("election/proclaim", pb.ProclaimRequest, pb.Done, locks.proclaim),
            "Leader": ("election/leader", contender, pb.LeaderResponse, locks.leader),
            "Observe": ("election/observe", contender, pb.LeaderResponse, locks.observe, Form.STREAM),
            "Resign": ("election/resign", pb.ProclaimRequest, pb.Done, locks.resign),
        },
    }
    return [
        Method(f"/{service}/{name}", *row) for service, rows in services.items() for name, row in rows.items()
    ]


def refused_methods() -> list[Method]:
    """Return the methods that only name our command."""
    return [
        Method(f"/etcdserverpb.{name}", json_path, pb.Empty, pb.Empty, partial(_refuse, name, command))
        for command, rows in REFUSED.items()
        for name, json_path in rows.items()
    ]


async def _watch(node: Node, stream: EtcdStream) -> None:
    await WatchStream(node, stream).serve()


async def _refuse(name: str, command: str, _request: pb.Empty, _timeout_s: float) -> NoReturn:
    raise UnimplementedError(f"this is a raftstate node, which doesn't have etcd's {name}; use `{command}`")
