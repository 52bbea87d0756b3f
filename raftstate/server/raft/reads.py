"""Serves read-index requests as a leader.

May live here: whether a request waits, for what, and its answer; `read_only` counts the confirmations. A read
index is the commit index at the moment when the request arrived. Only a node that led at that moment or later
may give it. Requests can get lost, for instance when the role or the configuration changes, so clients repeat
them.

**Why the index covers every write that was acknowledged before the question.** Let the leader be in term T,
with a commit of its own. Its commit index then covers all that was committed in T or earlier. So it is enough
to show that no later term had a leader when the question was asked. Such a leader has the votes of a quorum,
and a node that has voted in a later term never returns to T, not even by a restart. Quorums overlap. So the
proof is a quorum of nodes that were each still in T at some moment since the question.

An answer to a later heartbeat shows such a moment. So does the question itself: its `log_term` is the term in
which its sender asked. And the leader is in T when it handles the question. If these two nodes are a quorum,
as any two of three voters are, the leader answers at once. Otherwise it sends heartbeats, as it does for a
learner, and for a question whose `log_term` is 0.

A node that replaces another one doesn't know its predecessor's votes, so it can return to T. The leader must
not get its questions while it counts the predecessor (`node.members.peer_access`). As a second guard, a node
names no term until it is in its own configuration.

The argument needs no order between those moments, and no limit on a delay. But a question's term says nothing
about reads that begin later. So it counts for this one question, and never in `read_only`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftstate.server.raft import replication
from raftstate.server.raft.config import ReadOnlyOption
from raftstate.server.raft.quorum import VoteResult
from raftstate.server.raft.roles import Role
from raftstate.server.raft.types import NONE, Message, MessageType, ReadState

if TYPE_CHECKING:
    from raftstate.server.raft.raft import Raft


def handle_read_index(raft: Raft, message: Message) -> None:
    """Handle a request from this node or a follower. Its context is the data of its only entry."""
    if len(message.entries) != 1:
        return
    log = raft.raft_log
    if log.term_or_zero(log.committed) == raft.term:
        _begin(raft, message)
    else:
        # A new leader's commit index may lag behind what its predecessors acknowledged, even if it is the
        # only voter, because a change of the commit index alone is not made durable at once (Raft thesis,
        # 6.4).
        raft.postponed_reads.append(message)


def index_if_alone(raft: Raft) -> int | None:
    """Return the read index if this node leads alone and has committed its whole log; otherwise None."""
    if raft.state is not Role.LEADER or not raft.tracker.is_singleton():
        return None
    is_alone = raft.id in raft.tracker.config.voters.incoming
    # A leader's last entry is of its own term, so it needn't be read.
    committed = raft.raft_log.committed
    return committed if is_alone and committed == raft.raft_log.last_index() else None


def release_postponed(raft: Raft) -> None:
    """Start the requests that waited for this leader's first commit in its term."""
    if raft.postponed_reads:
        postponed, raft.postponed_reads = raft.postponed_reads, []
        for message in postponed:
            _begin(raft, message)


def answer(raft: Raft, request: Message, index: int) -> None:
    """Give `request` its read index."""
    if request.from_ in (NONE, raft.id):
        raft.read_states.append(ReadState(index=index, context=request.entries[0].data))
    else:
        raft.send(
            Message(MessageType.READ_INDEX_RESP, to=request.from_, index=index, entries=list(request.entries))
        )


def is_quorum_with(raft: Raft, peer: int) -> bool:
    """Return whether this node and `peer` are a quorum, also in both halves of a joint configuration."""
    return raft.tracker.config.voters.vote_result({raft.id: True, peer: True}) is VoteResult.WON


def _begin(raft: Raft, message: Message) -> None:
    committed = raft.raft_log.committed
    is_shown = message.log_term == raft.term and is_quorum_with(raft, message.from_)
    if is_shown or raft.tracker.is_singleton() or raft.read_only.option is ReadOnlyOption.LEASE_BASED:
        answer(raft, message, committed)
        return
    raft.read_only.add(committed, message)
    raft.read_only.acknowledge(raft.id, raft.read_only.context())
    replication.broadcast_heartbeat(raft)
