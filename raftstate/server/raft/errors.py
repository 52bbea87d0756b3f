"""The errors with which the core refuses calls, and those that its storage may raise.

All of them are definite: the call that raised has appended nothing. Violated invariants raise
`raftstate.errors.InvariantError` instead, and then the node must stop.
"""

# ruff: noqa: N818 - these are outcomes of a request rather than faults, named like etcd's error values

from __future__ import annotations

from raftstate.errors import DataLossError, RaftstateError


class ProposalDropped(RaftstateError):
    """A proposal was not appended: no leader here, a transfer under way, or the log's tail is full."""


class StepLocalMessage(RaftstateError):
    """A message that only the node itself may produce arrived from a peer."""


class StepPeerNotFound(RaftstateError):
    """A response arrived from a node that is no member of the configuration."""


class Compacted(RaftstateError):
    """The storage no longer holds the index: it lies before its first one."""


class Unavailable(RaftstateError):
    """The storage does not hold the index, though it is not compacted."""


class Damaged(DataLossError):
    """The storage holds the index, but the record there is damaged. The core's state is then as before the
    call, except that it may have heard from a leader. Once the record is repaired, the message may be sent
    again and `ready` be called again.
    """


class SnapshotTemporarilyUnavailable(RaftstateError):
    """The storage has no snapshot ready; the leader asks again later."""
