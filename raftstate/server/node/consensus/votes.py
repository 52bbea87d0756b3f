"""Keeps a node from spoiling an election while its vote waits for the disk.

A node sends its vote only when that is durable, which may take many election timeouts. The candidate still
counts the late vote (`raft.candidate`), unless a later term has begun.

So a voter must not help to begin a later term while it waits for its disk. Its election timer stands still,
and it ignores requests for pre-votes. It could answer those only after the write anyway, at the very moment
when its candidate wins.

No timeout grows, so elections on fast disks take no longer, and a majority without this node is not delayed.
"""

from __future__ import annotations

from raftstate.server.raft.raft import Raft
from raftstate.server.raft.types import NONE, HardState, Message, MessageType


class PendingVote:
    """Knows whether a node's vote is still on its way to the disk."""

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        self._durable = raft.term, raft.vote

    def stored(self, hard_state: HardState) -> None:
        """Take note that a hard state is durable."""
        self._durable = hard_state.term, hard_state.vote

    def hold_timer(self) -> None:
        """Call this before each tick of the core."""
        if self.is_awaited:
            self._raft.election_elapsed = 0

    def ignores(self, message: Message) -> bool:
        """Return whether the core must not get a peer's message."""
        is_for_later_term = message.term > self._raft.term
        if message.type is MessageType.PRE_VOTE_RESP:
            # The core would count a late promise for the present term towards the next one.
            return not message.reject and not is_for_later_term
        return message.type is MessageType.PRE_VOTE and is_for_later_term and self.is_awaited

    @property
    def is_awaited(self) -> bool:
        """Whether a candidate waits for this node's disk."""
        raft = self._raft
        return raft.lead == NONE and raft.vote != NONE and (raft.term, raft.vote) != self._durable
