"""The table of all service methods, and how to call them.

Handlers don't know gRPC, except for its status names. `port` offers these methods on a port. Clients in
the node's own process call them without a socket. Here, every exception from a handler becomes a
`RefusedError`, so that both kinds of clients get the same errors.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, NamedTuple

from google.protobuf.message import Message

from raftstate.pb.v1 import cluster_pb2, kv_pb2, lease_pb2, session_pb2, users_pb2
from raftstate.protocol.framing import FrameTooLongError
from raftstate.server.node.local_service import LocalService
from raftstate.server.rpc.access import PROGRAM, Caller, current_caller
from raftstate.server.rpc.audit import CANCELLED, MANAGING, note
from raftstate.server.rpc.cluster import ClusterHandlers
from raftstate.server.rpc.kv import KVHandlers
from raftstate.server.rpc.lease import LeaseHandlers
from raftstate.server.rpc.pipeline import serve_pipeline
from raftstate.server.rpc.read_stream import ReadHandlers
from raftstate.server.rpc.refusals import RefusedError, refusal_of_error
from raftstate.server.rpc.session import SessionHandlers
from raftstate.server.rpc.stream import Stream
from raftstate.server.rpc.users import UserHandlers
from raftstate.server.rpc.validation import parse
from raftstate.server.rpc.watch import WatchHandlers

PACKAGE = "raftstate.v1"


class UnaryMethod(NamedTuple):
    """A method with one request and one response."""

    name: str
    """The service's name and the method's, for example "KV/Put"."""
    request: type[Message]
    handler: Callable[[Any, float], Awaitable[Any]]
    """Takes the request and its timeout in seconds. Returns the response or raises."""
    write: bool
    """Whether it may change something. Then an unexpected failure leaves the outcome unknown."""


class StreamMethod(NamedTuple):
    """A method with a stream of messages in both directions."""

    name: str
    handler: Callable[[Stream], Awaitable[None]]
    """Serves a stream to its end. Returns after a normal end, and raises otherwise."""
    write: bool


Method = UnaryMethod | StreamMethod


def methods_of(service: LocalService, kv: KVHandlers | None = None) -> dict[str, Method]:
    """Return a node's methods by name, grouped by service. `kv`: given if another contract shares it."""
    kv = kv or KVHandlers(service)
    loop_budget = kv.loop_budget
    lease = LeaseHandlers(service, kv.writes)
    session = SessionHandlers(service)
    cluster = ClusterHandlers(service)
    users = UserHandlers(service)
    methods: tuple[Method, ...] = (
        UnaryMethod("KV/Put", kv_pb2.PutRequest, kv.put, write=True),
        UnaryMethod("KV/Get", kv_pb2.GetRequest, kv.get, write=False),
        UnaryMethod("KV/Delete", kv_pb2.DeleteRequest, kv.delete, write=True),
        UnaryMethod("KV/Range", kv_pb2.RangeRequest, kv.range, write=False),
        StreamMethod("KV/Read", ReadHandlers(service, kv, loop_budget).read, write=False),
        UnaryMethod("KV/Txn", kv_pb2.TxnRequest, kv.txn, write=True),
        UnaryMethod("KV/Compact", kv_pb2.CompactRequest, kv.compact, write=True),
        UnaryMethod("KV/Erase", kv_pb2.EraseRequest, kv.erase, write=True),
        UnaryMethod("KV/RevisionAt", kv_pb2.RevisionAtRequest, kv.revision_at, write=False),
        StreamMethod("Pipeline/Write", partial(serve_pipeline, service, loop_budget), write=True),
        UnaryMethod("Session/Register", session_pb2.RegisterRequest, session.register, write=True),
        UnaryMethod("Session/Cancel", session_pb2.CancelRequest, session.cancel, write=True),
        UnaryMethod("Session/Close", session_pb2.CloseRequest, session.close, write=True),
        UnaryMethod("Lease/Grant", lease_pb2.LeaseGrantRequest, lease.grant, write=True),
        UnaryMethod("Lease/Revoke", lease_pb2.LeaseRevokeRequest, lease.revoke, write=True),
        UnaryMethod("Lease/Renew", lease_pb2.LeaseRenewRequest, lease.renew, write=True),
        UnaryMethod("Lease/TimeToLive", lease_pb2.LeaseTimeToLiveRequest, lease.time_to_live, write=False),
        UnaryMethod("Lease/List", lease_pb2.LeaseListRequest, lease.list, write=False),
        StreamMethod("Watch/Watch", WatchHandlers(service).watch, write=False),
        UnaryMethod("Cluster/Status", cluster_pb2.StatusRequest, cluster.status, write=False),
        UnaryMethod(
            "Cluster/TransferLeader", cluster_pb2.TransferLeaderRequest, cluster.transfer_leader, write=True
        ),
        UnaryMethod("Cluster/MemberList", cluster_pb2.MemberListRequest, cluster.member_list, write=False),
        UnaryMethod("Cluster/MemberAdd", cluster_pb2.MemberAddRequest, cluster.member_add, write=True),
        UnaryMethod(
            "Cluster/MemberPromote", cluster_pb2.MemberPromoteRequest, cluster.member_promote, write=True
        ),
        UnaryMethod(
            "Cluster/MemberRemove", cluster_pb2.MemberRemoveRequest, cluster.member_remove, write=True
        ),
        UnaryMethod(
            "Cluster/MemberReplace", cluster_pb2.MemberReplaceRequest, cluster.member_replace, write=True
        ),
        UnaryMethod("Cluster/Defragment", cluster_pb2.DefragmentRequest, cluster.defragment, write=True),
        UnaryMethod("Users/List", users_pb2.UserListRequest, users.list, write=False),
        UnaryMethod("Users/Export", users_pb2.UserExportRequest, users.export, write=False),
        UnaryMethod("Users/Change", users_pb2.UserChangeRequest, users.change, write=True),
    )
    return {method.name: method for method in methods}


