"""Handles messages as a candidate or pre-candidate.

May live here: handlers for these two roles. They wait for votes, and follow any node that proves to lead
their term.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftstate.server.raft import election, follower, replication
from raftstate.server.raft.errors import ProposalDropped
from raftstate.server.raft.quorum import VoteResult
from raftstate.server.raft.roles import Role
from raftstate.server.raft.types import NONE, Message, MessageType

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftstate.server.raft.raft import Raft


def _handle_proposal(raft: Raft, _message: Message) -> None:
    raise ProposalDropped(
        f"node {raft.id} knows no leader in term {raft.term}; propose again once there is one"
    )


def _handle_leader(raft: Raft, message: Message) -> None:
    # The term gate has checked that the message is of this term. So there is a leader, and it is not this
    # node.
    raft.become_follower(message.term, message.from_)
    follower.HANDLERS[message.type](raft, message)


def handle_vote_response(raft: Raft, message: Message) -> None:
    """Count the answer to the current campaign, and act if that decides it."""
    raft.tracker.record_vote(message.from_, not message.reject)
    _granted, _declined, result = raft.tracker.tally_votes()
    if result is VoteResult.WON:
        if raft.state is Role.PRE_CANDIDATE:
            election.run(raft, election.Campaign.ELECTION)
        else:
            _lead_if_durable(raft, raft.tracker.votes)
    elif result is VoteResult.LOST:
        # Use `term`, not the answer's term: a pre-vote is about a term that has not begun.
        raft.become_follower(raft.term, NONE)


def handle_late_vote(raft: Raft, message: Message) -> None:
    """As a pre-candidate, count a vote for the election that has timed out. etcd ignores such a vote.

    A vote waits for the voter's disk, so with slow disks every election times out. Counting is safe: asking
    for pre-votes changes neither term, vote nor log, so this node is like a candidate with a longer timeout.
    """
    if raft.late_votes is None:
        return
    raft.late_votes.setdefault(message.from_, not message.reject)
    if raft.tracker.config.voters.vote_result(raft.late_votes) is VoteResult.WON:
        _lead_if_durable(raft, raft.late_votes)


def _lead_if_durable(raft: Raft, votes: dict[int, bool]) -> None:
    """Take the lead after a won election, but not before this node's own vote is durable.

    The others may be a quorum without it. A crash would then make this node forget the term. It could win the
    same votes again, and append other entries with the same index and term.
    """
    if raft.id not in votes:
        return
    if raft.state is Role.PRE_CANDIDATE:
        raft.become_candidate_again()
    raft.become_leader()
    replication.broadcast_append(raft)


HANDLERS: dict[MessageType, Callable[[Raft, Message], None]] = {
    MessageType.PROP: _handle_proposal,
    MessageType.APP: _handle_leader,
    MessageType.HEARTBEAT: _handle_leader,
    MessageType.SNAP: _handle_leader,
}
