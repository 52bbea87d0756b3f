"""The messages of a leader to its peers: entries, snapshots and heartbeats.

May live here: choosing and sending a message according to a peer's `Progress`, and the loops over all peers.
A peer gets a snapshot if it lacks an entry that this log no longer has. If a leader can't read its own log,
it sends nothing, because a gap would be worse than silence.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftstate.errors import InvariantError
from raftstate.server.raft.errors import Compacted, Damaged, SnapshotTemporarilyUnavailable, Unavailable
from raftstate.server.raft.progress import Progress, ProgressState
from raftstate.server.raft.storage import payload_bytes
from raftstate.server.raft.types import Entry, Message, MessageType

if TYPE_CHECKING:
    from raftstate.server.raft.raft import Raft


def broadcast_append(raft: Raft) -> None:
    """Send every peer that is not paused its missing entries, or at least the commit index."""
    for node_id in raft.peers:
        send_append(raft, node_id)


def send_append(raft: Raft, to: int) -> None:
    """Send `to` its missing entries, or at least the commit index, unless it is paused."""
    maybe_send_append(raft, to, send_if_empty=True)


def maybe_send_append(raft: Raft, to: int, *, send_if_empty: bool) -> bool:
    """Send the next entries to `to`, or a snapshot instead.

    Args:
        raft: the leader.
        to: a member.
        send_if_empty: whether to send a message without entries, for its commit index.

    Returns:
        Whether a message was sent. Also False if the log could not be read.
    """
    progress = raft.tracker.progress[to]
    if progress.is_paused():
        return False
    log = raft.raft_log
    end = log.last_index() + 1
    if not send_if_empty and progress.next >= end:
        return False
    previous = progress.next - 1
    try:
        previous_term = log.term(previous)
        entries: list[Entry] = []
        # If the window is full, only an empty message is sent. If all messages in flight were lost, its
        # answer restarts the flow.
        if progress.next < end and (
            progress.state is not ProgressState.REPLICATE or not progress.inflights.full()
        ):
            if not raft.can_read_from(to, progress.next):
                return False
            entries = log.entries_from(progress.next, raft.max_message_bytes)
    except Compacted:
        return _maybe_send_snapshot(raft, to, progress)
    except (Unavailable, Damaged):
        return False
    if not entries and not send_if_empty:
        return False
    raft.send(
        Message(
            MessageType.APP,
            to=to,
            log_term=previous_term,
            index=previous,
            entries=entries,
            commit=log.committed,
        )
    )
    progress.sent_entries(len(entries), payload_bytes(entries))
    progress.sent_commit = log.committed
    return True


def _maybe_send_snapshot(raft: Raft, to: int, progress: Progress) -> bool:
    if not progress.recent_active:
        # The peer is not there to install it. Its next answer to a heartbeat will show that it is back.
        return False
    try:
        snapshot = raft.raft_log.snapshot()
    except SnapshotTemporarilyUnavailable:
        return False
    if snapshot.metadata.index == 0:
        raise InvariantError(
            f"node {raft.id}: node {to} needs entry {progress.next}, the log begins at "
            f"{raft.raft_log.first_index()}, and the storage's snapshot is empty"
        )
    progress.become_snapshot(snapshot.metadata.index)
    raft.send(Message(MessageType.SNAP, to=to, snapshot=snapshot))
    return True


def broadcast_heartbeat(raft: Raft) -> None:
    """Send a heartbeat to every peer; an answer confirms the read-index requests that wait now."""
    context = raft.read_only.context()
    committed = raft.raft_log.committed
    for node_id in raft.peers:
        progress = raft.tracker.progress[node_id]
        # Never send more than the peer is known to have, because a heartbeat does not check the log.
        commit = min(progress.match, committed)
        raft.send(Message(MessageType.HEARTBEAT, to=node_id, commit=commit, context=context))
        progress.sent_commit = commit


def maybe_commit(raft: Raft) -> bool:
    """As the leader, commit entries of the current term that a quorum has.

    Returns:
        Whether the commit index moved.
    """
    return raft.raft_log.maybe_commit(raft.tracker.committed(), raft.term)