def service_names(methods: dict[str, Method]) -> tuple[str, ...]:
    """Return the full names of these methods' services, in order and without duplicates."""
    return tuple(dict.fromkeys(f"{PACKAGE}.{name.partition('/')[0]}" for name in methods))


async def call(
    method: UnaryMethod, request: bytes | Message, timeout_s: float, caller: Caller = PROGRAM
) -> Any:
    """Call a method.

    Args:
        method: one of `methods_of`.
        request: serialized, or as a message of the method's type, which is not modified.
        timeout_s: how long the node may take, in seconds.
        caller: who calls. By default, this is the program that the node runs in.

    Returns:
        The response.

    Raises:
        RefusedError: the call was refused or failed, whatever the handler raised.
    """
    message: Message | None = None
    user = ""
    try:
        message = parse(method.request, request) if isinstance(request, bytes) else request
        await caller.require(method.name, message)
        current_caller.set(caller)
        name_and_fingerprint = None if method.write else caller.name_and_fingerprint
        if method.name in MANAGING:
            user = caller.name
        response = await method.handler(message, timeout_s)
        # For writes, the machine checks it.
        if not method.write and caller.name_and_fingerprint != name_and_fingerprint:
            await caller.require(method.name, message)
    except asyncio.CancelledError:
        if method.name in MANAGING and message is not None:
            note(caller, method.name, message, CANCELLED, user=user)
        raise
    except Exception as error:
        refusal = refusal_of_error(error, write=method.write)
        if method.name in MANAGING and message is not None:
            note(caller, method.name, message, refusal.error, user=user)
        raise RefusedError(refusal) from error
    if method.name in MANAGING:
        note(caller, method.name, message, user=user)
    return response


async def serve(method: StreamMethod, stream: Stream, caller: Caller = PROGRAM) -> None:
    """Serve a stream to its end. `caller`: as for `call`.

    Raises `RefusedError` if the node ends it with an error. The errors of a broken stream are passed on.
    """
    try:
        await caller.authenticate_stream()
        current_caller.set(caller)
        with caller.streaming():
            await method.handler(stream)
    except (ConnectionResetError, FrameTooLongError):
        raise
    except Exception as error:
        raise RefusedError(refusal_of_error(error, write=method.write)) from error
