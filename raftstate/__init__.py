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
    from raftstate.client.jobs.context import AsyncJobContext
    from raftstate.client.jobs.decorator import job
    from raftstate.client.jobs.sync import JobContext
    from raftstate.encryption.keyring import Keyring
    from raftstate.models import (
        AsyncJob,
        AsyncQueue,
        Checkpoint,
        Conversation,
        Definition,
        Job,
        Queue,
        Restored,
        Schedule,
        Topic,
        Workflow,
        WorkflowRun,
    )
    from raftstate.models.base.steps.running import idempotency_key
    from raftstate.models.queue.waits.escaping import JobCancelled

    __version__: str

__all__ = [
    "AsyncClient",
    "AsyncElection",
    "AsyncJob",
    "AsyncJobContext",
    "AsyncLeadership",
    "AsyncLease",
    "AsyncLock",
    "AsyncMirror",
    "AsyncObserver",
    "AsyncQueue",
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
    "Definition",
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
    "JobCancelled",
    "JobCancelledError",
    "JobContext",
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
    "Schedule",
    "SessionExpiredError",
    "SortBy",
    "StepFailedError",
    "StepTimeoutError",
    "StorageError",
    "Together",
    "Topic",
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
    "job",
    "where",
]

_NAMES = {
    "_connect": "connect connect_async",
    "client.jobs.context": "AsyncJobContext",
    "client.jobs.decorator": "job",
    "client.jobs.sync": "JobContext",
    "encryption.keyring": "Keyring",
    "models": "AsyncJob AsyncQueue Checkpoint Conversation Definition Job Queue Restored Schedule Topic"
    " Workflow"
    " WorkflowRun",
    "models.base.steps.running": "idempotency_key",
    "models.queue.waits.escaping": "JobCancelled",
}
"""The names that are not in `raftstate.client`, by their modules."""


def __getattr__(name: str) -> object:
    """Load the client on first use. gRPC takes longer to import than everything else, and nodes and tools
    don't need the client.
    """
    if name == "__version__":
        value: object = importlib.import_module("importlib.metadata").version("raftstate")
    elif name in __all__:
        module = next((each for each, names in _NAMES.items() if name in names.split()), "client")
        value = getattr(importlib.import_module(f"raftstate.{module}"), name)
    else:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
