"""The client library, through which programs use a cluster.

It uses only the services published in proto/raftstate/v1.

`AsyncClient` implements every call; `Client` wraps it for threads. The calls are in `async_client`, `kv`,
`times`, `nodes`, `members`, `users` and `models`, and all use `base`. Writes go through `pipeline` (the
stream) and `ledger` (exactly-once bookkeeping, without I/O). Reads are single calls (`reads`). `leader` finds
the node to talk to. `operations` and `compare` hold the values that describe writes and transactions.
"""

from __future__ import annotations

import sys

from raftstate.calls.compare import Compare, where
from raftstate.calls.operations import Delete, Get, Put, Range
from raftstate.calls.types import (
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
from raftstate.client import fork as fork  # first: it configures gRPC before gRPC is imported
from raftstate.client.async_client import AsyncClient
from raftstate.client.election import (
    AsyncElection,
    AsyncLeadership,
    AsyncObserver,
    Election,
    Leadership,
    Observer,
)
from raftstate.client.lease import AsyncLease, Lease
from raftstate.client.lock import AsyncLock, Lock
from raftstate.client.mirror import AsyncMirror, Mirror
from raftstate.client.scan import AsyncScan, Scan
from raftstate.client.sync_client import Client
from raftstate.client.sync_watch import Watch
from raftstate.client.together import AsyncTogether, Together
from raftstate.client.txn import AsyncTxn, Txn
from raftstate.client.watch import AsyncWatch
from raftstate.client.watch_inbox import EventKind, WatchEvent

__all__ = [
    "AsyncClient",
    "AsyncElection",
    "AsyncLeadership",
    "AsyncLease",
    "AsyncLock",
    "AsyncMirror",
    "AsyncObserver",
    "AsyncScan",
    "AsyncTogether",
    "AsyncTxn",
    "AsyncWatch",
    "Client",
    "Compare",
    "Consistency",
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
    "NodeStatus",
    "Observer",
    "PeerProgress",
    "Put",
    "PutResult",
    "Range",
    "RangeResult",
    "RevisionAt",
    "RevisionTime",
    "RightStatus",
    "Scan",
    "SortBy",
    "Together",
    "Txn",
    "TxnResult",
    "UserList",
    "UserStatus",
    "Watch",
    "WatchEvent",
    "where",
]

# Earlier releases had these modules here, and their pickles name them.
for _name in ("compare", "operations", "requests", "types"):
    sys.modules[f"{__name__}.{_name}"] = sys.modules[f"raftstate.calls.{_name}"]
