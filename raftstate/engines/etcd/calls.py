"""etcd's methods, and the connections to its members."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from raftstate.client.connection.channels import Channels
from raftstate.client.connection.errors import RpcFailure, StatusCode
from raftstate.client.connection.transport import Method, Request, Response
from raftstate.engines.etcd.tasks import no_answer
from raftstate.pb.etcd import rpc_pb2 as etcd


@dataclass(frozen=True, slots=True)
class EtcdMethod(Method[Request, Response]):
    """A method of etcd's API."""

    @property
    def path(self) -> str:
        """The method's full gRPC path."""
        return f"/etcdserverpb.{self.name}"


RANGE = EtcdMethod("KV/Range", etcd.RangeRequest, etcd.RangeResponse)
TXN = EtcdMethod("KV/Txn", etcd.TxnRequest, etcd.TxnResponse)
GRANT = EtcdMethod("Lease/LeaseGrant", etcd.GrantRequest, etcd.GrantResponse)
REVOKE = EtcdMethod("Lease/LeaseRevoke", etcd.RevokeRequest, etcd.RevokeResponse)
KEEP_ALIVE = EtcdMethod("Lease/LeaseKeepAlive", etcd.KeepAliveRequest, etcd.KeepAliveResponse)
TIME_TO_LIVE = EtcdMethod("Lease/LeaseTimeToLive", etcd.TimeToLiveRequest, etcd.TimeToLiveResponse)
LEASES = EtcdMethod("Lease/LeaseLeases", etcd.LeasesRequest, etcd.LeasesResponse)
WATCH = EtcdMethod("Watch/Watch", etcd.WatchRequest, etcd.WatchResponse)
STATUS = EtcdMethod("Maintenance/Status", etcd.StatusRequest, etcd.StatusResponse)

_WANTS_USER = "user name is empty"
"""Part of the error from an etcd with authentication, for clients without a user."""


class Members(Channels):
    """The members of an etcd. Their addresses begin with `etcd://`."""

    async def unary(
        self,
        address: str,
        method: Method[Request, Response],
        request: Request,
        timeout_s: float,
        silent_s: float | None = None,
    ) -> Response:
        """See `connection.transport.Transport.unary`."""
        try:
            return await super().unary(address, method, request, timeout_s, silent_s)
        except RpcFailure as failure:
            if _WANTS_USER in failure.text:
                failure.text += ": this etcd asks for a user and a password, which raftstate can't give"
            raise


async def renew(members: Members, address: str, lease_id: int, timeout_s: float) -> etcd.KeepAliveResponse:
    """Restart a lease's time to live. Raises `RpcFailure`."""
    stream = members.stream(address, KEEP_ALIVE)
    try:
        async with asyncio.timeout(timeout_s):
            await stream.write(etcd.KeepAliveRequest(id=lease_id))
            renewed = await stream.read()
    except TimeoutError:
        raise no_answer(address, timeout_s) from None
    finally:
        stream.cancel()
    if renewed is None:
        raise RpcFailure(address, StatusCode.UNAVAILABLE, "the stream ended", None)
    return renewed
