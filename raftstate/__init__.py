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
    from raftstate.models import *
    from raftstate.models.base.steps.running import idempotency_key
    from raftstate.models.queue.run.escaping import JobCancelled
    from raftstate.models.queue.typed.context import AsyncJobContext
    from raftstate.models.queue.typed.decorator import job
    from raftstate.models.queue.typed.sync import JobContext

    __version__: str

__all__ = [
    "Agent",
    "AgentStats",
    "AgentStatus",
    "Answer",
    "AsyncAgent",
    "AsyncAnswer",
    "AsyncAutosave",
    "AsyncClient",
    "AsyncConversation",
    "AsyncElection",
    "AsyncEvents",
    "AsyncFileReader",
    "AsyncFileWriter",
    "AsyncFollower",
    "AsyncJob",
    "AsyncJobContext",
    "AsyncLeadership",
    "AsyncLease",
    "AsyncLock",
    "AsyncMemory",
    "AsyncMirror",
    "AsyncObserver",
    "AsyncQueue",
    "AsyncRegistration",
    "AsyncRemembered",
    "AsyncScan",
    "AsyncTogether",
    "AsyncTxn",
    "AsyncWatch",
    "AsyncWebSession",
    "AsyncWorker",
    "AsyncWorkflow",
    "AsyncWorkflowRun",
    "Attempt",
    "Autosave",
    "Checkpoint",
    "Client",
    "ClockOffsetError",
    "ClosedError",
    "Compare",
    "ConfigError",
    "ConflictError",
    "Consistency",
    "Conversation",
    "ConversationSummary",
    "Damaged",
    "DataLossError",
    "DeadlineError",
    "Definition",
    "Delete",
    "DeleteResult",
    "Details",
    "Difference",
    "Edit",
    "Election",
    "EraseResult",
    "Event",
    "EventKind",
    "Events",
    "FailedAttempt",
    "FailedPreconditionError",
    "FileInfo",
    "Follower",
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
    "JobEvent",
    "JobFailedError",
    "JobLink",
    "JobStatus",
    "KeyValue",
    "Keyring",
    "Leadership",
    "Lease",
    "LeaseNotFoundError",
    "LeaseStatus",
    "ListenError",
    "Lock",
    "LockLostError",
    "LogLine",
    "MemberAdded",
    "MemberErase",
    "MemberList",
    "MemberStatus",
    "Memory",
    "MemoryVersion",
    "Merged",
    "Message",
    "Mirror",
    "MirrorSnapshot",
    "NeededKeyMissingError",
    "NewEvent",
    "NoLeaderError",
    "NodeStatus",
    "NonRetryableError",
    "NotFoundError",
    "Observer",
    "OutOfRangeError",
    "Part",
    "PeerProgress",
    "PermissionDeniedError",
    "Put",
    "PutResult",
    "Queue",
    "QueueLimits",
    "QueueStats",
    "RaftstateError",
    "Range",
    "RangeResult",
    "Registration",
    "Remembered",
    "Report",
    "ResourceExhaustedError",
    "Restored",
    "RetryPlan",
    "RevisionAt",
    "RevisionTime",
    "RightStatus",
    "Round",
    "Run",
    "RunningStep",
    "Scan",
    "Schedule",
    "ScheduledRun",
    "SessionExpiredError",
    "SortBy",
    "StateStats",
    "Step",
    "StepFailedError",
    "StepTimeoutError",
    "StorageError",
    "StreamEvent",
    "Summary",
    "Together",
    "Topic",
    "Transition",
    "Txn",
    "TxnResult",
    "UnauthenticatedError",
    "Undecided",
    "UnimplementedError",
    "Update",
    "UserList",
    "UserStatus",
    "Wait",
    "WaitTimeoutError",
    "Watch",
    "WatchEvent",
    "WebSession",
    "Worker",
    "Workflow",
    "WorkflowRun",
    "WorkflowSummary",
    "WrongClusterError",
    "ZonedDatetime",
    "__version__",
    "connect",
    "connect_async",
    "idempotency_key",
    "job",
    "where",
]

_NAMES = {
    "_connect": "connect connect_async",
    "models.queue.typed.context": "AsyncJobContext",
    "models.queue.typed.decorator": "job",
    "models.queue.typed.sync": "JobContext",
    "encryption.keyring": "Keyring",
    "models.base.steps.running": "idempotency_key",
    "models.queue.run.escaping": "JobCancelled",
}
"""The names that are neither in `raftstate.client` nor in `raftstate.models`, by their modules."""


def __getattr__(name: str) -> object:
    """Load the client on first use. gRPC takes longer to import than everything else, and nodes and tools
    don't need the client.
    """
    if name == "__version__":
        value: object = importlib.import_module("importlib.metadata").version("raftstate")
    elif name in __all__:
        package = "models" if name in importlib.import_module("raftstate.models").__all__ else "client"
        module = next((each for each, names in _NAMES.items() if name in names.split()), package)
        value = getattr(importlib.import_module(f"raftstate.{module}"), name)
    else:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
