"""The client library, through which programs use a cluster. It uses only the services in proto/raftstate/v1.

`AsyncClient` implements every call, and `Client` wraps it for threads. The calls are in `api`. They send
their writes and reads through `batching`, which uses `connection` to reach the right node.
"""

from __future__ import annotations

from raftstate.client.runtime import fork as fork  # first: it configures gRPC before gRPC is imported

# isort: split
from raftstate.client.async_client import AsyncClient
from raftstate.client.coordination.election import (
    AsyncElection,
    AsyncLeadership,
    AsyncObserver,
    Election,
    Leadership,
    Observer,
)
from raftstate.client.coordination.lease import AsyncLease, Lease
from raftstate.client.coordination.lock import AsyncLock, Lock
from raftstate.client.coordination.registration import AsyncRegistration, Registration
from raftstate.client.coordination.semaphore import AsyncSemaphore, AsyncSlot, Semaphore, Slot
from raftstate.client.scan import AsyncScan, Scan
from raftstate.client.shared.counter import AsyncCounter, Counter
from raftstate.client.shared.mapping import AsyncTypedMapping, TypedMapping
from raftstate.client.shared.rate_limit import AsyncRateLimit, RateLimit, RateLimitResult
from raftstate.client.shared.typed_mirror import AsyncTypedMirror, TypedMirror
from raftstate.client.sync_client import Client
from raftstate.client.together import AsyncTogether, Together
from raftstate.client.txn import AsyncTxn, Txn
from raftstate.client.watch.inbox import EventKind, WatchEvent
from raftstate.client.watch.mirror import AsyncMirror, Mirror
from raftstate.client.watch.pairs import MirrorSnapshot
from raftstate.client.watch.sync import Watch
from raftstate.client.watch.watch import AsyncWatch
from raftstate.protocol.compare import Compare, where
from raftstate.protocol.operations import Delete, Get, Put, Range
from raftstate.protocol.types import (
    Consistency,
    DeleteResult,
    EraseResult,
    ForgetResult,
    IfStale,
    KeyValue,
    LeaseStatus,
    MemberAdded,
    MemberErase,
    MemberList,
    MemberStatus,
    NodeStatus,
    PeerProgress,
    PutResult,
    RangeResult,
    RevisionAt,
    RevisionTime,
    RightStatus,
    SortBy,
    TxnResult,
    UserList,
    UserStatus,
)

__all__ = [
    "AsyncClient",
    "AsyncCounter",
    "AsyncElection",
    "AsyncLeadership",
    "AsyncLease",
    "AsyncLock",
    "AsyncMirror",
    "AsyncObserver",
    "AsyncRateLimit",
    "AsyncRegistration",
    "AsyncScan",
    "AsyncSemaphore",
    "AsyncSlot",
    "AsyncTogether",
    "AsyncTxn",
    "AsyncTypedMapping",
    "AsyncTypedMirror",
    "AsyncWatch",
    "Client",
    "Compare",
    "Consistency",
    "Counter",
    "Delete",
    "DeleteResult",
    "Election",
    "EraseResult",
    "EventKind",
    "ForgetResult",
    "Get",
    "IfStale",
    "KeyValue",
    "Leadership",
    "Lease",
    "LeaseStatus",
    "Lock",
    "MemberAdded",
    "MemberErase",
    "MemberList",
    "MemberStatus",
    "Mirror",
    "MirrorSnapshot",
    "NodeStatus",
    "Observer",
    "PeerProgress",
    "Put",
    "PutResult",
    "Range",
    "RangeResult",
    "RateLimit",
    "RateLimitResult",
    "Registration",
    "RevisionAt",
    "RevisionTime",
    "RightStatus",
    "Scan",
    "Semaphore",
    "Slot",
    "SortBy",
    "Together",
    "Txn",
    "TxnResult",
    "TypedMapping",
    "TypedMirror",
    "UserList",
    "UserStatus",
    "Watch",
    "WatchEvent",
    "where",
]
