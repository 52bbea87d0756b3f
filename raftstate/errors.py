"""Every exception that raftstate raises.

    RaftstateError
    ├── a request was not applied, and never will be
    │   ├── InvalidArgumentError        malformed, or over a limit; `field` says where
    │   ├── ResourceExhaustedError      a limit, rate or floor was reached; try later
    │   ├── OutOfRangeError             a revision that is compacted or lies in the future
    │   │   └── NotFoundError           there is no such job, checkpoint, message or other object
    │   ├── ConflictError               a condition of the request did not hold
    │   ├── NoLeaderError               no leader within the deadline
    │   ├── SessionExpiredError         the client session is gone
    │   ├── LeaseNotFoundError          there is no such lease: never granted, revoked or expired
    │   ├── NeededKeyMissingError       the key that a put needs does not exist
    │   ├── UnauthenticatedError        the cluster has users, and no valid token was given
    │   ├── PermissionDeniedError       the user lacks a right; the message names it
    │   ├── WrongClusterError           the node belongs to another cluster
    │   ├── FailedPreconditionError     the cluster, or a directory, is not in a state to do this
    │   │   └── ClockOffsetError        this machine's clock is too far from the store's
    │   ├── UnimplementedError          the cluster, or an engine in its place, does not know this command
    │   ├── DataLossError               damaged bytes were found (and not served)
    │   ├── DeadlineError               a read, or a request that was never sent, timed out
    │   └── ClosedError                 the client, or the node, was closed
    ├── the user's code may have done its work
    │   ├── LockLostError               a lock, or a leadership, is not held any more
    │   ├── StepFailedError             a step of a workflow or job has failed for good
    │   ├── JobFailedError              a job was cancelled, or is dead and its exception can't be made again
    │   ├── JobCancelledError           tells a job's function to undo its work and end
    │   ├── NonRetryableError           a job's function or a step raises it to fail without retries
    │   ├── WaitTimeoutError            a DeadlineError: the awaited event did not happen in time
    │   └── StepTimeoutError            a DeadlineError: a step's function took longer than its timeout
    ├── IndefiniteError                 a write was sent, and whether it was applied can't be known
    └── for those who run nodes
        ├── ConfigError                 a setting is wrong
        │   └── ListenError             a node can't listen where it is told to
        ├── StorageError                a disk, file or LMDB operation failed
        └── InvariantError              something that must always hold did not: our bug, the node stops

`outcome` of an instance is "not_applied" or "unknown". It is about the whole call, so an error of the first
group has "unknown" if an earlier write of its call was applied (`protocol.effects`).

This module imports none of our modules.
"""

from __future__ import annotations


class RaftstateError(Exception):
    """The base class of raftstate's own errors.

    `field`: the invalid field of the request, or empty. `detail`: what the answering node reported (term,
    leader_id, ...).
    """

    outcome: str = "not_applied"

    def __init__(self, message: str, *, field: str = "", detail: dict[str, object] | None = None) -> None:
        super().__init__(message)
        self.message = message
        self.field = field
        self.detail = detail or {}

    @property
    def definite(self) -> bool:
        """Whether the whole call has had no effect, and will have none."""
        return self.outcome == "not_applied"


class InvalidArgumentError(RaftstateError, ValueError):
    """The request is malformed or over a limit."""


class ResourceExhaustedError(RaftstateError):
    """A limit or a rate was reached, or the disk is nearly full. Try again later."""


class OutOfRangeError(RaftstateError):
    """The revision is compacted or lies in the future."""


class NotFoundError(OutOfRangeError):
    """There is no such job, checkpoint, message, agent or memory. It may be deleted or expired."""


class ConflictError(RaftstateError):
    """A condition of the request did not hold."""


class NoLeaderError(RaftstateError, ConnectionError):
    """No leader was found before the deadline. The request was not appended to any log."""


class SessionExpiredError(RaftstateError):
    """The client session is unknown or expired. The command was not run."""


class LeaseNotFoundError(RaftstateError):
    """The lease does not exist: it was never granted, was revoked, or has expired."""


class NeededKeyMissingError(RaftstateError):
    """The key that a put names in `needs` does not exist. Nothing was written."""


class LockLostError(RaftstateError):
    """A lock or a leadership is no longer held: its lease has ended, or was not renewed in time to be sure of
    it.
    """

    outcome = "unknown"


class StepFailedError(RaftstateError):
    """A step has failed for good. Its error was stored because of `keep_errors`, and the step is not
    repeated.
    """

    outcome = "unknown"


class JobFailedError(RaftstateError):
    """A job has no result: it was cancelled, or it is dead and its exception can't be rebuilt in this
    process.
    """

    outcome = "unknown"


class JobCancelledError(RaftstateError):
    """A job was cancelled. A plain job's function gets this once, and may still run steps.
    A typed job gets `raftstate.JobCancelled` instead.
    """

    outcome = "unknown"


class NonRetryableError(RaftstateError):
    """Raise this in a step or a job's function to fail at once. Neither the step nor the job is retried."""

    outcome = "unknown"


class WrongClusterError(RaftstateError):
    """The node belongs to another cluster than the client or the data directory. Or a PostgreSQL or an etcd
    has lost commits that the client has seen. Or a SQLite file was deleted or replaced while in use.
    """


class UnauthenticatedError(RaftstateError):
    """The cluster has users, and the call had no valid token."""


class PermissionDeniedError(RaftstateError):
    """The user lacks a right; the message names it."""


class FailedPreconditionError(RaftstateError):
    """The cluster or a directory is not in the right state for this."""


class ClockOffsetError(FailedPreconditionError):
    """This machine's clock differs from the store's by more than five minutes, or RAFTSTATE_MAX_CLOCK_OFFSET,
    so a model's write was refused. `detail["offset_s"]`: how far the store's clock is ahead.
    """


class UnimplementedError(RaftstateError):
    """The cluster's machine version does not support this command yet, or the engine lacks it."""


class DataLossError(RaftstateError):
    """Damaged data was found and not served."""


class DeadlineError(RaftstateError, TimeoutError):
    """A read, or a request that was never sent, timed out."""


class WaitTimeoutError(DeadlineError):
    """The store answers, but the awaited event did not happen in time: a message, a result or a free lock."""

    outcome = "unknown"


class StepTimeoutError(DeadlineError):
    """A step's function took longer than its timeout. It may have done its work nevertheless."""

    outcome = "unknown"


class ClosedError(RaftstateError):
    """The client or the node was closed."""


class IndefiniteError(RaftstateError):
    """A write was sent, but its answer was lost, so its outcome is unknown."""

    outcome = "unknown"


class ConfigError(RaftstateError, ValueError):
    """A setting is wrong."""


class ListenError(ConfigError):
    """A node can't listen on a port: another process uses it, or the address does not belong to this
    machine.
    """


class StorageError(RaftstateError):
    """A disk, file or LMDB operation failed."""


class InvariantError(RaftstateError):
    """Something that must always hold did not.

    This is a bug in raftstate. The node stops rather than continue.
    """
