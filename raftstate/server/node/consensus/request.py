"""A write at a node, from its arrival to its answer."""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass, field

import msgspec

from raftstate.server.histogram import Histogram
from raftstate.server.machine.types import Batch, Item, plain
from raftstate.server.node.peers.messages import Basis, Executed, Rejected, Reply
from raftstate.server.raft.types import NONE

COMMAND_BYTES = 8 << 10
"""A command takes about as much time as this many bytes of a large value."""
RENEWALS = "renewals"
"""The queue that all clients' renewals of leases share in the backlog."""


@dataclass(slots=True, eq=False)
class Tally:
    """Counts the outcomes of requests from a node's own clients, for its metrics."""

    refused: int = 0
    """Answered *not applied*."""
    unknown: int = 0
    """Answered *unknown*."""
    forwarded: int = 0
    """Forwarded to a leader."""
    commit_seconds: Histogram = field(default_factory=Histogram)
    """The time from proposing an entry on this node to applying it here."""


class Request(msgspec.Struct, eq=False):
    """An item, and the function that takes its answer. `deadline_ns` and `hold_until_ns` are monotonic."""

    item: Item | None
    """None once the request was proposed or forwarded, because it is not needed any more."""
    commands: int
    size_bytes: int
    deadline_ns: int
    hold_until_ns: int
    reply: Reply | None
    forwarded: bool
    sent_to: int = NONE
    """The node whose log may contain the item: this one if it was proposed, or the leader to which it was
    forwarded.
    """
    sent_ns: int = 0
    """When it was proposed or forwarded (monotonic)."""
    tally: Tally = msgspec.field(default_factory=Tally)
    arrived_ns: int = 0
    """When this node took it (monotonic)."""
    client: Hashable = None
    """Identifies the sender, so that clients can take turns in the backlog."""
    txn_operations: int = 0
    """The number of compares and operations in its transactions."""
    answer_bytes: int = 0
    """The expected size of the pairs in its answer; 0: it can return none. It may be `UNKNOWN_BYTES`."""
    basis: Basis | None = None
    """Of that size. None: the answer may have any size."""
    work_ahead: int = 0
    bytes_ahead: int = 0
    """The work and the bytes that were under way when its turn came."""
    only_renews: bool = False
    """Whether it does nothing but renew leases. It then goes ahead of all others."""
    is_shortened: bool = False
    """Whether it is only right on a store without long keys; see `version_gate.shorten`."""

    @property
    def queue(self) -> Hashable:
        """Identifies its queue in the backlog."""
        return RENEWALS if self.only_renews else self.client

    @property
    def work(self) -> int:
        """About how many small puts take as long to apply as this request."""
        return self.commands + self.txn_operations + (self.size_bytes + self.answer_bytes) // COMMAND_BYTES

    @property
    def is_open(self) -> bool:
        """Whether somebody still waits for the answer."""
        return self.reply is not None

    def answer(self, outcome: Executed | Rejected) -> None:
        """Answer the request, unless it was answered already."""
        reply, self.reply = self.reply, None
        if reply is not None:
            if isinstance(outcome, Rejected) and not self.forwarded:
                if outcome.applied_never:
                    self.tally.refused += 1
                else:
                    self.tally.unknown += 1
            reply(outcome)

    def abandon(self) -> None:
        """Nobody waits for the answer any more. If the request is still held, it is dropped."""
        self.reply = None


def size_of(item: Item) -> int:
    """Return about how many bytes an item takes in the log."""
    inner = plain(item)
    return len(inner.raw) if isinstance(inner, Batch) else 64
