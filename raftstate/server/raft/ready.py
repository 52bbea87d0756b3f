"""The output of a node: what to store, send and apply.

May live here: `Ready` and the storage messages made from it. These are the rules for handling a `Ready`:

Synchronous mode: write `entries`, `hard_state` and `snapshot` (durably if `must_sync`), then send `messages`,
apply `committed_entries`, and call `advance`. Asynchronous mode: send `messages`. One may go to
LOCAL_APPEND_THREAD and one to LOCAL_APPLY_THREAD. Each of these threads handles its messages in order, and
passes on their `responses` when the work is done (for STORAGE_APPEND: durable). The other fields then only
repeat what the messages contain.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from raftstate.server.raft.roles import Role
from raftstate.server.raft.types import (
    LOCAL_APPEND_THREAD,
    LOCAL_APPLY_THREAD,
    NONE,
    Entry,
    HardState,
    Message,
    MessageType,
    ReadState,
    Snapshot,
)

if TYPE_CHECKING:
    from raftstate.server.raft.raft import Raft


class SoftState(msgspec.Struct, frozen=True):
    """The part of the state that is not stored."""

    lead: int = NONE
    role: Role = Role.FOLLOWER


class Ready(msgspec.Struct):
    """The work that one node hands out. The receiver must not modify it."""

    soft_state: SoftState | None = None
    """The leader and the role, if either changed."""
    hard_state: HardState | None = None
    """Term, vote and commit index, if any of them changed: one value, to be written in one piece with
    `entries`."""
    read_states: list[ReadState] = []
    """Read-index requests that were answered."""
    entries: list[Entry] = []
    """Entries to write. They replace everything in the log from the first one's index on."""
    snapshot: Snapshot | None = None
    """A snapshot to install in place of the whole log."""
    committed_entries: list[Entry] = []
    """Entries to apply, in order."""
    messages: list[Message] = []
    """Messages to send."""
    must_sync: bool = False
    """Whether the writes must be durable before the messages leave. False if only the commit index has moved.
    As in etcd, this is about entries and hard state; a snapshot must always be durable.
    """


def storage_append(raft: Raft, ready: Ready) -> Message:
    """Return the message that tells the log's writer what to write, and whom to tell when it is durable."""
    message = Message(
        MessageType.STORAGE_APPEND,
        to=LOCAL_APPEND_THREAD,
        from_=raft.id,
        entries=ready.entries,
        snapshot=ready.snapshot,
        responses=raft.messages_after_append,
    )
    if ready.hard_state is not None:
        message.term = ready.hard_state.term
        message.vote = ready.hard_state.vote
        message.commit = ready.hard_state.commit
    response = storage_append_response(raft, ready)
    if response is not None:
        # Last, so that a leader handles its own acknowledgement while the entries' terms are still in memory.
        message.responses.append(response)
    return message


def storage_append_response(raft: Raft, ready: Ready) -> Message | None:
    """Return the message that tells this node that everything handed out so far is durable; None if it is not
    needed.

    It reports the *last* unstable entry, not those of this `Ready`, and it carries the current term. A report
    from an earlier term is ignored: a later write that is still in progress may replace the reported entries,
    and may itself be replaced by entries with the same index and term (the ABA race). Every change of term is
    a write too, and its report covers the entries that still exist. So no entry stays unstable for ever.
    """
    log = raft.raft_log
    if not log.unstable.entries and ready.snapshot is None:
        return None
    message = Message(
        MessageType.STORAGE_APPEND_RESP,
        to=raft.id,
        from_=LOCAL_APPEND_THREAD,
        term=raft.term,
        snapshot=ready.snapshot,
    )
    if log.unstable.entries:
        last = log.unstable.entries[-1]
        message.index = last.index
        message.log_term = last.term
    return message


def storage_apply(raft: Raft, entries: list[Entry]) -> Message:
    """Return the message that tells the state machine what to apply."""
    return Message(
        MessageType.STORAGE_APPLY,
        to=LOCAL_APPLY_THREAD,
        from_=raft.id,
        entries=entries,
        responses=[storage_apply_response(raft, entries)],
    )


def storage_apply_response(raft: Raft, entries: list[Entry]) -> Message:
    """Return the message that tells this node that `entries` are applied. It has no term, because committed
    entries don't depend on one.
    """
    return Message(MessageType.STORAGE_APPLY_RESP, to=raft.id, from_=LOCAL_APPLY_THREAD, entries=entries)
