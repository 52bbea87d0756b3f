"""raftstate: a replicated state store for Python programs that must not forget."""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

import raftstate._moved
import raftstate._util.exit_cleanup  # noqa: F401 - must register its exit handler before the program's own
from raftstate.errors import *

if TYPE_CHECKING:
    from raftstate._connect import connect, connect_async
    from raftstate.client import *
    from raftstate.encryption.keyring import Keyring
    from raftstate.models import Checkpoint, Conversation, Job, Queue, Restored, Workflow, WorkflowRun
    from raftstate.models.base.steps.running import idempotency_key

    __version__: str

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
    "Checkpoint",
    "Client",
    "ClosedError",
    "Compare",
    "ConfigError",
    "ConflictError",
    "Consistency",
    "Conversation",
    "DataLossError",
    "DeadlineError",
    "Delete",
    "DeleteResult",
    "Election",
    "EraseResult",
    "EventKind",
    "FailedPreconditionError",
    "ForgetResult",
    "Get",
    "IfStale",
    "IndefiniteError",
    "InvalidArgumentError",
    "InvariantError",
    "Job",
    "JobCancelledError",
    "JobFailedError",
    "KeyValue",
    "Keyring",
    "Leadership",
    "Lease",
    "LeaseNotFoundError",
    "LeaseStatus",
    "ListenError",
    "Lock",
    "LockLostError",
    "MemberAdded",
    "MemberErase",
    "MemberList",
    "MemberStatus",
    "Mirror",
    "NeededKeyMissingError",
    "NoLeaderError",
    "NodeStatus",
    "NonRetryableError",
    "Observer",
    "OutOfRangeError",
    "PeerProgress",
    "PermissionDeniedError",
    "Put",
    "PutResult",
    "Queue",
    "RaftstateError",
    "Range",
    "RangeResult",
    "ResourceExhaustedError",
    "Restored",
    "RevisionAt",
    "RevisionTime",
    "RightStatus",
    "Scan",
    "SessionExpiredError",
    "SortBy",
    "StepFailedError",
    "StepTimeoutError",
    "StorageError",
    "Together",
    "Txn",
    "TxnResult",
    "UnauthenticatedError",
    "UnimplementedError",
    "UserList",
    "UserStatus",
    "WaitTimeoutError",
    "Watch",
    "WatchEvent",
    "Workflow",
    "WorkflowRun",
    "WrongClusterError",
    "__version__",
    "connect",
    "connect_async",
    "idempotency_key",
    "where",
]

_OF_CONNECTING = frozenset({"connect", "connect_async"})
_OF_MODELS = frozenset({"Checkpoint", "Conversation", "Job", "Queue", "Restored", "Workflow", "WorkflowRun"})


def __getattr__(name: str) -> object:
    """Load the client on first use. gRPC takes longer to import than everything else, and nodes and tools
    don't need the client.
    """
    if name == "__version__":
        value: object = importlib.import_module("importlib.metadata").version("raftstate")
    elif name in _OF_CONNECTING:
        value = getattr(importlib.import_module("raftstate._connect"), name)
    elif name == "Keyring":
        value = importlib.import_module("raftstate.encryption.keyring").Keyring
    elif name == "idempotency_key":
        value = importlib.import_module("raftstate.models.base.steps.running").idempotency_key
    elif name in _OF_MODELS:
        value = getattr(importlib.import_module("raftstate.models"), name)
    elif name in __all__:
        value = getattr(importlib.import_module("raftstate.client"), name)
    else:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
