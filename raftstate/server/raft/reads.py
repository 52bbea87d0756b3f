"""Serves read-index requests as a leader.

May live here: whether a request waits, for what, and its answer; `read_only` counts the confirmations. A read
index is the commit index at the moment when the request arrived. Only a node that led at that moment or later
may give it. Requests can get lost, for instance when the role or the configuration changes, so clients repeat
them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftstate.server.raft import replication
from raftstate.server.raft.config import ReadOnlyOption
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
    is_alone = raft.state is Role.LEADER and raft.tracker.voter_nodes() == [raft.id]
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


def _begin(raft: Raft, message: Message) -> None:
    committed = raft.raft_log.committed
    if raft.tracker.is_singleton() or raft.read_only.option is ReadOnlyOption.LEASE_BASED:
        answer(raft, message, committed)
        return
    raft.read_only.add(committed, message)
    raft.read_only.acknowledge(raft.id, raft.read_only.context())
    replication.broadcast_heartbeat(raft)
