"""Elections: starting a campaign, requesting votes, and granting them.

May live here: the parts of elections that all roles share; `candidate` counts the answers. With pre-vote, a
node first asks who would vote for it in the next term, without entering that term. So a node that was cut off
does not return with a higher term and depose a leader that everybody else hears (Raft thesis, 9.6).
"""

from __future__ import annotations

from contextlib import suppress
from enum import Enum
from typing import TYPE_CHECKING

from raftstate.errors import InvariantError
from raftstate.server.raft.errors import Damaged
from raftstate.server.raft.roles import Role
from raftstate.server.raft.types import NONE, EntryType, Message, MessageType

if TYPE_CHECKING:
    from raftstate.server.raft.raft import Raft

TRANSFER_CONTEXT = b"CampaignTransfer"
"""The context of a vote request that the leader itself has asked for. Even nodes that still hear the leader
consider it.
"""


class Campaign(Enum):
    """The reason for an election, which decides how it is run."""

    PRE_ELECTION = "pre-election"
    ELECTION = "election"
    TRANSFER = "transfer"


def tick(raft: Raft) -> None:
    """Count one tick on a node that is not the leader."""
    raft.election_elapsed += 1
    if raft.election_elapsed >= raft.randomized_election_ticks and promotable(raft):
        raft.election_elapsed = 0
        raft.step(Message(MessageType.HUP, from_=raft.id))


def promotable(raft: Raft) -> bool:
    """Whether this node may stand for election: it is a voter, no snapshot is waiting to become durable, and
    the application allows it.
    """
    progress = raft.tracker.progress.get(raft.id)
    return (
        raft.may_campaign
        and progress is not None
        and not progress.is_learner
        and not raft.raft_log.has_next_or_in_progress_snapshot()
    )


def handle_hup(raft: Raft, _message: Message) -> None:
    """Stand for election, because the timeout has passed or the application asks for it."""
    stand(raft, Campaign.PRE_ELECTION if raft.pre_vote else Campaign.ELECTION)


def stand(raft: Raft, campaign: Campaign) -> None:
    """Begin `campaign`, if this node may lead and does not lead already.

    A configuration change that is committed but not applied prevents it, because this node would not know who
    votes.
    """
    if raft.state is Role.LEADER or not promotable(raft) or _has_unapplied_conf_change(raft):
        return
    run(raft, campaign)


def _has_unapplied_conf_change(raft: Raft) -> bool:
    log = raft.raft_log
    return _has_conf_change(raft, log.applied + 1, log.committed + 1)


def _has_conf_change(raft: Raft, lo: int, hi: int) -> bool:
    return any(entry.type is not EntryType.NORMAL for entry in raft.raft_log.scan(lo, hi))


def run(raft: Raft, campaign: Campaign) -> None:
    """Become a (pre-)candidate and ask every voter. The node's own vote counts when it is durable, like any
    other.
    """
    if campaign is Campaign.PRE_ELECTION:
        raft.become_pre_candidate()
        request = MessageType.PRE_VOTE
        response = MessageType.PRE_VOTE_RESP
        term = raft.term + 1
    else:
        raft.become_candidate()
        request = MessageType.VOTE
        response = MessageType.VOTE_RESP
        term = raft.term
    last = raft.raft_log.last_entry_id()
    for node_id in raft.tracker.voter_nodes():
        if node_id == raft.id:
            raft.send(Message(response, to=node_id, term=term))
        else:
            context = TRANSFER_CONTEXT if campaign is Campaign.TRANSFER else b""
            _send_with_commit(
                raft,
                Message(
                    request, to=node_id, term=term, index=last.index, log_term=last.term, context=context
                ),
            )


def handle_vote_request(raft: Raft, message: Message) -> None:
    """Grant or refuse a vote or pre-vote.

    Learners vote too: a promoted learner may not know about its promotion yet, but the candidate that asks
    does. A granted answer carries the request's term, which for a pre-vote is not this node's term. A refusal
    carries this node's term.
    """
    pre_vote = message.type is MessageType.PRE_VOTE
    response = MessageType.PRE_VOTE_RESP if pre_vote else MessageType.VOTE_RESP
    may_vote = (
        raft.vote == message.from_
        or (raft.vote == NONE and raft.lead == NONE)
        or (pre_vote and message.term > raft.term)
    )
    if not (may_vote and raft.raft_log.is_up_to_date(message.index, message.log_term)):
        _send_with_commit(raft, Message(response, to=message.from_, term=raft.term, reject=True))
        return
    raft.send(Message(response, to=message.from_, term=message.term))
    if not pre_vote:
        if message.term != raft.term:
            raise InvariantError(f"node {raft.id}: a vote for term {message.term} given in term {raft.term}")
        raft.election_elapsed = 0
        raft.vote = message.from_


def _send_with_commit(raft: Raft, message: Message) -> None:
    if raft.commit_in_votes:
        log = raft.raft_log
        with suppress(Damaged):  # the log has noted the damage, and the election must go on
            message.commit = log.committed
            message.commit_term = log.term_or_zero(log.committed)
    raft.send(message)


def learn_commit(raft: Raft, message: Message) -> None:
    """Learn from a vote request or a refusal that a configuration change in this node's log is committed.

    Otherwise only a leader could tell this node, and there may be none until this node knows who votes.
    `node.members.barrier` has the argument.
    """
    log = raft.raft_log
    if raft.lead != NONE or message.commit <= log.committed:
        return
    try:
        is_in_log = log.match_term(message.commit, message.commit_term)
        if not is_in_log or not _has_conf_change(raft, log.committed + 1, message.commit + 1):
            return
    except Damaged:
        return  # the log has noted the damage, and the next election brings the commit index again
    # A campaign among the old voters ends here. A leader before the sender's term may lack the entry.
    sender_term = message.term - 1 if message.type is MessageType.PRE_VOTE else message.term
    if raft.state is not Role.FOLLOWER or sender_term > raft.term:
        raft.become_follower(max(raft.term, sender_term), NONE)
    log.commit_to(message.commit)
