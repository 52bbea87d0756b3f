"""etcd's methods."""

from __future__ import annotations

from dataclasses import dataclass

from raftstate.client.connection.transport import Method, Request, Response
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
GRANT = EtcdMethod("Lease/LeaseGrant", etcd.GrantRequest, etcd.LeaseResponse)
REVOKE = EtcdMethod("Lease/LeaseRevoke", etcd.LeaseRequest, etcd.Done)
KEEP_ALIVE = EtcdMethod("Lease/LeaseKeepAlive", etcd.LeaseRequest, etcd.LeaseResponse)
TIME_TO_LIVE = EtcdMethod("Lease/LeaseTimeToLive", etcd.LeaseRequest, etcd.LeaseResponse)
LEASES = EtcdMethod("Lease/LeaseLeases", etcd.Empty, etcd.LeasesResponse)
WATCH = EtcdMethod("Watch/Watch", etcd.WatchRequest, etcd.WatchResponse)
STATUS = EtcdMethod("Maintenance/Status", etcd.Empty, etcd.StatusResponse)
AUTHENTICATE = EtcdMethod("Auth/Authenticate", etcd.AuthenticateRequest, etcd.AuthenticateResponse)
